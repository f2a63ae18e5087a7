//! The attempts of the health check: a login, or in the recommended profile a query on a kept connection.
//!
//! A login costs the server 20 times as much as that query. It may also be slow or fail while all open connections work.
//! So an answer keeps the node in use. But a kept connection never makes an attempt fail: a login has the last word.
//!
//! | Observation | Example | Consequence |
//! |---|---|---|
//! | the connection answers | | success; a trial login follows once in [`RENEWAL_INTERVAL`] |
//! | a trial login is slow or rejected | slow LDAP, changed password, full server | reported, and repeated at each attempt |
//! | the connection has ended | crash, fast shutdown, `pg_terminate_backend()` | a login decides |
//! | the postmaster admits no logins | smart shutdown | a login decides |
//! | the port refuses connections, or the name has another address | firewall, moved server | a login decides |
//! | no answer within a second | silent host, hung server, lost entry of a NAT | a login or a late answer decides |
//!
//! All of that happens within one `health_check_timeout`. A trial login has its own thread, so it delays no later attempt.
//! A user that cannot see a smart shutdown (`pgclient::postmaster`) learns of it from the next trial login. A failed or slow
//! login for a client causes one at once.
//!
//! The connection belongs to one address, user and database. It is closed when the node is detached, because it would block a
//! smart shutdown. Behind a pooler none is kept.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::discovery::is_name;
use crate::service::background_tasks::BackgroundTasks;
use auth::pgclient::client::{Client, ClientError, Limits, Target};
use auth::pgclient::postmaster::find_admission_query;
use auth::pgclient::repeated_queries::RepeatedQueries;
use auth::pgclient::stream::resolve;
use auth::pool_passwd::Secret;
use base::sys::socket::test_port;
use cluster::health::Outcome;

/// Time after which a new login replaces the kept connection, and after which an unsuitable address is tried again.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Time for which an attempt waits for the test of the port, and for a trial login. The connection has answered by then.
const SHORT_WAIT: Duration = Duration::from_millis(250);

/// Limits for the time after which a silent connection causes a login.
const MIN_ANSWER_WAIT: Duration = Duration::from_millis(100);
const MAX_ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Time for reading an answer that has arrived during a login.
const LATE_ANSWER_WAIT: Duration = Duration::from_millis(10);

/// The account of the health check on a node.
#[derive(Clone)]
pub(super) struct HealthLogin {
    pub(super) target: Target,
    /// Tried if the database of `target` does not exist.
    pub(super) other_database: Option<&'static str>,
    pub(super) secret: Option<Secret>,
    pub(super) limits: Limits,
}

impl HealthLogin {
    /// Logs in. With `keeps`, returns the connection if it is suitable.
    pub(super) fn log_in(&self, keeps: bool) -> Result<Option<KeptConnection>, ClientError> {
        const NO_DATABASE: &str = "3D000";
        let begun = Instant::now();
        match (Client::connect(&self.target, self.secret.as_ref(), self.limits), self.other_database) {
            (Err(ClientError::Server { code, .. }), Some(other)) if code == NO_DATABASE => {
                let target = Target { database: other.to_owned(), ..self.target.clone() };
                Client::connect(&target, self.secret.as_ref(), self.after(begun.elapsed()).limits)
                    .map(|_| None)
            }
            (client, _) => {
                let client = client?;
                if keeps { Ok(KeptConnection::of(client, self)) } else { Ok(None) }
            }
        }
    }

    /// Returns the login with the time that is left of an attempt.
    fn after(&self, used: Duration) -> HealthLogin {
        let Limits { connect, whole } = self.limits;
        let limits = Limits { connect: connect - used.min(connect / 3), whole: whole.saturating_sub(used) };
        HealthLogin { limits, ..self.clone() }
    }
}

/// A direct connection to the server.
pub(super) struct KeptConnection {
    client: Client,
    queries: RepeatedQueries,
    target: Target,
    /// `None` for a Unix socket.
    address: Option<SocketAddr>,
    /// `None` if the user cannot see a smart shutdown.
    admission_query: Option<&'static str>,
}

/// What an open connection tells about new ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Admission {
    Open,
    Unknown,
    Closed,
}

impl KeptConnection {
    fn of(client: Client, login: &HealthLogin) -> Option<KeptConnection> {
        let mut client = client.with_few_settings();
        let limit = login.limits.whole / 3;
        let queries = RepeatedQueries::of(&mut client, limit).ok().filter(RepeatedQueries::may_prepare)?;
        let admission_query = find_admission_query(&mut client, limit).ok()?;
        let target = login.target.clone();
        let address = client.server_address();
        Some(KeptConnection { client, queries, target, address, admission_query })
    }

