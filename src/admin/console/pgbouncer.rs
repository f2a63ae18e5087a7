//! Commands of the console database `pgbouncer`, with the syntax, answers and errors of pgbouncer, and results
//! as messages of both query protocols.

use std::borrow::Cow;

use super::rows::EncodedRows;
use super::tokens::{is_end, split_quoted, split_word};
use crate::pgbouncer::{
    CONSOLE, Column, ColumnType, REPORTS, Report, Row, {find_client, has_servers},
};
use crate::{
    DatabaseChange, StopMode, {Command, Context},
};
use base::wire::backend;
use state::config::Config;
use state::view::ClusterView;

/// A command of the console.
#[derive(Clone, Debug)]
pub enum PgbouncerCommand {
    /// `SHOW` with a report.
    Show(&'static Report),
    /// `SHOW HELP`, which is a notice.
    Help,
    /// `SHOW` of a client setting, with a fixed value.
    ShowSetting(&'static FixedSetting),
    /// `SET` of a client setting, which has no effect.
    SetSetting,
    /// Command for the users in `pgbouncer_admin_users`.
    Operation(Operation),
    /// Invalid or unsupported command, with the error message.
    Invalid(String),
}

/// A command that changes something.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Operation {
    /// For all databases.
    Pause,
    Resume,
    Reload,
    /// For a single database.
    Change(DatabaseChange, String),
    /// Ends the session with this number in `SHOW CLIENTS`.
    KillClient(u64),
    /// Ends all sessions of this user. pgbouncer lacks this command.
    KillUser(String),
    Shutdown(StopMode),
}

impl Operation {
    /// Returns the command for the supervisor.
    ///
    /// # Errors
    /// There is no such pause or client. The text is for the operator.
    pub fn command(&self, context: &Context<'_>) -> Result<Command, String> {
        Ok(match self {
            Operation::Pause => Command::Pause,
            Operation::Resume if context.segment.pause.number().is_none() => {
                return Err("pooler is not paused".to_owned());
            }
            Operation::Resume => Command::Resume,
            // A name may just have moved to a further cluster. The answer of its supervisor proves that it has followed that reload.
            Operation::Change(DatabaseChange::Resume, database)
                if !is_paused(context, database) && !context.config.is_further_cluster() =>
            {
                return Err(format!("database {database} is not paused"));
            }
            Operation::Change(change, database) => {
                Command::ChangeDatabase { database: database.clone(), change: *change }
            }
            Operation::Reload => Command::Reload,
            Operation::Shutdown(mode) => Command::Stop(*mode),
            Operation::KillUser(user) => Command::TerminateUser { user: user.clone() },
            Operation::KillClient(number) => Command::TerminateSession {
                session: find_client(context, *number).ok_or("client not found")?,
            },
        })
    }

    /// True if this is the PAUSE of a database that still has server connections.
    pub fn is_draining(&self, context: &Context<'_>) -> bool {
        matches!(self, Operation::Change(DatabaseChange::Pause, database) if is_paused(context, database) && has_servers(context, database))
    }

    /// True if the operation lets clients go on.
    pub fn is_release(&self) -> bool {
        matches!(
            self,
            Operation::Resume | Operation::Change(DatabaseChange::Resume | DatabaseChange::Enable, _)
        )
    }

    /// True if a further cluster must run the operation. The main supervisor passes a reload and a shutdown on by itself.
    pub fn concerns(&self, cluster: &str, config: &Config) -> bool {
        match self {
            Operation::Reload | Operation::Shutdown(_) => false,
            Operation::Change(_, database) => database.is_empty() || config.cluster_of(database) == cluster,
            _ => true,
        }
    }

    /// Returns the command tag.
    pub fn tag(&self) -> &'static str {
        match self {
            Operation::Pause => "PAUSE",
            Operation::Resume => "RESUME",
            Operation::Reload => "RELOAD",
            Operation::Change(change, _) => change.tag(),
            Operation::KillClient(_) => "KILL_CLIENT",
            Operation::KillUser(_) => "KILL_USER",
            Operation::Shutdown(_) => "SHUTDOWN",
        }
    }
}

/// A client setting that the console reports, and its column.
#[derive(Debug)]
pub struct FixedSetting {
    column: [Column; 1],
    value: &'static str,
}

impl FixedSetting {
    const fn new(name: &'static str, value: &'static str) -> FixedSetting {
        FixedSetting { column: [Column { name, kind: ColumnType::Text }], value }
    }

    /// Returns the only row of the result.
    pub fn row(&self) -> Row {
        vec![Some(self.value.to_owned())]
    }
}

