//! Tells what an SQL text says: its kinds of statements, the objects that it names, and its effects on the session.
//!
//! [`parse_query`] is a pure function of the text, and uses the grammar of PostgreSQL 18.
//!
//! * **Main types:** [`ParsedQuery`] has one [`Statement`] for each statement of a text, with its [`Kind`]. [`ParseCache`]
//!   keeps the results for repeated texts.
//! * **Must not know:** catalogs, sessions, nodes and the configuration. This area finds that `SELECT f()` calls `f`;
//!   `routing` finds whether `f` writes.
//! * **Read first:** `sql/statement.rs`, then `sql/classify.rs`.
//!
//! # Where to find what
//!
//! | Question | File |
//! |---|---|
//! | Which kind of statement is this? | `sql/classify.rs` |
//! | Which relations, functions and locks does a query name? | `sql/collect.rs` |
//! | What does the body of a function or a DO block use and leave behind? | `sql/code.rs` |
//! | Does code set or read a setting by a computed name? | `sql/computed_settings.rs` |
//! | Which columns does code compare with a call such as `pg_backend_pid()`? | `sql/call_uses.rs` |
//! | Does a PL/Python function keep the data of its caller? | `sql/python.rs` |
//! | Does code reset a setting, or tell NULL from an empty value? | `sql/setting_resets.rs`, `sql/setting_reads.rs` |
//! | Where is PostgreSQL's grammar called, and with how much text? | `sql/pg_parse.rs` |
//! | How is the syntax of PostgreSQL 19 parsed? | `sql/newer_syntax.rs` |
//! | How is a text classified that the grammar refuses? | by its words, in `sql/unparsed.rs` |
//! | Which texts share a parse result, and which a fingerprint? | `sql/normalize.rs`, `sql/fingerprint.rs` |
//! | Which literals can become parameters? | `sql/literals.rs` |
//! | Which value selects the rows of a read? | `sql/selecting_value.rs` |
//! | Which settings can a plan have built in? | `sql/setting_groups.rs` |
//! | Can a result change without a write? | `sql/time_dependent.rs` |
//! | Which statements must a read-only session not send? | `sql/read_only.rs` |
//! | How are literals hidden in statistics and traces? | `sql/redact.rs` |
//! | How are names and values quoted in internal queries? | `sql/quote.rs` |
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(not(test), warn(clippy::too_many_lines))]

mod call_uses;
mod classify;
mod code;
mod collect;
mod computed_settings;
mod copy_defaults;
mod defined_names;
mod effect;
mod evicted_keys;
mod fingerprint;
mod hint;
mod insert_defaults;
mod literals;
mod newer_syntax;
mod normalize;
mod object_names;
mod other_databases;
mod parse_cache;
mod pg_parse;
mod prepared_text;
mod python;
mod quote;
mod read_only;
mod redact;
mod row_choice;
mod selecting_value;
mod sequence_calls;
mod setting_groups;
mod setting_reads;
mod setting_resets;
mod settings;
mod statement;
mod template;
#[cfg(test)]
mod tests;
mod time_dependent;
mod tokens;
mod unparsed;
mod volatile_calls;

pub use call_uses::{CallUse, call_uses};
pub use code::{Access, Code, Events, StateChange, identifier, is_path_setting};
pub use collect::is_role_setting;
pub use computed_settings::{COMPUTED_NAME, matches_name};
pub use copy_defaults::{AddedValue, CopyAdditions, RowFormat};
pub use effect::{StatementEffect, WriteKind};
pub use evicted_keys::EvictedKeys;
pub use fingerprint::{Fingerprint, fingerprint, skip_to_command};
pub use hint::has_primary_hint;
pub use insert_defaults::{Columns, star_source};
pub use literals::{
    FinalLimit, Literal, computes_with_parameter, final_limit, has_object_type, may_pass_parameter,
    replaceable_literals,
};
pub use object_names::{ObjectName, object_names};
pub use other_databases::{has_login_command, may_change_shared_objects};
pub use parse_cache::ParseCache;
pub use prepared_text::{highest_parameter, inner_of_prepare, may_have_returning, with_arguments};
pub use python::stores_data_in_sd;
pub use quote::{quote_code, quote_ident, quote_literal};
pub use read_only::READ_ONLY_SETTING;
pub use redact::{comments, outline, shorten, summary, without_literals};
pub use row_choice::{Choice, Column, OrderedJoin, has_distinct_positions, may_choose_rows, skips_rows};
pub use selecting_value::{SelectingValue, selecting_value};
pub use sequence_calls::{SequenceCall, sequence_calls};
pub use setting_groups::SettingGroups;
pub use setting_reads::{UnsetValues, has_strict_read};
pub use setting_resets::SettingReset;
pub use settings::{
    Argument, CLIENT_CHECK_INTERVAL, NAME_CONTEXT, TRANSACTION_LIMITS, disturbs_next_setting, is_placeholder,
    is_plain_setting, may_need_privilege, milliseconds, named_settings,
};
pub use statement::{
    Advisory, AffectedResults, BeginOptions, DatabaseAction, DdlCode, Isolation, Kind, Name, ParseOutcome,
    ParsedQuery, ProcessCall, SetConfig, Statement, WeakQueryId, is_false,
};
pub use template::Template;
pub use time_dependent::{has_time_keyword, is_transaction_time_function};
pub use unparsed::statement_ranges;
pub use volatile_calls::{NotReplicable, VolatileCalls, random_oid, replace_volatile_calls};

