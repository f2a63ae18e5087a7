//! Converts the TLS settings of pgbouncer.
//!
//! pgbouncer has separate settings for both sides. Here those for clients also apply to servers, unless they are replaced.

use std::path::{Path, absolute};

use super::ini::{Ini, beside};
use super::output::Converted;
use base::tls::SYSTEM_FILES;

/// Protocol versions in pgbouncer's spelling and in PostgreSQL's.
const VERSIONS: [(&str, &str); 4] =
    [("tlsv1.0", "TLSv1"), ("tlsv1.1", "TLSv1.1"), ("tlsv1.2", "TLSv1.2"), ("tlsv1.3", "TLSv1.3")];

/// Parameters for the handshake, with the values that equal the defaults of pgbouncer.
const HANDSHAKE: [(&str, &str); 4] = [
    ("ssl_ciphers", "DEFAULT"),
    ("ssl_tls13_ciphers", "TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256:TLS_AES_128_GCM_SHA256"),
    ("ssl_min_protocol_version", "TLSv1.2"),
    ("ssl_max_protocol_version", "TLSv1.3"),
];

/// Returns `server_tls_sslmode`.
pub(super) fn server_mode(ini: &Ini) -> &str {
    ini.non_empty("server_tls_sslmode").unwrap_or("prefer")
}

/// Writes the settings of the sides that use TLS. The files of another side need not exist.
pub(super) fn convert(ini: &Ini, path: &Path, out: &mut Converted) {
    out.section("TLS");
    let set_file = |out: &mut Converted, parameter: &str, key: &str| {
        let file = ini.non_empty(key).and_then(|name| absolute(beside(path, name)).ok());
        file.inspect(|file| out.set_text(parameter, &file.to_string_lossy())).is_some()
    };
    let mut for_clients = [None; 4];
    let mut has_client_ca = false;
    match ini.non_empty("client_tls_sslmode").unwrap_or("disable") {
        "disable" => {}
        "allow" | "prefer" | "require" | "verify-ca" | "verify-full" => {
            out.set("ssl", "on");
            set_file(out, "ssl_cert", "client_tls_cert_file");
            set_file(out, "ssl_key", "client_tls_key_file");
            has_client_ca = set_file(out, "ssl_ca_cert", "client_tls_ca_file");
            for_clients = handshake(ini, "client", out);
            match ini.non_empty("client_tls_ecdhcurve").unwrap_or("auto") {
                "auto" => {}
                "none" => out.note("client_tls_ecdhcurve = none", "pgbalancer always offers ECDH"),
                curve => out.set_text("ssl_ecdh_curve", curve),
            }
        }
        other => out.error(format_args!("client_tls_sslmode = {other}"), "unknown mode"),
    }
    for ((parameter, _), value) in HANDSHAKE.iter().zip(for_clients) {
        if let Some(value) = value {
            out.set_text(parameter, value);
        }
    }
    if server_mode(ini) == "disable" {
        return;
    }
    set_file(out, "backend_sslcert", "server_tls_cert_file");
    set_file(out, "backend_sslkey", "server_tls_key_file");
    let must_verify = server_mode(ini).starts_with("verify");
    if must_verify && !set_file(out, "backend_sslrootcert", "server_tls_ca_file") {
        match SYSTEM_FILES.iter().find(|file| Path::new(file).exists()) {
            Some(file) => out.set_text("backend_sslrootcert", file),
            None => out.error("server_tls_ca_file", "set it, or install the CA certificates of the system"),
        }
    } else if !must_verify && has_client_ca {
        out.set_text("backend_sslrootcert", "none");
    }
    for (((parameter, default), inherited), own) in
        HANDSHAKE.iter().zip(for_clients).zip(handshake(ini, "server", out))
    {
        if own != inherited {
            out.set_text(&format!("backend_{parameter}"), own.unwrap_or(default));
        }
    }
}

/// Returns the values of one side for [`HANDSHAKE`]; `None` is the default.
fn handshake<'a>(ini: &'a Ini, side: &str, out: &mut Converted) -> [Option<&'a str>; 4] {
    let get = |name: &str| ini.non_empty(&format!("{side}_{name}"));
    let ciphers = get("tls_ciphers").and_then(|list| match list.to_ascii_lowercase().as_str() {
        "default" | "secure" | "fast" | "normal" | "compat" | "legacy" => None,
        "all" | "insecure" => Some("ALL:!aNULL:!eNULL"),
        _ => Some(list),
    });
    let (min, max) = version_range(get("tls_protocols").unwrap_or("secure")).unzip();
    if min.is_none() {
        out.error(format_args!("{side}_tls_protocols"), "list consecutive versions, such as tlsv1.2,tlsv1.3");
    }
    let mut values = [ciphers, get("tls13_ciphers"), min, max];
    for (value, (_, default)) in values.iter_mut().zip(HANDSHAKE) {
        value.take_if(|value| *value == default);
    }
    values
}

/// Returns the oldest and the newest version of a list without gaps. `!` removes versions.
fn version_range(list: &str) -> Option<(&'static str, &'static str)> {
    let mut allowed = [list.starts_with('!'); 4];
    for item in list.to_ascii_lowercase().split([',', ':']).map(str::trim) {
        let range = match item.trim_start_matches('!') {
            "all" | "legacy" | "tlsv1" => 0..=3,
            "secure" | "default" => 2..=3,
            name => VERSIONS.iter().position(|(known, _)| *known == name).map(|at| at..=at)?,
        };
        allowed.get_mut(range)?.fill(!item.starts_with('!'));
    }
    let first = allowed.iter().position(|it| *it)?;
    let last = allowed.iter().rposition(|it| *it)?;
    (!allowed.get(first..last)?.contains(&false)).then_some((VERSIONS.get(first)?.1, VERSIONS.get(last)?.1))
}
