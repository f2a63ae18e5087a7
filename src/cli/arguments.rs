//! Command line of pgbalancer: that of pgpool-II, with `init`, `-t`, `--upgrade` and `--migrate` added.

use std::ffi::OsString;
use std::path::PathBuf;

use lexopt::{Arg, Parser, ValueExt};

use super::init::{Address, Options};
use crate::supervisor::StopMode;

/// Parsed command line.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Arguments {
    pub(super) action: Action,
    /// `-f`.
    pub(super) config_path: Option<PathBuf>,
    /// `-a`.
    pub(super) hba_path: Option<PathBuf>,
    /// `-F`.
    pub(super) pcp_path: Option<PathBuf>,
    /// `-k`.
    pub(super) key_path: Option<PathBuf>,
    /// `-n`.
    pub(super) foreground: bool,
    /// `-d`.
    pub(super) debug: bool,
    /// `-D`.
    pub(super) discard_status: bool,
    /// `--migrate`: file to convert.
    pub(super) migrated: Option<PathBuf>,
    /// `--container`: directory for the configuration.
    pub(super) container: Option<PathBuf>,
    /// Options of `init`.
    pub(super) init: Options,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Action {
    #[default]
    Start,
    Stop(StopMode),
    Reload,
    Test,
    /// `-t --connect`.
    Connect,
    Upgrade,
    Migrate,
    Init,
    Help,
    Version,
}

/// Error in the command line.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArgumentError {
    #[error("{0}")]
    Option(#[from] lexopt::Error),
    #[error("unknown command \"{0}\"")]
    Command(String),
    #[error("--connect extends -t: use -t --connect")]
    Connect,
    #[error("invalid shutdown mode \"{0}\": must be smart, fast or immediate")]
    Mode(String),
    #[error("{0}")]
    Address(String),
    #[error("--primary, --standby, --promote, --patroni, --username and --force need the command \"init\"")]
    OnlyForInit,
}

/// Parses the arguments after the program name.
pub(super) fn parse(words: Vec<OsString>) -> Result<Arguments, ArgumentError> {
    let mut arguments = Arguments::default();
    let mut connects = false;
    let mut mode = StopMode::Smart;
    let mut command: Option<String> = None;
    let mut parser = Parser::from_args(words);
    while let Some(argument) = parser.next()? {
        match argument {
            Arg::Short('a') | Arg::Long("hba-file") => arguments.hba_path = Some(parser.value()?.into()),
            Arg::Short('f') | Arg::Long("config-file") => {
                arguments.config_path = Some(parser.value()?.into())
            }
            Arg::Short('F') | Arg::Long("pcp-file") => arguments.pcp_path = Some(parser.value()?.into()),
            Arg::Short('k') | Arg::Long("key-file") => arguments.key_path = Some(parser.value()?.into()),
            Arg::Short('n') | Arg::Long("dont-detach") => arguments.foreground = true,
            Arg::Short('d') | Arg::Long("debug") => arguments.debug = true,
            Arg::Short('D') | Arg::Long("discard-status") => arguments.discard_status = true,
            // Accepted without effect: the query cache needs no table maps on disk and never finds results of
            // an earlier run in memcached, and assertions are always on.
            Arg::Short('C') | Arg::Long("clear-oidmaps") => {}
            Arg::Short('x') | Arg::Long("debug-assertions") => {}
            Arg::Short('m') | Arg::Long("mode") => {
                let word = parser.value()?.string()?;
                mode = StopMode::parse(&word).ok_or(ArgumentError::Mode(word))?;
            }
            Arg::Short('t') | Arg::Long("test-config") => arguments.action = Action::Test,
            Arg::Long("container") => arguments.container = Some(parser.value()?.into()),
            Arg::Long("connect") => connects = true,
            Arg::Long("upgrade") => arguments.action = Action::Upgrade,
            Arg::Long("migrate") => {
                arguments.action = Action::Migrate;
                arguments.migrated = Some(parser.value()?.into());
            }
            Arg::Long("primary") => arguments.init.primary = Some(address(&mut parser)?),
            Arg::Long("standby") => arguments.init.standbys.push(address(&mut parser)?),
            Arg::Short('U') | Arg::Long("username") => arguments.init.user = Some(parser.value()?.string()?),
            Arg::Long("print-sql") => arguments.init.prints_sql = true,
            Arg::Long("promote") => arguments.init.promoter = Some(parser.value()?.parse()?),
            Arg::Long("patroni") => arguments.init.patroni = Some(parser.value()?.string()?),
            Arg::Long("force") => arguments.init.replaces_files = true,
            Arg::Short('h') | Arg::Long("help") => {
                return Ok(Arguments { action: Action::Help, ..arguments });
            }
            Arg::Short('v') | Arg::Long("version") => {
                return Ok(Arguments { action: Action::Version, ..arguments });
            }
            Arg::Value(word) if command.is_none() => command = Some(word.string()?),
            other => return Err(other.unexpected().into()),
        }
    }
    if connects {
        arguments.action = match arguments.action {
            Action::Test => Action::Connect,
            _ => return Err(ArgumentError::Connect),
        };
    }
    match command.as_deref() {
        Some("init") => arguments.action = Action::Init,
        _ if arguments.init != Options::default() => return Err(ArgumentError::OnlyForInit),
        None => {}
        Some("stop") => arguments.action = Action::Stop(mode),
        Some("reload") => arguments.action = Action::Reload,
        Some(word) => return Err(ArgumentError::Command(word.to_owned())),
    }
    Ok(arguments)
}

