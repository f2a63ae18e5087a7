//! Finds rules by which clients can avoid the method of another rule. Performs no I/O.
//!
//! ```text
//! hostssl all all all oauth …
//! host    all all all md5
//! ```
//!
//! The first match wins, but the client chooses whether it uses TLS. If its token fails, libpq connects again without
//! TLS, and the second line asks for a password. A `local` line does the same for the users of this host.
//!
//! The search describes the clients that both rules have in common, once for each kind of connection. They reach the
//! password rule unless an earlier rule surely matches them all. Groups and host names may match any client.
//!
//! A password rule for only some of the clients is an intended exception, if it comes first or is `local`.

use std::net::Ipv6Addr;
use std::ptr;

use super::address::Address;
use super::rule::{Connection, Database, User};
use super::{Hba, Method, Rule};

impl Hba {
    /// Returns the rules above this one.
    pub fn rules_before<'a>(&'a self, rule: &'a Rule) -> impl Iterator<Item = &'a Rule> {
        self.rules.iter().take_while(move |it| !ptr::eq(*it, rule))
    }

    /// Returns the rules that may admit clients of `strict` with a database password, or without any.
    pub fn find_bypasses<'a>(&'a self, strict: &'a Rule) -> impl Iterator<Item = &'a Rule> {
        let is_weak = |rule: &&Rule| {
            matches!(rule.method, Method::Trust | Method::Md5 | Method::ScramSha256 | Method::Password)
        };
        self.rules.iter().filter(is_weak).filter(move |weak| {
            let may_be_exception = weak.is_local() || self.rules_before(strict).any(|it| ptr::eq(it, *weak));
            let common = Pair { strict, weak, may_be_exception }.common_clients();
            common.iter().any(|clients| !self.rules_before(weak).any(|earlier| earlier.covers(clients)))
        })
    }
}

struct Pair<'a> {
    strict: &'a Rule,
    weak: &'a Rule,
    may_be_exception: bool,
}

impl Pair<'_> {
    /// Returns the clients of both rules, as rules with one database, one user and one kind of connection.
    fn common_clients(&self) -> Vec<Rule> {
        let databases =
            self.intersect(&self.strict.databases, &self.weak.databases, Database::covers, |pair| {
                matches!(
                    pair,
                    (Database::Replication, _)
                        | (Database::Name(_), Database::Name(_) | Database::Pattern(_))
                )
            });
        let users = self.intersect(&self.strict.users, &self.weak.users, User::covers, |pair| {
            matches!(pair, (User::Name(_), User::Name(_) | User::Pattern(_)))
        });
        let mut clients = Vec::new();
        for connection in self.common_connections() {
            for database in &databases {
                clients.extend(users.iter().map(|user| Rule {
                    file: "".into(),
                    line: 0,
                    method: Method::Reject,
                    needs_known_user: false,
                    connection: connection.clone(),
                    databases: [database.clone()].into(),
                    users: [user.clone()].into(),
                }));
            }
        }
        clients
    }

    fn common_connections(&self) -> Vec<Connection> {
        let Connection::Host { address: strict, .. } = &self.strict.connection else { return Vec::new() };
        let families = [
            Address::V4 { network: 0, mask: 0 },
            Address::V6 { network: Ipv6Addr::UNSPECIFIED, mask: Ipv6Addr::UNSPECIFIED },
        ];
        let strict = if *strict == Address::All { &families } else { std::slice::from_ref(strict) };
        match &self.weak.connection {
            Connection::Local if strict.iter().any(|it| families.contains(it)) => vec![Connection::Local],
            Connection::Host { tls, address } => {
                let is_network = |it: &Address| matches!(it, Address::V4 { .. } | Address::V6 { .. });
                let addresses =
                    self.intersect(strict, std::slice::from_ref(address), Address::covers, |(a, b)| {
                        is_network(a) && is_network(b)
                    });
                let host = |(tls, address)| Connection::Host { tls: Some(tls), address };
                let all = addresses.into_iter().flat_map(|it| [(false, it.clone()), (true, it)]);
                all.filter(|(uses_tls, _)| *tls != Some(!uses_tls)).map(host).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the common entries of a field. `is_exact`: two such entries overlap only if one covers the other.
    fn intersect<T: Clone>(
        &self,
        strict: &[T],
        weak: &[T],
        covers: fn(&T, &T) -> bool,
        is_exact: impl Fn((&T, &T)) -> bool,
    ) -> Vec<T> {
        let pairs = strict.iter().flat_map(|strict| weak.iter().map(move |weak| (strict, weak)));
        let common = pairs.filter_map(|(strict, weak)| {
            if covers(weak, strict) {
                Some(strict)
            } else if self.may_be_exception {
                None
            } else if covers(strict, weak) {
                Some(weak)
            } else {
                (!is_exact((strict, weak)) && !is_exact((weak, strict))).then_some(strict)
            }
        });
        common.cloned().collect()
    }
}
