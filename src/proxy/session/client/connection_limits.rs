//! Limits the connections of a user or a database, over all workers.
//!
//! The rows of the sessions are counted, so that a crashed worker leaves no wrong counter. A new session
//! marks its row as asking, counts, marks it as admitted, and counts again. Of two simultaneous sessions at
//! least one sees the other, so the limit is never exceeded.

use super::Client;
use super::context::Ctx;
use base::wire::error_origin::{self, ErrorCode};
use base::wire::sqlstate;
use state::config::limit_in_list;
use state::shm::{Admission, FixedStr, SessionRow, SessionStatus, counted_keys};

impl Client {
    fn limits(&self, ctx: &Ctx<'_>) -> Vec<Limit> {
        let config = &ctx.config;
        let key = &self.identity.key;
        let user = |list: &str, parameters, general| {
            Limit::new("user", self.user(), list, parameters, general, |row| row.user)
        };
        let database = |list: &str, parameters, general| {
            let limit = Limit::new("database", &key.database, list, parameters, general, |row| row.database);
            Limit { code: error_origin::DATABASE_CONNECTION_LIMIT, ..limit }
        };
        let mut limits = vec![
            user(
                &config.max_user_client_connections_list,
                ["max_user_client_connections_list", "max_user_client_connections"],
                config.max_user_client_connections,
            ),
            database(
                &config.max_db_client_connections_list,
                ["max_db_client_connections_list", "max_db_client_connections"],
                config.max_db_client_connections,
            ),
        ];
        if !ctx.pool.settings().has_queue(key) {
            // Each client has its own server connection.
            let of_servers = [
                user(
                    &config.max_user_connections_list,
                    ["max_user_connections_list", "max_user_connections"],
                    config.max_user_connections,
                ),
                database(
                    &config.max_db_connections_list,
                    ["max_db_connections_list", "max_db_connections"],
                    config.max_db_connections,
                ),
            ];
            let keys = counted_keys(of_servers[0].name, of_servers[1].name);
            for (limit, key) in of_servers.into_iter().zip(keys) {
                limits.push(Limit { elsewhere: ctx.shared.segment.peers.usage_elsewhere(key), ..limit });
            }
        }
        limits.retain(|limit| limit.max > 0);
        limits
    }

    fn check(&self, ctx: &Ctx<'_>, limit: &Limit) -> Result<(), String> {
        let counts = |row: &SessionRow| {
            let counts_first = match row.admission {
                Admission::Out => false,
                Admission::Asks => row.number < self.identity.number,
                Admission::In => row.number != self.identity.number,
            };
            counts_first && (limit.name_in_row)(row) == limit.name
        };
        match ctx.shared.segment.sessions.count(counts) {
            others if others + limit.elsewhere < limit.max => Ok(()),
            _ => Err(format!(
                "too many connections for {} \"{}\": {} is {}",
                limit.kind, limit.name, limit.parameter, limit.max
            )),
        }
    }
}

impl Ctx<'_> {
    /// Ends the login of a client for which the instance has no place.
    pub(crate) fn refuse_surplus_client(&mut self) {
        const TEXT: &str = "Sorry, too many clients already";
        base::log!(Error, "{TEXT}");
        self.fatal(sqlstate::TOO_MANY_CONNECTIONS, TEXT);
    }

    /// Admits the session unless a limit is reached; the error is the message for the client.
    pub(crate) fn admit(&mut self) -> Result<(), (ErrorCode<'static>, String)> {
        let limits = self.client.limits(self);
        for admission in [Admission::Asks, Admission::In] {
            self.client.identity.admission = admission;
            if !limits.is_empty() {
                self.write_row(SessionStatus::Connecting, None);
                limits.iter().try_for_each(|limit| {
                    self.client.check(self, limit).map_err(|text| (limit.code, text))
                })?;
            }
        }
        Ok(())
    }
}

struct Limit {
    code: ErrorCode<'static>,
    kind: &'static str,
    name: FixedStr<64>,
    /// Name of the parameter that sets the limit.
    parameter: &'static str,
    /// 0: no limit.
    max: u64,
    /// Sessions of other members that count, too.
    elsewhere: u64,
    name_in_row: fn(&SessionRow) -> FixedStr<64>,
}

impl Limit {
    /// Returns the limit of a name: its entry in the list, or else the general one. `parameters`: names of the list and
    /// of the general limit.
    fn new(
        kind: &'static str,
        name: &str,
        list: &str,
        parameters: [&'static str; 2],
        general: i64,
        name_in_row: fn(&SessionRow) -> FixedStr<64>,
    ) -> Limit {
        let (max, parameter) = match limit_in_list(list, name) {
            Some(max) => (max, parameters[0]),
            None => (general.unsigned_abs(), parameters[1]),
        };
        Limit {
            code: sqlstate::TOO_MANY_CONNECTIONS.into(),
            kind,
            name: name.into(),
            parameter,
            max,
            elsewhere: 0,
            name_in_row,
        }
    }
}
