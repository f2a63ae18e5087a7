//! The SQL that a move runs on the servers of both clusters.

use std::collections::btree_map::{BTreeMap, Entry};
use std::time::{Duration, Instant};

use zeroize::Zeroizing;

use super::{Mover, Outcome};
use admin::ipc::child_context::ChildContext;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::conninfo::Fence;
use auth::pool_passwd::Secret;
use auth::server_password::PasswordRequest;
use base::tls::SslMode;
use cluster::failover::ServerLogin;
use cluster::server_control::constant;
use state::config::{ClusterMove, MoveNode};

/// Limit for a login, and by default for a query.
pub(super) const LIMIT: Duration = Duration::from_secs(5);

/// Limit for a step of the checks or of the copy, while no client waits.
pub(super) const LONG_LIMIT: Duration = Duration::from_secs(120);

/// Interval for looking for an interrupt during a statement without a limit.
const INTERRUPT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps later statements, which contain passwords, out of the log and the statistics of a server.
pub(super) const NO_LOGGING: &str = "SET log_statement = none; SET log_min_error_statement = panic; \
    SET log_min_duration_statement = -1; SET log_min_duration_sample = -1; SET log_transaction_sample_rate = 0; \
    SET track_activities = off; SET pg_stat_statements.track = none; SET pgaudit.log = none";

/// Limit for a query at the deadline. So the error names the awaited condition, not the last query.
const MIN_LIMIT: Duration = Duration::from_secs(2);

/// Key of the advisory lock.
const LOCK: u32 = u32::from_be_bytes(*b"move");

/// Prefix of the replication origin that records the switch. Unlike a table, an origin belongs to no schema.
const MARKER: &str = "pgbalancer_move_";

/// Sequences per statement. Each takes a lock.
const SEQUENCES_PER_QUERY: usize = 200;

const SEQUENCES: &str = "SELECT oid::regclass FROM pg_class WHERE relkind = 'S' AND relpersistence <> 't'";

/// Names the database of the login.
pub(super) const MAIN: &str = "";

/// A server, with a connection for each database that was used.
pub(super) struct MoveServer {
    pub(super) name: String,
    target: Target,
    secret: Option<Secret>,
    clients: BTreeMap<String, Client>,
    pub(super) deadline: Option<Instant>,
    /// Limit for a query without a deadline.
    pub(super) limit: Duration,
}

impl MoveServer {
    pub(super) fn new(context: &ChildContext, node: &MoveNode) -> Outcome<MoveServer> {
        let login = ServerLogin::configured(&context.config);
        let backend = context.config.backend_at(node).ok_or_else(|| format!("invalid address {node}"))?;
        Ok(MoveServer {
            name: node.to_string(),
            target: Target {
                application_name: "pgbalancer move",
                // A move copies all data, perhaps to another site, so it prefers TLS with any file.
                tls: context.config.tls_with_mode(*context.config.backend_sslmode.get(backend.id)),
                ..Target::of(&backend, &login.user, &login.database)
            },
            secret: context.load_passwords().secret(&login.user, &login.password),
            clients: BTreeMap::new(),
            deadline: None,
            limit: LIMIT,
        })
    }

    /// Returns the first values of each row; NULL is empty. The connection is closed only after an error.
    pub(super) fn rows<const N: usize>(&mut self, database: &str, sql: &str) -> Outcome<Vec<[String; N]>> {
        self.try_rows(database, sql).map_err(|error| self.describe_error(&error))
    }

    /// Returns the text of an error, with the name of the server.
    pub(super) fn describe_error(&self, error: &ClientError) -> String {
        format!("server {}: {error}", self.name)
    }

