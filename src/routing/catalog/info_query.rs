//! Internal queries that fetch one piece of information about a session or a node, which the schema cache does not have.
//! They run on a connection of the session.

use super::found_state::{StateQuery, decode_hex, qualified};
use super::function_versions::FunctionVersions;
use super::saved_sequences::SequenceCandidates;
use auth::pgclient::server_defaults::{EXTENSION_PARAMETERS, PARAMETERS};
use base::types::NodeId;
use sql::{Columns, DatabaseAction, Name, quote_literal};
use state::position::INSERT_POSITION_SQL;
use state::shm::Purpose;

/// An internal query for something that only a server knows. Its result is a single value.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum InfoQuery {
    /// Temporary objects of this session.
    Temporary,
    /// WAL insert position of the primary.
    InsertLsn,
    /// WAL replay position of this node, which must reach the given one.
    ReplayLsn(NodeId, u64),
    /// True if this node is a standby.
    InRecovery(NodeId),
    /// Session settings that influence query results; part of the key of the query cache.
    /// Includes the custom settings with these names.
    Settings(Vec<Box<str>>),
    /// Columns and defaults of this table, for native replication, which caches them itself.
    Columns(Name),
    /// State of the session's connection to this node.
    SessionState(NodeId, StateQuery),
    /// Whether the functions that the session has called on this node still have these versions.
    FunctionVersions(NodeId, FunctionVersions),
    /// True if the open transaction has taken a value from any sequence, and from each one that these SQL expressions name.
    OwnSequences(Vec<String>),
    /// The results of `lastval()` and `currval()`.
    SequenceValues(SequenceCandidates),
    /// The roles with sessions that the current role may cancel or terminate; see [`signal_rights`].
    SignalRights { terminates: bool },
    /// Whether the current role may run these actions now: `t` or `f` for each.
    DatabaseRights(DatabaseActions),
}

impl InfoQuery {
    /// Returns the part of the gain in which its cost counts.
    pub fn purpose(&self) -> Purpose {
        match self {
            InfoQuery::Temporary | InfoQuery::Settings(_) | InfoQuery::SessionState(..) => {
                Purpose::SessionState
            }
            InfoQuery::InsertLsn | InfoQuery::ReplayLsn(..) | InfoQuery::InRecovery(_) => {
                Purpose::WalPositions
            }
            InfoQuery::OwnSequences(_) | InfoQuery::SequenceValues(_) => Purpose::Sequences,
            InfoQuery::Columns(_) | InfoQuery::FunctionVersions(..) => Purpose::Catalog,
            InfoQuery::SignalRights { .. } | InfoQuery::DatabaseRights(_) => Purpose::Other,
        }
    }

    /// True if connections keep this query prepared. Such a query is frequent. Unknown code could replace the statement, so
    /// it either never runs after such code, or the query for the state follows, which would find the replacement.
    pub fn is_kept(&self) -> bool {
        match self {
            InfoQuery::SessionState(_, requested) => requested.with_only_locks,
            // Other sessions use the answer of a search (`table_sequences`), so no client may be able to replace that query.
            InfoQuery::SequenceValues(candidates) => candidates.known.is_some(),
            InfoQuery::FunctionVersions(..) => true,
            _ => false,
        }
    }
}

/// Actions with the names of their databases.
pub type DatabaseActions = Vec<(DatabaseAction, Box<str>)>;

/// `nextval` locks its sequence until the end of the transaction, also after a rollback to a savepoint.
const OWN_SEQUENCES_SQL: &str = "SELECT pg_catalog.array_agg(relation::pg_catalog.regclass)
    OPERATOR(pg_catalog.@>) ARRAY[{names}]::pg_catalog.regclass[] FROM pg_catalog.pg_lock_status()
    JOIN pg_catalog.pg_sequence ON seqrelid = relation WHERE pid = pg_catalog.pg_backend_pid() AND mode = 'RowExclusiveLock'";

