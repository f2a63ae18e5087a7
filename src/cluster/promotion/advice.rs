//! Tells an operator why a restored or upgraded server is not used, and what helps. The log and `doctor` print these texts.

use super::{Record, Refusal, differ, rebuild_commands};
use crate::probe::CheckedNode;
use auth::pgclient::conninfo;
use base::net::ServerAddress;
use base::sys::shell::quote_word;
use state::config::Backend;
use state::shm::TimelineState;

/// The cause for [`Record::is_upgraded`], worded to follow "node N".
pub(super) const UPGRADED: &str = "has a new system identifier, as after pg_upgrade";

/// Why a server is not used, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advice {
    /// Worded to follow "node N".
    pub cause: &'static str,
    /// In lower case, with a command at its end.
    pub remedy: String,
    /// True if the remedy contains [`Refusal::command`], which works only through the REST API.
    pub needs_rest_api: bool,
}

impl Record {
    /// True for a primary of another cluster that seems to continue the recorded one.
    ///
    /// It has a later major version, or has gone on from the WAL position of its node, as pg_upgrade does. A server that has lost
    /// its disk and has run initdb does neither.
    pub(crate) fn is_upgraded(&self, node: &CheckedNode) -> bool {
        let Some((primary, answer)) = self.primary.as_ref().zip(node.answer()) else { return false };
        let position = if primary.address == node.address() {
            Some(primary.position())
        } else {
            self.excluded.get(&node.address()).map(|it| it.flushed).filter(|flushed| *flushed > 0)
        };
        let Some(position) = position else { return false };
        let has_later_version = primary.version.is_some() && answer.version > primary.version;
        !answer.in_recovery
            && differ(answer.system_id, primary.system_id)
            && (has_later_version || answer.flushed > Some(position))
    }

    /// Returns the advice for a server that was restored or belongs to another cluster. `primary`: the node in use.
    pub fn advise(
        &self,
        node: &CheckedNode,
        timeline_state: TimelineState,
        primary: Option<&Backend>,
        defers_to_site: bool,
    ) -> Option<Advice> {
        let id = node.id();
        let mut needs_rest_api = false;
        // Returns the command that makes this node the primary. A file of pgpool-II turns no REST API on.
        let mut choose = || {
            needs_rest_api = !defers_to_site;
            if needs_rest_api { Refusal::command(id) } else { format!("pcp_attach_node -n {id}") }
        };
        let is_upgraded = self.is_upgraded(node);
        let remedy = match (timeline_state, primary) {
            (TimelineState::RolledBack, _) => format!(
                "choose one side (doc/copies.md); to go on with the older data, and give up the later commits, run: {}",
                choose()
            ),
            (TimelineState::Held, _) => "save the rows that only it has; then run the command that its start has printed on its host, \
                 pgbalancer rejoin with --as-node or --as-copy (doc/rejoin.md)"
                .to_owned(),
            (TimelineState::Parted, Some(primary)) => format!(
                "save the rows that only it has; then replace its data, on its host: {} --full-copy",
                rebuild_commands(&node.backend, primary)
            ),
            (TimelineState::Foreign, Some(primary)) if is_upgraded => format!(
                "keep its data; node {0} has replaced it, and may have later commits (doc/copies.md); to give those up, stop \
                 the standbys, then node {0}, and run: {1}",
                primary.id,
                choose()
            ),
            (TimelineState::Foreign, Some(primary)) => format!(
                "correct backend_hostname{id} and backend_port{id}, or copy the primary into an empty directory on its host, as \
                 each standby needs after pg_upgrade (doc/copies.md): {}",
                self.copy_command(&node.backend, primary)
            ),
            (TimelineState::Foreign, None) if is_upgraded => {
                format!("keep its data (doc/copies.md); to go on with it, run: {}", choose())
            }
            (TimelineState::Foreign, None) if node.claims_primary() => format!(
                "correct backend_hostname{id} and backend_port{id}; or, if it has the right data, as after pg_upgrade, run: {}",
                choose()
            ),
            (TimelineState::Foreign, None) => {
                format!(
                    "check backend_hostname{id} and backend_port{id}, and keep its data until there is a primary"
                )
            }
            _ => return None,
        };
        Some(Advice {
            cause: if is_upgraded { UPGRADED } else { timeline_state.describe() },
            remedy,
            needs_rest_api,
        })
    }

    /// Returns the command that makes a new standby. `rejoin` never replaces the data of another cluster.
    fn copy_command(&self, node: &Backend, primary: &Backend) -> String {
        let ServerAddress { host, port } = primary.replication_address();
        let port = port.to_string();
        let settings =
            [("host", host.as_str()), ("port", &port), ("application_name", self.streaming_name(node))];
        let source =
            conninfo::text(settings.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())));
        format!("pg_basebackup -R -c fast -D NEW_DATADIR -U REPLICATION_USER -d {}", quote_word(&source))
    }
}
