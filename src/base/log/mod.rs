//! Log: severity filter, line prefix or JSON, output to standard error and syslog, notices for clients.
//!
//! Settings are process-wide and replaced as a whole at a reload. A record (message, DETAIL, HINT) is written
//! at once, or in chunks that the log collector joins again (`pipe_protocol`), so that lines of several
//! processes do not mix. A log that cannot be written must never stop the program.

mod client_notices;
mod json;
mod level;
mod pipe_protocol;
mod prefix;
mod quiet;
mod sink;
mod syslog;

use std::cell::{Cell, RefCell};
use std::fmt;
use std::panic::Location;
use std::rc::Rc;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};

use crate::escape::escape_control_except;
use crate::sys::{clock, process};
use prefix::{Prefix, PrefixValues};

pub use client_notices::{ClientNotice, has_client_notices, take_client_notices};
pub use level::Level;
pub use pipe_protocol::Assembler;
pub use quiet::{announce, keep_terminal_quiet};
pub use sink::{Pipe, add_collector, buffer_records, take_buffered_records, to_stderr, use_collector_only};
pub use syslog::Syslog;

/// Destinations and format of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Which records are written; a session may override this.
    pub levels: Levels,
    /// `log_line_prefix`.
    pub prefix: String,
    /// Write JSON objects to standard error; syslog keeps its own format.
    pub json: bool,
    /// Write to standard error.
    pub stderr: bool,
    /// Write to syslog under this name and facility.
    pub syslog: Option<Syslog>,
}

/// Which records are written to the log and sent to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Levels {
    /// Records below this severity are dropped.
    pub min: Level,
    /// `client_min_messages`: a client gets the records of its session from this severity on.
    pub client_min: Level,
    /// Which parts of a record are written.
    pub verbosity: Verbosity,
}

/// `log_error_verbosity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verbosity {
    /// Only the message.
    Terse,
    /// With DETAIL, HINT and CONTEXT.
    Default,
    /// With file and line of the source as well.
    Verbose,
}

/// pgpool-II's defaults, used until the configuration is read.
const DEFAULT: Levels =
    Levels { min: Level::Warning, client_min: Level::Notice, verbosity: Verbosity::Default };

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            levels: DEFAULT,
            prefix: "%m: %a pid %p: ".to_owned(),
            json: false,
            stderr: true,
            syslog: None,
        }
    }
}

/// Client of the current session, for `%a`, `%u`, `%d` and `%h`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// `application_name`; empty if the client gave none.
    pub application: String,
    /// User.
    pub user: String,
    /// Database.
    pub database: String,
    /// Address, `[local]` for a Unix socket.
    pub host: String,
}

struct State {
    settings: Settings,
    prefix: Prefix,
}

static STATE: RwLock<Option<State>> = RwLock::new(None);
/// One bit for each severity that is written or sent to a client, from the settings of the process.
///
/// `ENABLED_LEVELS` is the same for the current session, which may have other settings.
static PROCESS_LEVELS: AtomicU16 = AtomicU16::new(u16::MAX << Level::Warning as u8);
static ENABLED_LEVELS: AtomicU16 = AtomicU16::new(u16::MAX << Level::Warning as u8);
static PROCESS: RwLock<&str> = RwLock::new("main");
static LINES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static CLIENT: RefCell<Option<Rc<Client>>> = const { RefCell::new(None) };
    /// Settings of the current session that replace those of the process (`PGPOOL SET`).
    static SESSION_LEVELS: Cell<Option<Levels>> = const { Cell::new(None) };
}

/// Applies settings, at the start and after each reload.
pub fn configure(settings: Settings) {
    let mut state = STATE.write().unwrap_or_else(|poisoned| poisoned.into_inner());
    let before = state.as_ref().and_then(|state| state.settings.syslog.as_ref());
    if let Some(wanted) = settings.syslog.as_ref()
        && before != Some(wanted)
    {
        syslog::open(wanted);
    }
    let bits = enabled_bits(settings.levels);
    PROCESS_LEVELS.store(bits, Ordering::Relaxed);
    ENABLED_LEVELS.store(bits, Ordering::Relaxed);
    *state = Some(State { prefix: Prefix::parse(&settings.prefix), settings });
}

