//! Parser of the console: the tables of `SHOW pool_*` and `PGPOOL *`, and their help.

use serde_json::{Map, Value};

use super::result::ConsoleResult;
use super::rows::EncodedRows;
use super::tokens::{is_end, single_identifier, split_identifier, split_quoted, split_word};
use crate::{AdminError, Command, Request, SessionId, StatementFingerprint, Weight};
use base::types::NodeId;

/// Reports of `SHOW`: name, request, description.
static REPORTS: &[(&str, Request, &str)] = &[
    ("pool_nodes", Request::ShowNodes, "Backend nodes: status, role, weight, replication delay."),
    ("pool_processes", Request::ShowProcesses, "Worker processes and their clients."),
    ("pool_pools", Request::ShowPools, "Connections to backend nodes."),
    (
        "pool_sessions",
        Request::ShowSessions,
        "Client sessions, with the IDs for PGPOOL CANCEL and PGPOOL TERMINATE (pgbalancer only).",
    ),
    ("pool_version", Request::ShowVersion, "Version."),
    ("pool_status", Request::ShowStatus, "All parameters, and the status of each node."),
    ("pool_backend_stats", Request::ShowBackendStats, "Statements sent to each node, and its errors."),
    ("pool_ai", Request::ShowAdaptive, "Adaptive load balancing data of each node (pgbalancer only)."),
    (
        "pool_ai_statements",
        Request::ShowAdaptiveStatements,
        "Learned cost of the busiest reads on each node (pgbalancer only).",
    ),
    ("pool_buffers", Request::ShowBuffers, "Hit rate of each node's shared buffers (pgbalancer only)."),
    (
        "pool_placement",
        Request::ShowPlacement,
        "The node that caches each group of tables (pgbalancer only).",
    ),
    ("pool_cache", Request::ShowCache, "Query cache statistics."),
    (
        "pool_statements",
        Request::ShowStatements,
        "Calls, time and routing of each statement (pgbalancer only).",
    ),
    (
        "pool_traffic",
        Request::ShowTraffic,
        "Statements, errors and duration by user, database and node (pgbalancer only).",
    ),
    (
        "pool_blocked_statements",
        Request::ShowBlockedStatements,
        "Statements that are blocked by PGPOOL BLOCK (pgbalancer only).",
    ),
    ("pool_rules", Request::ShowRules, "Rules of PGPOOL RULE, with their counts (pgbalancer only)."),
    ("pool_health_check_stats", Request::ShowHealthCheckStats, "Health check statistics of each node."),
];

/// Parses the rest of a command after its first word.
type CommandParser = fn(&[u8]) -> Option<ConsoleCommand>;