/// Drivers set and query these without need.
static SETTINGS: [FixedSetting; 6] = [
    FixedSetting::new("client_encoding", "UTF-8"),
    FixedSetting::new("default_transaction_isolation", "read committed"),
    FixedSetting::new("standard_conforming_strings", "on"),
    FixedSetting::new("datestyle", "ISO"),
    FixedSetting::new("timezone", "GMT"),
    FixedSetting::new("extra_float_digits", "1"),
];

const USAGE: &str = "\n\tSHOW HELP|CONFIG|DATABASES|POOLS|CLIENTS|SERVERS|USERS|VERSION\n\
    \tSHOW PEERS|PEER_POOLS\n\
    \tSHOW SOCKETS|ACTIVE_SOCKETS|LISTS|MEM|STATE\n\
    \tSHOW DNS_HOSTS|DNS_ZONES\n\
    \tSHOW STATS|STATS_TOTALS|STATS_AVERAGES|TOTALS\n\
    \tRELOAD\n\
    \tPAUSE [<db>]\n\
    \tRESUME [<db>]\n\
    \tDISABLE <db>\n\
    \tENABLE <db>\n\
    \tRECONNECT [<db>]\n\
    \tKILL <db>\n\
    \tKILL_CLIENT <client_id>\n\
    \tKILL_USER <user>\n\
    \tSHUTDOWN\n\
    \tSHUTDOWN WAIT_FOR_CLIENTS";

/// Commands of pgbouncer without a counterpart.
const UNSUPPORTED: &[&str] = &["suspend", "wait_close"];

/// Parses a command.
pub fn parse_pgbouncer_command(text: &[u8]) -> PgbouncerCommand {
    let invalid = || {
        let text = String::from_utf8_lossy(text);
        let shown: String = text.chars().take(200).collect();
        PgbouncerCommand::Invalid(format!("invalid command '{shown}', use SHOW HELP;"))
    };
    let Some((word, rest)) = split_token(text) else { return invalid() };
    if word == "set" {
        return parse_set(rest).unwrap_or_else(invalid);
    }
    let argument = match split_token(rest) {
        _ if is_single_end(rest) => String::new(),
        Some((argument, rest)) if is_single_end(rest) => argument,
        _ => return invalid(),
    };
    parse_words(&word, &argument).unwrap_or_else(invalid)
}

fn parse_words(word: &str, argument: &str) -> Option<PgbouncerCommand> {
    let change = |change: DatabaseChange, global: Option<Operation>| {
        let refused = |text: String| Some(PgbouncerCommand::Invalid(text));
        match (argument, global) {
            ("", Some(operation)) => Some(PgbouncerCommand::Operation(operation)),
            ("", None) => refused("a database is required".to_owned()),
            (CONSOLE, _) => refused(format!("cannot {word} admin db: {CONSOLE}")),
            (name, _) => Some(PgbouncerCommand::Operation(Operation::Change(change, name.to_owned()))),
        }
    };
    match word {
        "show" | "select" => parse_show(argument),
        "pause" => change(DatabaseChange::Pause, Some(Operation::Pause)),
        "resume" => change(DatabaseChange::Resume, Some(Operation::Resume)),
        "reconnect" => {
            let all = Operation::Change(DatabaseChange::Reconnect, String::new());
            change(DatabaseChange::Reconnect, Some(all))
        }
        "kill" => change(DatabaseChange::Kill, None),
        "disable" => change(DatabaseChange::Disable, None),
        "enable" => change(DatabaseChange::Enable, None),
        "reload" if argument.is_empty() => Some(PgbouncerCommand::Operation(Operation::Reload)),
        "kill_client" => Some(match argument.parse() {
            Ok(number) => PgbouncerCommand::Operation(Operation::KillClient(number)),
            Err(_) => PgbouncerCommand::Invalid("invalid client pointer supplied".to_owned()),
        }),
        "kill_user" => Some(PgbouncerCommand::Operation(Operation::KillUser(argument.to_owned()))),
        "shutdown" => match argument {
            "" => Some(StopMode::Fast),
            "wait_for_clients" => Some(StopMode::Smart),
            _ => None,
        }
        .map(|mode| PgbouncerCommand::Operation(Operation::Shutdown(mode))),
        word if UNSUPPORTED.contains(&word) => Some(PgbouncerCommand::Invalid(format!(
            "pgbalancer does not support {}",
            word.to_ascii_uppercase()
        ))),
        _ => None,
    }
}

fn parse_show(name: &str) -> Option<PgbouncerCommand> {
    if name == "help" {
        return Some(PgbouncerCommand::Help);
    }
    if let Some(setting) = find_setting(name) {
        return Some(PgbouncerCommand::ShowSetting(setting));
    }
    REPORTS.iter().find(|report| report.name == name).map(PgbouncerCommand::Show)
}

