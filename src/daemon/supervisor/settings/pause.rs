//! Pause: sessions start no transaction until an operator resumes them, and no node is taken out.
//!
//! The state is in the segment, so that it survives restarts of children and is independent of failovers.

use std::time::Instant;

use super::{Effect, Settings};
use crate::supervisor::children::Children;
use crate::supervisor::upgrade::Upgrade;
use admin::ipc::message::Answer;
use admin::operator::Setting;
use admin::{AccessLevel, Command, Context, pgbouncer};
use base::log::{Level, Line};
use base::sys::clock;
use cluster::failover;
use state::config::Config;
use state::shm::{Cause, EventKind, NodeKey, NodeKeys};

const OLD_SESSIONS: &str =
    "the program from before the upgrade still has sessions, and these cannot be paused";

pub(in crate::supervisor) const RESUMED: &str = "resumed before all transactions had ended";

/// State of the pause.
#[derive(Default)]
pub(super) struct PauseState {
    /// End of a forgotten pause.
    expires_at: Option<Instant>,
    /// Nodes that have failed during the pause.
    failed: Vec<NodeKey>,
}

impl PauseState {
    pub(super) fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }
}

impl Settings {
    /// Returns the refusal of a command that begins or ends a pause, if that is not possible now.
    pub(in crate::supervisor) fn refuse_pause_command(
        &self,
        command: &Command,
        upgrade: &Upgrade,
    ) -> Option<Answer> {
        let why = match command {
            Command::Pause if upgrade.has_old_program() => OLD_SESSIONS,
            Command::Resume if self.segment.pause.number().is_none() => "nothing is paused",
            _ => return None,
        };
        Some(Answer::Refused(why.to_owned()))
    }

    /// Holds or releases the sessions, and records the change as an event.
    pub(super) fn enforce_pause(&mut self, is_on: bool, reason: &str, config: &Config) -> Effect {
        if self.segment.pause.number().is_some() != is_on {
            self.segment.pause.set_paused(is_on);
            let kind = if is_on { EventKind::Pause } else { EventKind::Resume };
            self.segment.events.note(kind, None, "", "", reason);
        }
        if is_on {
            self.pause.expires_at = config.max_pause_duration.map(|limit| Instant::now() + limit);
            Effect::Complete
        } else {
            self.pause = PauseState::default();
            Effect::Resumed
        }
    }

    /// Refuses to take a node out during a pause: its server is probably being restarted. A server that is still
    /// down afterwards is reported again.
    pub(in crate::supervisor) fn refuse_failover_in_pause(
        &mut self,
        request: &failover::Request,
        keys: &NodeKeys,
    ) -> Option<Answer> {
        if matches!(request, failover::Request::Report(_)) && self.segment.pause.number().is_some() {
            return Some(Answer::Refused("no server is changed during a pause".to_owned()));
        }
        let (failover::Request::Failed { node, reason, cause }
        | failover::Request::FailureConfirmed { node, reason, cause }) = request
        else {
            return None;
        };
        let is_unreachable = matches!(cause, Cause::Session | Cause::Shutdown | Cause::HealthCheck);
        if self.segment.pause.number().is_none() || !is_unreachable {
            return None;
        }
        let key = keys.key(*node);
        if !self.pause.failed.contains(&key) {
            self.pause.failed.push(key);
            let text = format!("node {node} does not respond, but stays in use until the end of the pause");
            Line::new(Level::Log, text).detail(reason.clone()).emit();
        }
        Some(Answer::Refused("no node is taken out during a pause".to_owned()))
    }

    /// Logs and returns the setting of a forgotten pause.
    pub(in crate::supervisor) fn expired_pause(&self, config: &Config) -> Option<Setting> {
        if self.pause.expires_at? > Instant::now() {
            return None;
        }
        let limit = config.max_pause_duration.unwrap_or_default().as_secs();
        base::log!(Warning, "the pause has ended after {limit} s (max_pause_duration)");
        Some(Setting::Pause)
    }

    /// Tells whether the pause of a database, or of all, has left no running work on this member.
    pub(in crate::supervisor) fn confirm_pause(
        &self,
        database: Option<&str>,
        config: &Config,
        children: &Children,
        upgrade: &Upgrade,
    ) -> Answer {
        let segment = &self.segment;

        let has_work = match (database, segment.pause.number()) {
            (Some(name), _) if self.is_set(&Setting::PausedDatabase(name.to_owned())) => {
                let context = Context {
                    segment,
                    config,
                    access: AccessLevel::Operator,
                    session: None,
                    now: clock::unix_seconds(),
                };
                pgbouncer::has_servers(&context, name)
            }
            (None, Some(_)) if upgrade.has_old_program() => return Answer::Refused(OLD_SESSIONS.to_owned()),
            (None, Some(number)) => {
                children.workers().any(|worker| segment.pause.drained_pause(worker) != number)
            }
            _ => return Answer::Refused(RESUMED.to_owned()),
        };
        if has_work { Answer::Draining } else { Answer::Done }
    }
}
