//! Command line of `wd_cli`: action and search criteria for members.

use std::path::PathBuf;

use super::{Failure, Member, NAME};
use crate::getopt;
use base::identity;
use base::types::exit;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Show members.
    Info,
    /// Report a member as alive (true) or dead (false).
    Inform(bool),
}

/// Parsed command line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Options {
    pub(super) action: Action,
    pub(super) all: bool,
    id: Option<i64>,
    name: Option<String>,
    host: Option<String>,
    wd_port: Option<i64>,
    pub(super) config: Option<PathBuf>,
    pub(super) key: Option<String>,
    pub(super) directory: Option<PathBuf>,
    /// Port number in the name of the socket.
    pub(super) port: Option<u16>,
    pub(super) message: String,
    pub(super) verbose: bool,
    pub(super) debug: bool,
}

/// Long name, letter, and whether a value follows.
const OPTIONS: &[(&str, char, bool)] = &[
    ("info", 'i', false),
    ("inform", 'I', true),
    ("all", 'a', false),
    ("node-id", 'n', true),
    ("node-name", 'N', true),
    ("node-host", 'H', true),
    ("node-port", 'P', true),
    ("config-file", 'f', true),
    ("auth-key", 'k', true),
    ("socket-dir", 's', true),
    ("ipc-port", 'p', true),
    ("message", 'm', true),
    ("verbose", 'v', false),
    ("version", 'V', false),
    ("debug", 'd', false),
];

impl Options {
    pub(super) fn parse(program_name: &str, words: Vec<String>) -> Result<Options, Failure> {
        let words = getopt::parse(program_name, OPTIONS, words).map_err(|text| {
            Failure::usage(format!("{text}Try \"{NAME} --help\" for more information.\n\n"))
        })?;
        let has = |wanted: char| words.options.iter().any(|(letter, _)| *letter == wanted);
        // The last occurrence of an option is effective.
        let value = |wanted: char| {
            let mut given = words.options.iter().rev().filter(|(letter, _)| *letter == wanted);
            given.next().map(|(_, value)| value.clone())
        };
        if has('V') {
            return Err(Failure { text: version(), code: exit::OK });
        }
        let number =
            |letter: char, what: &str| value(letter).map(|text| parse_number(&text, what)).transpose();
        let lives = value('I').map(|text| parse_alive(&text)).transpose()?;
        let action = match (has('i'), lives) {
            (true, None) => Action::Info,
            (false, Some(lives)) => Action::Inform(lives),
            (true, Some(_)) => {
                return Err(Failure::usage(
                    "ERROR: Invalid option, 'info' and 'inform' are mutually exclusive options\n",
                ));
            }
            (false, None) => return Err(usage_error("Missing operation.")),
        };
        let options = Options {
            action,
            all: has('a'),
            id: number('n', "node-id")?,
            name: value('N'),
            host: value('H'),
            wd_port: number('P', "node-port")?,
            config: value('f').map(PathBuf::from),
            key: value('k'),
            directory: value('s').map(PathBuf::from),
            port: number('p', "port")?.map(parse_port).transpose()?,
            message: value('m').unwrap_or_default(),
            verbose: has('v'),
            debug: has('d'),
        };
        match (options.action, options.all, options.selects_all()) {
            (Action::Inform(_), true, _) => {
                Err(usage_error("Invalid option \"-a --all\" for inform status operation."))
            }
            (Action::Inform(_), _, true) => Err(usage_error("Missing node search criteria.")),
            _ => Ok(options),
        }
    }

    /// True if the member matches the search criteria.
    pub(super) fn matches_member(&self, member: &Member) -> bool {
        let fits = |wanted: &Option<String>, text: &str| wanted.as_ref().is_none_or(|wanted| wanted == text);
        self.all
            || (self.id.is_none_or(|id| id == member.id)
                && fits(&self.name, &member.node_name)
                && fits(&self.host, &member.host_name)
                && self.wd_port.is_none_or(|port| port == member.wd_port))
    }

    /// True if there are no search criteria.
    pub(super) fn selects_all(&self) -> bool {
        self.all
            || (self.id.is_none() && self.name.is_none() && self.host.is_none() && self.wd_port.is_none())
    }

    /// Describes the search criteria in error messages.
    pub(super) fn criteria(&self) -> String {
        let any = || "ANY".to_owned();
        let number = |number: Option<i64>| number.map_or_else(any, |number| number.to_string());
        let text = |text: &Option<String>| text.clone().unwrap_or_else(any);
        format!(
            "ID={} AND Name={} AND Host={} AND WDPort={}",
            number(self.id),
            text(&self.name),
            text(&self.host),
            number(self.wd_port)
        )
    }
}

