//! Expected outcome of each login attempt: the first matching row counts.

use super::cells::LoginAttempt;

/// Result of a login attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    In,
    /// PostgreSQL's error text, from the server or from pgbalancer.
    WrongPassword,
    /// The client has no password to send, or is rejected for sending an empty one.
    NoPassword,
    /// No rule of pool_hba.conf matches.
    NoRule,
    /// The user does not exist on the server.
    NoRole,
    WrongCertificate,
    /// The TLS handshake fails.
    NoHandshake,
    /// The client requires channel binding, but cannot use it.
    NoBinding,
    Pam,
    Ldap,
    /// The client is authenticated, but pgbalancer lacks the credentials for the server.
    NoLogin,
}

use Outcome::{
    In, Ldap, NoBinding, NoHandshake, NoLogin, NoPassword, NoRole, NoRule, Pam, WrongCertificate,
    WrongPassword,
};

impl Outcome {
    /// SQLSTATE sent to the client, and a part of the error text. `None` if the client itself gives up.
    pub(super) fn expected_error(self) -> (Option<&'static str>, &'static str) {
        match self {
            In => (None, ""),
            WrongPassword => (Some("28P01"), "password authentication failed for user"),
            NoPassword => (None, "no password supplied"),
            NoRule => (Some("28000"), "client authentication failed"),
            NoRole => (Some("28000"), "does not exist"),
            WrongCertificate => (Some("28000"), "certificate authentication failed for user"),
            NoHandshake => (None, "certificate"),
            NoBinding => (None, "channel binding"),
            Pam => (Some("28000"), "PAM authentication failed for user"),
            Ldap => (Some("28000"), "LDAP authentication failed for user"),
            NoLogin => (Some("28000"), "failed to authenticate with backend"),
        }
    }
}

/// Matches a pattern: `a|b` is either, `*` is any text, `a*` is any text that starts with `a`.
pub(super) fn matches(pattern: &str, text: &str) -> bool {
    pattern.split('|').any(|one| match one.strip_suffix('*') {
        Some(beginning) => text.starts_with(beginning),
        None => text == one,
    })
}

const ASKED: &str = "password*|md5*|scram*|plus|pam|ldap";
const ASKING: &str = "password|md5|scram";

/// Kind, transport, credential and backend of the attempts, and their outcome.
pub(super) const EXPECTED: &[([&str; 4], Outcome)] = &[
    // Certificates require TLS, and a certificate of another user is rejected.
    (["cert", "plain|local", "*", "*"], NoRule),
    (["cert", "tls", "wrong|empty", "*"], WrongCertificate),
    (["cert", "tls", "expired", "*"], NoHandshake),
    (["plus", "plain|local", "*", "*"], NoBinding),
    (["trust|cert", "*", "unknown", "trust|cert"], NoRole),
    (["trust|cert", "*", "unknown", ASKING], NoLogin),
    // Without a valid password.
    ([ASKED, "*", "empty", "*"], NoPassword),
    (["password|md5*|scram*|plus", "*", "wrong|unknown", "*"], WrongPassword),
    (["pam", "*", "wrong|unknown|expired", "*"], Pam),
    (["ldap", "*", "wrong|unknown", "*"], Ldap),
    // Without an entry in pool_passwd, the server checks the password. If it does not ask for one, the login
    // must fail, or the password would remain unchecked.
    (["password_none", "*", "*", "trust|cert"], WrongPassword),
    (["password_none", "*", "wrong|unknown", "*"], WrongPassword),
    // Each form of a password in pool_passwd works only with some methods of the server.
    (["md5_md5", "*", "right|expired", "password|scram"], NoLogin),
    // The server does not reveal the form of an expired password, and requests SCRAM.
    (["md5_md5", "*", "expired", "md5"], NoLogin),
    (["md5_verifier|scram_verifier", "*", "right|expired", "password|md5"], NoLogin),
    // It also sends a made-up salt instead of that of the verifier.
    (["md5_verifier|scram_verifier", "*", "expired", "scram"], NoLogin),
    (["*", "*", "expired", ASKING], WrongPassword),
    (["trust", "*", "*", "*"], In),
    (["*", "*", "right|expired", "*"], In),
];

/// Returns the number and the outcome of the first matching row.
pub(super) fn expected(cell: &LoginAttempt) -> (usize, Outcome) {
    let mut rows = EXPECTED.iter().enumerate();
    let found = rows.find(|(_, (row, _))| cell.matches_row(row));
    let (number, (_, outcome)) = found.unwrap_or_else(|| panic!("no row is about {}", cell.id()));
    (number, *outcome)
}

/// Attempts with another outcome in pgpool-II: whether they succeed there, and the reason.
pub(super) const DIFFERENCES: &[([&str; 4], bool, &str)] = &[
    (["*", "*", "*", "cert"], false, "it presents no certificate to servers"),
    (["md5_verifier|scram_verifier", "*", "*", "*"], false, "it cannot use a SCRAM verifier in pool_passwd"),
    (["plus", "*", "*", "*"], false, "it does not support channel binding"),
    (["password_none", "*", "right|wrong|expired", "trust"], true, "it does not check the password at all"),
    (["pam", "*", "*", ASKING], false, "it does not use the password checked by PAM for the server login"),
];

/// Returns the number of the first matching row, and whether the login succeeds with pgpool-II.
pub(super) fn of_pgpool(cell: &LoginAttempt) -> Option<(usize, bool)> {
    let mut rows = DIFFERENCES.iter().enumerate();
    rows.find(|(_, (row, ..))| cell.matches_row(row)).map(|(number, (_, comes_in, _))| (number, *comes_in))
}
