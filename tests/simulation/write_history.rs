//! All rows written by clients with their reported outcome; compared with the primary at the end.

use std::collections::BTreeMap;

use super::rng::Rng;
use super::scenario::Scenario;
use super::schedule::Micros;
use super::statement::Id;

/// Outcome of a written row, as reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteOutcome {
    /// Not answered yet.
    Sent,
    /// Committed.
    Acknowledged,
    /// Rolled back or rejected: it must never appear.
    Refused,
    /// The connection to the node was lost before the outcome was reported.
    Unknown,
}

struct Entry {
    writer: Writer,
    outcome: WriteOutcome,
    /// Time at which the outcome was reported.
    at: Micros,
}

/// A session of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Writer {
    pub(super) client: usize,
    /// Number of the client's connection.
    pub(super) session: u64,
    /// It uses a read-only endpoint.
    pub(super) is_read_only: bool,
}

/// Acknowledged rows that a read must find.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ReadFreshness {
    #[default]
    Nothing,
    /// Rows written by the same session.
    Own,
    All,
}

/// All written rows.
#[derive(Default)]
pub(super) struct WriteHistory {
    required_freshness: ReadFreshness,
    pub(super) now: Micros,
    /// Time at which the current primary was set. Without a primary, reads need not find any row.
    pub(super) primary_since: Option<Micros>,
    rows: BTreeMap<Id, Entry>,
    last: Id,
    has_cache: bool,
    /// See `Scenario::is_reliable`.
    is_reliable: bool,
    /// Last time at which a server has searched each row.
    server_reads: BTreeMap<Id, Micros>,
}

impl WriteHistory {
    pub(super) fn new(scenario: &Scenario) -> WriteHistory {
        WriteHistory {
            required_freshness: scenario.required_freshness,
            has_cache: scenario.features.has_cache,
            is_reliable: scenario.is_reliable,
            ..WriteHistory::default()
        }
    }

    /// Adds a new row written by this session.
    pub(super) fn add_row(&mut self, writer: Writer) -> Id {
        self.last += 1;
        self.rows.insert(self.last, Entry { writer, outcome: WriteOutcome::Sent, at: self.now });
        self.last
    }

    /// Records the outcome of a row.
    pub(super) fn record_outcome(&mut self, id: Id, outcome: WriteOutcome) -> Result<(), String> {
        let Some(entry) = self.rows.get_mut(&id) else { return Err(format!("row {id} was never sent")) };
        if entry.outcome != WriteOutcome::Sent && entry.outcome != outcome {
            return Err(format!("row {id} is {outcome:?} and was {:?} before", entry.outcome));
        }
        if entry.outcome != outcome {
            (entry.outcome, entry.at) = (outcome, self.now);
        }
        Ok(())
    }

    /// Records that a server has searched the row.
    pub(super) fn note_server_read(&mut self, id: Id) {
        self.server_reads.insert(id, self.now);
    }

    /// Checks the result of a read sent at `asked`.
    pub(super) fn check_read(
        &self,
        id: Id,
        there: bool,
        reader: Writer,
        asked: Micros,
    ) -> Result<(), String> {
        let is_cached = self.server_reads.get(&id).is_none_or(|at| *at < asked);
        if is_cached && (!self.has_cache || reader.is_read_only) {
            return Err(format!("a read of row {id} was answered without a server"));
        }
        let Some(entry) = self.rows.get(&id) else { return Ok(()) };
        let must = match self.required_freshness {
            _ if reader.is_read_only => false,
            // A cached result is current, whatever `read_after_write` is.
            _ if is_cached => self.is_reliable,
            ReadFreshness::Nothing => false,
            ReadFreshness::Own => entry.writer == reader,
            ReadFreshness::All => true,
        };
        let is_certain = self.primary_since.is_some_and(|since| since < asked);
        match entry.outcome {
            WriteOutcome::Refused if there => Err(format!("a read found row {id}, which was refused")),
            WriteOutcome::Acknowledged if !there && must && entry.at < asked && is_certain => {
                let source = if is_cached { "the cache" } else { "a server" };
                Err(format!("a read from {source} did not find row {id}, which was acknowledged before"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a row, more often a recent one.
    pub(super) fn some(&self, dice: &mut Rng) -> Option<Id> {
        let back = dice.below(8) * dice.below(4);
        Some(self.last.saturating_sub(back)).filter(|id| *id > 0)
    }

    /// Returns a row that stays the same for a while, from before it is written until afterwards.
    pub(super) fn popular(&self) -> Id {
        self.last / 6 * 6 + 2
    }

    /// Compares the rows with those of the primary; `found` has the number of copies of each.
    pub(super) fn audit(&self, found: &BTreeMap<Id, u32>, may_lose: bool) -> Result<(), String> {
        for (id, entry) in &self.rows {
            let count = found.get(id).copied().unwrap_or_default();
            match (entry.outcome, count) {
                (_, 2..) => return Err(format!("row {id} exists {count} times ({:?})", entry.outcome)),
                (WriteOutcome::Acknowledged, 0) if !may_lose => {
                    return Err(format!(
                        "row {id} of client {} was acknowledged and is lost",
                        entry.writer.client
                    ));
                }
                (WriteOutcome::Refused, 1) => return Err(format!("row {id} was refused and exists")),
                _ => {}
            }
        }
        Ok(())
    }
}
