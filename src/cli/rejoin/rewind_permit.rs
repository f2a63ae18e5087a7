//! Decides whether `rejoin` may destroy data when no person has asked for it, that is, before a start of PostgreSQL or
//! in `rejoin --watch`, which runs beside the server. Uses no file, socket or clock.
//!
//! A replaced primary, its clone for staging, and last week's backup all have an earlier timeline than the
//! primary, but only the first one may be rewound. Each of three checks excludes a kind of data that a person
//! has put or kept somewhere on purpose:
//!
//! | Check | Made by | Excludes |
//! |---|---|---|
//! | This is the host of the node. | `binding` | a clone, or a restore on another host |
//! | pgbalancer has a *rewind permit*: a failover has left this timeline on the node, which has not streamed since. | `cluster/promotion/rewind_permit.rs` | a later restore, a failover drill, a detached node |
//! | The WAL leads up to the promotion. | `wal` | an older backup that was restored before the node had rejoined |
//!
//! If a check fails, the server is kept apart from the cluster until a person decides (`hold`).
//!
//! The permit is part of pgbalancer's *record*, its saved knowledge of the last primary and of the servers that were
//! replaced.

use super::decision::{Comparison, Method, Node, NodeState, Role};

/// Why a server is not changed without a person.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldReason {
    /// The host is not proven to be that of a node.
    Host,
    /// An operator has detached the node.
    Detached,
    /// The record has no rewind permit for this timeline and role.
    Unrecorded,
    /// The WAL is not known to lead to the promotion.
    OtherWal,
}

impl HoldReason {
    pub(super) fn describe(self) -> &'static str {
        match self {
            HoldReason::Host => "this host is not bound to a node, so the server may be a copy",
            HoldReason::Detached => "an operator has detached this node",
            HoldReason::Unrecorded => {
                "no recorded failover has left this data here, so a person may have restored or kept it"
            }
            HoldReason::OtherWal => {
                "the WAL of this server does not lead to the failover, so it may have been restored"
            }
        }
    }
}

/// Checks that a server on this `timeline` may be changed by `method` without asking a person. `own` is the
/// node that this host is proven to be, if any.
///
/// # Errors
/// A person must decide.
pub fn check(
    own: Option<&Node>,
    server: &Comparison,
    timeline: u32,
    method: Method,
) -> Result<(), HoldReason> {
    let node = own.ok_or(HoldReason::Host)?;
    if node.state == NodeState::Detached {
        return Err(HoldReason::Detached);
    }
    match method {
        // This changes only the standby's source, and destroys nothing.
        Method::Follow => Ok(()),
        // Incomplete data comes from an interrupted rewind, which was permitted, and has no value. Any other
        // data is never replaced by a copy automatically.
        Method::Copy if server.role == Role::Incomplete => Ok(()),
        Method::Copy => Err(HoldReason::Unrecorded),
        // A rewind needs the permit, and positive evidence from the WAL. If the WAL cannot be checked, a
        // person decides.
        Method::Rewind(_) if !is_recorded(node, server.role, timeline) => Err(HoldReason::Unrecorded),
        Method::Rewind(_) if server.leads_to_fork != Some(true) => Err(HoldReason::OtherWal),
        Method::Rewind(_) => Ok(()),
    }
}

/// Checks that a server which may have been replaced can run as a standby while there is no primary. That is
/// not harmless: pgbalancer may then let it replay WAL over its data, and it may stream under the name of the
/// node.
///
/// So the host must be that of the node. If the record has a later timeline, a former primary also needs a
/// rewind permit, because it could otherwise be a restored backup.
///
/// # Errors
/// A person must decide.
pub fn check_waiting(own: Option<&Node>, role: Role, timeline: u32) -> Result<(), HoldReason> {
    let node = own.ok_or(HoldReason::Host)?;
    let was_primary = !matches!(role, Role::Standby | Role::Incomplete);
    if was_primary && node.recorded_timeline > Some(timeline) && !is_recorded(node, role, timeline) {
        return Err(HoldReason::Unrecorded);
    }
    Ok(())
}

/// True if the node's rewind permit covers a server with this role and timeline. A primary must be exactly
/// the one that the failover has replaced.
fn is_recorded(node: &Node, role: Role, timeline: u32) -> bool {
    match node.rewind_timeline {
        None => false,
        // A standby may have followed a later primary without a check seeing that.
        Some(left) if role == Role::Standby => timeline >= left,
        Some(left) => node.rewind_as_primary && timeline == left,
    }
}

#[cfg(test)]
mod tests {
    use super::super::decision::Relation;
    use super::*;

    #[test]
    fn consent_covers_only_the_data_that_a_failover_has_left() {
        let judge = |was_primary, role, timeline, leads_to_fork| {
            let mut node = Node::default();
            node.rewind_timeline = Some(2);
            node.rewind_as_primary = was_primary;
            let server = Comparison {
                relation: Relation::Ancestor(9),
                role,
                is_running: false,
                is_past_fork: true,
                leads_to_fork,
                is_stranded: false,
                logs_hints: true,
            };
            assert_eq!(check(None, &server, timeline, Method::Rewind(9)), Err(HoldReason::Host));
            assert_eq!(check(Some(&node), &server, timeline, Method::Copy), Err(HoldReason::Unrecorded));
            check(Some(&node), &server, timeline, Method::Rewind(9))
        };
        assert_eq!(judge(true, Role::Primary, 2, Some(true)), Ok(()));
        assert_eq!(judge(false, Role::Standby, 3, Some(true)), Ok(()));
        assert_eq!(judge(false, Role::Primary, 2, Some(true)), Err(HoldReason::Unrecorded));
        assert_eq!(judge(true, Role::Primary, 3, Some(true)), Err(HoldReason::Unrecorded));
        assert_eq!(judge(true, Role::Standby, 1, Some(true)), Err(HoldReason::Unrecorded));
        assert_eq!(judge(true, Role::Primary, 2, None), Err(HoldReason::OtherWal));
    }
}
