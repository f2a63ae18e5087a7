//! Queries the servers to find out why a standby lags or a pool is blocked.
//!
//! An incident keeps its first cause. Later answers describe the recovery, such as the backlog after a paused replay. The exception
//! is a chain of locks that has become longer: a migration may join the queue behind a report long after the pool was blocked.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::service::background_tasks::BackgroundTasks;
use crate::service::server_activity::{self, Activity};
use admin::incident::{FEEDBACK_ADVICE, PoolCause, explain_blocked_pool};
use admin::ipc::child_context::ChildContext;
use admin::{AccessLevel, Context};
use auth::pool_passwd;
use base::sys::clock;
use state::shm::{EventKind, IncidentNote};

/// Time for which the start of an incident waits for its cause.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// Time between two queries for a cause that is still unknown. It doubles each time.
const FIRST_RETRY: Duration = Duration::from_secs(2);

enum Cause {
    Unknown {
        since: Instant,
        next_query: Instant,
    },
    Known(String),
    /// The cause of a blocked pool, which a longer chain of locks replaces.
    Pool {
        cause: PoolCause,
        since: Instant,
        next_query: Instant,
    },
    /// A standby without reads is delayed on purpose, which is no incident.
    Intended,
}

/// The answer of the servers, and the reports that all blocked pools share.
struct Answer {
    activity: Activity,
    reports: OnceCell<(Vec<admin::SessionReport>, Vec<admin::LockReport>)>,
}

/// The causes of the open incidents, by kind and subject.
pub(super) struct Causes {
    causes: BTreeMap<(&'static str, String), Cause>,
    query: BackgroundTasks<Activity>,
    is_querying: bool,
}

impl Causes {
    pub(super) fn new() -> Causes {
        Causes { causes: BTreeMap::new(), query: BackgroundTasks::new(), is_querying: false }
    }

    /// Adds the causes to the notes, and removes the notes that must not be sent now.
    pub(super) fn explain(&mut self, context: &ChildContext, notes: &mut Vec<IncidentNote>) {
        let now = Instant::now();
        let answer = self.query.next_result();
        self.is_querying &= answer.is_none();
        let answer = answer.map(|activity| Answer { activity, reports: OnceCell::new() });
        let mut former = std::mem::take(&mut self.causes);
        let mut must_query = false;
        notes.retain_mut(|note| {
            let key = (note.kind.name(), note.subject.clone());
            let mut cause = match (former.remove(&key), &answer) {
                (Some(unknown @ Cause::Unknown { .. }), Some(answer)) => {
                    find(context, note, answer).unwrap_or(unknown)
                }
                (Some(Cause::Pool { cause, since, next_query }), Some(answer)) => {
                    let middle = |cause: &PoolCause| cause.middle_of_chain.unwrap_or(0);
                    let longer = explain_pool(context, note, answer).filter(|it| middle(it) > middle(&cause));
                    Cause::Pool { cause: longer.unwrap_or(cause), since, next_query }
                }
                (cause, _) => cause.unwrap_or(Cause::Unknown { since: now, next_query: now }),
            };
            let text = match &mut cause {
                Cause::Known(text) => Some(text.clone()),
                Cause::Intended => None,
                Cause::Pool { cause, since, next_query } => {
                    if now >= *next_query {
                        must_query = true;
                        // A migration with `lock_timeout` is in the queue only for some seconds.
                        let waits_for_lock = cause.middle_of_chain.is_some();
                        *next_query =
                            now + if waits_for_lock { FIRST_RETRY } else { FIRST_RETRY.max(now - *since) };
                    }
                    Some(cause.text.clone())
                }
                Cause::Unknown { since, next_query } => {
                    if now >= *next_query {
                        must_query = true;
                        *next_query = now + FIRST_RETRY.max(now - *since);
                    }
                    (now - *since >= ANSWER_TIME).then(|| "The cause is unknown.".to_owned())
                }
            };
            if note.ended_at_millis.is_none() {
                self.causes.insert(key, cause);
            }
            let Some(text) = text else { return false };
            note.cause = text;
            true
        });
        if must_query && !self.is_querying {
            let config = context.config.clone();
            let segment = context.segment;
            let files = context.files.clone();
            let run_query = move || {
                // In the thread, because the disk may hang.
                let passwords = pool_passwd::load(files.pool_passwd.as_deref(), &files.key).0;
                server_activity::query_all(&server_activity::logins(&config, &segment, &passwords))
            };
            self.is_querying = self.query.start("causes".to_owned(), run_query).is_ok();
        }
    }
}

fn admin_context(ChildContext { segment, config, .. }: &ChildContext) -> Context<'_> {
    Context { segment, config, access: AccessLevel::Operator, session: None, now: clock::unix_seconds() }
}

fn explain_pool(context: &ChildContext, note: &IncidentNote, answer: &Answer) -> Option<PoolCause> {
    let (sessions, locks) = answer.reports.get_or_init(|| {
        let context = admin_context(context);
        let processes = &answer.activity.processes;
        (admin::session_activity(&context, processes, &[]).collect(), admin::locks(&context, processes, &[]))
    });
    explain_blocked_pool(&note.subject, sessions, locks)
}

fn find(context: &ChildContext, note: &IncidentNote, answer: &Answer) -> Option<Cause> {
    if note.kind == EventKind::BlockedPool {
        let cause = explain_pool(context, note, answer)?;
        let now = Instant::now();
        return Some(Cause::Pool { cause, since: now, next_query: now + FIRST_RETRY });
    }
    let config = &context.config;
    let standby = admin::replication(&admin_context(context), &answer.activity.replication)
        .into_iter()
        .find(|it| Some(it.node) == note.node)?;
    let is_intended = standby.cause? == "delayed" && *config.backend_weight.get(standby.node) == 0.0;
    // The explanation is in the present tense, and is also read after the incident.
    Some(if is_intended {
        Cause::Intended
    } else if standby.cause == Some("conflict") {
        Cause::Known(format!("When it began: {} {FEEDBACK_ADVICE}", standby.explanation))
    } else {
        Cause::Known(format!("When it began: {}", standby.explanation))
    })
}
