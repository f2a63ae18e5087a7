//! What the catalog tells about the state that the code of a statement leaves; see `session::code`.

use std::collections::BTreeSet;
use std::rc::Rc;

use super::ServerState;
use super::pinned::Pin;
use base::types::NodeId;
use routing::catalog::Effects;
use routing::catalog::effects::LeftState;
use routing::catalog::function_versions::FunctionVersions;
use routing::catalog::scope::NameScope;
use sql::{Kind, NAME_CONTEXT, ParsedQuery, StateChange, Statement, named_settings};

/// Attempts of a query after the transaction. A late cancel request or `statement_timeout` may end one.
const MAX_ATTEMPTS: u8 = 3;

/// Texts that wait for a schema cache. Further ones stay unknown code.
const MAX_UNRESOLVED: usize = 100;

/// Names of custom settings that are read after a transaction. Half of them may be guesses.
const MAX_NAMES: usize = 200;

/// Work after the transaction. It exists only while there is some.
#[derive(Debug, Default)]
pub(crate) struct StateCheck {
    unresolved: UnresolvedCode<(NodeId, u64)>,
    /// Last code that may have left state.
    source: Box<str>,
    failures: u8,
    /// Custom settings that the texts of the transaction may name.
    setting_names: BTreeSet<Box<str>>,
    /// The end of the last text, since a long one comes in parts.
    last_bytes: Vec<u8>,
    settings: UncertainSettings,
    calls: Vec<Calls>,
    /// The query that compares the called functions must wait for the answer to the transaction's last request.
    is_comparison_postponed: bool,
}

/// What the code of a transaction may have done to settings without showing it.
#[derive(Debug, Default)]
pub(crate) struct UncertainSettings {
    pub(in crate::session) resets: Vec<PossibleReset>,
    /// The last Bind had an empty value, which its statement may assign to a startup option.
    pub(in crate::session) has_empty_parameter: bool,
    /// For each statement that computes the name of a setting, its node and the likely names (`settings/computed_names.rs`).
    pub(in crate::session) guesses: BTreeSet<(NodeId, Vec<Box<str>>)>,
    /// The words in the last Bind of such a statement.
    pub(in crate::session) bound_words: BTreeSet<String>,
}

/// A startup option of the client that code may have reset to the server's default (`settings/resets.rs`).
#[derive(Debug)]
pub(crate) struct PossibleReset {
    pub(in crate::session) name: String,
    pub(in crate::session) node: NodeId,
    /// The reset may outlast the transaction.
    pub(in crate::session) is_lasting: bool,
    /// The last reset ends with the transaction.
    pub(in crate::session) is_last_local: bool,
    /// The option has its value again, at least until the end of the transaction.
    pub(in crate::session) is_repaired: bool,
}

/// The functions that have run on one node and are still to be compared with the schema cache, and the texts that have called them.
#[derive(Debug)]
struct Calls {
    node: NodeId,
    versions: FunctionVersions,
    queries: Vec<Rc<ParsedQuery>>,
}

share_default!(StateCheck);

/// Texts that have run without facts, usually after DDL of their own transaction, each with its scope and a `T`.
#[derive(Debug, Default)]
pub(crate) struct UnresolvedCode<T>(Vec<(Rc<ParsedQuery>, NameScope, T)>);

impl<T: Clone> UnresolvedCode<T> {
    /// Keeps a text; returns false if there are too many.
    pub(crate) fn add(&mut self, query: &Rc<ParsedQuery>, scope: NameScope, value: T) -> bool {
        self.0.retain(|(known, known_scope, _)| !Rc::ptr_eq(known, query) || *known_scope != scope);
        let has_room = self.0.len() < MAX_UNRESOLVED;
        if has_room {
            self.0.push((Rc::clone(query), scope, value));
        }
        has_room
    }

    pub(crate) fn last(&self) -> Option<(Rc<ParsedQuery>, NameScope, T)> {
        self.0.last().cloned()
    }

    pub(crate) fn remove_last(&mut self) {
        self.0.pop();
    }
}

impl StateCheck {
    /// Collects the names in a text, or in its next part.
    pub(crate) fn note_setting_names(&mut self, text: &[u8]) {
        self.last_bytes.extend(text.iter().take(2 * NAME_CONTEXT));
        for (name, is_certain) in named_settings(&self.last_bytes).chain(named_settings(text)) {
            if self.setting_names.len() < if is_certain { MAX_NAMES } else { MAX_NAMES / 2 } {
                self.setting_names.insert(name);
            }
        }
        let seen = if text.len() > 2 * NAME_CONTEXT { text } else { &self.last_bytes };
        self.last_bytes = seen[seen.len().saturating_sub(2 * NAME_CONTEXT)..].to_vec();
    }

