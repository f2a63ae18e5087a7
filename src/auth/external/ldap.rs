//! Checks passwords on LDAP servers, by a direct bind or by searching the user's entry first.
//! Each step has a time limit; if a server is unavailable the next one is tried.

use std::time::Duration;

use ldap3::{
    LdapConn, LdapConnSettings, LdapError, LdapResult, SearchEntry, SearchOptions, SearchResult, ldap_escape,
};

use super::ldap_conf::LdapConf;
use crate::hba::{DnLookup, Ldap, Scope, Servers};
use base::sys::{dns, random};

/// Time limit of one step: connecting with TLS, binding, or searching.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// sizeLimitExceeded (RFC 4511, 4.1.9).
const SIZE_LIMIT_EXCEEDED: u32 = 4;

/// Why a server did not accept a login.
enum Failure {
    /// The server is unavailable: try the next one.
    Unavailable(String),
    /// The server refused the login, or is not configured correctly.
    Refused(String),
}

/// Checks the password on the first available server.
///
/// # Errors
/// The reason for the log.
pub(super) fn check(options: &Ldap, user: &str, password: &str) -> Result<(), String> {
    if password.is_empty() {
        // A bind without a password is anonymous, and every server accepts it.
        return Err("client provided an empty password".to_owned());
    }
    let mut errors = Vec::new();
    for server in &servers(options)? {
        match log_in(options, server, user, password) {
            Ok(()) => return Ok(()),
            Err(Failure::Refused(text)) => return Err(text),
            Err(Failure::Unavailable(text)) => errors.push(text),
        }
    }
    Err(errors.join("; "))
}

/// Returns the servers as `host[:port]`, in the order in which to try them.
fn servers(options: &Ldap) -> Result<Vec<String>, String> {
    match (&options.servers, options.port) {
        (Servers::Named(hosts), 0) => Ok(hosts.clone()),
        (Servers::Named(hosts), port) => Ok(hosts.iter().map(|host| format!("{host}:{port}")).collect()),
        (Servers::OfDomain(domain), _) => {
            let why = |error: &dyn std::fmt::Display| {
                let text = "LDAP authentication could not find DNS SRV records for";
                format!("{text} \"{domain}\" (ldapserver would name a server): {error}")
            };
            // The final dot turns the search list off, so that no server of another domain gets passwords.
            let offers = dns::lookup_srv(&format!("_ldap._tcp.{domain}.")).map_err(|e| why(&e))?;
            if offers.is_empty() {
                return Err(why(&"no such service"));
            }
            let offers = dns::order_records(offers, &mut random::uniform);
            Ok(offers.into_iter().map(|offer| format!("{}:{}", offer.host, offer.port)).collect())
        }
    }
}

fn log_in(options: &Ldap, server: &str, user: &str, password: &str) -> Result<(), Failure> {
    let mut settings = LdapConnSettings::new().set_conn_timeout(STEP_TIMEOUT).set_starttls(options.start_tls);
    let mut hint = String::new();
    if options.is_ldaps || options.start_tls {
        // The OpenSSL error, such as an untrusted certificate, may surface only as a broken pipe.
        let mut hints =
            vec!["if it is reachable, check its certificate and TLS_CACERT in ldap.conf".to_owned()];
        let connector = LdapConf::read(|name| std::env::var(name).ok())
            .connector(&mut hints)
            .map_err(|error| Failure::Refused(format!("could not set up TLS for LDAP: {error}")))?;
        settings = settings.set_connector(connector);
        hint = format!(" ({})", hints.join("; "));
    }
    let scheme = if options.is_ldaps { "ldaps" } else { "ldap" };
    let unavailable = |error: LdapError| {
        Failure::Unavailable(format!("could not connect to LDAP server \"{server}\": {error}{hint}"))
    };
    let mut ldap = LdapConn::with_settings(settings, &format!("{scheme}://{server}")).map_err(unavailable)?;
    let dn = match &options.dn_lookup {
        DnLookup::Template { prefix, suffix } => format!("{prefix}{user}{suffix}"),
        DnLookup::Search { .. } => find_dn(options, &mut ldap, server, user)?,
    };
    let result = ldap.with_timeout(STEP_TIMEOUT).simple_bind(&dn, password).map_err(unavailable)?;
    let refused = format!("LDAP login failed for user \"{dn}\" on server \"{server}\"");
    let _ = ldap.unbind();
    check_result(result).map_err(|why| Failure::Refused(format!("{refused}: {why}")))
}

/// Searches for the DN of the user, which must be unique.
fn find_dn(options: &Ldap, ldap: &mut LdapConn, server: &str, user: &str) -> Result<String, Failure> {
    let DnLookup::Search { base, scope, filter, bind_dn, bind_password } = &options.dn_lookup else {
        return Err(Failure::Refused("nothing to search for".to_owned()));
    };
    let unavailable = |what: &str, error: LdapError| {
        Failure::Unavailable(format!("could not {what} on LDAP server \"{server}\": {error}"))
    };
    let result = ldap
        .with_timeout(STEP_TIMEOUT)
        .simple_bind(bind_dn, bind_password)
        .map_err(|e| unavailable("bind", e))?;
    check_result(result).map_err(|why| {
        let text = "could not perform initial LDAP bind for ldapbinddn";
        Failure::Refused(format!("{text} \"{bind_dn}\" on server \"{server}\": {why}"))
    })?;
    let scope = match scope {
        Scope::Base => ldap3::Scope::Base,
        Scope::One => ldap3::Scope::OneLevel,
        Scope::Subtree => ldap3::Scope::Subtree,
    };
    let filter = filter.replace("$username", &ldap_escape(user));
    // Two entries are enough to detect duplicates; "1.1" requests no attributes.
    let search = ldap.with_timeout(STEP_TIMEOUT).with_search_options(SearchOptions::new().sizelimit(2));
    let SearchResult(entries, result) =
        search.search(base, scope, &filter, vec!["1.1"]).map_err(|e| unavailable("search", e))?;
    if result.rc != SIZE_LIMIT_EXCEEDED {
        check_result(result).map_err(|why| {
            Failure::Refused(format!(
                "could not search LDAP for filter \"{filter}\" on server \"{server}\": {why}"
            ))
        })?;
    }
    let found = entries.into_iter().filter(|entry| !entry.is_ref() && !entry.is_intermediate());
    let mut names = found.map(|entry| SearchEntry::construct(entry).dn);
    let searched = format!("LDAP search for filter \"{filter}\" on server \"{server}\"");
    match (names.next(), names.next()) {
        (None, _) => Err(Failure::Refused(format!(
            "LDAP user \"{user}\" does not exist: {searched} returned no entries."
        ))),
        (Some(_), Some(_)) => Err(Failure::Refused(format!(
            "LDAP user \"{user}\" is not unique: {searched} returned more than one entry."
        ))),
        // A bind with an empty DN would be anonymous.
        (Some(name), None) if name.is_empty() => {
            Err(Failure::Refused(format!("{searched} returned an entry without a name.")))
        }
        (Some(name), None) => Ok(name),
    }
}

/// Accepts result code 0 only: referrals and incomplete binds are errors.
fn check_result(result: LdapResult) -> Result<(), String> {
    match result.rc {
        0 => Ok(()),
        _ if result.text.is_empty() => Err(format!("result code {}", result.rc)),
        _ => Err(format!("result code {}: {}", result.rc, result.text)),
    }
}