/// Commands after `PGPOOL`: first word, syntax, parser, description.
static COMMANDS: &[(&str, &str, CommandParser, &str)] = &[
    (
        "show",
        "PGPOOL SHOW name | group | ALL",
        parse_show,
        "Shows a parameter, a group of parameters, or all.",
    ),
    ("set", "PGPOOL SET name TO value | DEFAULT", parse_set, "Sets a parameter for this session."),
    ("set", "PGPOOL SET CACHE DELETE 'query'", parse_cache_delete, "Removes a query from the cache."),
    ("reset", "PGPOOL RESET name | ALL", parse_reset, "Resets parameters changed by PGPOOL SET."),
    (
        "explain",
        "PGPOOL EXPLAIN ROUTE statement",
        parse_explain_route,
        "Shows the node for a statement, and the reason (pgbalancer only).",
    ),
    (
        "cancel",
        "PGPOOL CANCEL 'session'",
        |rest| parse_session_command(rest, |session| Command::CancelSession { session }),
        "Cancels the statement of a session of the same user; superusers: any session (pgbalancer only).",
    ),
    (
        "terminate",
        "PGPOOL TERMINATE 'session'",
        |rest| parse_session_command(rest, |session| Command::TerminateSession { session }),
        "Terminates a session of the same user; superusers: any session (pgbalancer only).",
    ),
    (
        "terminate",
        "PGPOOL TERMINATE USER 'name'",
        parse_terminate_user,
        "Terminates all sessions of a user; superusers only (pgbalancer only).",
    ),
    (
        "pause",
        "PGPOOL PAUSE",
        |rest| without_arguments(rest, Command::Pause),
        "Holds new transactions, and returns when running ones have ended; superusers only (pgbalancer only).",
    ),
    (
        "resume",
        "PGPOOL RESUME",
        |rest| without_arguments(rest, Command::Resume),
        "Ends a pause; superusers only (pgbalancer only).",
    ),
    (
        "block",
        "PGPOOL BLOCK 'statement' 'reason'",
        parse_block,
        "Rejects a statement, given as text or fingerprint; superusers only (pgbalancer only).",
    ),
    (
        "unblock",
        "PGPOOL UNBLOCK 'statement'",
        parse_unblock,
        "Allows a blocked statement again; superusers only (pgbalancer only).",
    ),
    (
        "rule",
        "PGPOOL RULE 'name' option 'value'",
        parse_rule,
        "Rejects, queues, routes or limits matching statements; superusers only (pgbalancer only).",
    ),
    (
        "drop",
        "PGPOOL DROP RULE 'name'",
        parse_drop_rule,
        "Removes a rule; superusers only (pgbalancer only).",
    ),
    (
        "weight",
        "PGPOOL WEIGHT node weight",
        parse_weight,
        "Sets the weight of a node until the next start; superusers only (pgbalancer only).",
    ),
    (
        "ai",
        "PGPOOL AI RESET",
        parse_ai_reset,
        "Resets adaptive load balancing data; superusers only (pgbalancer only).",
    ),
];

/// Report that lists all console commands.
const HELP: (&str, &str) = ("pool_help", "This list (pgbalancer only).");

/// Statement that pgbalancer answers itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConsoleCommand {
    Report(Request),
    /// `SHOW pool_help`.
    Help,
    /// Administrative command.
    Command(Command),
    /// Invalid command; the text is the error message.
    Invalid(String),
    /// `PGPOOL SET` and `PGPOOL RESET`: new value for this session; `None` restores the configured one.
    Set(String, Option<String>),
    /// `PGPOOL RESET ALL`.
    ResetAll,
    /// `PGPOOL SET CACHE DELETE`: removes the results of this statement.
    DeleteCachedQuery(String),
    /// `PGPOOL EXPLAIN ROUTE`: shows the routing decision for this statement.
    ExplainRoute(String),
}

/// Parses a simple query; `None` if it is not a console command.
#[inline]
pub fn parse_console_command(text: &[u8]) -> Option<ConsoleCommand> {
    match text.trim_ascii_start() {
        // Rejects SELECT, the most frequent first word, as early as possible.
        text @ ([b's' | b'S', b'h' | b'H', ..] | [b'p' | b'P', b'g' | b'G', ..]) => parse_command(text),
        _ => None,
    }
}

fn parse_command(text: &[u8]) -> Option<ConsoleCommand> {
    let (first, rest) = split_word(text)?;
    if first.eq_ignore_ascii_case(b"show") {
        return find_report(&single_identifier(rest)?);
    }
    if !first.eq_ignore_ascii_case(b"pgpool") {
        return None;
    }
    let (second, rest) = split_word(rest.trim_ascii_start())?;
    let is_it = |(word, ..): &&(&str, _, _, _)| second.eq_ignore_ascii_case(word.as_bytes());
    COMMANDS.iter().filter(is_it).find_map(|(_, _, read, _)| read(rest))
}

fn parse_show(rest: &[u8]) -> Option<ConsoleCommand> {
    single_identifier(rest).map(|name| ConsoleCommand::Report(Request::ConfigShow(name)))
}

