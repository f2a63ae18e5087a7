//! Login attempts over each kind of connection, with valid and invalid credentials.
//!
//! There is one user for each combination of client and server authentication method.

use super::table::matches;

/// An authentication method for clients, with the form of the password in pool_passwd.
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// Method in pool_hba.conf.
    pub(super) method: &'static str,
    pub(super) form: Form,
}

/// Form of a password in pool_passwd.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Text,
    Md5,
    Aes,
    /// The verifier in the server's pg_authid.
    Verifier,
    Absent,
}

pub(super) const KINDS: [Kind; 13] = [
    kind("trust", "trust", Form::Text),
    kind("password", "password", Form::Text),
    kind("password_none", "password", Form::Absent),
    kind("md5", "md5", Form::Text),
    kind("md5_md5", "md5", Form::Md5),
    kind("md5_verifier", "md5", Form::Verifier),
    kind("scram", "scram-sha-256", Form::Text),
    kind("scram_aes", "scram-sha-256", Form::Aes),
    kind("scram_verifier", "scram-sha-256", Form::Verifier),
    // Same as `scram`, but the client requires channel binding.
    kind("plus", "scram-sha-256", Form::Text),
    kind("cert", "cert", Form::Text),
    kind("pam", "pam", Form::Absent),
    kind("ldap", "ldap", Form::Absent),
];

const fn kind(name: &'static str, method: &'static str, form: Form) -> Kind {
    Kind { name, method, form }
}

/// Authentication methods in the server's pg_hba.conf.
pub(super) const BACKENDS: [&str; 5] = ["trust", "password", "md5", "scram", "cert"];

pub(super) const CREDENTIALS: [&str; 5] = ["right", "wrong", "unknown", "empty", "expired"];

pub(super) const TRANSPORTS: [&str; 3] = ["plain", "tls", "local"];

/// One login attempt.
pub(super) struct LoginAttempt {
    pub(super) kind: &'static Kind,
    pub(super) transport: &'static str,
    pub(super) credential: &'static str,
    pub(super) backend: &'static str,
}

impl LoginAttempt {
    pub(super) fn all() -> Vec<LoginAttempt> {
        let mut all = Vec::new();
        for kind in &KINDS {
            for transport in TRANSPORTS {
                for credential in CREDENTIALS {
                    all.extend(BACKENDS.map(|backend| LoginAttempt { kind, transport, credential, backend }));
                }
            }
        }
        all
    }

    pub(super) fn id(&self) -> String {
        format!("{} over {}, {}, on {}", self.kind.name, self.transport, self.credential, self.backend)
    }

    pub(super) fn user(&self) -> String {
        match (self.credential, self.kind.name) {
            ("unknown", _) => user(self.kind, self.backend) + UNKNOWN,
            // For `cert`, the certificate has expired instead of the password.
            ("expired", name) if name != "cert" => user(self.kind, self.backend) + EXPIRED,
            _ => user(self.kind, self.backend),
        }
    }

    pub(super) fn password(&self) -> String {
        match self.credential {
            "wrong" => "wrong".to_owned(),
            "empty" => String::new(),
            _ => secret(&self.user()),
        }
    }

    /// User name in the client certificate, which is also the name of its file.
    pub(super) fn certificate(&self) -> Option<String> {
        if self.kind.name != "cert" || self.transport != "tls" {
            return None;
        }
        match self.credential {
            "empty" => None,
            "wrong" => Some("somebody_else".to_owned()),
            "expired" => Some(self.user() + EXPIRED),
            _ => Some(self.user()),
        }
    }

    /// True if a row of a table (kind, transport, credential, backend) matches this attempt.
    pub(super) fn matches_row(&self, row: &[&str; 4]) -> bool {
        let [kind, transport, credential, backend] = row;
        matches(kind, self.kind.name)
            && matches(transport, self.transport)
            && matches(credential, self.credential)
            && matches(backend, self.backend)
    }
}

/// Suffix of users with an expired password, and of the files of expired certificates.
pub(super) const EXPIRED: &str = "_expired";

/// Suffix of users that do not exist on the server.
pub(super) const UNKNOWN: &str = "_nobody";

pub(super) fn user(kind: &Kind, backend: &str) -> String {
    format!("{}_on_{backend}", kind.name)
}

pub(super) fn secret(user: &str) -> String {
    format!("{user}_secret")
}