use crate::pg_parse::Refusal;
pub use crate::pg_parse::{allow_long_texts, can_parse};

/// The server shortens a longer identifier to this length, with a notice that `client_min_messages` could hide.
pub const MAX_IDENTIFIER: usize = 63;

/// Parses `text`, which may hold several statements, by PostgreSQL's grammar.
///
/// Outside of a parser process, a long text is only classified by its first words ([`can_parse`]).
pub fn parse_query(text: &str) -> ParsedQuery {
    match parse_statements(text) {
        Ok(statements) if statements.is_empty() => ParsedQuery::new(ParseOutcome::Empty, statements),
        Ok(statements) => ParsedQuery::new(ParseOutcome::Ok, statements),
        Err(ParseOutcome::TooLong) => ParsedQuery::too_long(text.as_bytes()),
        Err(outcome) => parse_each(text, outcome),
    }
}

fn parse_statements(text: &str) -> Result<Vec<Statement>, ParseOutcome> {
    let parsed = newer_syntax::with_statements(text, |nodes| {
        nodes.iter().map(|node| classify::statement(*node)).collect::<Result<Vec<_>, _>>()
    });
    match parsed {
        Ok(Ok(mut statements)) => {
            if statements.iter().any(|it| it.ddl_code != DdlCode::Any)
                && defined_names::may_have_container(text)
            {
                statements.iter_mut().for_each(|it| it.ddl_code = DdlCode::Any);
            }
            Ok(statements)
        }
        Ok(Err(collect::TooDeep)) => Err(ParseOutcome::TooDeep),
        Err(Refusal::TooLong) => Err(ParseOutcome::TooLong),
        Err(Refusal::Syntax | Refusal::Broken) => Err(ParseOutcome::Failed),
    }
}

/// Like [`parse_query`], also for a text that the session cannot convert to UTF-8.
pub fn parse_bytes(text: &[u8]) -> ParsedQuery {
    match std::str::from_utf8(text) {
        Ok(text) => parse_query(text),
        Err(_) if !can_parse(text) => ParsedQuery::too_long(text),
        Err(_) => parse_each(&String::from_utf8_lossy(text), ParseOutcome::NotUtf8),
    }
}

/// Parses each statement by itself, because the whole text was refused with `outcome`.
fn parse_each(text: &str, outcome: ParseOutcome) -> ParsedQuery {
    let parts = unparsed::split_statements(text).unwrap_or_else(|| vec![text]);
    let mut statements = Vec::new();
    let mut result = ParseOutcome::Ok;
    for part in &parts {
        let is_damaged = outcome == ParseOutcome::NotUtf8 && part.contains(char::REPLACEMENT_CHARACTER);
        let parsed = if is_damaged || parts.len() == 1 { Err(outcome) } else { parse_statements(part) };
        match parsed {
            Ok(parsed) => statements.extend(parsed),
            Err(error) => statements.push(unparsed::newer_command(part).unwrap_or_else(|| {
                result = error;
                unparsed::unparsed_statement(part, false)
            })),
        }
    }
    // The text consists of something other than words, which the server will reject.
    if statements.is_empty() { ParsedQuery::unknown(outcome) } else { ParsedQuery::new(result, statements) }
}