    /// Returns these names; `None` if there were too many.
    pub(crate) fn setting_names(&self) -> Option<&BTreeSet<Box<str>>> {
        (self.setting_names.len() < MAX_NAMES).then_some(&self.setting_names)
    }

    pub(crate) fn settings(&self) -> &UncertainSettings {
        &self.settings
    }

    pub(crate) fn settings_mut(&mut self) -> &mut UncertainSettings {
        &mut self.settings
    }

    /// Records that a text calls these functions on a node.
    pub(crate) fn add_calls(&mut self, node: NodeId, query: Rc<ParsedQuery>, versions: &FunctionVersions) {
        let Some(calls) = self.calls.iter_mut().find(|calls| calls.node == node) else {
            return self.calls.push(Calls { node, versions: versions.clone(), queries: vec![query] });
        };
        calls.versions.merge(versions);
        if calls.queries.len() < MAX_UNRESOLVED && !calls.queries.iter().any(|it| Rc::ptr_eq(it, &query)) {
            calls.queries.push(query);
        }
    }

    /// Returns the functions that must be compared before the connection to a node is released.
    pub(crate) fn called_functions(&self, node: NodeId) -> Option<&FunctionVersions> {
        self.calls.iter().find(|calls| calls.node == node).map(|calls| &calls.versions)
    }

    /// Forgets these functions, and returns the texts that have called them.
    pub(crate) fn take_calls(&mut self, node: NodeId) -> Vec<Rc<ParsedQuery>> {
        self.calls.extract_if(.., |calls| calls.node == node).flat_map(|calls| calls.queries).collect()
    }

    pub(crate) fn postpone_comparison(&mut self) {
        self.is_comparison_postponed = true;
    }

    pub(crate) fn is_comparison_postponed(&self) -> bool {
        self.is_comparison_postponed
    }

    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// True if a query for the state has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Counts a failed query; returns whether it may be sent again.
    pub(crate) fn may_repeat(&mut self) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.failures < MAX_ATTEMPTS
    }

    /// Returns the texts without facts, each with its node and the number of its last request.
    pub(crate) fn unresolved(&mut self) -> &mut UnresolvedCode<(NodeId, u64)> {
        &mut self.unresolved
    }

    /// Records the last code that may have left state, unless it has no name.
    pub(crate) fn note_source(&mut self, source: &str) {
        if !source.is_empty() {
            self.source = source.into();
        }
    }
}

impl ServerState {
    pub(crate) fn add_pin(&mut self, pin: Option<Pin>) {
        if let Some(pin) = pin {
            self.pinned.add(pin);
        }
    }

    /// True if the connection to a node has run functions that may have been replaced unnoticed.
    #[inline]
    pub(crate) fn has_uncompared_calls(&self, node: NodeId) -> bool {
        self.check.used().is_some_and(|check| check.called_functions(node).is_some())
    }

    /// Forgets the code that a lost connection has run.
    pub(crate) fn forget_code_on(&mut self, node: NodeId) {
        if let Some(check) = self.check.used_mut() {
            check.unresolved.0.retain(|(.., (it, _))| *it != node);
            check.take_calls(node);
            check.settings.resets.retain(|it| it.node != node);
            check.settings.guesses.retain(|(it, _)| *it != node);
        }
        if let Some(pinned) = self.pinned.used_mut() {
            pinned.set_found(node, &[], "");
        }
    }
}

/// Returns the state that the text of the statements shows, and then that of their code.
pub(crate) fn left_states(query: &ParsedQuery, effects: &Effects) -> Vec<LeftState> {
    let mut states = Vec::new();
    for statement in &query.statements {
        let source = if statement.kind == Kind::Do { "DO block" } else { "" };
        states.extend(statement.state_changes().map(|change| LeftState { change, source: source.into() }));
    }
    states.extend_from_slice(&effects.states);
    states
}

/// True if the statements certainly leave no state on their connection.
pub(crate) fn is_stateless(query: &ParsedQuery, effects: &Effects) -> bool {
    let is_plain = |it: &Statement| it.advisory.acquired == 0 && it.state_changes().next().is_none();
    effects.states.is_empty() && query.statements.iter().all(is_plain)
}

/// Describes the state that the code of the statements may leave, for `PGPOOL EXPLAIN ROUTE`.
pub(crate) fn describe_left_state(query: &ParsedQuery, effects: &Effects) -> String {
    let describe = |LeftState { change, source }: LeftState| match change {
        StateChange::Unknown if source.is_empty() => Some("unknown".to_owned()),
        StateChange::Unknown => Some(format!("unknown ({source})")),
        _ => Pin::after(&change, NodeId::default(), &source)?.describe(),
    };
    let mut texts: Vec<String> = left_states(query, effects).into_iter().filter_map(describe).collect();
    texts.dedup();
    texts.join(", ")
}
