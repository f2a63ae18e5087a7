//! Guesses the names of the custom settings that dynamic SQL sets, so that the session need not be pinned.
//!
//! After `EXECUTE format('SET app.%I = %L', key, value)`, only the beginning `app.` is known, and PostgreSQL cannot list custom
//! settings. The rest is usually an argument, as in `SELECT put('color', 'red')`. So the query after the transaction
//! (`read_back.rs`) also asks for `app.color` and `app.red`. If the server has none of these, the name has come from somewhere else,
//! such as a table. The session then keeps its connection, because another one would lack the setting.

use std::collections::BTreeSet;

use crate::session::core::Core;
use crate::session::core::state::{Pin, ServerState};
use base::types::NodeId;
use base::wire::frontend;
use routing::catalog::Effects;
use routing::catalog::found_state::FoundState;
use sql::{StateChange, is_placeholder};

/// Number of names that are guessed in one transaction, and of the parameters of a Bind that are searched.
const MAX_GUESSES: u16 = 500;

/// Keeps the values in the body of a Bind message, if the statement with these effects may make names of them.
pub(super) fn note_bound_words(state: &mut ServerState, effects: &Effects, bind: &[u8]) {
    if effects.computed_prefixes.is_empty() {
        return;
    }
    let count = frontend::bind(bind).map_or(0, |it| it.parameter_count.min(MAX_GUESSES));
    let values = (1..=count).filter_map(|number| Some(frontend::bound_value(bind, number).ok()??.0));
    state.check_mut().settings_mut().bound_words = words_of(values);
}

/// Guesses the names that a statement sets on `node`, when it is sent.
pub(crate) fn guess_computed_names(core: &mut Core, node: NodeId, text: &[u8], effects: &Effects) {
    if effects.computed_prefixes.is_empty() {
        return;
    }
    let Some(link) = core.servers.attached_server(node) else { return };
    link.note_state_unknown(true);
    let known = core.state.check_mut().settings_mut();
    let mut words = std::mem::take(&mut known.bound_words);
    words.extend(words_of(text.split(|byte| *byte == b'\'').skip(1).step_by(2)));
    for prefix in &effects.computed_prefixes {
        let names = words.iter().map(|word| format!("{prefix}{word}")).filter(|name| is_placeholder(name));
        let mut names: Vec<Box<str>> = names.map(Box::from).collect();
        // Without any guess, the session is pinned.
        if names.len() + known.guesses.iter().map(|(_, it)| it.len()).sum::<usize>()
            > usize::from(MAX_GUESSES)
        {
            names.clear();
        }
        known.guesses.insert((node, names));
    }
}

/// Pins the session if the server has none of the settings that were guessed for a statement.
pub(super) fn confirm_guesses(state: &mut ServerState, node: NodeId, found: &FoundState) {
    let is_wrong = |names: &[Box<str>]| !names.iter().any(|name| found.settings.contains_key(&**name));
    if state.check().settings().guesses.iter().any(|(it, names)| *it == node && is_wrong(names)) {
        let pin = Pin::after(&StateChange::Setting("".into()), node, state.check().source());
        state.add_pin(pin);
    }
}

/// Returns the words in these values, in lower case. It returns one more than `MAX_GUESSES` if there are too many.
fn words_of<'a>(values: impl Iterator<Item = &'a [u8]>) -> BTreeSet<String> {
    let is_border = |byte: &u8| !byte.is_ascii_alphanumeric() && !b"_.".contains(byte);
    let mut words = BTreeSet::new();
    for word in values.flat_map(|value| value.split(is_border)).filter(|word| (1..64).contains(&word.len())) {
        if words.len() > usize::from(MAX_GUESSES) {
            break;
        }
        words.insert(String::from_utf8_lossy(word).to_ascii_lowercase());
    }
    words
}
