//! The internal query that finds out which session state a server connection has.
//!
//! A server cannot list custom settings, nor the state of libraries.

use super::freshness::Moment;

/// Has a row if there is an advisory lock. The rows of all these queries have a kind and a name.
const LOCKS: &str = "SELECT DISTINCT 'lock', '' FROM pg_catalog.pg_lock_status()
    WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid()";

/// All temporary objects depend on their schema; 2615 is the catalog of schemas.
const OBJECTS: &str = "SELECT 'temporary', '' FROM pg_catalog.pg_depend
    WHERE refclassid = 2615 AND refobjid = pg_catalog.pg_my_temp_schema()
    UNION SELECT 'cursor', '' FROM pg_catalog.pg_cursor() WHERE is_holdable
    UNION SELECT 'channel', pg_catalog.pg_listening_channels()
    UNION SELECT 'statement', name FROM pg_catalog.pg_prepared_statement() WHERE from_sql";

/// Drops the temporary tables if that frees the connection, and nothing is lost but their definitions.
///
/// All temporary objects must be tables without rows, or their own sequences. No permanent relation or type may have one of
/// their names, since statements would then silently use that. After any error, the tables stay.
const DROP_EMPTY_TABLES: &str = "DO $$ DECLARE item pg_catalog.record; has_rows boolean; BEGIN
    SET LOCAL search_path TO pg_catalog, pg_temp; SET LOCAL row_security TO off;
    IF EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
        OR EXISTS (SELECT FROM pg_cursors WHERE is_holdable) THEN RETURN; END IF;
    FOR item IN SELECT c.oid, relname, relkind FROM pg_depend LEFT JOIN pg_class c ON classid = 1259 AND c.oid = objid
        WHERE refclassid = 2615 AND refobjid = pg_my_temp_schema() LOOP
        IF EXISTS (SELECT FROM pg_class WHERE relname = item.relname AND relpersistence <> 't')
            OR EXISTS (SELECT FROM pg_type WHERE typname = item.relname AND typrelid = 0) THEN RETURN; END IF;
        CONTINUE WHEN item.relkind = 'S'
            AND EXISTS (SELECT FROM pg_depend WHERE classid = 1259 AND objid = item.oid AND refclassid = 1259);
        IF item.relkind IS DISTINCT FROM 'r' THEN RETURN; END IF;
        EXECUTE format('SELECT EXISTS (SELECT FROM pg_temp.%I)', item.relname) INTO has_rows;
        IF has_rows THEN RETURN; END IF;
    END LOOP;
    DISCARD TEMP;
    END $$; ";

/// Counts the named statements, including statements from Parse messages.
const PARSED: &str =
    "SELECT 'parsed', pg_catalog.count(*)::pg_catalog.text FROM pg_catalog.pg_prepared_statement()";

/// Has a row if the database has no event trigger.
const NO_EVENT_TRIGGERS: &str = "SELECT 'no_event_triggers', '' WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_event_trigger WHERE evtenabled <> 'D')";

/// Keeps the value of `jit`, which is turned off for the query.
pub const SAVE_JIT: &str =
    "SELECT pg_catalog.set_config('pgbalancer.jit', pg_catalog.current_setting('jit'), true); ";

/// Changed settings. The role is not listed, and has no known source.
const SETTINGS: &str = "SELECT CASE WHEN source <> 'session' THEN 'default'
    WHEN context = 'user' OR pg_catalog.current_setting('is_superuser') = 'on'
    THEN 'changed' ELSE 'privileged' END, pg_catalog.concat(pg_catalog.lower(name), '=', value)
    FROM (SELECT name, source, context, setting, reset_val FROM pg_catalog.pg_show_all_settings()
    WHERE source = 'session' OR name = ANY (ARRAY[{names}])) settings,
    pg_catalog.current_setting(CASE WHEN name = 'jit' THEN 'pgbalancer.jit' ELSE name END) value
    WHERE source = 'session' AND CASE WHEN name = 'jit' THEN value ELSE setting END <> reset_val
    AND NOT name ~ '^(application_name|transaction_(isolation|read_only|deferrable))$'
    OR source <> 'session' AND name = ANY (ARRAY[{names}])";

/// The settings with the names in `{names}` that exist. Only a reset shows the default of a custom one, and it ends with the query.
const VALUES: &str = "SELECT CASE WHEN name <> ALL (ARRAY[{options}]::pg_catalog.text[]) THEN 'named'
    WHEN value = pg_catalog.set_config(name, NULL, true) THEN 'default' ELSE 'named' END,
    pg_catalog.concat(name, '=', value) FROM pg_catalog.unnest(ARRAY[{names}]) name,
    pg_catalog.current_setting(CASE WHEN name = 'jit' THEN 'pgbalancer.jit' ELSE name END, true) value WHERE value IS NOT NULL";

