//! Logins of PostgreSQL clients that have ended with an error, by reason.

use std::sync::atomic::Ordering;

use strum::{EnumCount, EnumIter};

use super::encoding::row;
use super::fixed_str::FixedStr;
use super::region::{Entries, Row, Table, Word, region};
use super::seqlock;

/// Why a login was refused, by pgbalancer or by a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, EnumCount, EnumIter)]
pub enum LoginRefusal {
    Password,
    NotAuthorized,
    UnknownDatabase,
    Limit,
    Unavailable,
    Timeout,
    /// pgbalancer could not look the user up, because the server rejects the password of `auth_user`.
    AuthUserPassword,
    /// The same for `sr_check_user`, which looks up groups and locks of roles.
    CheckUserPassword,
    /// The lookup has failed for another reason that lasts.
    Lookup,
    Other,
}

impl LoginRefusal {
    /// Returns the reason that an SQLSTATE stands for.
    pub fn of(sqlstate: &[u8]) -> LoginRefusal {
        match sqlstate {
            b"28P01" => LoginRefusal::Password,
            b"28000" | b"42501" => LoginRefusal::NotAuthorized,
            b"3D000" => LoginRefusal::UnknownDatabase,
            b"53300" => LoginRefusal::Limit,
            b"57P03" => LoginRefusal::Unavailable,
            b"57014" => LoginRefusal::Timeout,
            _ => LoginRefusal::Other,
        }
    }

    /// Returns the reason in words.
    pub fn describe(self) -> &'static str {
        match self {
            LoginRefusal::Password => "wrong password",
            LoginRefusal::NotAuthorized => "not authorized",
            LoginRefusal::UnknownDatabase => "unknown database",
            LoginRefusal::Limit => "too many connections or attempts",
            LoginRefusal::Unavailable => "no server available",
            LoginRefusal::Timeout => "timeout",
            // These must not read "wrong password", for which tools such as fail2ban ban the client.
            LoginRefusal::AuthUserPassword => "the server rejects the password of auth_user",
            LoginRefusal::CheckUserPassword => "the server rejects the password of sr_check_user",
            LoginRefusal::Lookup => "pgbalancer could not look up the user",
            LoginRefusal::Other => "other error",
        }
    }

    /// Returns what the operator must do, if the fault is not the client's.
    pub fn hint(self) -> Option<&'static str> {
        match self {
            LoginRefusal::AuthUserPassword => {
                Some("Correct the password of auth_user in pool_passwd, and reload.")
            }
            LoginRefusal::CheckUserPassword => Some(
                "Correct sr_check_password, or the password of sr_check_user in pool_passwd, and reload.",
            ),
            LoginRefusal::Lookup => Some("The log has the error, and bctl doctor prints a solution."),
            _ => None,
        }
    }
}

row! {
    /// A refused client. User and database are empty if its startup packet was not read.
    pub struct RefusedClient {
        pub host: FixedStr<64>,
        pub user: FixedStr<64>,
        pub database: FixedStr<64>,
    }
}

region! {
    /// For each reason, the new refusals and the last client. Written by all workers.
    pub struct RefusedLogins(_) {
        counts: &'static [Word; LoginRefusal::COUNT],
        clients: Table<Row<RefusedClient>> = [LoginRefusal::COUNT],
    }
}

impl RefusedLogins {
    /// Counts a refused login.
    pub fn count(&self, reason: LoginRefusal, client: &RefusedClient) {
        self.clients.with(reason as usize, |row| seqlock::try_write(row.cell(), client));
        self.counts.with(reason as usize, Word::increment);
    }

    /// Returns the refusals for this reason since the last call, and the last client. Only for the incident watch.
    pub fn take(&self, reason: LoginRefusal) -> (u64, RefusedClient) {
        (
            self.counts.with(reason as usize, |count| count.swap(0, Ordering::AcqRel)),
            self.clients.with(reason as usize, Row::get),
        )
    }
}
