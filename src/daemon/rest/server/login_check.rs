//! Finds out whether any client could log in, for `/readyz`, `bctl health` and the metric `ready`.
//!
//! The check uses pgbalancer's own login, never the results of clients: strangers could fake those, and an instance that is
//! not ready gets no client that could prove a repair. All instances fail together, so a fault counts only if it excludes
//! all clients. For example, a wrong password of `sr_check_user` does not count if the clients are in pool_passwd.

use std::cell::RefCell;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::serve::admin_context;
use admin::AccessLevel;
use admin::ipc::child_context::ChildContext;
use auth::hba::{self, Hba, Method};
use auth::pgclient::auth_query::query_secret;
use auth::pgclient::client::{Client, ClientError, Target};
use auth::pgclient::user_record::LookupKind;
use auth::pool_passwd::PoolPasswd;
use base::log::{Level, Line};
use base::types::NodeId;
use cluster::health::Outcome;
use state::config::{Backend, Config};

/// Minimum time between two checks. Without requests there are none.
const INTERVAL: Duration = Duration::from_secs(2);

/// Time for which a result is shown while the next check runs; longer than the intervals of Prometheus.
const MAX_AGE: Duration = Duration::from_secs(360);

/// Time for which a request awaits a newer result. Probes of Kubernetes allow 1 s.
const REFRESH_WAIT: Duration = Duration::from_millis(300);

/// Time limit for the login, and for the wait for the first result.
const TIME_LIMIT: Duration = Duration::from_secs(10);

const NO_RULE: &str = "pool_hba.conf admits no client; hostssl lines need ssl = on";
const NO_PASSWORD: &str = "pool_passwd has no valid password, and auth_query is not set";
const NO_SERVER: &str = "the primary accepts no connections";
const NO_TLS: &str = "TLS with the primary fails; check backend_sslmode and backend_sslrootcert";
const NO_LOOKUP_LOGIN: &str = "the primary refuses auth_user; check its password and pg_hba.conf";
const NO_LOOKUP: &str =
    "auth_query fails; run the output of \"pgbalancer init --print-sql\", or set auth_query = ''";

/// The error is a fixed text, because `/readyz` needs no token.
type Verdict = Result<(), &'static str>;

