//! Tells how a statement uses the sequence values of its connection: whether it takes, reads or discards them. Nothing here
//! depends on the values that the session has.
//!
//! Sessions share server connections, so `lastval()` or `currval()` could return the value of another session. The parent
//! module uses these answers to prevent that, and to replace a call by a value that it has saved for the session.

use std::rc::Rc;
use std::sync::LazyLock;

use regex::Regex;

use crate::session::client::Ctx;
use crate::session::core::Core;
use crate::session::prepared::Prepared;
use base::types::NodeId;
use routing::catalog::effects::SequenceUse;
use routing::statement::route_cache::RouteEntry;
use sql::{Kind, Name, ParsedQuery, Statement, sequence_calls};
use state::shm::SequenceMark;

/// A statement that may take, read or discard the sequence values of a shared connection.
pub(crate) struct SequenceStatement<'a> {
    /// The route cache entry. It tells what the text reads and writes according to the schema cache, which is pgbalancer's
    /// copy of the system catalogs.
    pub(super) entry: Rc<RouteEntry>,
    pub(super) query: &'a ParsedQuery,
    pub(super) text: &'a [u8],
}

/// Tells which of the two functions a text calls.
#[derive(Clone, Copy)]
pub(super) struct Calls {
    pub(super) has_lastval: bool,
    pub(super) has_currval: bool,
}

impl<'a> SequenceStatement<'a> {
    /// Examines a statement that has just been routed to `node`. Returns `None`, which is the usual result, if it has nothing
    /// to do with sequences, if it runs on a standby, or if connections are not shared. `is_plain` is true if its route came
    /// from the route cache, so that the client already has the entry for the text.
    #[inline(always)]
    pub(crate) fn of(
        ctx: &mut Ctx<'_>,
        core: &Core,
        node: NodeId,
        is_plain: bool,
        query: &'a ParsedQuery,
        text: &'a [u8],
    ) -> Option<Self> {
        let is_unconcerned = |it: &Rc<RouteEntry>| it.effects.sequences == SequenceUse::default();
        if (is_plain && ctx.client.route_entry_of(query).is_some_and(is_unconcerned))
            || !ctx.config.shares_connections()
            || query.single().is_some_and(|it| it.kind.ends_transaction())
            || core.state.write_node(ctx) != Some(node)
        {
            return None;
        }
        let statement = SequenceStatement { entry: core.facts_of(ctx, is_plain, query), query, text };
        if is_unconcerned(&statement.entry) && !statement.discards_values() {
            return None;
        }
        // The query keeps its fingerprint, so `known_key` finds it from now on.
        query.fingerprint(text);
        Some(statement)
    }

    #[inline]
    pub(super) fn usage(&self) -> SequenceUse {
        sequence_use(&self.entry, self.query)
    }

    /// Returns a hash of the database and the text. Under this key, `prediction` remembers how often the text has run, and
    /// whether `lastval()` or `currval()` has followed it.
    pub(super) fn key(&self) -> u64 {
        self.entry.text_key(self.query.fingerprint(self.text))
    }

    /// Like `key`, but returns `None` instead of computing the fingerprint of the text.
    #[inline]
    pub(super) fn known_key(&self) -> Option<u64> {
        self.query.known_fingerprint().map(|it| self.entry.text_key(it))
    }

    /// Returns the most demanding call that has followed this text in any session. In rising order, these are `lastval()`,
    /// `currval()`, and a call that only the same connection can answer.
    #[inline]
    pub(super) fn mark(&self, ctx: &Ctx<'_>) -> SequenceMark {
        self.known_key().map_or(SequenceMark::Never, |key| ctx.shared.segment.sequence_marks.get(key))
    }

    /// True if the statement may change sequences other than those in the column defaults of its tables.
    pub(super) fn may_use_any_sequence(&self, usage: SequenceUse) -> bool {
        usage.is_opaque
            || usage.names_sequence
            || self.entry.effects.writes_any
            || self.query.statements.iter().any(Statement::changes_definitions)
    }

    /// True for DISCARD ALL and DISCARD SEQUENCES.
    pub(super) fn discards_values(&self) -> bool {
        let names_sequences = || self.text.windows(9).any(|word| word.eq_ignore_ascii_case(b"sequences"));
        self.query
            .statements
            .iter()
            .any(|it| it.kind == Kind::DiscardAll || (it.kind == Kind::Discard && names_sequences()))
    }