fn parse_reset(rest: &[u8]) -> Option<ConsoleCommand> {
    single_identifier(rest).map(|name| match name.as_str() {
        "all" if !rest.contains(&b'"') => ConsoleCommand::ResetAll,
        _ => ConsoleCommand::Set(name, None),
    })
}

fn parse_explain_route(rest: &[u8]) -> Option<ConsoleCommand> {
    let (route, rest) = split_word(rest.trim_ascii_start())?;
    // White space before a statement can matter (ignore_leading_white_space): only the separator is removed.
    let separator = usize::from(rest.first().is_some_and(u8::is_ascii_whitespace));
    let statement = std::str::from_utf8(rest.get(separator..)?).ok()?;
    let is_route = route.eq_ignore_ascii_case(b"route") && !is_end(statement.as_bytes());
    is_route.then(|| ConsoleCommand::ExplainRoute(statement.to_owned()))
}

/// Parses a quoted session ID.
fn parse_session_command(rest: &[u8], command: impl FnOnce(SessionId) -> Command) -> Option<ConsoleCommand> {
    let (id, rest) = match rest.trim_ascii_start() {
        rest @ [b'\'', ..] => split_quoted(rest)?,
        _ => return None,
    };
    is_end(rest).then(|| match id.parse() {
        Ok(session) => ConsoleCommand::Command(command(session)),
        Err(error) => ConsoleCommand::Invalid(AdminError::to_string(&error)),
    })
}

/// Splits off a quoted argument, which spaces may precede.
fn split_argument(rest: &[u8]) -> Option<(String, &[u8])> {
    Some(rest.trim_ascii_start()).filter(|rest| rest.starts_with(b"'")).and_then(split_quoted)
}

/// Parses a statement and an optional reason.
fn parse_block(rest: &[u8]) -> Option<ConsoleCommand> {
    let (statement, rest) = split_argument(rest)?;
    let (reason, rest) = split_argument(rest).unwrap_or((String::new(), rest));
    is_end(rest).then(|| match StatementFingerprint::read(&statement) {
        Ok(fingerprint) => ConsoleCommand::Command(Command::BlockStatement { fingerprint, reason }),
        Err(error) => ConsoleCommand::Invalid(error.to_string()),
    })
}

fn parse_unblock(rest: &[u8]) -> Option<ConsoleCommand> {
    let (statement, rest) = split_argument(rest)?;
    is_end(rest).then(|| match StatementFingerprint::read(&statement) {
        Ok(fingerprint) => ConsoleCommand::Command(Command::UnblockStatement { fingerprint }),
        Err(error) => ConsoleCommand::Invalid(error.to_string()),
    })
}

/// Parses a name and the fields of a `RuleDefinition`. Each has a quoted text, a number, or no value.
fn parse_rule(rest: &[u8]) -> Option<ConsoleCommand> {
    let (name, mut rest) = split_argument(rest)?;
    let mut fields = Map::from_iter([("name".to_owned(), Value::from(name))]);
    while !is_end(rest) {
        let (field, after) = split_identifier(rest)?;
        let text = split_argument(after).map(|(text, rest)| (text.into(), rest));
        let number =
            split_identifier(after).and_then(|(word, rest)| Some((word.parse::<u64>().ok()?.into(), rest)));
        let value;
        (value, rest) = text.or(number).unwrap_or((Value::Bool(true), after));
        fields.insert(field, value);
    }
    // The console has no lists, so several nodes are written as in `database_nodesN`: NODES '2, 3'.
    if let Some(nodes) = fields.get_mut("nodes") {
        let text = nodes.as_str().map_or_else(|| nodes.to_string(), str::to_owned);
        let number = |item: &str| item.trim().parse::<u64>().map_or_else(|_| item.into(), Value::from);
        *nodes = text.split(',').map(number).collect();
    }
    Some(match serde_json::from_value(fields.into()) {
        Ok(rule) => ConsoleCommand::Command(Command::SetRule(rule)),
        Err(error) => ConsoleCommand::Invalid(format!("invalid rule: {error}")),
    })
}