    /// Like [`Self::rows`], for a caller that examines the error.
    pub(super) fn try_rows<const N: usize>(
        &mut self,
        database: &str,
        sql: &str,
    ) -> Result<Vec<[String; N]>, ClientError> {
        let limit = self
            .deadline
            .map_or(self.limit, |at| at.saturating_duration_since(Instant::now()).max(MIN_LIMIT));
        let result = match self.clients.entry(database.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut().rows(sql, limit),
            Entry::Vacant(entry) => {
                let name = if database == MAIN { &self.target.database } else { database };
                let target = Target { database: name.to_owned(), ..self.target.clone() };
                Client::connect(&target, self.secret.as_ref(), LIMIT).and_then(|mut client| {
                    let settings = "SET default_transaction_read_only = off; SET synchronous_commit = on; \
                        SET lock_timeout = '4s'; SET TimeZone = 'UTC'; SET lc_monetary = 'C'";
                    client.take_session(limit)?;
                    client.rows(settings, limit)?;
                    entry.insert(client).rows(sql, limit)
                })
            }
        };
        if result.is_err() {
            self.clients.remove(database);
        }
        Ok(result?
            .iter()
            .map(|row| std::array::from_fn(|at| row.get(at).cloned().flatten().unwrap_or_default()))
            .collect())
    }

    pub(super) fn column(&mut self, database: &str, sql: &str) -> Outcome<Vec<String>> {
        self.rows::<1>(database, sql).map(Vec::into_flattened)
    }

    pub(super) fn value(&mut self, sql: &str) -> Outcome<String> {
        self.column(MAIN, sql).map(|values| values.concat())
    }

    pub(super) fn is_true(&mut self, condition: &str) -> Outcome<bool> {
        Ok(self.value(&format!("SELECT {condition}"))? == "t")
    }

    pub(super) fn number(&mut self, sql: &str) -> Outcome<usize> {
        self.value(sql)?.parse().map_err(|_| format!("server {}: unexpected answer to {sql}", self.name))
    }

    pub(super) fn major_version(&mut self) -> Outcome<usize> {
        Ok(self.number("SHOW server_version_num")? / 10_000)
    }

    /// Resolves [`MAIN`].
    pub(super) fn database_name<'a>(&'a self, database: &'a str) -> &'a str {
        if database == MAIN { &self.target.database } else { database }
    }