/// The rules of PostgreSQL's "Server Signaling Functions". `{function}`: the OID of the function.
const SIGNAL_RIGHTS_SQL: &str = "SELECT pg_catalog.concat(CASE WHEN may_signal THEN 'except ' ELSE 'only ' END,
    (SELECT pg_catalog.string_agg(pg_catalog.encode(pg_catalog.convert_to(rolname::pg_catalog.text, 'UTF8'), 'hex'), ' ')
    FROM pg_catalog.pg_roles WHERE CASE WHEN may_signal THEN rolsuper AND NOT own.rolsuper
    ELSE NOT rolsuper AND pg_catalog.pg_has_role(oid, 'USAGE') END))
    FROM pg_catalog.pg_roles own, pg_catalog.pg_has_role('pg_signal_backend', 'USAGE') may_signal
    WHERE rolname = current_user AND pg_catalog.has_function_privilege({function}, 'EXECUTE')";

/// Returns the OID of `pg_terminate_backend` or `pg_cancel_backend`.
pub fn signal_function(terminates: bool) -> u32 {
    if terminates { 2096 } else { 2171 }
}

/// Returns the SQL of `info_query`: one row with one column, independent of `search_path`.
pub fn info_query_sql(info_query: &InfoQuery) -> String {
    match info_query {
        InfoQuery::SessionState(_, info_query) => info_query.sql(),
        InfoQuery::FunctionVersions(_, versions) => versions.sql(),
        InfoQuery::OwnSequences(names) => qualified(OWN_SEQUENCES_SQL).replace("{names}", &names.join(", ")),
        InfoQuery::SignalRights { terminates } => {
            qualified(SIGNAL_RIGHTS_SQL).replace("{function}", &signal_function(*terminates).to_string())
        }
        InfoQuery::SequenceValues(candidates) => candidates.sql(),
        InfoQuery::DatabaseRights(actions) => database_rights_sql(actions),
        InfoQuery::Temporary => TEMPORARY_SQL.to_owned(),
        InfoQuery::InsertLsn => format!("SELECT {INSERT_POSITION_SQL}"),
        InfoQuery::ReplayLsn(..) => "SELECT pg_catalog.pg_last_wal_replay_lsn()".to_owned(),
        InfoQuery::InRecovery(_) => "SELECT pg_catalog.pg_is_in_recovery()".to_owned(),
        InfoQuery::Settings(custom) => settings_sql(custom.iter().map(|name| &**name)),
        InfoQuery::Columns(name) => {
            Columns::columns_query(&format!("pg_catalog.to_regclass({})", quote_literal(&name.quoted())))
        }
    }
}

/// Describes `info_query` in the log of statements (`log_per_node_statement`). The query itself
/// would be found by scripts that search the log for statements of clients.
pub fn describe_info_query(info_query: &InfoQuery) -> String {
    let (source, name) = match info_query {
        InfoQuery::Columns(name) => ("pg_attribute", Some(name)),
        InfoQuery::Temporary => ("pg_my_temp_schema()", None),
        InfoQuery::InsertLsn => ("pg_current_wal_insert_lsn()", None),
        InfoQuery::ReplayLsn(..) => ("pg_last_wal_replay_lsn()", None),
        InfoQuery::InRecovery(_) => ("pg_is_in_recovery()", None),
        InfoQuery::SessionState(..) | InfoQuery::OwnSequences(_) => ("pg_lock_status()", None),
        InfoQuery::FunctionVersions(..) => ("pg_proc", None),
        InfoQuery::SequenceValues(_) => ("pg_sequence", None),
        InfoQuery::DatabaseRights(_) => ("pg_database", None),
        InfoQuery::SignalRights { .. } => ("pg_roles", None),
        InfoQuery::Settings(_) => ("pg_settings", None),
    };
    let about = name.map(|name| format!(" about {}", name.quoted())).unwrap_or_default();
    format!("/* pgbalancer */ pg_catalog.{source}{about}")
}