fn enabled_bits(levels: Levels) -> u16 {
    let wanted =
        Level::ALL.iter().filter(|level| **level >= levels.min || level.reaches_client(levels.client_min));
    wanted.fold(0, |bits, level| bits | (1 << *level as u8))
}

/// Names this process (`main`, `child` …) and restarts its line numbers. Call it after a fork.
pub fn set_process(name: &'static str) {
    *PROCESS.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = name;
    LINES.store(0, Ordering::Relaxed);
}

static CLUSTER: std::sync::OnceLock<&'static str> = std::sync::OnceLock::new();

/// Lets each message of this process and its children begin with the name of their cluster.
pub fn set_cluster(name: &'static str) {
    CLUSTER.get_or_init(|| name);
}

/// Sets the client that later records of this thread belong to.
pub fn set_client(client: Option<Rc<Client>>) {
    CLIENT.set(client);
}

/// Swaps the current client with `client`. Cheap, because a worker switches sessions at each step.
#[inline]
pub fn exchange_client(client: &mut Option<Rc<Client>>) {
    CLIENT.with_borrow_mut(|now| std::mem::swap(now, client));
}

/// True if this thread logs for a client.
pub fn has_client() -> bool {
    CLIENT.with_borrow(Option::is_some)
}

/// Applies the levels of a session, or with `None` those of the process, and returns the previous ones.
pub fn exchange_levels(levels: &mut Option<Levels>) {
    let bits = levels.map_or_else(|| PROCESS_LEVELS.load(Ordering::Relaxed), enabled_bits);
    *levels = SESSION_LEVELS.replace(*levels);
    ENABLED_LEVELS.store(bits, Ordering::Relaxed);
}

/// True if records of this severity are written or sent to a client.
#[inline]
pub fn enabled(level: Level) -> bool {
    let bit = 1 << level as u8;
    (ENABLED_LEVELS.load(Ordering::Relaxed) & bit) != 0
}

/// Logs one line. Prefer `log!`, which does not format records that are filtered out.
#[track_caller]
pub fn emit(level: Level, text: fmt::Arguments<'_>) {
    if enabled(level) {
        Line::new(level, text.to_string()).emit();
    }
}

/// Logs a message: `base::log!(Level, "format", args…)`. Formats it only if the severity is enabled.
#[macro_export]
macro_rules! log {
    ($level:ident, $($text:tt)+) => {
        if $crate::log::enabled($crate::log::Level::$level) {
            $crate::log::emit($crate::log::Level::$level, format_args!($($text)+));
        }
    };
}

/// A record with DETAIL, HINT and CONTEXT lines, each with its own prefix.
#[derive(Clone, Debug)]
pub struct Line {
    level: Level,
    text: String,
    more: Vec<(&'static str, String)>,
    place: &'static Location<'static>,
}

impl Line {
    /// Starts a record.
    #[track_caller]
    pub fn new(level: Level, text: impl Into<String>) -> Line {
        Line { level, text: text.into(), more: Vec::new(), place: Location::caller() }
    }

    /// Adds a DETAIL line.
    #[must_use]
    pub fn detail(mut self, text: impl Into<String>) -> Line {
        self.more.push(("DETAIL", text.into()));
        self
    }

    /// Adds a HINT line.
    #[must_use]
    pub fn hint(mut self, text: impl Into<String>) -> Line {
        self.more.push(("HINT", text.into()));
        self
    }

    /// Adds a CONTEXT line: the operation in which it happened.
    #[must_use]
    pub fn context(mut self, text: impl Into<String>) -> Line {
        self.more.push(("CONTEXT", text.into()));
        self
    }