    /// Returns the settings with which libpq logs in as this process does, without the password.
    pub(super) fn libpq_settings(&self, database: &str) -> BTreeMap<String, String> {
        let Target { host, port, user, tls, .. } = &self.target;
        let mode = match tls.as_ref().map_or(SslMode::Disable, |tls| tls.mode) {
            SslMode::Disable => "disable",
            SslMode::Allow => "allow",
            SslMode::Prefer => "prefer",
            SslMode::Require => "require",
            SslMode::VerifyCa => "verify-ca",
            SslMode::VerifyFull => "verify-full",
        };
        let mut settings = vec![
            ("host", host.clone()),
            ("port", port.to_string()),
            ("user", user.clone()),
            ("dbname", self.database_name(database).to_owned()),
            ("sslmode", mode.to_owned()),
            ("connect_timeout", "30".to_owned()),
        ];
        if let Some(tls) = tls.as_ref().map(|tls| &tls.settings) {
            let mut files = if tls.server_ca_cert.as_os_str().is_empty() {
                vec![("sslrootcert", &tls.ca_cert), ("sslcrl", &tls.crl)]
            } else {
                vec![("sslrootcert", &tls.server_ca_cert)]
            };
            if tls.has_login_certificate {
                files.extend([("sslcert", &tls.cert), ("sslkey", &tls.key)]);
            }
            settings.extend(files.into_iter().map(|(name, path)| (name, path.display().to_string())));
        }
        settings
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// Returns the password for libpq, which cannot use a hash.
    pub(super) fn password(&self) -> Outcome<Option<Zeroizing<String>>> {
        let Target { host, port, user, password_command, .. } = &self.target;
        let request =
            password_command.as_ref().and_then(|from| PasswordRequest::new(from, host, *port, user));
        Ok(match request.map(|it| it.get()).transpose()?.or_else(|| self.secret.clone()) {
            Some(Secret::Plain(password)) => Some(password),
            _ => None,
        })
    }

    /// Takes the lock of moves. It lasts until the first error.
    pub(super) fn try_lock(&mut self) -> Outcome<bool> {
        self.is_true(&format!("pg_try_advisory_lock({LOCK})"))
    }

    /// Ends the connection of a move process that hangs or is cut off.
    pub(super) fn break_lock(&mut self) -> Outcome {
        let sql = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid) \
             WHERE locktype = 'advisory' AND objid = {LOCK} AND application_name = current_setting('application_name')"
        );
        self.value(&sql).map(drop)
    }

    pub(super) fn store_switch(&mut self, id: u64) -> Outcome {
        self.value(&format!("SELECT pg_replication_origin_create('{MARKER}{id}')")).map(drop)
    }

    /// True if this move or a later one has switched to this server.
    pub(super) fn has_switch(&mut self, id: u64) -> Outcome<bool> {
        let origins = self.column(MAIN, "SELECT roname FROM pg_replication_origin")?;
        Ok(origins.iter().any(|name| name.strip_prefix(MARKER).and_then(|it| it.parse().ok()) >= Some(id)))
    }

    pub(super) fn is_read_only(&mut self) -> Outcome<bool> {
        self.is_true("reset_val::bool FROM pg_settings WHERE name = 'default_transaction_read_only'")
    }

    /// Changes the default of all sessions, unless a failover has made the server read-only.
    pub(super) fn set_read_only(&mut self, is_on: bool) -> Outcome {
        if !is_on && Fence::split(&self.value("SHOW primary_conninfo")?).0 == Some(Fence::Writes) {
            return Ok(());
        }
        self.value(if is_on {
            "ALTER SYSTEM SET default_transaction_read_only = on"
        } else {
            "ALTER SYSTEM RESET default_transaction_read_only"
        })?;
        self.value("SELECT pg_reload_conf()")?;
        // When a new session has the value, the postmaster has signalled all others.
        let until = Instant::now() + LIMIT;
        let kept = std::mem::take(&mut self.clients);
        while self.is_read_only()? != is_on {
            self.clients.clear();
            if Instant::now() >= until {
                return Err(format!(
                    "server {}: another setting overrides default_transaction_read_only",
                    self.name
                ));
            }
        }
        self.clients = kept;
        Ok(())
    }

    /// Names a transaction that has written, or that may write because it began before this time.
    pub(super) fn find_writer(&mut self, time: &str) -> Outcome<Option<String>> {
        let sql = format!(
            "SELECT 'the transaction of process ' || pid FROM pg_stat_activity \
             WHERE backend_type NOT IN ('autovacuum worker', 'walsender') AND (xact_start <= {} OR backend_xid IS NOT NULL) \
             UNION ALL SELECT 'the prepared transaction ' || quote_literal(gid) FROM pg_prepared_xacts",
            constant(time)
        );
        Ok(self.column(MAIN, &sql)?.pop().map(|what| format!("{what} on {}", self.name)))
    }

    /// Returns a position after all commits, as a constant. Its own commit flushes the asynchronous ones.
    pub(super) fn mark_position(&mut self) -> Outcome<String> {
        self.value("SELECT quote_literal(pg_logical_emit_message(true, 'pgbalancer', 'move'))")
    }
}

impl Mover {
    /// Runs a statement that may take hours. An interrupt ends its server process, so that it cannot take effect later.
    /// The connection is closed afterwards, so the statement may change settings.
    pub(super) fn run_long(&mut self, server: &mut MoveServer, database: &str, sql: &str) -> Outcome {
        self.check_interrupt()?;
        let pid = server.column(database, "SET lock_timeout = 0; SELECT pg_backend_pid()")?.concat();
        let mut client = server.clients.remove(database).ok_or("the connection is lost")?;
        let result = client.rows_without_limit(sql, INTERRUPT_INTERVAL, &mut || {
            if self.check_interrupt().is_err() {
                // A failure is retried after the next interval.
                _ = server.column(database, &format!("SELECT pg_terminate_backend({})", constant(&pid)));
            }
        });
        self.check_interrupt()?;
        result.map(drop).map_err(|error| server.describe_error(&error))
    }
}