    /// Returns the `lastval()` and `currval()` calls in the text, and in the prepared statements that it runs with EXECUTE.
    ///
    /// Returns `None` if there is no call, or if constants cannot replace all of them: code that we do not see may make a call,
    /// or a `nextval` in the same text may change the result.
    pub(super) fn replaceable_calls(&self, core: &Core) -> Option<Calls> {
        let with_executed = core.state.executed_query(&core.requests, self.query);
        let whole = with_executed.as_deref().unwrap_or(self.query);
        let SequenceUse { reads, is_opaque, names_sequence, .. } = sequence_use(&self.entry, whole);
        if !reads
            || is_opaque
            || names_sequence
            || !whole.is_parsed()
            || !whole.statements.iter().all(runs_at_once)
        {
            return None;
        }
        let mut calls = sequence_calls(self.text)?;
        for name in self.query.statements.iter().filter_map(Statement::prepared_name) {
            calls.extend(sequence_calls(find_prepared(core, name)?.text())?);
        }
        (!calls.is_empty()).then(|| Calls {
            has_lastval: calls.iter().any(|it| it.argument.is_none()),
            has_currval: calls.iter().any(|it| it.argument.is_some()),
        })
    }
}

/// Returns how a text uses sequences.
///
/// Without a current schema cache, any function is assumed to use sequences in ways that we cannot see. But a bare `SELECT
/// lastval()` or `SELECT currval(…)` is recognized by its text alone, so that it can still get a saved value.
#[inline]
pub(super) fn sequence_use(entry: &RouteEntry, query: &ParsedQuery) -> SequenceUse {
    let reads_value = |it: &Name| matches!(&*it.name, "lastval" | "currval");
    let is_bare_call = |it: &Statement| {
        it.kind == Kind::Select
            && it.relations.is_empty()
            && it.functions.iter().any(reads_value)
            && it.functions.iter().all(|it| reads_value(it) || &*it.name == "pg_get_serial_sequence")
    };
    if entry.effects.lacks_facts && query.single().is_some_and(is_bare_call) {
        SequenceUse { reads: true, ..SequenceUse::default() }
    } else {
        entry.effects.sequences
    }
}

/// Returns the prepared statement that SQL refers to by this name, if it can be prepared again on any connection.
pub(super) fn find_prepared<'a>(core: &'a Core, name: &str) -> Option<&'a Rc<Prepared>> {
    let name = core.state.gucs().encoding().name(name);
    core.state.prepared().statements().get(&name).filter(|it| it.can_be_copied(true))
}

/// False for a statement that may store a call instead of running it, as CREATE VIEW does. A constant would be wrong there.
fn runs_at_once(statement: &Statement) -> bool {
    matches!(
        statement.kind,
        Kind::Select
            | Kind::Insert
            | Kind::Update
            | Kind::Delete
            | Kind::Begin(_)
            | Kind::Commit { .. }
            | Kind::Set { .. }
    )
}

/// True if `lastval(` or `currval(` occurs near the start of these unparsed protocol messages. They are what the client has
/// already sent behind the current statement, so they can show that a call is about to follow.
pub(super) fn has_call_ahead(messages: &[u8]) -> bool {
    /// Bytes that are searched. Without a limit, each sync group (the messages up to a Sync) of a long pipeline would search
    /// all later groups.
    const AHEAD: usize = 4096;
    let messages = messages.get(..AHEAD).unwrap_or(messages);
    let is_call = |at: usize| {
        messages[..at]
            .last_chunk::<7>()
            .is_some_and(|name| [b"lastval", b"currval"].iter().any(|it| name.eq_ignore_ascii_case(*it)))
    };
    memchr::memchr_iter(b'(', messages).any(is_call)
}

/// Returns the argument of each `currval` in a text, for use in an internal query.
///
/// Returns `None` unless each argument is a constant, or `pg_get_serial_sequence` of constants. A Unicode escape (`U&`) also
/// gives `None`, because it could hide the name of the function.
pub(super) fn currval_arguments(text: &[u8]) -> Option<Vec<String>> {
    static CALL: LazyLock<Regex> = LazyLock::new(|| {
        let name = r#"\s*'[\w". ]+'\s*"#;
        Regex::new(&format!(r"(?i-u)u&|currval(?:\s*\(({name}|\s*pg_get_serial_sequence\({name},{name}\)\s*)(?:::regclass)?\))?")).expect("the pattern is valid")
    });
    CALL.captures_iter(std::str::from_utf8(text).ok()?)
        .map(|call| Some(call.get(1)?.as_str().to_owned()))
        .collect()
}
