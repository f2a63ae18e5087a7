//! Probes the cluster once: finds the primary, compares the server on this host with it, and checks whether
//! the server may be changed. The result is the next [`Step`]. No data is removed here.
//!
//! A run is *automatic* if it precedes a start of the server or belongs to `rejoin --watch`, so that no person has
//! asked for it. It may remove data only with a *rewind permit*: pgbalancer's record that a failover has left this node
//! behind on its timeline (`rewind_permit.rs`).
//!
//! A *fenced* server is a former primary that pgbalancer has made read-only. A *held* server is kept as a
//! standby that streams from nowhere, until a person decides what it is (`hold.rs`). A *stranded* server is a
//! standby that is not consistent yet after a rewind or a copy, and is not pointed at the current primary.
//!
//! A *waiting standby* is a former primary that this command runs as a standby while there is no primary, so that
//! pgbalancer can query its WAL position. A host is *bound* to a node once it was proven to be that node, and not a
//! clone (`binding.rs`).

use super::binding::{Binding, Identity, runs_elsewhere};
use super::decision::{self, Comparison, Finding, Method, Node, Relation, Role, ServerRole, StartGate};
use super::primary::{Primary, Replication};
use super::rewind_permit::{self, HoldReason};
use super::server::LocalServer;
use super::wal::OwnCommits;
use super::{Options, Result, archive, hold, is_own_address, others, query_instances, usage, wants_copy};

/// What to do with the server, as the result of a [`probe`].
pub(super) enum Step {
    /// The server needs no change, for this reason.
    Leave(String),
    /// There is no primary to follow yet.
    Wait(Finding),
    /// The server cannot or must not be changed, for this reason.
    Refuse(String),
    /// The server may be a copy or a backup, so it is kept apart from the cluster until a person decides.
    Hold(OperatorPrompt),
    /// The server is to become a standby of this primary.
    Rebuild(Method, Box<Primary>, Box<Replication>),
}

/// What we tell the operator about a server that we will not change by ourselves: the reason, and what it
/// would lose if the operator declared it to be the node.
pub(super) struct OperatorPrompt {
    pub(super) why: String,
    /// The option that `--as-node` needs in addition, and the data that it removes.
    removal: Option<(&'static str, String)>,
}

impl OperatorPrompt {
    pub(super) fn of(hold_reason: HoldReason, role: Role) -> OperatorPrompt {
        OperatorPrompt::new(hold_reason.describe(), role)
    }

