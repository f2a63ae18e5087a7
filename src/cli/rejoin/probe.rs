//! One look at the cluster: finds the primary, compares the server with it, and asks for consent. No data is changed.

use super::binding::{Binding, Identity, runs_elsewhere};
use super::decision::{self, Comparison, Finding, Method, Node, Relation, Role, StartGate};
use super::primary::{Primary, Replication};
use super::rewind_permit::{self, HoldReason};
use super::server::LocalServer;
use super::wal::OwnCommits;
use super::{Options, Result, archive, hold, is_own_address, others, query_instances, usage, wants_copy};

/// Result of [`probe`].
pub(super) enum Step {
    Leave(String),
    Wait(Finding),
    Refuse(String),
    /// A person must decide.
    Hold(OperatorPrompt),
    Rebuild(Method, Box<Primary>, Box<Replication>),
}

/// Why the server is in doubt, and what its declaration as the node would do.
pub(super) struct OperatorPrompt {
    pub(super) why: String,
    /// The option that `--as-node` needs in addition, and the data that it removes.
    removal: Option<(&'static str, String)>,
}

impl OperatorPrompt {
    pub(super) fn of(hold_reason: HoldReason, role: Role) -> OperatorPrompt {
        OperatorPrompt::new(hold_reason.describe(), role)
    }

    /// For a server that was not compared with a primary.
    pub(super) fn new(why: &str, role: Role) -> OperatorPrompt {
        let removal = (role != Role::Standby).then(|| ("--accept-loss", "what only it has".to_owned()));
        OperatorPrompt { why: why.to_owned(), removal }
    }

