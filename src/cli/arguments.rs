//! Command line of pgbalancer: that of pgpool-II, with URLs, `init`, `-t`, `--upgrade` and `--migrate` added.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{ArgAction, Parser};

use super::init::{Options, Url};
use super::migrate::Mode;
use admin::ipc::message::StopMode;

/// Does not repeat the word, which may contain a password.
const STRAY_WORD: &str =
    "unexpected argument; write a URL in quotes, as 'postgres://USER:PASSWORD@HOST/DATABASE'";

/// Parsed command line. `usage` describes the options, in the format of pgpool-II.
#[derive(Debug, Default, Parser)]
#[command(no_binary_name = true, args_override_self = true, version, disable_version_flag = true)]
pub(super) struct Arguments {
    #[arg(skip)]
    pub(super) action: Action,
    #[arg(short = 'f', long = "config-file")]
    pub(super) config_path: Option<PathBuf>,
    #[arg(short = 'a', long = "hba-file")]
    pub(super) hba_path: Option<PathBuf>,
    #[arg(short = 'F', long = "pcp-file")]
    pub(super) pcp_path: Option<PathBuf>,
    #[arg(short, long = "key-file")]
    pub(super) key_path: Option<PathBuf>,
    #[arg(short = 'n', long = "dont-detach")]
    pub(super) foreground: bool,
    #[arg(short, long)]
    pub(super) debug: bool,
    #[arg(short = 'D', long)]
    pub(super) discard_status: bool,
    #[arg(long = "migrate", value_name = "FILE", group = "task")]
    pub(super) migrated: Option<PathBuf>,
    #[arg(long, value_parser = ["recommended"])]
    profile: Option<String>,
    #[arg(long)]
    write: bool,
    #[arg(long, value_name = "DIR")]
    pub(super) container: Option<PathBuf>,
    #[command(flatten)]
    pub(super) init: Options,
    commands: Vec<String>,
    #[arg(short, long, value_parser = |word: &str| StopMode::parse(word).ok_or("must be smart, fast or immediate"))]
    mode: Option<StopMode>,
    #[arg(short, long, group = "task")]
    test_config: bool,
    #[arg(long)]
    connect: bool,
    #[arg(long, group = "task")]
    upgrade: bool,
    #[arg(short, long, action = ArgAction::Version)]
    version: (),
    /// Without effect: the query cache has no table maps on disk, and never finds results of an earlier run.
    #[arg(short = 'C', long)]
    clear_oidmaps: bool,
    /// Without effect: assertions are always on.
    #[arg(short = 'x', long)]
    debug_assertions: bool,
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
    /// `--migrate` with `--profile`.
    SwitchProfile(Mode),
    Init,
    /// A start with URLs instead of files.
    Serve,
    Help,
    Version,
}

/// Parses the arguments after the program name.
pub(super) fn parse(words: Vec<OsString>) -> Result<Arguments, String> {
    let only = |action| Ok(Arguments { action, ..Arguments::default() });
    let (words, urls) = take_urls(words);
    match Arguments::try_parse_from(words) {
        Ok(mut arguments) => {
            arguments.init.urls = urls;
            Ok(Arguments { action: choose_action(&arguments)?, ..arguments })
        }
        Err(error) if error.kind() == ErrorKind::DisplayHelp => only(Action::Help),
        Err(error) if error.kind() == ErrorKind::DisplayVersion => only(Action::Version),
        Err(error) if error.to_string().contains('@') => Err(STRAY_WORD.to_owned()),
        // The other lines are clap's own usage text.
        Err(error) => Err(error.to_string().trim_start_matches("error: ").lines().take(1).collect()),
    }
}

/// Separates the URLs from the other words, because errors of clap repeat their word.
fn take_urls(words: Vec<OsString>) -> (Vec<OsString>, Vec<Url>) {
    const WITH_OTHER_VALUES: [&str; 2] = ["--set", "--patroni"];
    const WITH_SERVERS: [&str; 2] = ["--primary", "--standby"];
    let mut others = Vec::<OsString>::new();
    let mut urls = Vec::new();
    for word in words {
        let text = word.to_string_lossy();
        let follows =
            |options: [&str; 2]| others.last().is_some_and(|last| options.iter().any(|it| last == it));
        let value_of = |options: [&str; 2]| {
            text.split_once('=').and_then(|(name, value)| options.contains(&name).then_some(value))
        };
        let is_other = follows(WITH_OTHER_VALUES) || value_of(WITH_OTHER_VALUES).is_some();
        let url = if is_other { None } else { Url::recognize(value_of(WITH_SERVERS).unwrap_or(&text)) };
        match url {
            Some(url) => {
                urls.push(url);
                if follows(WITH_SERVERS) {
                    others.pop();
                }
            }
            None => others.push(word),
        }
    }
    (others, urls)
}