/// Names of temporary relations, types and functions.
/// They are in hexadecimal because they may contain any character. A table that a temporary table inherits
/// from counts as temporary too.
const TEMPORARY_SQL: &str = "WITH RECURSIVE found AS (SELECT oid FROM pg_catalog.pg_class \
    WHERE relnamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() UNION SELECT inhparent FROM found \
    JOIN pg_catalog.pg_inherits ON inhrelid OPERATOR(pg_catalog.=) found.oid) SELECT pg_catalog.concat(' ', \
    (SELECT pg_catalog.string_agg(pg_catalog.encode(pg_catalog.convert_to(relname::pg_catalog.text, 'UTF8'), 'hex'), ' ') \
    FROM (SELECT relname FROM found JOIN pg_catalog.pg_class c ON c.oid OPERATOR(pg_catalog.=) found.oid UNION SELECT typname \
    FROM pg_catalog.pg_type WHERE typnamespace OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() AND typelem \
    OPERATOR(pg_catalog.=) 0 UNION SELECT proname FROM pg_catalog.pg_proc WHERE pronamespace OPERATOR(pg_catalog.=) \
    pg_catalog.pg_my_temp_schema()) AS names))";

/// Returns the query for the roles and settings that a result depends on.
/// These are the same settings that must be equal on all servers. Settings unknown to the server
/// are null. `custom`: further settings, which are returned with their names.
fn settings_sql<'a>(custom: impl IntoIterator<Item = &'a str>) -> String {
    let of_server = PARAMETERS.split(',').map(|name| format!("pg_catalog.current_setting('{name}', true)"));
    // The key must not change when the server loads the library.
    let of_extensions = EXTENSION_PARAMETERS.map(|(name, built_in)| {
        format!("coalesce(pg_catalog.current_setting('{name}', true), '{built_in}')")
    });
    let mut settings = of_server.chain(of_extensions).collect::<Vec<_>>().join(", ");
    settings.extend(
        custom
            .into_iter()
            .map(quote_literal)
            .map(|name| format!(", {name}, pg_catalog.current_setting({name}, true)")),
    );
    format!("SELECT (ARRAY[current_user, session_user, {settings}]::pg_catalog.text[])::pg_catalog.text")
}

/// Parses the answer to [`InfoQuery::Temporary`]; `None` if it is malformed.
pub fn temporary(value: &[u8]) -> Option<Vec<Name>> {
    let text = std::str::from_utf8(value).ok()?;
    let name = |hex: &str| Some(Name::new(None, &String::from_utf8(decode_hex(hex)?).ok()?));
    text.split_ascii_whitespace().map(name).collect()
}

/// Parses the answer to [`InfoQuery::SignalRights`]: whether the roles are the exceptions, and their names.
/// `None`: the function may not be called.
pub fn signal_rights(value: &[u8]) -> Option<(bool, Vec<String>)> {
    let (kind, roles) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    let roles = roles.split_ascii_whitespace().map(|hex| String::from_utf8(decode_hex(hex)?).ok());
    Some((kind == "except", roles.collect::<Option<_>>()?))
}

/// Returns the query for [`InfoQuery::DatabaseRights`], by the rules in PostgreSQL's reference pages of the commands.
fn database_rights_sql(actions: &DatabaseActions) -> String {
    let test = |(action, database): &(DatabaseAction, Box<str>)| {
        let rule = match action {
            DatabaseAction::Drop => "is_owner AND datname <> own AND NOT datistemplate",
            DatabaseAction::Rename => "is_owner AND datname <> own AND (rolsuper OR rolcreatedb)",
            DatabaseAction::Move => "is_owner AND datname <> own",
            DatabaseAction::Copy => "(is_owner OR datistemplate) AND (rolsuper OR rolcreatedb)",
        };
        let query = qualified(&format!(
            "SELECT FROM pg_catalog.pg_database, pg_catalog.pg_roles, pg_catalog.current_database() own,
            pg_catalog.pg_has_role(datdba, 'USAGE') is_owner WHERE rolname = current_user AND {rule}
            AND datname::pg_catalog.text ="
        ));
        format!("EXISTS ({query} {})", quote_literal(database))
    };
    let tests: Vec<String> = actions.iter().map(test).collect();
    format!("SELECT pg_catalog.array_to_string(ARRAY[{}], '')", tests.join(", "))
}