fn parse_terminate_user(rest: &[u8]) -> Option<ConsoleCommand> {
    let (_, rest) = split_identifier(rest).filter(|(word, _)| word == "user")?;
    let (user, rest) = split_argument(rest)?;
    without_arguments(rest, Command::TerminateUser { user })
}

fn parse_drop_rule(rest: &[u8]) -> Option<ConsoleCommand> {
    let (_, rest) = split_identifier(rest).filter(|(word, _)| word == "rule")?;
    let (name, rest) = split_argument(rest)?;
    without_arguments(rest, Command::DropRule(name))
}

fn parse_cache_delete(rest: &[u8]) -> Option<ConsoleCommand> {
    let (cache, rest) = split_word(rest.trim_ascii_start())?;
    let (delete, rest) = split_word(rest.trim_ascii_start())?;
    let is_it = cache.eq_ignore_ascii_case(b"cache") && delete.eq_ignore_ascii_case(b"delete");
    let (text, rest) = split_argument(rest)?;
    (is_it && is_end(rest)).then_some(ConsoleCommand::DeleteCachedQuery(text))
}

fn without_arguments(rest: &[u8], command: Command) -> Option<ConsoleCommand> {
    is_end(rest).then_some(ConsoleCommand::Command(command))
}

fn parse_ai_reset(rest: &[u8]) -> Option<ConsoleCommand> {
    let (reset, rest) = split_word(rest.trim_ascii_start())?;
    if reset.eq_ignore_ascii_case(b"reset") { without_arguments(rest, Command::ResetAdaptive) } else { None }
}

/// Parses a node number and a weight.
fn parse_weight(rest: &[u8]) -> Option<ConsoleCommand> {
    let rest =
        std::str::from_utf8(rest).ok()?.trim_end_matches(|c: char| c == ';' || c.is_ascii_whitespace());
    let mut words = rest.split_ascii_whitespace();
    let node = words.next()?;
    let weight = words.next()?;
    if words.next().is_some() {
        return None;
    }
    let node: NodeId = node.parse().ok()?;
    let weight =
        weight.parse().map_err(|_| AdminError::InvalidWeight(weight.to_owned())).and_then(Weight::new);
    Some(match weight {
        Ok(weight) => ConsoleCommand::Command(Command::SetWeight { node, weight }),
        Err(error) => ConsoleCommand::Invalid(error.to_string()),
    })
}

pub fn help_columns() -> Vec<String> {
    ["command", "description"].map(str::to_owned).into()
}

/// Returns the rows of `SHOW pool_help`.
pub fn help() -> ConsoleResult {
    ConsoleResult::Table { columns: help_columns(), rows: EncodedRows::of_texts(help_rows()) }
}

fn help_rows() -> Vec<Vec<String>> {
    let reports = REPORTS.iter().map(|(name, _, about)| (*name, *about)).chain([HELP]);
    let reports = reports.map(|(name, about)| (format!("SHOW {}", name.to_ascii_uppercase()), about));
    let commands = COMMANDS.iter().map(|(_, syntax, _, about)| ((*syntax).to_owned(), *about));
    reports.chain(commands).map(|(command, about)| vec![command, about.to_owned()]).collect()
}

