//! Access levels, shared by SQL, the pgbouncer console, PCP and REST.
//!
//! The level appears in two places. It has no default in either, so the compiler demands a decision:
//!
//! * Each report declares the level that it requires: [`Request::access`], `pgbouncer::Report::access`, and the table of
//!   REST endpoints.
//! * Each [`Context`] states the level of its reader. The functions that collect a report omit the rows and texts that this
//!   reader may not see, so an interface never holds them.
//!
//! For example, [`super::statements()`] returns the user's own rows for `User`, all rows without their texts for `Viewer`,
//! and everything for `Operator`.

use super::{Context, Request, RequestingSession};

/// The rights of a reader, or those that a report requires. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessLevel {
    /// Any client, also without a login.
    Public,
    /// A database user: nodes, counters, and the user's own sessions and statements.
    User,
    /// A client with `rest_api_metrics_token`.
    Metrics,
    /// Names, addresses and counters of all users. By default, the REST API grants this level to its own host without a login.
    Viewer,
    /// A client that an open REST API takes for an operator, although it has not proved who it is. Any user of the host can be such
    /// a client, so it gets statements only in the form without literals that the statistics have.
    Anonymous,
    /// Texts of all statements and of the configuration, and commands.
    Operator,
}

impl Request {
    /// Returns the level that the report requires.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn access(&self) -> AccessLevel {
        match self {
            // These contain nothing about users.
            Request::ShowNodes
            | Request::ShowCache
            | Request::ShowBuffers
            | Request::ShowVersion
            | Request::ShowBackendStats
            | Request::ShowHealthCheckStats
            | Request::ShowAdaptive => AccessLevel::User,
            // These omit or mask other users.
            Request::ShowProcesses
            | Request::ShowPools
            | Request::ShowStatements
            | Request::ShowAdaptiveStatements
            | Request::ShowSessions
            | Request::ShowTraffic
            | Request::ShowPlacement
            | Request::ShowBlockedStatements
            | Request::ShowRules => AccessLevel::User,
            // These mask the texts of the configuration.
            Request::ShowStatus | Request::ConfigShow(_) => AccessLevel::User,
        }
    }
}

impl Context<'_> {
    /// True if the reader has at least this level.
    pub fn has_access(&self, required: AccessLevel) -> bool {
        self.access >= required
    }

    /// True for an operator, also for an anonymous one.
    pub fn is_privileged(&self) -> bool {
        self.has_access(AccessLevel::Anonymous)
    }

    /// True if the reader may see the name, the addresses and the counters of this user.
    pub(crate) fn may_see(&self, user: &str) -> bool {
        self.has_access(AccessLevel::Viewer) || self.has_rights_of(user)
    }

    /// True if the reader may see the statements of this user as they were sent, with any passwords and data in them.
    pub(crate) fn may_see_literals(&self, user: &str) -> bool {
        self.access != AccessLevel::Anonymous && self.has_rights_of(user)
    }

    /// True if the reader may see the statements of this user without their literals, and end its sessions.
    pub fn has_rights_of(&self, user: &str) -> bool {
        let is_own =
            |own: RequestingSession| self.segment.sessions.get(own.slot.0, own.slot.1).user.as_str() == user;
        // With a fixed server user, the client may only have the same name as a role.
        let is_role =
            self.config.database_row.is_none_or(|row| self.config.database_user.get(row).is_empty());
        self.is_privileged() || (is_role && self.session.is_some_and(is_own))
    }
}
