//! The TLS settings of ldap.conf(5). `pool_hba.conf` has no options for them, because PostgreSQL and pgpool-II leave them to libldap.
//!
//! They are read for each login, so a change needs no reload. There are two differences from libldap. The authorities of the
//! system stay trusted beside the named ones. And no file is read from the working directory, which is arbitrary for a service.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Once;

use native_tls::{Certificate, Identity, TlsConnector};
use openssl::pkey::PKey;

/// Where Debian, Red Hat and a build from source keep the file.
const SYSTEM_FILES: [&str; 3] =
    ["/etc/ldap/ldap.conf", "/etc/openldap/ldap.conf", "/usr/local/etc/openldap/ldap.conf"];

/// The options that we use. Each can also be set by a variable with the prefix `LDAP`.
const OPTIONS: [&str; 5] = ["TLS_CACERT", "TLS_CACERTDIR", "TLS_REQCERT", "TLS_CERT", "TLS_KEY"];

/// libldap ignores these options in the files of the system.
const USER_ONLY: [&str; 2] = ["TLS_CERT", "TLS_KEY"];

/// The value of each of the [`OPTIONS`] that is set.
#[derive(Default)]
pub(super) struct LdapConf(BTreeMap<&'static str, String>);

impl LdapConf {
    /// Reads the files and the variables in the order of libldap. Later settings win.
    pub(super) fn read(variable: impl Fn(&str) -> Option<String>) -> LdapConf {
        let mut conf = LdapConf::default();
        if variable("LDAPNOINIT").is_some() {
            return conf;
        }
        let home = variable("HOME").map(PathBuf::from);
        // libldap knows only one of them, so a leftover at another place must not turn off the checks of certificates.
        if let Some(path) = SYSTEM_FILES.map(Path::new).into_iter().find(|path| path.exists()) {
            conf.read_file(path, &USER_ONLY);
        }
        conf.read_user_files(home.as_deref(), "ldaprc");
        if let Some(path) = variable("LDAPCONF") {
            conf.read_file(Path::new(&path), &USER_ONLY);
        }
        if let Some(name) = variable("LDAPRC") {
            conf.read_user_files(home.as_deref(), &name);
        }
        for option in OPTIONS {
            if let Some(value) = variable(&format!("LDAP{option}")) {
                conf.0.insert(option, value);
            }
        }
        conf
    }

    fn read_user_files(&mut self, home: Option<&Path>, name: &str) {
        if let Some(home) = home {
            self.read_file(&home.join(name), &[]);
            self.read_file(&home.join(format!(".{name}")), &[]);
        }
    }

    fn read_file(&mut self, path: &Path, ignored: &[&str]) {
        // Most of the files do not exist.
        let bytes = fs::read(path).unwrap_or_default();
        for line in String::from_utf8_lossy(&bytes).lines() {
            if let Some((name, value)) = line.trim().split_once([' ', '\t'])
                && let Some(option) = OPTIONS.into_iter().find(|option| option.eq_ignore_ascii_case(name))
                && !ignored.contains(&option)
            {
                self.0.insert(option, value.trim().to_owned());
            }
        }
    }

    /// Returns the TLS client for these settings.
    ///
    /// A file that cannot be used is skipped, because the server may not need it. It is described in `problems`, for the
    /// message about a failed connection.
    pub(super) fn connector(&self, problems: &mut Vec<String>) -> Result<TlsConnector, native_tls::Error> {
        let mut builder = TlsConnector::builder();
        let mut files: Vec<PathBuf> = self.0.get("TLS_CACERT").map(PathBuf::from).into_iter().collect();
        if let Some(directory) = self.0.get("TLS_CACERTDIR") {
            match fs::read_dir(directory) {
                Ok(entries) => files.extend(entries.flatten().map(|it| it.path()).filter(|it| it.is_file())),
                Err(error) => problems.push(format!("could not read TLS_CACERTDIR \"{directory}\": {error}")),
            }
        }
        for file in files {
            match read_authorities(&file) {
                Ok(authorities) => {
                    for authority in authorities {
                        builder.add_root_certificate(authority);
                    }
                }
                Err(error) => problems.push(format!("could not read \"{}\": {error}", file.display())),
            }
        }
        if let Some(certificate) = self.0.get("TLS_CERT") {
            match read_identity(certificate, self.0.get("TLS_KEY").unwrap_or(certificate)) {
                Ok(identity) => _ = builder.identity(identity),
                Err(error) => problems.push(format!("could not use TLS_CERT and TLS_KEY: {error}")),
            }
        }
        if !self.verifies_server() {
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                base::log!(
                    Warning,
                    "the certificates of LDAP servers are not verified, because of TLS_REQCERT in ldap.conf"
                );
            });
            builder.danger_accept_invalid_certs(true).danger_accept_invalid_hostnames(true);
        }
        builder.build()
    }

    fn verifies_server(&self) -> bool {
        let level = self.0.get("TLS_REQCERT").map(|level| level.to_ascii_lowercase());
        !matches!(level.as_deref(), Some("never" | "allow"))
    }
}

fn read_authorities(file: &Path) -> Result<Vec<Certificate>, Box<dyn Error>> {
    Ok(Certificate::stack_from_pem(&fs::read(file)?)?)
}

fn read_identity(certificate: &str, key: &str) -> Result<Identity, Box<dyn Error>> {
    // Without the empty passphrase, OpenSSL would ask the terminal for that of an encrypted key.
    let key = PKey::private_key_from_pem_passphrase(&fs::read(key)?, b"")?;
    Ok(Identity::from_pkcs8(&fs::read(certificate)?, &key.private_key_to_pem_pkcs8()?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_settings_win_and_the_system_names_no_client_certificate() {
        let home = tempfile::tempdir().unwrap();
        let system = home.path().join("system");
        fs::write(home.path().join(".ldaprc"), "TLS_CACERT /first\nTLS_CERT /own\nTLS_REQCERT never\n")
            .unwrap();
        fs::write(&system, " tls_cacert \t/second one \n#TLS_CACERT /comment\nTLS_CERT /ignored\n").unwrap();
        let read = |more: (&str, &str)| {
            let variables =
                [("HOME", home.path().to_str().unwrap()), ("LDAPCONF", system.to_str().unwrap()), more];
            LdapConf::read(|name| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned()))
        };
        let conf = read(("LDAPTLS_REQCERT", "try"));
        assert_eq!([&conf.0["TLS_CACERT"], &conf.0["TLS_CERT"]], ["/second one", "/own"]);
        assert!(conf.verifies_server() && !read(("OTHER", "")).verifies_server());
        assert!(read(("LDAPNOINIT", "")).0.is_empty());
    }
}
