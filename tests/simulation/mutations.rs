//! Mutation tests: each injected fault breaks a rule of the simulation, which must detect it.

use super::network::{Arrival, End, Peer};
use super::schedule::SECOND;
use super::world::World;

/// Injected fault of the program or of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutation {
    /// ReadyForQuery reports idle within a transaction.
    WrongStatus,
    /// ReadyForQuery reports a failed transaction as open.
    ForgottenFailure,
    /// The client receives an answer twice.
    DoubleAnswer,
    /// The client does not receive an answer.
    LostAnswer,
    /// A write is sent twice.
    RepeatedWrite,
    /// A commit is acknowledged before the standbys have received it.
    EarlyCommit,
    /// The promoted standby lacks the last commit.
    LostCommit,
    /// Writes are sent to a node that is not the primary.
    WrongPrimary,
    /// A healthy node stays detached.
    ForgottenNode,
    /// After a command has reported success, no primary is used.
    EmptySuccess,
    /// Writes do not invalidate cached results.
    StaleResult,
    /// Rules for statements have no effect.
    IgnoredRules,
    /// A read-only name accepts writes.
    WritableEndpoint,
    /// An alias gets connections without its query at connect.
    ForeignConnection,
    /// A cancel request hits another server process.
    ForeignCancel,
}

impl Mutation {
    pub(super) const ALL: [Mutation; 15] = [
        Mutation::WrongStatus,
        Mutation::ForgottenFailure,
        Mutation::DoubleAnswer,
        Mutation::LostAnswer,
        Mutation::RepeatedWrite,
        Mutation::EarlyCommit,
        Mutation::LostCommit,
        Mutation::WrongPrimary,
        Mutation::ForgottenNode,
        Mutation::EmptySuccess,
        Mutation::StaleResult,
        Mutation::IgnoredRules,
        Mutation::WritableEndpoint,
        Mutation::ForeignConnection,
        Mutation::ForeignCancel,
    ];

    /// Alters the configuration file, if that injects the fault.
    pub(super) fn alter_configuration(self, text: &mut String) {
        match self {
            Mutation::StaleResult => text.push_str("memqcache_auto_cache_invalidation = off\n"),
            Mutation::WritableEndpoint => *text = text.replace("database_read_only", "#"),
            Mutation::ForeignConnection => *text = text.replace("database_connect_query", "#"),
            _ => {}
        }
    }
}

impl World {
    /// Alters data before its delivery, if a fault is injected.
    pub(super) fn apply_mutation(&mut self, peer: Peer, to: End, arrival: &mut Arrival) {
        let (Some(mutation), Arrival::Bytes(bytes)) = (self.mutation, arrival) else { return };
        let is_client = to == End::Peer && matches!(peer, Peer::Client(_));
        let is_node = to == End::Peer && matches!(peer, Peer::Node(_));
        match mutation {
            Mutation::WrongStatus if is_client => replace(bytes, b"Z\0\0\0\x05T", b"Z\0\0\0\x05I"),
            Mutation::ForgottenFailure if is_client => replace(bytes, b"Z\0\0\0\x05E", b"Z\0\0\0\x05T"),
            Mutation::DoubleAnswer if is_client && self.now() > SECOND => bytes.extend_from_within(..),
            Mutation::LostAnswer if is_client && self.now() > SECOND => bytes.clear(),
            Mutation::RepeatedWrite if is_node && bytes.starts_with(b"Q") => {
                let is_write = bytes.windows(11).any(|part| part == b"INSERT INTO");
                if is_write && bytes.ends_with(b"\0") {
                    bytes.extend_from_within(..);
                }
            }
            _ => return,
        }
        if matches!(mutation, Mutation::DoubleAnswer | Mutation::LostAnswer) {
            // Inject these only once.
            self.mutation = None;
        }
    }
}

fn replace(bytes: &mut [u8], from: &[u8; 6], to: &[u8; 6]) {
    for at in 0..bytes.len().saturating_sub(from.len() - 1) {
        if bytes[at..].starts_with(from) {
            bytes[at..at + from.len()].copy_from_slice(to);
        }
    }
}
