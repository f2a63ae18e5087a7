//! Names and values of PostgreSQL's settings, as texts and Bind messages give them.

use serde::{Deserialize, Serialize};

use super::statement::{Isolation, Kind, ParsedQuery, SetConfig, is_false};

/// The time limits with which a server ends a transaction and its session.
pub const TRANSACTION_LIMITS: [&str; 2] = ["idle_in_transaction_session_timeout", "transaction_timeout"];

/// The setting with which a server ends a running statement after its client has gone.
pub const CLIENT_CHECK_INTERVAL: &str = "client_connection_check_interval";

/// Prefixes of the settings of common extensions, besides those that begin with `pg`.
const EXTENSIONS: &str = "anon auto_explain citus cron hnsw hypopg ivfflat orafce plperl plpgsql plv8 postgis postgres_fdw timescaledb";

/// Beginnings of the names of PostgreSQL's settings that a session can change only with a privilege, in versions 13 to 19.
/// The last two name objects on which the role needs one.
const PRIVILEGED: &str = "allow_ backtrace_ commit_delay composite_type_mismatch compute_query_id deadlock_timeout \
    debug_discard_caches dynamic_library_path event_triggers extension_ ignore_checksum_failure jit_dump_bitcode lc_messages \
    lo_compat_privileges log_ max_stack_depth output_plugin_libraries session_preload_libraries session_replication_role \
    temp_file_limit timing_clock_source track_ update_process_title wal_ zero_damaged_pages \
    default_text_search_config temp_tablespaces";

/// Bytes on each side of a dot that are searched for a name and the words before it.
pub const NAME_CONTEXT: usize = 128;

/// True for a setting, in lower case, with a SET that cannot fail once the server has accepted the same text.
///
/// These are built in and need no right, and their checks look up no object. They do not end an idle session either.
pub fn is_plain_setting(name: &str) -> bool {
    matches!(
        name,
        "bytea_output"
            | "client_encoding"
            | "client_min_messages"
            | "datestyle"
            | "default_transaction_isolation"
            | "enable_hashjoin"
            | "enable_nestloop"
            | "enable_seqscan"
            | "escape_string_warning"
            | "extra_float_digits"
            | "intervalstyle"
            | "jit"
            | "lock_timeout"
            | "max_parallel_workers_per_gather"
            | "plan_cache_mode"
            | "random_page_cost"
            | "row_security"
            | "search_path"
            | "standard_conforming_strings"
            | "statement_timeout"
            | "synchronous_commit"
            | "timezone"
            | "work_mem"
    )
}

impl Kind {
    /// Returns the name of the setting if this is a SET or RESET that may reach a server later than the client has sent it.
    pub fn deferrable_setting(&self) -> Option<&str> {
        let (name, value) = match self {
            Kind::Set { name, value, .. } => (&**name, value.as_deref()),
            Kind::Reset { name } => (&**name, None),
            _ => return None,
        };
        let is_harmless = value.is_none_or(|value| match name {
            // A standby would reject the next transaction.
            "default_transaction_isolation" => Isolation::parse(value) != Some(Isolation::Serializable),
            _ => !disturbs_next_setting(name, value),
        });
        (is_plain_setting(name) && is_harmless).then_some(name)
    }
}

/// True if a later SET may fail or send a notice because of this value.
pub fn disturbs_next_setting(name: &str, value: &str) -> bool {
    /// Shortest `statement_timeout` that no SET exceeds, in milliseconds.
    const MIN_TIMEOUT: u32 = 1000;
    match name {
        // Lower levels would send the server's log of the statement to the client.
        "client_min_messages" => {
            !["notice", "warning", "error"].iter().any(|it| value.eq_ignore_ascii_case(it))
        }
        "statement_timeout" => milliseconds(value).is_none_or(|it| (1..MIN_TIMEOUT).contains(&it)),
        _ => false,
    }
}

/// An argument of `set_config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Argument {
    Constant(Box<str>),
    /// With its number, from 1.
    Parameter(u16),
    /// As the value, it resets the setting.
    Null,
    Other,
}

impl Argument {
    /// Returns its value, if that is known.
    pub(super) fn constant(&self) -> Option<&str> {
        match self {
            Argument::Constant(text) => Some(text),
            _ => None,
        }
    }
}

impl SetConfig {
    /// Returns the call with these arguments: name, value, and whether it is local.
    pub(super) fn new(arguments: [Argument; 3]) -> SetConfig {
        let [name, value, is_local] = arguments.each_ref().map(Argument::constant);
        let name: Option<Box<str>> = name.map(|name| name.to_lowercase().into());
        let local = is_local.is_some_and(|text| !is_false(text.trim()));
        match (name, value, is_local) {
            (Some(name), Some(value), Some(_)) => SetConfig::Known { name, value: value.into(), local },
            (name, ..) => SetConfig::Unknown {
                may_set_role: name
                    .as_deref()
                    .is_none_or(|name| matches!(name, "role" | "session_authorization")),
                name,
                local,
                arguments: Box::new(arguments),
            },
        }
    }

    /// True if the call may be local, and its value may be NULL, which stands for the default.
    pub fn may_set_local_default(&self) -> bool {
        let SetConfig::Unknown { local, arguments, .. } = self else { return false };
        let [_, _, is_local] = &**arguments;
        *local || is_local.constant().is_none()
    }

    /// Makes the value unknown, for a call that may not run.
    pub(super) fn distrust(&mut self) {
        match self {
            SetConfig::Known { name, local, .. } => {
                let local = Argument::Constant(local.to_string().into());
                *self = SetConfig::new([Argument::Constant(name.clone()), Argument::Other, local]);
            }
            SetConfig::Unknown { arguments, .. } if arguments[1] == Argument::Null => {}
            SetConfig::Unknown { arguments, .. } => arguments[1] = Argument::Other,
        }
    }
}