/// Parses `name TO value` or `name = value`. DEFAULT selects the value of the configuration.
fn parse_set(text: &[u8]) -> Option<ConsoleCommand> {
    let (name, rest) = split_identifier(text)?;
    let rest = rest.trim_ascii_start();
    let rest = match rest.strip_prefix(b"=") {
        Some(rest) => rest,
        None => split_word(rest).filter(|(to, _)| to.eq_ignore_ascii_case(b"to"))?.1,
    };
    let rest = rest.trim_ascii_start();
    let (value, rest) = match rest {
        [b'\'' | b'"', ..] => split_quoted(rest)?,
        _ => {
            let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.+-".contains(byte);
            let end = rest.iter().position(|byte| !is_part(byte)).unwrap_or(rest.len());
            let (value, rest) = rest.split_at_checked(end).filter(|(value, _)| !value.is_empty())?;
            if value.eq_ignore_ascii_case(b"default") {
                return is_end(rest).then_some(ConsoleCommand::Set(name, None));
            }
            (String::from_utf8(value.to_ascii_lowercase()).ok()?, rest)
        }
    };
    is_end(rest).then_some(ConsoleCommand::Set(name, Some(value)))
}

fn find_report(name: &str) -> Option<ConsoleCommand> {
    match name {
        name if name == HELP.0 => Some(ConsoleCommand::Help),
        name => {
            let (_, request, _) = REPORTS.iter().find(|(known, ..)| *known == name)?;
            Some(ConsoleCommand::Report(request.clone()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SessionId = SessionId { pid: 1, place: 2, number: 3 };

    /// Each command in the help is recognised if its placeholders are filled in.
    #[test]
    fn commands_in_the_help_are_recognised() {
        let rows = help_rows();
        assert_eq!(rows.len(), REPORTS.len() + 1 + COMMANDS.len());
        for row in rows {
            let text = row[0].replace("'session'", "'1-2-3'").replace("statement", "SELECT 1");
            let text = text.replace("node weight", "1 2").replace("name", "port");
            let text = text.split(" | ").next().unwrap();
            assert!(parse_console_command(text.as_bytes()).is_some(), "{text}");
            assert!(!row[1].is_empty());
        }
    }

    #[test]
    fn console_commands_are_recognised() {
        let report = |request| Some(ConsoleCommand::Report(request));
        let show = |name: &str| report(Request::ConfigShow(name.to_owned()));
        let set = |name: &str, value: Option<&str>| {
            Some(ConsoleCommand::Set(name.to_owned(), value.map(str::to_owned)))
        };
        let block = |reason: &str| {
            let fingerprint = StatementFingerprint(0xff);
            let reason = reason.to_owned();
            Some(ConsoleCommand::Command(Command::BlockStatement { fingerprint, reason }))
        };
        let cases: &[(&str, Option<ConsoleCommand>)] = &[
            ("show pool_nodes", report(Request::ShowNodes)),
            ("SHOW POOL_NODES;", report(Request::ShowNodes)),
            (" \n show\t pool_version ; ; ", report(Request::ShowVersion)),
            ("show pool_processes", report(Request::ShowProcesses)),
            ("show pool_pools", report(Request::ShowPools)),
            ("Show Pool_Status", report(Request::ShowStatus)),
            ("show pool_backend_stats", report(Request::ShowBackendStats)),
            ("pgpool show port", show("port")),
            ("PGPOOL  SHOW  Backend ;", show("backend")),
            ("pgpool show \"port\"", show("port")),
            ("pgpool show backend_hostname0", show("backend_hostname0")),
            ("pgpool show\nall", show("all")),
            ("show pool_sessions", report(Request::ShowSessions)),
            ("show pool_help;", Some(ConsoleCommand::Help)),
            ("PGPOOL PAUSE ;", Some(ConsoleCommand::Command(Command::Pause))),
            ("pgpool resume", Some(ConsoleCommand::Command(Command::Resume))),
            ("pgpool pause now", None),
            (
                "PGPOOL TERMINATE '1-2-3';",
                Some(ConsoleCommand::Command(Command::TerminateSession { session: ID })),
            ),
            ("pgpool cancel '1-2-3'", Some(ConsoleCommand::Command(Command::CancelSession { session: ID }))),
            ("pgpool cancel 1-2-3", None),
            ("pgpool cancel '1-2-3' x", None),
            (
                "pgpool cancel '1'",
                Some(ConsoleCommand::Invalid(AdminError::InvalidSessionId("1".to_owned()).to_string())),
            ),
            (
                "pgpool weight 1 2.5;",
                Some(ConsoleCommand::Command(Command::SetWeight {
                    node: 1,
                    weight: Weight::new(2.5).unwrap(),
                })),
            ),
            (
                "pgpool weight 1 x",
                Some(ConsoleCommand::Invalid(AdminError::InvalidWeight("x".to_owned()).to_string())),
            ),
            ("pgpool weight 1", None),
            ("PGPOOL BLOCK '00000000000000ff' 'it''s slow';", block("it's slow")),
            ("pgpool block '00000000000000FF'", block("")),
            ("pgpool block 1", None),
            ("pgpool block '1' '2' '3'", None),
            ("pgpool unblock ' '", Some(ConsoleCommand::Invalid(AdminError::NoStatement.to_string()))),
            ("pgpool unblock '1' '2'", None),
            ("pgpool weight -1 1", None),
            ("show pool_cache", report(Request::ShowCache)),
            (
                "pgpool set cache delete 'select 1';",
                Some(ConsoleCommand::DeleteCachedQuery("select 1".to_owned())),
            ),
            ("pgpool set cache delete", None),
            ("pgpool set cache to 1", set("cache", Some("1"))),
            ("PGPOOL SET Log_Statement TO On;", set("log_statement", Some("on"))),
            ("pgpool set log_statement='it''s'", set("log_statement", Some("it's"))),
            ("pgpool set \"Port\" = \"5\" ;", set("Port", Some("5"))),
            ("pgpool set client_idle_limit = -5", set("client_idle_limit", Some("-5"))),
            ("pgpool set client_idle_limit\nto\ndefault", set("client_idle_limit", None)),
            ("pgpool set log_statement = ''", set("log_statement", Some(""))),
            ("pgpool reset port", set("port", None)),
            ("pgpool reset All;", Some(ConsoleCommand::ResetAll)),
            ("pgpool reset \"all\"", set("all", None)),
            ("pgpool reset all_of", set("all_of", None)),
            ("pgpool explain route select 1;", Some(ConsoleCommand::ExplainRoute("select 1;".to_owned()))),
            (
                "pgpool explain route  \n/**/ select 1 ",
                Some(ConsoleCommand::ExplainRoute(" \n/**/ select 1 ".to_owned())),
            ),
            ("PGPOOL Explain\nROUTE (TABLE t)", Some(ConsoleCommand::ExplainRoute("(TABLE t)".to_owned()))),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_console_command(text.as_bytes()), *expected, "{text}");
        }
        let others = [
            "",
            " ",
            "s",
            "show",
            "select 1",
            "show pool_foo",
            "show pool_nodes foo",
            "show pool_nodes; select 1",
            "showpool_nodes",
            "show all",
            "pgpool",
            "pgpool show",
            "pgpool show ;",
            "pgpool show 'port'",
            "pgpool show \"port",
            "pgpool show \"\"",
            "pgpool foo port",
            "pgpool set port",
            "pgpool set port on",
            "pgpool set port to",
            "pgpool set port to 5 min",
            "pgpool set port to on, off",
            "pgpool set port to 'x",
            "pgpool set port to default x",
            "pgpool set session port to 1",
            "pgpool reset",
            "pgpool explain select 1",
            "pgpool explain route ;",
            "pgpool explain route",
            "pgpool reset all x",
            "select 1; show pool_version",
        ];
        for text in others {
            assert_eq!(parse_console_command(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_console_command(b"show \"\xff\""), None);
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_safe(text in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..60)) {
            let _ = parse_console_command(&text);
            for command in [b"pgpool show ".as_slice(), b"pgpool set a ", b"pgpool set a to ", b"pgpool reset ", b"pgpool weight ", b"pgpool cancel '"] {
                let _ = parse_console_command(&[command, &text].concat());
            }
        }
    }
}