fn find_setting(name: &str) -> Option<&'static FixedSetting> {
    SETTINGS.iter().find(|setting| setting.column[0].name == name)
}

/// Parses `name = value` or `name TO value`.
fn parse_set(text: &[u8]) -> Option<PgbouncerCommand> {
    let (name, rest) = split_token(text)?;
    let rest = rest.trim_ascii_start();
    let rest = match rest.strip_prefix(b"=") {
        Some(rest) => rest,
        None => split_word(rest).filter(|(to, _)| to.eq_ignore_ascii_case(b"to"))?.1,
    };
    let rest = rest.trim_ascii_start();
    let (_, rest) = match rest {
        [b'\'', ..] => split_quoted(rest)?,
        _ => split_token(rest)?,
    };
    is_single_end(rest).then(|| match find_setting(&name) {
        Some(_) => PgbouncerCommand::SetSetting,
        None => {
            let text = "SET failed: change the configuration file of pgbalancer, and run RELOAD";
            PgbouncerCommand::Invalid(text.to_owned())
        }
    })
}

/// Splits off a word or a quoted name; words become lower case.
fn split_token(text: &[u8]) -> Option<(String, &[u8])> {
    let text = text.trim_ascii_start();
    match text {
        [b'"', ..] => split_quoted(text),
        _ => {
            let (word, rest) = split_word(text)?;
            Some((String::from_utf8(word.to_ascii_lowercase()).ok()?, rest))
        }
    }
}

/// True if nothing or one semicolon follows.
fn is_single_end(text: &[u8]) -> bool {
    is_end(text) && text.iter().filter(|byte| **byte == b';').count() <= 1
}

impl PgbouncerCommand {
    /// Columns of the result; `None` if there is none.
    pub fn columns(&self) -> Option<&'static [Column]> {
        match self {
            PgbouncerCommand::Show(report) => Some(report.columns),
            PgbouncerCommand::ShowSetting(setting) => Some(&setting.column),
            _ => None,
        }
    }
}

/// Appends a RowDescription. `formats`: result formats of Bind.
pub fn put_typed_columns(columns: &[Column], formats: &[i16], out: &mut Vec<u8>) {
    let column = |(at, column): (usize, &Column)| {
        let (type_oid, type_len) = match column.kind {
            ColumnType::Text => (25, -1),
            ColumnType::Int4 => (23, 4),
            ColumnType::Int8 => (20, 8),
            ColumnType::Numeric => (1700, -1),
        };
        backend::Column { name: column.name, type_oid, type_len, format: format_of(formats, at) }
    };
    let columns: Vec<_> = columns.iter().enumerate().map(column).collect();
    backend::put_row_description(out, &columns);
}

fn format_of(formats: &[i16], at: usize) -> i16 {
    match formats {
        [all] => *all,
        each => each.get(at).copied().unwrap_or(0),
    }
}

/// Encodes rows in the result formats of Bind.
pub fn typed_rows(columns: &[Column], formats: &[i16], rows: Vec<Row>) -> EncodedRows {
    EncodedRows::new(rows, |row, out| put_typed_row(columns, formats, &row, out))
}

/// Appends a DataRow.
fn put_typed_row(columns: &[Column], formats: &[i16], row: &Row, out: &mut Vec<u8>) {
    let values = columns.iter().zip(row).enumerate().map(|(at, (column, value))| {
        let value = value.as_ref()?;
        Some(match format_of(formats, at) {
            0 => Cow::Borrowed(value.as_bytes()),
            _ => Cow::Owned(to_binary(column.kind, value)),
        })
    });
    let values: Vec<_> = values.collect();
    backend::put_data_row(out, &values.iter().map(Option::as_deref).collect::<Vec<_>>());
}

fn to_binary(kind: ColumnType, value: &str) -> Vec<u8> {
    match kind {
        ColumnType::Text => value.as_bytes().to_vec(),
        ColumnType::Int4 => value.parse().unwrap_or(i32::MAX).to_be_bytes().to_vec(),
        ColumnType::Int8 => value.parse().unwrap_or(i64::MAX).to_be_bytes().to_vec(),
        ColumnType::Numeric => numeric_to_binary(value.parse().unwrap_or(u64::MAX)),
    }
}

/// Encodes an integer as the type numeric: number of digits, weight of the first one, sign, scale, and digits in
/// base 10000.
fn numeric_to_binary(mut number: u64) -> Vec<u8> {
    let mut digits = Vec::new();
    while number > 0 {
        digits.push((number % 10_000) as u16);
        number /= 10_000;
    }
    let count = digits.len() as u16;
    let head = [count, count.saturating_sub(1), 0, 0];
    head.into_iter().chain(digits.into_iter().rev()).flat_map(u16::to_be_bytes).collect()
}