    /// Writes the record if its severity is enabled.
    pub fn emit(mut self) {
        if !enabled(self.level) {
            return;
        }
        let state = STATE.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        let default;
        let State { settings, prefix } = match state.as_ref() {
            Some(state) => state,
            None => {
                let settings = Settings::default();
                default = State { prefix: Prefix::parse(&settings.prefix), settings };
                &default
            }
        };
        let levels = SESSION_LEVELS.get().unwrap_or(settings.levels);
        if self.level.reaches_client(levels.client_min) {
            client_notices::collect_notice(&self);
        }
        if self.level < levels.min {
            return;
        }
        if let Some(cluster) = CLUSTER.get() {
            self.text = format!("[{cluster}] {}", self.text);
        }
        match levels.verbosity {
            Verbosity::Terse => self.more.clear(),
            Verbosity::Default => {}
            Verbosity::Verbose => {
                self.more.push(("LOCATION", format!("{}:{}", self.place.file(), self.place.line())));
            }
        }
        let mut lost = 0;
        if settings.stderr && settings.json {
            lost = write_stderr(self.level, &[self.object()]);
        }
        let needs_lines = (settings.stderr && !settings.json) || settings.syslog.is_some();
        let lines = if needs_lines { self.lines(prefix) } else { Vec::new() };
        if settings.stderr && !settings.json {
            lost = write_stderr(self.level, &lines);
        }
        if settings.syslog.is_some() {
            syslog::write(self.level, &lines.join("\n"));
        }
        // A second read lock would wait for a thread in `configure`, which waits for the first one.
        drop(state);
        if lost > 0 {
            Line::new(Level::Warning, format!("{lost} log records were lost"))
                .detail("Standard error of this process was not read in time.")
                .emit();
        }
    }

    /// Severity and message, without DETAIL, HINT and CONTEXT.
    pub fn level_and_text(&self) -> (Level, &str) {
        (self.level, &self.text)
    }

    fn object(&self) -> String {
        with_prefix_values(|facts| json::render(facts, self.level.label(), &self.text, &self.more))
    }

    fn lines(&self, prefix: &Prefix) -> Vec<String> {
        let first = (self.level.label(), self.text.as_str());
        let rest = self.more.iter().map(|(label, text)| (*label, text.as_str()));
        std::iter::once(first)
            .chain(rest)
            .map(|(label, text)| {
                // Further lines of a text are indented, as in PostgreSQL, so that none looks like a new
                // record. Other control characters of a client's text could command the reader's terminal.
                let text = escape_control_except(text, &['\n', '\t']).replace('\n', "\n\t");
                with_prefix_values(|facts| format!("{}{label}:  {text}", prefix.render(facts)))
            })
            .collect()
    }
}

/// Formats the record without a prefix.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:  {}", self.level.label(), self.text)?;
        self.more.iter().try_for_each(|(label, text)| write!(f, "\n{label}:  {text}"))
    }
}

/// Calls `render` with the values for the next line, and increments the line number.
fn with_prefix_values<T>(render: impl FnOnce(&PrefixValues<'_>) -> T) -> T {
    let process = *PROCESS.read().unwrap_or_else(|poisoned| poisoned.into_inner());
    let client = CLIENT.with(|slot| slot.borrow().clone());
    let line = LINES.fetch_add(1, Ordering::Relaxed) + 1;
    let now = clock::since_epoch();
    render(&PrefixValues { process, client: client.as_deref(), pid: process::own_id(), line, now })
}

/// Returns the number of earlier records that were lost, and are not reported yet.
fn write_stderr(level: Level, lines: &[String]) -> u64 {
    let mut record = lines.join("\n");
    record.push('\n');
    if quiet::divert(level, record.as_bytes()) {
        return 0;
    }
    sink::write(record.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_level_enables_itself_and_higher_levels() {
        for (at, min) in Level::ALL.into_iter().enumerate() {
            // A client that wants warnings and INFO, which always reaches it.
            let client = (1 << Level::Info as u8) | (1 << Level::Warning as u8);
            let log = u16::MAX << at & 0xfff;
            let levels = Levels { min, client_min: Level::Warning, ..DEFAULT };
            assert_eq!(enabled_bits(levels), log | client, "{min:?}");
        }
    }

    #[test]
    fn record_has_its_source_location() {
        let line = Line::new(Level::Log, "a");
        assert_eq!((line.place.file(), line.place.line()), (file!(), line!() - 1));
    }

    #[test]
    fn detail_and_hint_have_their_own_prefixes() {
        let line = Line::new(Level::Log, "a\nb").detail("d").hint("h");
        let lines = line.lines(&Prefix::parse("%a: "));
        assert_eq!(lines, ["main: LOG:  a\n\tb", "main: DETAIL:  d", "main: HINT:  h"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let line = Line::new(Level::Log, "a\x1b[2J\r\u{9b}\té").detail("\x07");
        let lines = line.lines(&Prefix::parse(""));
        assert_eq!(lines, ["LOG:  a\\u{1b}[2J\\r\\u{9b}\té", "DETAIL:  \\u{7}"]);
    }
}
