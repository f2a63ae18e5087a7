//! Turns an operator's command to promote a node into a request for the failover manager, and says who promotes.
//!
//! The meaning of the command depends on the roles of the servers, which may have changed a moment ago. So it first waits
//! for a new round of the replication check.

use std::time::Duration;

use crate::supervisor::children::Children;
use crate::supervisor::outcome::{Outcome, Wait};
use admin::Command;
use admin::ipc::message::Answer;
use base::log::{Level, Line};
use base::sys::clock::Monotonic;
use base::types::NodeId;
use cluster::failover::{Manager, Request, ServerLogin, SqlPromotion};
use state::config::{ClusteringMode, Config};
use state::shm::{PgRole, PgStatus, Segment};

/// Time for the round in progress and the next one, each of which may wait for a disk.
const ROUND_LIMIT: Duration = Duration::from_secs(10);

const NOT_PERMITTED: &str =
    "a promotion by SQL needs bctl or the REST API with a login (bctl -U NAME login), or pcp_promote_node -s";

/// Defers a command until the replication check has queried the nodes again.
pub(in crate::supervisor) fn await_roles(command: Command, children: &Children) -> Outcome {
    let wait = Wait::Roles(Box::new(command), Monotonic::now());
    children.request_replication_check();
    Outcome::Deferred(wait, Some(ROUND_LIMIT))
}

/// Defers the answer to an executed command until the replication check has queried the nodes again.
pub(in crate::supervisor) fn await_round(children: &Children) -> Outcome {
    let wait = Wait::Round(Monotonic::now());
    children.request_replication_check();
    Outcome::Deferred(wait, Some(ROUND_LIMIT))
}

/// Returns the request for a deferred command, or the answer if there is none. `is_checked`: the round has ended in time.
pub(in crate::supervisor) fn promotion_request(
    command: &Command,
    is_checked: bool,
    config: &Config,
    segment: &Segment,
    manager: &Manager,
) -> Result<Request, Answer> {
    if !is_checked {
        let why = "the replication check has not reported the roles of the nodes: try again";
        return Err(Answer::Refused(why.to_owned()));
    }
    let are_stopped = matches!(command, Command::AcceptLoss { are_members_stopped: true, .. });
    if let Some(why) = check_earlier_members(config, segment)
        && !are_stopped
    {
        return Err(Answer::Refused(why));
    }
    let request = choose_request(command, config, segment, manager)?;
    segment.lease.set_earlier_stopped(are_stopped);
    Ok(request)
}

/// Returns why the command is refused, if members that are cut off may go on writing to the old primary.
fn check_earlier_members(config: &Config, segment: &Segment) -> Option<String> {
    let lease = &segment.lease;
    let members = admin::instances(segment, config);
    let earlier =
        members.iter().filter(|it| lease.is_earlier_member(it.number) && config.needs_write_lease());
    let names: Vec<String> = earlier.map(|it| format!("\"{}\"", it.name.as_str())).collect();
    (!names.is_empty()).then(|| {
            format!(
                "the members {} have never heard of this one, and may go on writing to the old primary: let one of them reach \
                 the store, or stop them all and use --accept-loss --members-are-stopped",
                names.join(", ")
            )
        })
}

