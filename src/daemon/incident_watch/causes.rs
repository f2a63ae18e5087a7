//! Queries the servers to find out why a standby lags or a pool is blocked.
//!
//! An incident keeps its first cause. Later answers describe the recovery, such as the backlog after a paused replay.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::service::background_tasks::BackgroundTasks;
use crate::service::server_activity::{self, Activity};
use admin::incident::{FEEDBACK_ADVICE, explain_blocked_pool};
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
    /// A standby without reads is delayed on purpose, which is no incident.
    Intended,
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
        let mut former = std::mem::take(&mut self.causes);
        let mut must_query = false;
        notes.retain_mut(|note| {
            let key = (note.kind.name(), note.subject.clone());
            let mut cause = match (former.remove(&key), &answer) {
                (Some(unknown @ Cause::Unknown { .. }), Some(answer)) => {
                    find(context, note, answer).unwrap_or(unknown)
                }
                (cause, _) => cause.unwrap_or(Cause::Unknown { since: now, next_query: now }),
            };
            let text = match &mut cause {
                Cause::Known(text) => Some(text.clone()),
                Cause::Intended => None,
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

fn find(
    ChildContext { segment, config, .. }: &ChildContext,
    note: &IncidentNote,
    answer: &Activity,
) -> Option<Cause> {
    let context =
        Context { segment, config, access: AccessLevel::Operator, session: None, now: clock::unix_seconds() };
    if note.kind == EventKind::BlockedPool {
        let sessions = admin::session_activity(&context, &answer.processes, &[]);
        let locks = admin::locks(&context, &answer.processes, &[]);
        return explain_blocked_pool(&note.subject, &sessions, &locks).map(Cause::Known);
    }
    let standby = admin::replication(&context, &answer.replication)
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