    /// Returns the reason, and the two commands that end the doubt.
    pub(super) fn describe(&self, options: &Options) -> String {
        let command = options.command_line();
        let as_node = match &self.removal {
            Some((option, data)) => {
                format!("if it is the node, remove {data} with: {command} --as-node {option}")
            }
            None => format!("if it is the node, run: {command} --as-node"),
        };
        format!("{}\n  if it is a copy, run: {command} --as-copy\n  {as_node}", self.why)
    }
}

/// Returns the next step. An error may be gone at the next attempt.
///
/// `is_own_start`: the server runs only because this command has started it.
pub(super) fn probe(
    options: &Options,
    server: &LocalServer,
    gate: &mut StartGate,
    is_own_start: bool,
) -> Result<Step> {
    let is_recovery = server.data.join("recovery.signal").exists() && !options.full_copy;
    let leave_recovery = || Ok(Step::Leave("recovery.signal asks for the recovery of a backup".to_owned()));
    // With both signal files, the server streams. So a copy must be recognized first.
    if is_recovery && (server.role != Role::Standby || !options.before_start) {
        return leave_recovery();
    }
    let needs_declaration = !options.is_automatic() && !options.as_node;
    if needs_declaration
        && (hold::is_copy(server) || Binding::load(server)?.is_some_and(|it| !it.fits(server)))
    {
        return Ok(Step::Refuse(OperatorPrompt::of(HoldReason::Host, server.role).describe(options)));
    }
    if let Some(address) = &options.primary {
        if is_own_address(server, &address.host, address.port) {
            return Ok(Step::Wait(Finding::Current));
        }
        let primary = Primary::connect(server, address.clone(), &options.login, false)?;
        return choose_step(options, server, primary, Identity::Unknown, is_own_start);
    }

    let report = match query_instances(options, server) {
        Ok(report) => report,
        Err(why) => return Ok(Step::Wait(others::query_timelines(options, server, why))),
    };
    others::remember(server, &report);
    let identity = match server.postmaster()? {
        None if !is_own_start => Identity::find_stopped(options, server, &report),
        _ => Identity::find(options, server, &report),
    };
    if options.before_start && server.role == Role::Standby {
        // A standby that was removed from the configuration is still on the host to which it was bound, so it is no copy.
        let is_removed = matches!(identity, Identity::Unknown)
            && Binding::load(server).is_ok_and(|it| it.is_some_and(|it| it.fits(server)));
        if identity.proven().is_none() && !is_removed {
            return Ok(Step::Hold(OperatorPrompt::of(HoldReason::Host, server.role)));
        }
        // A standby is held only for its host.
        hold::end(server)?;
        if is_removed {
            let why = "it is no node of pgbalancer any more, so it keeps its source, and follows no change of the primary";
            return Ok(Step::Leave(why.to_owned()));
        }
    }
    if is_recovery {
        return leave_recovery();
    }
    let source = match gate.find_source(&report, identity.presumed()) {
        Ok(node) if report.is_primary(node) || server.has_broken_rewind => node,
        other => {
            let finding = other.err().unwrap_or(Finding::NoFailover);
            // A clone of the current primary would write into the archive of its original.
            let is_clone =
                || matches!(identity, Identity::Presumed(node) if runs_elsewhere(options, server, node));
            if options.before_start
                && let Err(hold_reason) =
                    rewind_permit::check_waiting(identity.proven(), server.role, server.branch.timeline)
                && (gate.has_seen_later_timeline() || is_clone())
            {
                return Ok(Step::Hold(OperatorPrompt::of(hold_reason, server.role)));
            }
            return Ok(Step::Wait(finding));
        }
    };
    let may_be_standby = source.pg_role == "standby" && !report.is_primary(source);
    let primary = Primary::connect(server, others::address_of(source), &options.login, may_be_standby)?;
    choose_step(options, server, primary, identity, is_own_start)
}

fn choose_step(
    options: &Options,
    server: &LocalServer,
    primary: Primary,
    identity: Identity,
    is_own_start: bool,
) -> Result<Step> {
    let mut comparison = server.compare(&primary)?;
    comparison.is_running &= !is_own_start;
    let Some(method) = decision::choose_method(&comparison, wants_copy(options, server)).transpose() else {
        archive::save_waiting(server, &primary.branch)?;
        return Ok(Step::Leave(format!("this standby has no WAL that {} lacks", primary.address)));
    };
    let method = method.map_err(|why| format!("could not follow {}: {why}", primary.address));
    if options.is_automatic()
        && let Some(step) =
            find_objection(options, server, &primary, identity.proven(), &comparison, &method)?
    {
        return Ok(step);
    }
    let method = match method {
        Ok(method) => method,
        Err(why) => return Ok(Step::Refuse(why)),
    };

    // pgbalancer uses no fenced or held server, and a stranded one accepts no connections.
    let may_be_used =
        comparison.is_running && !server.is_fenced() && !server.is_held() && !comparison.is_stranded;
    if may_be_used && let Err(why) = usage::confirm_stop(options, server, &primary) {
        return Ok(Step::Refuse(why));
    }
    if let Method::Rewind(fork) = method
        && !options.is_automatic()
        && !options.accept_loss
    {
        let may_commit = may_be_used && server.role == Role::Primary;
        let commits = if may_commit { OwnCommits(None) } else { OwnCommits::count(server, fork)? };
        if commits != OwnCommits(Some(0)) {
            let address = &primary.address;
            return Ok(Step::Refuse(format!(
                "the rewind would remove {commits} that {address} lacks; to go on, add --accept-loss"
            )));
        }
    }
    let name = options.name.as_deref().or(identity.presumed().map(|node| node.application_name.as_str()));
    let replication = primary.prepare_replication(server, name.unwrap_or_default())?;
    Ok(Step::Rebuild(method, Box::new(primary), Box::new(replication)))
}

/// Returns the step that takes the place of an automatic change without consent. `own`: the node to which the host is bound.
fn find_objection(
    options: &Options,
    server: &LocalServer,
    primary: &Primary,
    own: Option<&Node>,
    comparison: &Comparison,
    method: &Result<Method>,
) -> Result<Option<Step>> {
    let timeline = server.branch.timeline;
    let is_later = comparison.relation == Relation::Other && timeline > primary.branch.timeline;
    let method = match method {
        Ok(method) => *method,
        Err(_) if server.role == Role::Incomplete => return Ok(None),
        // It is no replaced primary, and pgbalancer does not use it. `pg_upgrade` leaves such a server.
        Err(why) if comparison.relation == Relation::Foreign => return Ok(Some(Step::Leave(why.clone()))),
        Err(_) if is_later && own.is_some_and(|node| !node.diverged) => {
            return Ok(Some(Step::Wait(Finding::Unjudged)));
        }
        Err(_) if server.role == Role::Standby => return Ok(None),
        Err(why) => {
            let why = if own.is_some() { why } else { HoldReason::Host.describe() };
            let removal = Some(("--full-copy", "all its data".to_owned()));
            return Ok(Some(Step::Hold(OperatorPrompt { why: why.to_owned(), removal })));
        }
    };
    let Err(hold_reason) = rewind_permit::check(own, comparison, timeline, method) else { return Ok(None) };
    if hold_reason == HoldReason::Unrecorded
        && own.is_some_and(|it| it.recorded_timeline != Some(primary.branch.timeline))
    {
        return Err(format!(
            "pgbalancer has not recorded {} as the primary, or is older than this program",
            primary.address
        ));
    }
    let removal = match method {
        Method::Rewind(fork) => Some(("--accept-loss", OwnCommits::count(server, fork)?.to_string())),
        Method::Copy => Some(("--full-copy", "all its data".to_owned())),
        Method::Follow => None,
    };
    let prompt = OperatorPrompt { why: hold_reason.describe().to_owned(), removal };
    // Such a standby cannot stream, so it needs no hold.
    if server.role == Role::Standby {
        return Ok(Some(Step::Refuse(prompt.describe(options))));
    }
    Ok(Some(Step::Hold(prompt)))
}