impl ParsedQuery {
    /// Returns its calls of `set_config` with the values of their parameters; `None` if all are known without. `parameter` returns
    /// `None` for NULL, and fails if the value has not arrived.
    ///
    /// Values that are not ASCII depend on the encoding, and stay unknown. A local call stays `Unknown`, too, and keeps its
    /// transaction on one node. Only its `arguments` get the values.
    pub fn bound_calls<'a, E>(
        &self,
        parameter: impl Fn(u16) -> Result<Option<&'a [u8]>, E>,
    ) -> Option<Vec<SetConfig>> {
        let calls = &self.single()?.set_config;
        calls.iter().find(|it| matches!(it, SetConfig::Unknown { .. }))?;
        let resolve = |at: usize, argument: &Argument| match argument {
            Argument::Parameter(number) => match parameter(*number) {
                Ok(None) => Argument::Null,
                // A boolean in binary format.
                Ok(Some([flag @ (0 | 1)])) if at == 2 => Argument::Constant(flag.to_string().into()),
                Ok(Some(text)) if text.iter().all(|byte| (b' '..=b'~').contains(byte)) => {
                    Argument::Constant(String::from_utf8_lossy(text).into())
                }
                _ => Argument::Other,
            },
            other => other.clone(),
        };
        let bind = |call: &SetConfig| {
            let SetConfig::Unknown { arguments, .. } = call else { return call.clone() };
            let values: [Argument; 3] = std::array::from_fn(|at| resolve(at, &arguments[at]));
            let mut call = SetConfig::new(values.clone());
            if matches!(call, SetConfig::Known { local: true, .. }) {
                call.distrust();
            }
            if let SetConfig::Unknown { arguments, .. } = &mut call {
                **arguments = values;
            }
            call
        };
        Some(calls.iter().map(bind).collect())
    }

    /// Returns the text with these results of [`ParsedQuery::bound_calls`].
    #[must_use]
    pub fn with_calls(&self, calls: Vec<SetConfig>) -> ParsedQuery {
        let mut bound = self.clone();
        if let Some(statement) = bound.statements.first_mut() {
            statement.set_config = calls;
        }
        bound
    }
}

/// True for the name of a setting that an application has made up. Every role may give it any value.
pub fn is_placeholder(name: &str) -> bool {
    let is_word = |part: &str| {
        part.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let is_free = |prefix: &str| !prefix.starts_with("pg") && !EXTENSIONS.split(' ').any(|it| it == prefix);
    name.split_once('.').is_some_and(|(prefix, _)| is_free(prefix)) && name.split('.').all(is_word)
}

/// True if the current role may decide whether a SET or RESET of this setting succeeds. `name`: in lower case.
pub fn may_need_privilege(name: &str) -> bool {
    match name.split_once('.') {
        // Each role may change the settings of pgvector and pg_trgm.
        Some(("hnsw" | "ivfflat" | "pg_trgm", _)) => false,
        Some(_) => !is_placeholder(name),
        None => !is_plain_setting(name) && PRIVILEGED.split(' ').any(|start| name.starts_with(start)),
    }
}

/// Returns the words in any part of a text that may name custom settings, and whether they certainly do.
///
/// Those after SET, `set_config(` and `current_setting(` do. One at the start of another literal or of a parameter may be given to a function.
pub fn named_settings(text: &[u8]) -> impl Iterator<Item = (Box<str>, bool)> {
    let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"_.\"".contains(byte);
    memchr::memchr_iter(b'.', text).filter_map(move |dot| {
        text.get(dot + 1).filter(|next| next.is_ascii_alphabetic() || b"_\"".contains(next))?;
        let before = &text[dot.saturating_sub(NAME_CONTEXT)..dot];
        let (before, prefix) =
            before.split_at(before.len() - before.iter().rev().take_while(is_part).count());
        let word =
            before.rsplit(|byte| !byte.is_ascii_alphabetic() && *byte != b'_').find(|it| !it.is_empty());
        let is_certain = ["set", "session", "set_config", "current_setting"]
            .iter()
            .any(|it| word.is_some_and(|word| word.eq_ignore_ascii_case(it.as_bytes())));
        if !is_certain && !matches!(before, [.., b'\''] | [.., 0, _]) {
            return None;
        }
        let letters = prefix.iter().chain(text[dot..].iter().take(NAME_CONTEXT).take_while(is_part));
        let name: String =
            letters.filter(|byte| **byte != b'"').map(|byte| char::from(byte.to_ascii_lowercase())).collect();
        name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            .then(|| (name.into(), is_certain))
    })
}

/// Reads a time with PostgreSQL's units, such as `500`, `1.5s` or `2 min`.
pub fn milliseconds(value: &str) -> Option<u32> {
    let number = value.trim().trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let factor = match &value.trim()[number.len()..] {
        "us" => 1e-3,
        "" | "ms" => 1.0,
        "s" => 1e3,
        "min" => 6e4,
        "h" => 36e5,
        "d" => 864e5,
        _ => return None,
    };
    Some((number.trim().parse::<f64>().ok()? * factor).round() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_by_the_words_before_them() {
        let text = b"SELECT t.a, 1.5, f('app.maybe'); set \"App\".one = 1; SELECT set_config(''app.two'', 'x', false)";
        let found: Vec<_> = named_settings(text).collect();
        assert_eq!(found, [("app.maybe".into(), false), ("app.one".into(), true), ("app.two".into(), true)]);
    }

    #[test]
    fn times_have_the_units_of_postgresql() {
        assert_eq!(
            ["0", "500", "1.5s", "2 min", "x"].map(milliseconds),
            [Some(0), Some(500), Some(1500), Some(120_000), None]
        );
    }
}