/// Appends the notice of `SHOW HELP`.
pub fn put_help(out: &mut Vec<u8>) {
    put_notice("Console usage", Some(USAGE), out);
}

/// Appends the notice that a `SET` had no effect.
pub fn put_set_ignored(out: &mut Vec<u8>) {
    put_notice("SET ignored", None, out);
}

/// Appends the notice that a `RELOAD` has not applied all changes.
pub fn put_restart_needed(out: &mut Vec<u8>) {
    put_notice("some changed parameters need a restart", Some("The log of pgbalancer names them."), out);
}

fn is_paused(context: &Context<'_>, database: &str) -> bool {
    ClusterView::snapshot(context.segment, context.config).is_database_paused(database)
}

fn put_notice(message: &str, detail: Option<&str>, out: &mut Vec<u8>) {
    backend::put_notice(
        out,
        &backend::Notice { severity: "NOTICE", code: "00000", message, detail, hint: None },
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        match parse_pgbouncer_command(text.as_bytes()) {
            PgbouncerCommand::Show(report) => report.name.to_owned(),
            PgbouncerCommand::Help => "help".to_owned(),
            PgbouncerCommand::ShowSetting(setting) => setting.value.to_owned(),
            PgbouncerCommand::SetSetting => "set".to_owned(),
            PgbouncerCommand::Operation(operation) => format!("{operation:?}"),
            PgbouncerCommand::Invalid(message) => message,
        }
    }

    #[test]
    fn commands_are_parsed_as_by_pgbouncer() {
        for (text, expected) in [
            ("SHOW POOLS;", "pools"),
            (" show\t\"pools\" ; ", "pools"),
            ("select version", "version"),
            ("SHOW HELP", "help"),
            ("show timezone", "GMT"),
            ("SET datestyle = 'ISO, MDY'", "set"),
            ("set extra_float_digits to 3;", "set"),
            ("PAUSE", "Pause"),
            ("RESUME;", "Resume"),
            ("KILL_CLIENT 7", "KillClient(7)"),
            ("KILL_CLIENT", "invalid client pointer supplied"),
            ("SHUTDOWN", "Shutdown(Fast)"),
            ("shutdown WAIT_FOR_CLIENTS", "Shutdown(Smart)"),
            ("PAUSE \"Shop\"", "Change(Pause, \"Shop\")"),
            ("KILL shop;", "Change(Kill, \"shop\")"),
            ("KILL", "a database is required"),
            ("RECONNECT", "Change(Reconnect, \"\")"),
            ("DISABLE pgbouncer", "cannot disable admin db: pgbouncer"),
            ("SUSPEND", "pgbalancer does not support SUSPEND"),
        ] {
            assert_eq!(shown(text), expected, "{text}");
        }
        let long = "x".repeat(300);
        for text in ["", ";", "select 1; select 2", "SHOW pools; ;", "SHOW fds", "RELOAD x", "begin", &long] {
            let part: String = text.chars().take(200).collect();
            assert_eq!(shown(text), format!("invalid command '{part}', use SHOW HELP;"));
        }
        assert!(shown("SET default_pool_size = 21").starts_with("SET failed"));
    }

    #[test]
    fn values_are_encoded_in_both_formats() {
        assert_eq!(numeric_to_binary(0), [0; 8]);
        assert_eq!(numeric_to_binary(120_034), [0, 2, 0, 1, 0, 0, 0, 0, 0, 12, 0, 34]);
        assert_eq!(to_binary(ColumnType::Int4, "5"), [0, 0, 0, 5]);
        let column = Column { name: "a", kind: ColumnType::Int4 };
        let row = vec![Some("5".to_owned()), None];
        let mut text = Vec::new();
        let mut binary = Vec::new();
        put_typed_row(&[column, column], &[], &row, &mut text);
        put_typed_row(&[column, column], &[1], &row, &mut binary);
        assert!(text.ends_with(&[0, 0, 0, 1, b'5', 255, 255, 255, 255]));
        assert!(binary.ends_with(&[0, 0, 0, 4, 0, 0, 0, 5, 255, 255, 255, 255]));
    }

    proptest::proptest! {
        #[test]
        fn any_command_is_safe(text in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..60)) {
            parse_pgbouncer_command(&text);
            for command in [b"show ".as_slice(), b"set a = ", b"kill_client ", b"set \""] {
                parse_pgbouncer_command(&[command, &text].concat());
            }
        }
    }
}