fn usage_error(why: &str) -> Failure {
    Failure::usage(format!("ERROR: {why} Try {NAME} --help\" for more information.\n\n"))
}

fn parse_number(text: &str, what: &str) -> Result<i64, Failure> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number && let Ok(number) = text.parse() {
        return Ok(number);
    }
    Err(Failure::usage(format!("ERROR: Invalid value {text}, {what} can only contain numeric values\n")))
}

fn parse_port(number: i64) -> Result<u16, Failure> {
    u16::try_from(number).ok().filter(|port| *port >= 1024).ok_or_else(|| {
        Failure::usage(format!("ERROR: Invalid port number \"{number}\", must be between 1024 and 65535\n"))
    })
}

fn parse_alive(text: &str) -> Result<bool, Failure> {
    match text.to_ascii_uppercase().as_str() {
        "ALIVE" => Ok(true),
        "DEAD" => Ok(false),
        _ => Err(Failure::usage(format!(
            "ERROR: Invalid node status \"{text}\", Allowed options are DEAD or ALIVE''\n"
        ))),
    }
}

pub(super) fn version() -> String {
    format!("{NAME} (pgpool-II) {}\n", identity::pool_version())
}

/// Returns the help text, which equals that of pgpool-II.
pub(super) fn help() -> String {
    format!("\nWatchdog CLI for pgpool-II version {}\n\n{HELP}\n", identity::pool_version())
}

const HELP: &str = "Usage:
  wd_cli [ operation] [ options] [node search criteria]

 Operations:
  -i, --info                  Get the node status for nodes based on node search criteria
  -I, --inform=NEW-STATUS     Inform Pgpool-II about new watchdog node status
                              Allowed values are DEAD and ALIVE

 Node search options:
  -a, --all                Search all nodes (only available with --info option)
  -n, --node-id=ID         Search watchdog node with node_id
  -N, --node-name=Name     Search watchdog node with name
  -H, --node-host=Host     Search watchdog node with Host
  -P, --node-port=port     Search watchdog node with wd_port

 Options:
  -f, --config-file=CONFIG_FILE
                      Set the path to the pgpool.conf configuration file
  -k, --auth-key=KEY
                      watchdog auth key
                      This over rides the pgpool.conf->wd_authkey value
  -s, --socket-dir=WD_IPC_SOCKET_DIRECTORY
                      Path to the WD IPC socket directory
                      This over rides the pgpool.conf->wd_ipc_socket_dir value
  -p, --ipc-port=WD_IPC_PORT
                      Port number of watchdog IPC socket
                      This over rides the pgpool.conf->wd_port value
  -m, --message=message string
                      Message to be passed to Pgpool-II along with new node status
  -v, --verbose       Output verbose messages
  -V, --version       Output Version information
  -d, --debug         Enable debug output
  -h, --help          Print this help
";

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Options, String> {
        Options::parse(NAME, line.split(' ').map(str::to_owned).collect()).map_err(|failure| failure.text)
    }

    fn member(id: i64, host: &str) -> Member {
        Member {
            id,
            state: 7,
            state_name: "STANDBY".to_owned(),
            node_name: format!("{host}:9999 Linux {host}"),
            host_name: host.to_owned(),
            wd_port: 9000 + id,
            pgpool_port: 9999,
        }
    }

    #[test]
    fn members_must_match_all_criteria() {
        let members = [member(0, "a"), member(1, "b"), member(2, "b")];
        for (line, ids) in [
            ("-i", vec![0, 1, 2]),
            ("-i -a -n 1", vec![0, 1, 2]),
            ("--info --node-id=1", vec![1]),
            ("-i -H b", vec![1, 2]),
            ("-i -H b -P 9002", vec![2]),
            ("-i -H a -P 9002", vec![]),
            ("-i -N b", vec![]),
        ] {
            let options = read(line).unwrap();
            let found =
                members.iter().filter(|member| options.matches_member(member)).map(|member| member.id);
            assert_eq!(found.collect::<Vec<_>>(), ids, "{line}");
        }
        let criteria = read("-i -H b -P 9002").unwrap().criteria();
        assert_eq!(criteria, "ID=ANY AND Name=ANY AND Host=b AND WDPort=9002");
    }

    #[test]
    fn inform_requires_search_criteria() {
        assert_eq!(read("-I dead -n 2").unwrap().action, Action::Inform(false));
        assert!(read("-I DEAD").unwrap_err().starts_with("ERROR: Missing node search criteria."));
        assert!(read("-I DEAD -a").unwrap_err().contains("Invalid option \"-a --all\""));
        assert!(read("-I NO -n 1").unwrap_err().contains("Invalid node status \"NO\""));
        assert!(read("-I DEAD -n x").unwrap_err().contains("node-id can only contain numeric values"));
    }
}
