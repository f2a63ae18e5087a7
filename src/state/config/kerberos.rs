//! Keytabs for Kerberos.

use std::path::PathBuf;

use super::Config;

/// Settings for logins to servers with pgbalancer's own ticket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KerberosLogin {
    /// Its first principal is that of pgbalancer.
    pub keytab: PathBuf,
    /// First part of the principals of the servers.
    pub service: String,
}

impl Config {
    /// Returns the keytab that checks the tickets of clients.
    pub fn server_keytab(&self) -> PathBuf {
        self.keytab(&self.krb_server_keyfile)
    }

    /// Returns `None` if pgbalancer has no keytab for logins to servers.
    pub fn kerberos_login(&self) -> Option<KerberosLogin> {
        (!self.backend_krb_keyfile.is_empty()).then(|| KerberosLogin {
            keytab: self.keytab(&self.backend_krb_keyfile),
            service: self.backend_krbsrvname.clone(),
        })
    }

    /// Accepts the prefix that such names have in postgresql.conf.
    fn keytab(&self, name: &str) -> PathBuf {
        self.path(name.strip_prefix("FILE:").unwrap_or(name))
    }
}