    fn run_query(&mut self, limit: Duration) -> Result<Admission, ClientError> {
        let query = self.admission_query.unwrap_or("SELECT");
        let rows = match self.queries.begin(&mut self.client, limit)?.rows(query) {
            Err(error) if error.is_connection_usable() => Vec::new(),
            rows => rows?,
        };
        Ok(match rows.first().and_then(|row| row.first()?.as_deref()) {
            Some("t") => self.test_address().unwrap_or(Admission::Unknown),
            Some(_) => Admission::Closed,
            None => {
                // Otherwise the server would log the same error each time.
                self.admission_query = None;
                self.test_address().unwrap_or(Admission::Unknown)
            }
        })
    }

    /// Tests whether a new connection would reach this server; `None` if that takes too long, or the lookup fails.
    fn test_address(&self) -> Option<Admission> {
        let Some(address) = self.address else { return Some(Admission::Open) };
        let Target { host, port, .. } = &self.target;
        let deadline = Instant::now() + SHORT_WAIT;
        if is_name(host) && !resolve(host, *port, deadline).ok()?.contains(&address) {
            return Some(Admission::Closed);
        }
        match test_port(address, deadline.saturating_duration_since(Instant::now())) {
            Ok(()) => Some(Admission::Open),
            Err(error) => {
                (error.kind() == std::io::ErrorKind::ConnectionRefused).then_some(Admission::Closed)
            }
        }
    }
}

/// What an attempt leaves for the next one.
#[derive(Default)]
pub(super) struct HealthConnection {
    kept: Option<KeptConnection>,
    /// The last login that has tried to keep its connection; `None` if the next one is due.
    renewed_at: Option<Instant>,
    /// The trial login that is running.
    trial: Option<BackgroundTasks<Result<Option<KeptConnection>, ClientError>>>,
    /// The failure of the last trial login.
    login_failure: Option<Outcome>,
}

impl HealthConnection {
    /// Lets the next attempt log in. The connection stays until that has succeeded.
    pub(super) fn renew(&mut self) {
        self.renewed_at = None;
    }

    /// Makes an attempt. Blocks.
    pub(super) fn check(&mut self, login: &HealthLogin) -> Outcome {
        let Some(mut kept) = self.kept.take() else {
            return self.log_in(login, self.is_renewal_due()).into();
        };
        let begun = Instant::now();
        let Limits { connect, whole } = login.limits;
        let answer = if kept.target == login.target {
            kept.run_query((connect.min(whole) / 3).clamp(MIN_ANSWER_WAIT, MAX_ANSWER_WAIT))
        } else {
            Ok(Admission::Closed)
        };
        if let Ok(admission @ (Admission::Open | Admission::Unknown)) = answer {
            self.kept = Some(kept);
            return match self.try_login(login, admission) {
                Ok(()) => self.login_failure.clone().unwrap_or(Outcome::LoggedIn),
                // The result of a trial may be one period old.
                Err(_) => self.log_in(&login.after(begun.elapsed()), true).into(),
            };
        }
        let mut silent = answer.is_err_and(|error| error.is_timeout()).then_some(kept);
        match self.log_in(&login.after(begun.elapsed()), true) {
            Err(error)
                if !error.is_server_closed()
                    && silent.as_mut().is_some_and(|it| it.client.skip_answer(LATE_ANSWER_WAIT).is_ok()) =>
            {
                self.kept = silent;
                Outcome::beside_answer(error).unwrap_or(Outcome::LoggedIn)
            }
            result => result.into(),
        }
    }

    fn is_renewal_due(&self) -> bool {
        self.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL)
    }

    /// Makes the login that decides an attempt, and forgets the earlier ones.
    fn log_in(&mut self, login: &HealthLogin, keeps: bool) -> Result<(), ClientError> {
        let renewed_at = if keeps { None } else { self.renewed_at };
        *self = HealthConnection { renewed_at, ..HealthConnection::default() };
        self.kept = login.log_in(keeps)?;
        self.renewed_at.get_or_insert_with(Instant::now);
        Ok(())
    }

    /// Starts a trial login if one is due. Fails if the server admits no logins at all.
    fn try_login(&mut self, login: &HealthLogin, admission: Admission) -> Result<(), ClientError> {
        self.finish_trial(Duration::ZERO)?;
        let login = login.clone();
        let keeps = self.is_renewal_due();
        if self.trial.is_some() || (!keeps && admission == Admission::Open && self.login_failure.is_none()) {
            return Ok(());
        }
        let trial = BackgroundTasks::new();
        self.trial = trial.start("trial login".to_owned(), move || login.log_in(keeps)).ok().map(|()| trial);
        self.finish_trial(SHORT_WAIT)
    }

    fn finish_trial(&mut self, limit: Duration) -> Result<(), ClientError> {
        let Some(result) = self.trial.as_ref().and_then(|trial| trial.wait_result(limit)) else {
            return Ok(());
        };
        self.trial = None;
        match result {
            Ok(new) => {
                if self.is_renewal_due() {
                    self.renewed_at = Some(Instant::now());
                }
                self.kept = new.or(self.kept.take());
                self.login_failure = None;
            }
            Err(error) if error.is_server_closed() => return Err(error),
            Err(error) => self.login_failure = Outcome::beside_answer(error),
        }
        Ok(())
    }
}