/// Both primaries, and the standbys of the new one.
pub(super) struct Clusters {
    pub(super) old: MoveServer,
    pub(super) new: MoveServer,
    pub(super) standbys: Vec<MoveServer>,
}

impl Clusters {
    pub(super) fn of(context: &ChildContext, record: &ClusterMove) -> Outcome<Clusters> {
        let primary = |nodes: &[MoveNode]| {
            MoveServer::new(
                context,
                nodes.iter().find(|node| node.id == record.primary).ok_or("there is no primary")?,
            )
        };
        let standbys = record.new.iter().filter(|node| node.id != record.primary);
        let standbys = standbys.map(|node| MoveServer::new(context, node)).collect::<Outcome<_>>()?;
        Ok(Clusters { old: primary(&record.old)?, new: primary(&record.new)?, standbys })
    }

    /// Sets the limit for each query of the primaries.
    pub(super) fn set_limit(&mut self, limit: Duration) {
        self.old.limit = limit;
        self.new.limit = limit;
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<Instant>) {
        [&mut self.old, &mut self.new]
            .into_iter()
            .chain(&mut self.standbys)
            .for_each(|it| it.deadline = deadline);
    }

    /// Names a subscription that has not applied all commits before a position. Both of its ends must confirm that.
    pub(super) fn find_lagging_subscription(
        &mut self,
        record: &ClusterMove,
        position: &str,
    ) -> Outcome<Option<String>> {
        let sent = format!(
            "SELECT slot_name FROM pg_replication_slots JOIN pg_stat_replication ON pid = active_pid WHERE write_lsn >= {position}"
        );
        let applied = format!(
            "SELECT datname, quote_ident(s.subname), subslotname FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid \
             JOIN pg_stat_subscription ON subid = s.oid WHERE relid IS NULL AND received_lsn >= {position}"
        );
        let sent = self.old.column(MAIN, &sent)?;
        let applied = self.new.rows(MAIN, &applied)?;
        let lagging = record.subscriptions.iter().find(|(own_database, own_name)| {
            !applied.iter().any(|[database, name, slot]| {
                database == own_database && name == own_name && sent.contains(slot)
            })
        });
        Ok(lagging.map(|(database, name)| format!("subscription {name} in database {database}, which lags")))
    }

    /// Names a new standby that has not replayed a position.
    pub(super) fn find_lagging_standby(&mut self, position: &str) -> Outcome<Option<String>> {
        for standby in &mut self.standbys {
            if !standby.is_true(&format!("pg_last_wal_replay_lsn() >= {position}"))? {
                return Ok(Some(format!("standby {}, which lags", standby.name)));
            }
        }
        Ok(None)
    }

    /// Copies the sequences of a database, except those that are ahead in the new cluster.
    pub(super) fn copy_sequences(&mut self, database: &str) -> Outcome {
        let mut names = self.old.column(database, SEQUENCES)?;
        let mut existing = self.new.column(database, SEQUENCES)?;
        existing.sort();
        names.retain(|name| existing.binary_search(name).is_ok());
        let read =
            |name: &String| format!("SELECT {}, last_value, is_called::text FROM {name}", constant(name));
        let write = |[name, value, is_called]: [String; 3]| {
            format!(
                "SELECT setval(seqrelid, '{value}', {is_called}) FROM {name} s JOIN pg_sequence ON seqrelid = s.tableoid \
                 WHERE NOT is_called OR seqcycle OR ('{value}'::numeric - last_value) * seqincrement > 0;"
            )
        };
        for chunk in names.chunks(SEQUENCES_PER_QUERY) {
            let values =
                self.old.rows(database, &chunk.iter().map(read).collect::<Vec<_>>().join(" UNION ALL "))?;
            self.new.column(database, &values.into_iter().map(write).collect::<String>())?;
        }
        Ok(())
    }
}
