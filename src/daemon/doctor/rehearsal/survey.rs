//! Reads the facts of each server for the rehearsal.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use serde::Deserialize;

use crate::doctor::CATCH_UP_TIME;
use crate::doctor::server::STEP_TIMEOUT;
use crate::supervisor::{self, Launch};
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::conninfo::Fence;
use auth::pool_passwd::{self, Secret};
use base::tls::HostNames;
use base::types::NodeId;
use cluster::failover::ServerLogin;
use cluster::probe::query::query_node_with_history;
use cluster::probe::{Answer, CheckedNode, Reply, Unreachable};
use cluster::promotion::Quorum;
use cluster::server_control::{MAY_PROMOTE_SQL, MIN_VERSION};
use cluster::slots::Slots;
use state::config::{Backend, Config};
use state::position::Lsn;
use state::shm::NodeStatus;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns [`Setup`] in JSON. It needs `pg_monitor`. Names of WAL files are compared without their timeline.
const SETUP: &str = "SELECT json_build_object(\
    'settings', (SELECT json_object_agg(name, coalesce(setting, '')) FROM pg_settings), \
    'fixed', ARRAY(SELECT name FROM pg_settings WHERE source = 'command line'), \
    'receivers', ARRAY(SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'), \
    'is_superuser', current_setting('is_superuser')::bool, \
    'is_paused', CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END, \
    'may_read_files', has_table_privilege('pg_file_settings', 'SELECT') \
        AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE'), \
    'may_read_rules', has_table_privilege('pg_hba_file_rules', 'SELECT') \
        AND has_function_privilege('pg_hba_file_rules()', 'EXECUTE'), \
    'instances', (SELECT count(DISTINCT application_name) FROM pg_stat_activity \
        WHERE application_name LIKE 'pgbalancer check %' AND state_change > now() - interval '1 min' \
        GROUP BY usename ORDER BY 1 DESC LIMIT 1), \
    'oldest_wal', (SELECT min((('x' || substr(name, 9, 8))::bit(32)::int8 << 32) \
        + ('x' || substr(name, 17))::bit(32)::int8 * pg_size_bytes(current_setting('wal_segment_size'))) \
        FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'))";

/// Returns an error that makes a reload ignore all files. An invalid value affects only its own parameter.
const RELOAD_ERROR: &str = "SELECT concat_ws(':', sourcefile, sourceline) || ': ' || error FROM pg_file_settings \
    WHERE error IS NOT NULL AND NOT EXISTS (SELECT FROM pg_file_settings WHERE applied)";

/// The login with which a failover changes the servers.
pub(super) struct Login {
    account: ServerLogin,
    secret: Option<Secret>,
}

impl Login {
    pub(super) fn configured(launch: &Launch, config: &Config) -> Login {
        let files = supervisor::files(launch, config);
        let account = ServerLogin::configured(config);
        let (passwords, _) = pool_passwd::load(files.pool_passwd.as_deref(), &files.key);
        Login { secret: passwords.secret(&account.user, &account.password), account }
    }

    pub(super) fn connect(&self, backend: &Backend) -> Result<Client, ClientError> {
        let target = Target::of(backend, &self.account.user, &self.account.database);
        Client::connect(
            &Target { application_name: "pgbalancer rehearsal", ..target },
            self.secret.as_ref(),
            STEP_TIMEOUT,
        )
    }
}

/// The facts that the replication check does not read. They can contain passwords.
#[derive(Deserialize)]
pub(super) struct Setup {
    settings: BTreeMap<String, String>,
    /// Parameters on the command line of the server, which ALTER SYSTEM cannot override.
    pub(super) fixed: Vec<String>,
    /// Names of the standbys and other programs that stream from the server.
    pub(super) receivers: Vec<String>,
    pub(super) is_superuser: bool,
    is_paused: bool,
    /// The login may read `pg_file_settings`.
    pub(super) may_read_files: bool,
    /// The login may read `pg_hba_file_rules`.
    pub(super) may_read_rules: bool,
    /// Number of instances that check the server with one user.
    pub(super) instances: Option<usize>,
    /// Start of the oldest WAL file.
    pub(super) oldest_wal: Lsn,
}

/// A server that has answered all queries.
pub(super) struct SurveyedServer {
    pub(super) backend: Backend,
    pub(super) answer: Answer,
    pub(super) slots: Slots,
    pub(super) setup: Setup,
    pub(super) version: u32,
    /// The login has all privileges for a failover.
    pub(super) may_promote: bool,
    pub(super) reload_error: Option<String>,
    /// The names in its certificate; `None` if pgbalancer connects without TLS.
    pub(super) certified: Option<HostNames>,
}

impl SurveyedServer {
    pub(super) fn id(&self) -> NodeId {
        self.backend.id
    }