    /// Creates the prompt for a server that was not compared with a primary, so that we cannot say how many commits it
    /// would lose.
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

/// Finds the primary, and returns what to do with the server. An error may be gone at the next attempt.
///
/// `is_own_start` is true if the server runs only because this command has started it as a waiting standby.
pub(super) fn probe(
    options: &Options,
    server: &LocalServer,
    gate: &mut StartGate,
    is_own_start: bool,
) -> Result<Step> {
    let is_recovery = server.data.join("recovery.signal").exists() && !options.full_copy;
    let leave_recovery = || Ok(Step::Leave("recovery.signal asks for the recovery of a backup".to_owned()));

    // `recovery.signal` means that a person is restoring a backup, so we leave the server alone. But with
    // `standby.signal` as well, the server will stream. Before such a start we must first check that it is
    // not a copy.
    if is_recovery && (server.role != Role::Standby || !options.before_start) {
        return leave_recovery();
    }

    // A person may have run the command on the wrong host. For a declared copy, or a host other than the
    // bound one, they must confirm with `--as-node` that this is the node.
    let needs_declaration = !options.is_automatic() && !options.as_node;
    if needs_declaration
        && (hold::is_copy(server) || Binding::load(server)?.is_some_and(|it| !it.fits(server)))
    {
        return Ok(Step::Refuse(OperatorPrompt::of(HoldReason::Host, server.role).describe(options)));
    }

    // With `--primary`, the operator has named the source, so pgbalancer is not needed.
    if let Some(address) = &options.primary {
        if is_own_address(server, &address.host, address.port) {
            return Ok(Step::Wait(Finding::Current));
        }
        let primary = Primary::connect(server, address.clone(), &options.login, false)?;
        return choose_step(options, server, primary, Identity::Unknown, is_own_start);
    }

    // If no pgbalancer answers, the other servers can still show by their timelines that this one was
    // replaced.
    let report = match query_instances(options, server) {
        Ok(report) => report,
        Err(why) => return Ok(Step::Wait(others::query_timelines(options, server, why))),
    };
    others::remember(server, &report);
    let identity = match server.postmaster()? {
        None if !is_own_start => Identity::find_stopped(options, server, &report),
        _ => Identity::find(options, server, &report),
    };

    // A clone of a standby would stream under the name of its original, and could confirm synchronous commits
    // in its place. So a standby keeps its source only on a host that is proven to be the node's.
    if options.before_start && server.role == Role::Standby {
        // A standby that was removed from the configuration is still on the host to which it was bound, so it is no copy.
        let is_removed = matches!(identity, Identity::Unknown)
            && Binding::load(server).is_ok_and(|it| it.is_some_and(|it| it.fits(server)));
        if identity.proven().is_none() && !is_removed {
            return Ok(Step::Hold(OperatorPrompt::of(HoldReason::Host, server.role)));
        }

        // The host is the only reason to hold a standby, and that is settled now.
        hold::end(server)?;
        if is_removed {
            let why = "it is no node of pgbalancer any more, so it keeps its source, and follows no change of the primary";
            return Ok(Step::Leave(why.to_owned()));
        }
    }
    if is_recovery {
        return leave_recovery();
    }

    // Without a primary to follow, the server usually waits. It is held instead if it may not even run as a
    // waiting standby, and there is a sign that it was replaced or is a clone.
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
    let may_be_standby = source.pg_role == ServerRole::Standby && !report.is_primary(source);
    let primary = Primary::connect(server, others::address_of(source), &options.login, may_be_standby)?;
    choose_step(options, server, primary, identity, is_own_start)
}

/// Compares the server with the primary, chooses the method, and checks that the method is allowed: by the
/// rewind permit in an automatic run, or by the options in a run by hand.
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
        // This standby can follow as it is. The primary's archive may still need WAL files that only wait here.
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

    // Do not stop a server that may still have clients without checking. pgbalancer uses no fenced or held
    // server, and a stranded one accepts no connections, so those need no check.
    let may_be_used =
        comparison.is_running && !server.is_fenced() && !server.is_held() && !comparison.is_stranded;
    if may_be_used && let Err(why) = usage::confirm_stop(options, server, &primary) {
        return Ok(Step::Refuse(why));
    }

    // A person must confirm with `--accept-loss` that the rewind may remove commits. A primary that is still
    // writable can commit at any moment, so its commits cannot be counted.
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

    // Test the replication login, and let the primary keep WAL for this server, before any data is removed.
    let name = options.name.as_deref().or(identity.presumed().map(|node| node.application_name.as_str()));
    let replication = primary.prepare_replication(server, name.unwrap_or_default())?;
    Ok(Step::Rebuild(method, Box::new(primary), Box::new(replication)))
}

/// Checks whether `method` may be applied without asking a person. Returns the step to take instead, or `None` if the
/// caller may go on. If `method` is an error, `None` means that the caller refuses with that error. `own` is the node
/// that this host is proven to be.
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

    // If no method is possible, the start must still end in a safe state. A standby or incomplete data cannot
    // accept writes, so the error is enough. A primary is held, so that it does not start as a second
    // primary.
    let method = match method {
        Ok(method) => *method,
        Err(_) if server.role == Role::Incomplete => return Ok(None),
        // The server belongs to another cluster, so it is no replaced primary, and pgbalancer does not use it.
        // `pg_upgrade` leaves such a server.
        Err(why) if comparison.relation == Relation::Foreign => return Ok(Some(Step::Leave(why.clone()))),
        // This server was promoted after the primary, and pgbalancer does not know that yet. It may have the
        // right data.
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

    // A permit is granted only when pgbalancer records the new primary. If that has not happened yet, we try
    // again later instead of holding the server.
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

    // A standby that needs a rewind is past the fork and cannot stream, so it needs no hold.
    if server.role == Role::Standby {
        return Ok(Some(Step::Refuse(prompt.describe(options))));
    }
    Ok(Some(Step::Hold(prompt)))
}