/// Which parts of the state of a connection the query reads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct StateQuery {
    /// Locks, temporary objects, cursors, channels and statements.
    pub with_objects: bool,
    /// The server first drops the temporary tables if all are empty (`drop_empty_temp_tables`).
    pub drops_empty_tables: bool,
    /// Nothing but the advisory locks.
    pub with_only_locks: bool,
    /// All changed settings but the custom ones, which takes the server about a millisecond.
    pub with_settings: bool,
    /// Further settings, in lower case.
    pub names: Vec<Box<str>>,
    /// The custom settings among `names` that are compared with their defaults.
    pub options: Vec<Box<str>>,
    /// Whether the database has event triggers; with the moment of the query.
    pub event_triggers: Option<Moment>,
}

impl StateQuery {
    pub(super) fn sql(&self) -> String {
        let parts = [
            (LOCKS, self.with_objects || self.with_only_locks),
            (OBJECTS, self.with_objects),
            (PARSED, self.with_objects),
            (SETTINGS, self.with_settings),
            (VALUES, !self.names.is_empty()),
            (NO_EVENT_TRIGGERS, self.event_triggers.is_some()),
        ];
        let parts: Vec<&str> =
            parts.into_iter().filter_map(|(part, is_needed)| is_needed.then_some(part)).collect();
        let [names, options] = [&self.names, &self.options]
            .map(|names| Vec::from_iter(names.iter().map(|name| sql::quote_literal(name))).join(", "));
        let sql = format!(
            "SELECT pg_catalog.concat('found ', pg_catalog.string_agg(pg_catalog.concat(kind, ':',
            pg_catalog.encode(pg_catalog.textsend(name), 'hex')), ' ')) FROM ({}) AS state (kind, name)",
            parts.join(" UNION ")
        );
        let first = if self.drops_empty_tables { DROP_EMPTY_TABLES } else { "" };
        qualified(&format!("{first}{sql}")).replace("{options}", &options).replace("{names}", &names)
    }
}

/// Why the answer has a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The query has named it.
    Named,
    /// The query has named it, and it was reset or never set. A custom setting may also have been set to its default.
    Default,
    /// The setting differs from its value after the login.
    Changed,
    /// The setting differs, and the current role could not set it on another connection.
    Privileged,
}

/// State of a server connection. Names are in the encoding of the client.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundState {
    pub has_locks: bool,
    pub has_temporary_objects: bool,
    /// Cursors WITH HOLD.
    pub has_cursors: bool,
    pub lacks_event_triggers: bool,
    pub channels: Vec<Vec<u8>>,
    /// Statements of the command PREPARE.
    pub statements: Vec<Vec<u8>>,
    /// Number of all named statements.
    pub statement_count: Option<usize>,
    /// Values of settings, by their names in lower case.
    pub settings: std::collections::BTreeMap<String, (Finding, Vec<u8>)>,
}

impl FoundState {
    /// Parses the result of the query; `None` if it has failed.
    pub fn parse(value: &[u8]) -> Option<FoundState> {
        let mut found = FoundState::default();
        for item in std::str::from_utf8(value).ok()?.strip_prefix("found ")?.split_ascii_whitespace() {
            let (kind, name) = item.split_once(':')?;
            match (kind, decode_hex(name)?) {
                ("lock", _) => found.has_locks = true,
                ("temporary", _) => found.has_temporary_objects = true,
                ("cursor", _) => found.has_cursors = true,
                ("no_event_triggers", _) => found.lacks_event_triggers = true,
                ("channel", name) => found.channels.push(name),
                ("statement", name) => found.statements.push(name),
                ("parsed", count) => found.statement_count = String::from_utf8(count).ok()?.parse().ok(),
                ("named", pair) => found.add_setting(Finding::Named, &pair)?,
                ("default", pair) => found.add_setting(Finding::Default, &pair)?,
                ("changed", pair) => found.add_setting(Finding::Changed, &pair)?,
                ("privileged", pair) => found.add_setting(Finding::Privileged, &pair)?,
                _ => return None,
            }
        }
        Some(found)
    }

    fn add_setting(&mut self, finding: Finding, pair: &[u8]) -> Option<()> {
        let mut parts = pair.splitn(2, |byte| *byte == b'=');
        let name = String::from_utf8(parts.next()?.to_vec()).ok()?;
        if finding != Finding::Named || !self.settings.contains_key(&name) {
            self.settings.insert(name, (finding, parts.next()?.to_vec()));
        }
        Some(())
    }
}

/// Returns SQL in one line, with operators that do not depend on `search_path`.
pub(super) fn qualified(sql: &str) -> String {
    let qualify = |word| match word {
        "=" => "OPERATOR(pg_catalog.=)",
        "<>" => "OPERATOR(pg_catalog.<>)",
        "~" => "OPERATOR(pg_catalog.~)",
        _ => word,
    };
    sql.lines().flat_map(|line| line.trim().split(' ')).map(qualify).collect::<Vec<_>>().join(" ")
}

/// Decodes the result of `encode(…, 'hex')`.
pub(super) fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let byte = |digits: &[u8]| match digits {
        [high, low] => Some((digit(*high)? << 4) | digit(*low)?),
        _ => None,
    };
    text.as_bytes().chunks(2).map(byte).collect()
}