fn choose_action(arguments: &Arguments) -> Result<Action, String> {
    const ONLY_FOR_INIT: &str = "--primary, --standby, --promote, --patroni, --superuser, --only-instance, --print-sql and --force need the command \"init\"";
    const ONLY_FOR_URLS: &str =
        "--listen, --port, --operator, --set and --username need a URL or the command \"init\"";
    let has_urls = arguments.init.has_urls();
    let files = [&arguments.config_path, &arguments.hba_path, &arguments.pcp_path, &arguments.migrated];
    let uses_files = files.iter().any(|path| path.is_some()) || arguments.test_config || arguments.upgrade;
    match arguments.commands.first().map(String::as_str) {
        _ if arguments.connect && !arguments.test_config => {
            Err("--connect extends -t: use -t --connect".to_owned())
        }
        command if arguments.profile.is_some() || arguments.write => {
            let is_alone = command.is_none() && !has_urls && arguments.config_path.is_none();
            if arguments.migrated.is_none() || arguments.profile.is_none() || !is_alone {
                return Err(
                    "use --migrate FILE --profile=recommended [--write], which edits FILE itself".to_owned()
                );
            }
            Ok(Action::SwitchProfile(if arguments.write { Mode::Write } else { Mode::Preview }))
        }
        _ if arguments.commands.len() > 1 => Err(STRAY_WORD.to_owned()),
        Some("init") => Ok(Action::Init),
        _ if arguments.init.needs_init() => Err(ONLY_FOR_INIT.to_owned()),
        Some(word) if has_urls || word.contains([':', '@', '=']) => Err(STRAY_WORD.to_owned()),
        None if has_urls && uses_files => {
            Err("a URL replaces the configuration files; \"init URL\" writes them".to_owned())
        }
        None if has_urls => Ok(Action::Serve),
        _ if arguments.init != Options::default() => Err(ONLY_FOR_URLS.to_owned()),
        Some("stop") => Ok(Action::Stop(arguments.mode.unwrap_or(StopMode::Smart))),
        Some("reload") => Ok(Action::Reload),
        Some(word) => Err(format!("unknown command \"{word}\"")),
        None if arguments.connect => Ok(Action::Connect),
        None if arguments.test_config => Ok(Action::Test),
        None if arguments.upgrade => Ok(Action::Upgrade),
        None if arguments.migrated.is_some() => Ok(Action::Migrate),
        None => Ok(Action::Start),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Arguments, String> {
        parse(line.split_whitespace().map(OsString::from).collect())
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
            ("--migrate pgpool.conf --profile recommended", Action::SwitchProfile(Mode::Preview)),
            ("--write --profile=recommended --migrate=a", Action::SwitchProfile(Mode::Write)),
            ("init --primary db1", Action::Init),
            ("-f x init --standby db2:5433 --primary=db1 -U ann --force", Action::Init),
            ("init --primary postgres://a --standby=postgres://b --patroni http://a", Action::Init),
            ("postgres://a --port 6432 postgres://b --set port=1", Action::Serve),
            ("--url-from-env DATABASE_URL --listen *", Action::Serve),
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
            "-f other -n -f a.conf -a hba -F p -k key -n -d -D",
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
            "-t --upgrade",
            "--profile recommended",
            "--migrate a --write",
            "--migrate a --profile pgpool",
            "--migrate a --profile recommended -f b",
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
            "--port 6432",
            "app:secret@db1/shop",
            "init --primary app:secret@db1",
            "postgres://app:a secret",
            "-f postgres://app:secret@db1",
            "-f a.conf postgres://app:secret@db1",
            "stop postgres://app:secret@db1",
            "--promote=pgbalancer postgres://app:secret@db1",
        ] {
            assert!(read(line).is_err_and(|text| !text.contains("secret")), "{line}");
        }
    }
}
