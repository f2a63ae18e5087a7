//! Asks a server which session state its connection has.
//!
//! A server cannot list custom settings, nor the state of libraries.

/// Rows of a kind and a name. All temporary objects depend on their schema; 2615 is the catalog of schemas.
const OBJECTS: &str = "SELECT 'lock', '' FROM pg_catalog.pg_lock_status()
    WHERE locktype = 'advisory' AND pid = pg_catalog.pg_backend_pid()
    UNION SELECT 'temporary', '' FROM pg_catalog.pg_depend
    WHERE refclassid = 2615 AND refobjid = pg_catalog.pg_my_temp_schema()
    UNION SELECT 'cursor', '' FROM pg_catalog.pg_cursor() WHERE is_holdable
    UNION SELECT 'channel', pg_catalog.pg_listening_channels()
    UNION SELECT 'statement', name FROM pg_catalog.pg_prepared_statement() WHERE from_sql";

/// Changed settings. This query itself sets `jit`. The role is not listed, and has no known source.
const SETTINGS: &str = "UNION SELECT 'setting', pg_catalog.lower(name) FROM pg_catalog.pg_show_all_settings()
    WHERE source = 'session' AND setting <> reset_val
    AND NOT name ~ '^(jit|application_name|transaction_(isolation|read_only|deferrable))$'
    UNION SELECT 'setting', 'role' WHERE current_user <> session_user AND NOT EXISTS (SELECT
    FROM pg_catalog.pg_db_role_setting WHERE pg_catalog.concat('role=', current_user) = ANY (setconfig))";

/// State of a server connection. Names are in the encoding of the client.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundState {
    pub has_locks: bool,
    pub has_temporary_objects: bool,
    /// Cursors WITH HOLD.
    pub has_cursors: bool,
    pub channels: Vec<Vec<u8>>,
    /// Statements of the command PREPARE.
    pub statements: Vec<Vec<u8>>,
    /// Settings that differ from their values after the login, in lower case.
    pub settings: Vec<String>,
}

impl FoundState {
    /// Returns the query. The settings take the server about a millisecond.
    pub(super) fn sql(with_settings: bool) -> String {
        let settings = if with_settings { SETTINGS } else { "" };
        qualified(&format!(
            "SELECT pg_catalog.concat('found ', pg_catalog.string_agg(pg_catalog.concat(kind, ':',
             pg_catalog.encode(pg_catalog.textsend(name), 'hex')), ' ')) FROM ({OBJECTS} {settings}) AS state (kind, name)"
        ))
    }

    /// Parses the result of the query; `None` if it has failed.
    pub fn parse(value: &[u8]) -> Option<FoundState> {
        let mut found = FoundState::default();
        for item in std::str::from_utf8(value).ok()?.strip_prefix("found ")?.split_ascii_whitespace() {
            let (kind, name) = item.split_once(':')?;
            match (kind, decode_hex(name)?) {
                ("lock", _) => found.has_locks = true,
                ("temporary", _) => found.has_temporary_objects = true,
                ("cursor", _) => found.has_cursors = true,
                ("channel", name) => found.channels.push(name),
                ("statement", name) => found.statements.push(name),
                ("setting", name) => found.settings.push(String::from_utf8(name).ok()?),
                _ => return None,
            }
        }
        Some(found)
    }
}

/// Returns SQL in one line, with operators that do not depend on `search_path`.
fn qualified(sql: &str) -> String {
    let lines = sql.lines().map(str::trim);
    let qualify = |word: &str| match word {
        "=" | "<>" | "~" => format!("OPERATOR(pg_catalog.{word})"),
        _ => word.to_owned(),
    };
    lines.flat_map(|line| line.split(' ')).map(qualify).collect::<Vec<_>>().join(" ")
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