/// Translates the command into a request, depending on the current roles of the servers.
fn choose_request(
    command: &Command,
    config: &Config,
    segment: &Segment,
    manager: &Manager,
) -> Result<Request, Answer> {
    let primary = segment.nodes.primary();
    let probe = |node| segment.nodes.get(node).probe;
    let is_promoted = |node| probe(node).pg_role == PgRole::Primary;
    let is_by_sql = |node| !config.promotes() && !is_promoted(node);
    match *command {
        Command::Promote { node, .. } if primary == Some(node) => {
            // The replication check may have found the new primary before the operator's command arrived.
            // The command then confirms that change.
            if !manager.is_primary_unconfirmed() {
                return Err(Answer::AlreadyPrimary(node));
            }
            Ok(Request::Promote { node, switchover: false, gracefully: false, accepts_slot_loss: false })
        }
        // `pcp_promote_node` without `-s` names a primary. An operator's switchover must lose no commit.
        Command::Promote { node, gracefully, switchover, .. }
            if config.defers_to_site() && is_promoted(node) && (!switchover || primary.is_none()) =>
        {
            let gracefully = gracefully && primary.is_some();
            Ok(Request::Promote { node, switchover: false, gracefully, accepts_slot_loss: false })
        }
        Command::Promote { node, switchover: true, .. } if primary.is_some() && is_promoted(node) => {
            Err(Answer::Refused(format!(
                "node {node} was promoted, but may lack commits of the primary in use; to accept their loss, run: \
                     bctl nodes promote {node} --no-switchover"
            )))
        }
        Command::Promote { node, switchover: true, gracefully, accepts_slot_loss, may_use_sql }
            if is_by_sql(node) =>
        {
            permit_sql(node, may_use_sql, config)?;
            let is_primary_silent =
                primary.map(probe).is_some_and(|it| it.pg_status == PgStatus::Down || it.has_timed_out);
            let accepts_loss = false;
            Ok(Request::PromoteBySql(SqlPromotion {
                node,
                is_primary_silent,
                gracefully,
                accepts_slot_loss,
                accepts_loss,
            }))
        }
        Command::Promote { node, switchover, gracefully, accepts_slot_loss, .. } => {
            Ok(Request::Promote { node, switchover, gracefully, accepts_slot_loss })
        }
        Command::AcceptLoss { node, may_use_sql, .. }
            if is_by_sql(node) && probe(node).pg_role == PgRole::Standby =>
        {
            permit_sql(node, may_use_sql, config)?;
            Ok(Request::PromoteBySql(SqlPromotion { node, accepts_loss: true, ..SqlPromotion::default() }))
        }
        Command::AcceptLoss { node, .. } => Ok(Request::AcceptLoss { node }),
        _ => Err(Answer::Refused("not a promotion".to_owned())),
    }
}

fn permit_sql(node: NodeId, may_use_sql: bool, config: &Config) -> Result<(), Answer> {
    if config.has_external_manager() {
        // The failover manager refuses all promotions, and names the reason.
        return Ok(());
    }
    let Some(why) = reason_against_sql(config).or((!may_use_sql).then_some(NOT_PERMITTED)) else {
        return Ok(());
    };
    Err(Answer::Refused(format!(
        "node {node} would not be promoted, since failover_command is not set and failover_by_sql is off; {why}"
    )))
}

/// Logs what promotes a standby if the primary fails.
pub(in crate::supervisor) fn log_promoter(config: &Config) {
    let has_standbys = config.backends().len() > 1 || config.has_external_manager();
    if config.backend_clustering_mode != ClusteringMode::StreamingReplication || !has_standbys {
        return;
    }
    let line = |who| Line::new(Level::Log, format!("if the primary fails, {who}"));
    if config.has_external_manager() {
        line("the manager of backend_discovery promotes a standby")
    } else if !config.failover_command.is_empty() {
        line("failover_command promotes a standby")
    } else if config.failover_by_sql {
        line("pgbalancer promotes a standby by SQL")
    } else {
        let alternative = match reason_against_sql(config) {
            Some(_) => "",
            None => " An operator who has logged in can run \"bctl nodes promote ID\".",
        };
        line("nobody promotes a standby, unless another program manages the servers")
            .hint(format!("For automatic failover, set \"failover_by_sql = on\".{alternative}"))
    }
    .emit();
}

/// Returns why the parameters allow no promotion by SQL at an operator's command.
fn reason_against_sql(config: &Config) -> Option<&'static str> {
    let has_members = config.has_member_store() || (config.use_watchdog && config.hostname.ids().count() > 1);
    if has_members && !config.needs_write_lease() {
        Some("the other watchdog members have no write leases, and could still write to the old primary")
    } else if ServerLogin::configured(config).user.is_empty() {
        Some("there is no login for the servers: set recovery_user")
    } else {
        None
    }
}
