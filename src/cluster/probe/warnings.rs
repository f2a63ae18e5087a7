//! Logs servers that must be rebuilt or that refuse queries, and finds servers whose disk has stalled.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use super::{Answer, CheckedNode, Rules};
use crate::promotion::{Advice, Assessment, ForkSides, Record, Refusal, rebuild_commands};
use base::log::{Level, Line};
use base::sys::clock;
use base::types::NodeId;
use state::position::Lsn;
use state::shm::TimelineState;

/// Time without progress after which a disk counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(5);

/// State kept between rounds, so that only changes are logged.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// The timeline state that was logged last, and the primary at that time.
    timeline_states: BTreeMap<NodeId, (TimelineState, Option<NodeId>)>,
    /// Primaries that have waited for their disk in each round: the flushed position, and since when.
    waiting: BTreeMap<NodeId, (Option<Lsn>, SystemTime)>,
    stalled: Vec<NodeId>,
    /// The last answer of the recorded primary was behind the record.
    was_behind: bool,
    /// The [`Answer::refusals`] that were logged last.
    refusals: BTreeMap<NodeId, Vec<String>>,
}

impl Warnings {
    pub(super) fn is_stalled(&self, node: NodeId) -> bool {
        self.stalled.contains(&node)
    }

    pub(super) fn note_disks(&mut self, nodes: &[CheckedNode], now: SystemTime, lines: &mut Vec<Line>) {
        for (id, answer) in nodes.iter().filter_map(|node| Some((node.id(), node.answer()?))) {
            let before = self.waiting.remove(&id).filter(|(flushed, _)| *flushed == answer.flushed);
            let since = before.map_or(now, |(_, since)| since);
            if answer.waits_for_disk {
                self.waiting.insert(id, (answer.flushed, since));
            }
            let is_stalled = answer.waits_for_disk && clock::time_between(since, now) >= STALL_TIME;
            if is_stalled && !self.is_stalled(id) {
                self.stalled.push(id);
                let text =
                    format!("the disk of node {id} has completed no write for {} s", STALL_TIME.as_secs());
                lines.push(Line::new(Level::Warning, text));
            } else if !is_stalled && self.is_stalled(id) {
                self.stalled.retain(|stalled| *stalled != id);
                lines.push(Line::new(Level::Log, format!("the disk of node {id} completes writes again")));
            }
        }
    }

    /// Reports a primary that has lost WAL, also where it stays in use.
    pub(super) fn note_lost_wal(&mut self, nodes: &[CheckedNode], record: &Record, lines: &mut Vec<Line>) {
        let Some(node) = record.primary_node(nodes).filter(|node| node.claims_primary()) else { return };
        let was_behind = std::mem::replace(&mut self.was_behind, record.is_behind(node));
        if was_behind || !self.was_behind {
            return;
        }
        let reason = TimelineState::RolledBack.describe();
        let line = Line::new(Level::Warning, format!("node {} {reason}", node.id()))
            .detail("It lacks WAL that it had flushed, so acknowledged commits may be missing.")
            .hint("Standbys with that WAL cannot follow it; see doc/copies.md.");
        lines.push(line);
    }

    /// Tells once which queries a server refuses, and what does not work without them.
    pub(super) fn note_refusals(&mut self, nodes: &[CheckedNode], lines: &mut Vec<Line>) {
        for (id, answer) in nodes.iter().filter_map(|node| Some((node.id(), node.answer()?))) {
            let logged = self.refusals.entry(id).or_default();
            if *logged == answer.refusals {
                continue;
            }
            logged.clone_from(&answer.refusals);
            let Some(error) = answer.refusals.first() else { continue };
            let line = Line::new(
                Level::Warning,
                format!("node {id} refuses queries of the replication check: {error}"),
            )
            .detail(describe_missing_facts(answer))
            .hint("Run \"bctl doctor\". After you have granted a missing privilege, reload pgbalancer.");
            lines.push(line);
        }
    }

    pub(super) fn note_duplicate(&mut self, id: NodeId, lines: &mut Vec<Line>) {
        let now = (TimelineState::Duplicate, None);
        if self.timeline_states.insert(id, now) != Some(now) {
            let line = Line::new(Level::Warning, format!("node {id} {}: it is not used", now.0.describe()));
            lines.push(line.hint(format!("Remove backend_hostname{id}.")));
        }
    }