    /// Returns the value of a parameter; empty if this version has none of that name.
    pub(super) fn setting(&self, name: &str) -> &str {
        self.setup.settings.get(name).map_or("", String::as_str)
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.setting(name) == "on"
    }

    pub(super) fn conninfo(&self) -> &str {
        Fence::split(self.setting("primary_conninfo")).1
    }

    /// Returns the `application_name` with which a standby streams.
    pub(super) fn name(&self) -> &str {
        self.answer.source.as_ref().map_or("", |source| &source.name)
    }

    /// Returns the standbys that commits would wait for, including those that pgbalancer has removed for a while.
    pub(super) fn quorum(&self) -> Option<Quorum> {
        if self.answer.commits_locally {
            return None;
        }
        Quorum::parse(&self.answer.synchronous_standby_names).map(|it| it.original())
    }

    /// True if the replay is paused or delayed. A standby connects to a new source only after its replay.
    pub(super) fn is_held_back(&self) -> bool {
        self.setup.is_paused || self.answer.is_delayed
    }

    fn read(client: &mut Client, backend: &Backend) -> Result<SurveyedServer, ClientError> {
        let setup = value(client, SETUP)?.and_then(|json| serde_json::from_str(&json).ok());
        let setup: Setup = setup.ok_or(ClientError::Answer("pg_settings"))?;
        let version = client.major_version();
        let answer = query_node_with_history(client, STEP_TIMEOUT)?;
        Ok(SurveyedServer {
            backend: backend.clone(),
            slots: answer.slots.clone().ok_or(ClientError::Answer("pg_replication_slots"))?,
            // Older versions cannot grant ALTER SYSTEM.
            may_promote: setup.is_superuser || (version >= 15 && value(client, MAY_PROMOTE_SQL)?.is_some()),
            reload_error: if setup.may_read_files { value(client, RELOAD_ERROR)? } else { None },
            certified: client.certified_names(),
            answer,
            setup,
            version,
        })
    }

    /// Gives a standby a moment to receive this position. Otherwise the order of the queries would look like a loss.
    fn catch_up(&mut self, client: &mut Client, position: Option<Lsn>) -> Result<(), ClientError> {
        let until = Instant::now() + CATCH_UP_TIME;
        while self.answer.is_receiving == Some(true)
            && self.answer.wal_end() < position
            && Instant::now() < until
        {
            thread::sleep(POLL_INTERVAL);
            self.answer = query_node_with_history(client, STEP_TIMEOUT)?;
        }
        Ok(())
    }
}

/// Returns the reply of each node, and the facts of those that have answered.
pub(super) fn read_all(login: &Login, backends: &[Backend]) -> (Vec<CheckedNode>, Vec<SurveyedServer>) {
    let opened = in_parallel(backends, |backend| {
        let mut client = login.connect(backend).map_err(failure)?;
        if client.major_version() < MIN_VERSION {
            return Err(Box::new(Reply::Refused(format!("it is older than PostgreSQL {MIN_VERSION}"))));
        }
        Ok((SurveyedServer::read(&mut client, backend).map_err(failure)?, client))
    });
    let written = opened.iter().flatten().flatten().filter_map(|(server, _)| server.answer.flushed).max();
    let results = in_parallel(opened, |opened| {
        let (mut server, mut client) = opened.ok_or(Reply::NotQueried)??;
        server.catch_up(&mut client, written).map(|()| server).map_err(failure)
    });
    let nodes = backends.iter().zip(&results).map(|(backend, result)| {
        let reply = match result {
            Some(Ok(server)) => Reply::Answered(server.answer.clone()),
            Some(Err(reply)) => Reply::clone(reply),
            None => Reply::NotQueried,
        };
        CheckedNode { backend: backend.clone(), status: NodeStatus::Up, reply }
    });
    (nodes.collect(), results.into_iter().flatten().flatten().collect())
}

fn failure(error: ClientError) -> Box<Reply> {
    Box::new(if error.is_refusal() {
        Reply::Refused(error.to_string())
    } else {
        Reply::Failed(Unreachable::of(&error))
    })
}

/// Returns the first value of a result.
pub(super) fn value(client: &mut Client, sql: &str) -> Result<Option<String>, ClientError> {
    Ok(client.rows(sql, STEP_TIMEOUT)?.into_iter().flatten().next().flatten())
}

/// Works on each item in a thread, since servers may hang. A result is `None` if its thread has failed.
pub(super) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> T + Sync,
) -> Vec<Option<T>> {
    let work = &work;
    thread::scope(|scope| {
        let start = |item| thread::Builder::new().spawn_scoped(scope, move || work(item));
        let threads: Vec<_> = items.into_iter().map(start).collect();
        threads.into_iter().map(|thread| thread.ok()?.join().ok()).collect()
    })
}