/// The reason for everyone, and a detail for the log.
type Fault = (&'static str, Option<String>);

/// The access rules, and the last check of them.
pub(super) struct LoginCheck {
    access: Arc<Access>,
    last: Option<Run>,
}

/// A running or finished check.
struct Run {
    node: NodeId,
    started: Instant,
    /// Has the previous result until the thread stores its own, and closes the channel.
    verdict: watch::Receiver<Option<Verdict>>,
}

impl LoginCheck {
    pub(super) fn new(context: &ChildContext) -> LoginCheck {
        Self::with_rules(context, context.access_config.rules.clone().unwrap_or_default())
    }

    /// Reads the files again. As in the workers, an invalid pool_hba.conf leaves the old rules.
    pub(super) fn reload(&mut self, context: &ChildContext) {
        let rules = hba::load(context.files.hba.path()).unwrap_or_else(|_| self.access.rules.clone());
        *self = Self::with_rules(context, rules);
    }

    fn with_rules(context: &ChildContext, rules: Hba) -> LoginCheck {
        let access = Access { config: context.config.clone(), rules, passwords: context.load_passwords() };
        LoginCheck { access: Arc::new(access), last: None }
    }

    /// Returns the newest result, or `None` if there is none yet.
    pub(super) fn verdict(&self) -> Option<Verdict> {
        *self.last.as_ref()?.verdict.borrow()
    }

    /// Starts a check if one is due. A pause or another primary discards the last result.
    pub(super) fn refresh(&mut self, context: &ChildContext) {
        let view = admin_context(context, AccessLevel::Viewer);
        let primary = if admin::is_paused(&view) { None } else { admin::primary(&view) };
        self.last.take_if(|run| Some(run.node) != primary || run.started.elapsed() > MAX_AGE);
        let is_current = |run: &Run| run.started.elapsed() < INTERVAL || run.verdict.has_changed().is_ok();
        if self.last.as_ref().is_some_and(is_current) {
            return;
        }
        let Some(backend) = context.config.backends().into_iter().find(|it| Some(it.id) == primary) else {
            return;
        };
        Arc::make_mut(&mut self.access).passwords.refresh();
        let node = backend.id;
        let access = Arc::clone(&self.access);
        let previous = self.verdict();
        let (sender, verdict) = watch::channel(previous);
        // Only a login can show that a fault has ended, and an instance that is not ready gets no client.
        let may_log_in = !context.segment.nodes.is_asleep() || matches!(previous, Some(Err(_)));
        let work = move || {
            let result = access.check(&backend, may_log_in);
            log_change(previous, &result);
            sender.send_replace(Some(result.map_err(|(reason, _)| reason)));
        };
        if let Err(error) = thread::Builder::new().name("logins".into()).spawn(work) {
            base::log!(Warning, "could not start a thread: {error}");
        }
        self.last = Some(Run { node, started: Instant::now(), verdict });
    }

    /// Waits for the running check: only briefly if an earlier result can answer.
    pub(super) async fn wait(check: &RefCell<LoginCheck>) {
        let run = check.borrow().last.as_ref().map(|run| (run.started, run.verdict.clone()));
        let Some((started, mut verdict)) = run else { return };
        let limit = if verdict.borrow().is_some() { REFRESH_WAIT } else { TIME_LIMIT };
        let _ = timeout_at(started + limit, verdict.changed()).await;
    }
}

fn log_change(previous: Option<Verdict>, result: &Result<(), Fault>) {
    match result {
        Ok(()) if matches!(previous, Some(Err(_))) => base::log!(Log, "clients can log in again"),
        Err((reason, detail)) if previous != Some(Err(reason)) => {
            let line = Line::new(Level::Warning, format!("clients cannot log in: {reason}"));
            detail.iter().fold(line, |line, detail| line.detail(detail)).emit();
        }
        _ => {}
    }
}

/// The configuration that decides about logins.
#[derive(Clone)]
struct Access {
    config: Config,
    rules: Hba,
    passwords: PoolPasswd,
}

impl Access {
    /// Logs in to the primary, and runs `auth_query` if all clients depend on it. Blocks.
    fn check(&self, primary: &Backend, may_log_in: bool) -> Result<(), Fault> {
        let config = &self.config;
        let has_lookup = !config.auth_query.is_empty();
        let needs_secret = self.must_know_passwords(has_lookup)?;
        if needs_secret && !has_lookup && self.passwords.users().next().is_none() {
            return Err((NO_PASSWORD, None));
        }
        let kind = if has_lookup { LookupKind::Password } else { LookupKind::Role };
        let Some([user, password, database]) = kind.login(config) else {
            return Ok(());
        };
        if !may_log_in {
            return Ok(());
        }
        // Without a fixed database, a failure in one of them says nothing about the others.
        let is_only_way =
            needs_secret && !database.is_empty() && self.passwords.users().all(|listed| listed == user);
        let target =
            Target::of(primary, user, if database.is_empty() { &config.sr_check_database } else { database });
        let secret = self.passwords.secret(user, password);
        let error = match Client::connect(&target, secret.as_ref(), TIME_LIMIT) {
            Ok(mut client) if is_only_way && has_lookup => return self.check_lookup(&mut client, user),
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        let detail = Some(error.to_string());
        match &error {
            ClientError::Tls { .. } => Err((NO_TLS, detail)),
            _ if is_only_way && has_lookup && error.is_refusal() => Err((NO_LOOKUP_LOGIN, detail)),
            ClientError::Server { code, .. } if code == "28P01" && is_only_way && password.is_empty() => {
                Err((NO_PASSWORD, detail))
            }
            // A full server still serves the pooled connections.
            _ => match Outcome::from(error) {
                Outcome::Failed { .. } => Err((NO_SERVER, detail)),
                _ => Ok(()),
            },
        }
    }

    /// True if each client needs an entry in pool_passwd, or an answer of `auth_query`.
    fn must_know_passwords(&self, has_lookup: bool) -> Result<bool, Fault> {
        if !self.config.enable_pool_hba {
            return Ok(false);
        }
        let methods = self.rules.usable_methods(self.config.offers_tls());
        if methods.is_empty() {
            return Err((NO_RULE, None));
        }
        Ok(methods.iter().all(|method| match method {
            Method::Md5 | Method::ScramSha256 => true,
            Method::Password => has_lookup,
            _ => false,
        }))
    }

    /// Runs `auth_query`. As for `init`, the role of pgbalancer counts as a client only if it is a superuser.
    fn check_lookup(&self, client: &mut Client, user: &str) -> Result<(), Fault> {
        const SUPERUSER: &str = "SELECT FROM pg_catalog.pg_roles WHERE rolname = session_user AND rolsuper";
        let Err(error) = query_secret(client, &self.config.auth_query, user) else { return Ok(()) };
        let is_client = self.passwords.get(user).is_some()
            && client.rows(SUPERUSER, TIME_LIMIT).is_ok_and(|rows| !rows.is_empty());
        if is_client { Ok(()) } else { Err((NO_LOOKUP, Some(error.text))) }
    }
}