fn address(parser: &mut Parser) -> Result<Address, ArgumentError> {
    parser.value()?.string()?.parse().map_err(ArgumentError::Address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Arguments, String> {
        parse(line.split_whitespace().map(OsString::from).collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn actions_are_parsed() {
        for (line, action) in [
            ("", Action::Start),
            ("-n -D -d -C -x -F pcp.conf -k key", Action::Start),
            ("-nDd", Action::Start),
            ("stop", Action::Stop(StopMode::Smart)),
            ("-m f stop", Action::Stop(StopMode::Fast)),
            ("-mf stop", Action::Stop(StopMode::Fast)),
            ("stop -m fast", Action::Stop(StopMode::Fast)),
            ("--mode=immediate stop", Action::Stop(StopMode::Immediate)),
            ("reload", Action::Reload),
            ("-t", Action::Test),
            ("--test-config -f x", Action::Test),
            ("--connect -t", Action::Connect),
            ("--upgrade", Action::Upgrade),
            ("--migrate pgpool.conf", Action::Migrate),
            ("init --primary db1", Action::Init),
            ("-f x init --standby db2:5433 --primary=db1 -U ann --force", Action::Init),
            ("-h", Action::Help),
            ("--help", Action::Help),
            ("-v", Action::Version),
            ("--version bogus", Action::Version),
        ] {
            assert_eq!(read(line).unwrap().action, action, "{line}");
        }
    }

    #[test]
    fn files_and_flags_are_parsed() {
        for line in [
            "-f a.conf -a hba -F p -k key -n -d -D",
            "-fa.conf -ahba -nDd -Fp -kkey",
            "--config-file=a.conf --hba-file hba --pcp-file=p -dn --key-file=key --discard-status",
        ] {
            let found = read(line).unwrap();
            assert_eq!(found.config_path.as_deref(), Some("a.conf".as_ref()), "{line}");
            assert_eq!(found.hba_path.as_deref(), Some("hba".as_ref()), "{line}");
            assert_eq!(found.pcp_path.as_deref(), Some("p".as_ref()), "{line}");
            assert_eq!(found.key_path.as_deref(), Some("key".as_ref()), "{line}");
            assert!(found.foreground && found.debug && found.discard_status, "{line}");
        }
    }

    #[test]
    fn invalid_arguments_are_reported() {
        for line in [
            "start",
            "--connect",
            "-Q",
            "--bogus",
            "-f",
            "-m later stop",
            "stop reload",
            "-n=5",
            "--debug=yes",
            "--primary db1",
            "stop --force",
            "init --promote=me",
            "init --primary db1:x",
        ] {
            assert!(read(line).is_err(), "{line}");
        }
    }
}