    pub(super) fn note_timeline_states(
        &mut self,
        nodes: &[CheckedNode],
        record: &Record,
        assessment: &Assessment,
        primary: Option<NodeId>,
        rules: &Rules,
        lines: &mut Vec<Line>,
    ) {
        let in_use = nodes.iter().find(|node| Some(node.id()) == primary);
        for node in nodes.iter().filter(|node| node.answer().is_some()) {
            let id = node.id();
            let timeline_state = assessment.timeline_state(node.id());
            if let Some(in_use) = in_use.filter(|it| !rules.is_sole_promoter && record.is_undecided(node, it))
            {
                let now = (TimelineState::Unproven, primary);
                if self.timeline_states.insert(id, now) != Some(now) {
                    lines.push(describe_undecided(node, in_use, rules));
                }
                continue;
            }
            let now = (timeline_state, primary);
            let is_unused = timeline_state.needs_rebuild()
                || matches!(timeline_state, TimelineState::Unproven | TimelineState::RolledBack);
            if self.timeline_states.insert(id, now) == Some(now) || !is_unused {
                continue;
            }
            if let Some(Advice { cause, remedy, .. }) =
                record.advise(node, timeline_state, in_use.map(|it| &it.backend), rules.defers_to_site)
            {
                let line = Line::new(Level::Warning, format!("node {id} {cause}: it is not used"));
                lines.push(line.hint(format!("Solution: {remedy}")));
                continue;
            }
            let line =
                Line::new(Level::Warning, format!("node {id} {}: it is not used", timeline_state.describe()));
            lines.push(match in_use {
                Some(primary) if timeline_state == TimelineState::Unproven => line
                    .detail(format!("{}.", ForkSides::of(node, primary)))
                    .hint("Compare the data of both servers before you rebuild one."),
                Some(primary) => {
                    let commands = rebuild_commands(&node.backend, &primary.backend);
                    let unless =
                        if assessment.can_rejoin(id) { " if it does not return as a standby" } else { "" };
                    line.hint(format!("To rebuild it{unless}, run on its host: {commands}"))
                }
                None if rules.defers_to_site && node.claims_primary() => line.hint(format!(
                    "Start the last primary. To go on without its commits, run \"pcp_attach_node -n {id}\"."
                )),
                None if rules.defers_to_site => line.hint("Start the last primary."),
                None => line.hint(format!(
                    "Start the other servers. If this one has the right data, run \"{}\".",
                    Refusal::command(id)
                )),
            });
        }
    }
}

/// Reports both sides for [`Record::is_undecided`], and recommends neither.
fn describe_undecided(node: &CheckedNode, primary: &CheckedNode, rules: &Rules) -> Line {
    let (id, used) = (node.id(), primary.id());
    let mut hint = "Compare the data of both servers before you change one.".to_owned();
    let text = if node.claims_primary() {
        let command =
            if rules.defers_to_site { format!("pcp_attach_node -n {id}") } else { Refusal::command(id) };
        hint = format!("{hint} If node {id} has the right data, stop node {used}, and run \"{command}\".");
        format!("node {used} and node {id} both run as primaries, and no record shows which one is right")
    } else {
        format!("node {id} has a later timeline than node {used}, and no record shows which one is right")
    };
    Line::new(Level::Warning, text)
        .detail(format!("The writes go to node {used}; {}.", ForkSides::of(node, primary)))
        .hint(hint)
}

/// Tells what is turned off for a server that refuses queries.
fn describe_missing_facts(answer: &Answer) -> String {
    let mut sentences = Vec::new();
    if answer.refuses_position() {
        sentences.push(
            "Its WAL position is unknown, so reads that depend on a delay threshold, read_after_write or monotonic_reads \
             stay on the primary.",
        );
    }
    if answer.branch().is_none() {
        sentences.push("Its timeline is unknown, so it is not compared with those of the other servers.");
    }
    if answer.in_recovery && answer.is_receiving.is_none() {
        sentences.push("It is unknown whether it streams from the primary.");
    }
    if answer.slots.is_none() {
        sentences.push("Its replication slots are not maintained.");
    }
    if sentences.is_empty() {
        sentences.push("Reports about this server are incomplete.");
    }
    sentences.join(" ")
}
