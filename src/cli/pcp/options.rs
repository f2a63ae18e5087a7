//! Command line of the `pcp_*` tools, in the style of getopt_long(3).

use super::tool::{Id, Tool};
use crate::getopt::{self, OptionSpec};
use base::types::exit;

/// Parsed command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Options {
    /// Empty if not given.
    pub(super) host: String,
    pub(super) port: u16,
    /// `None` for the current user.
    pub(super) user: Option<String>,
    pub(super) never_prompt: bool,
    pub(super) verbose: bool,
    pub(super) debug: bool,
    /// Number of a node, process or watchdog member.
    pub(super) id: Option<i64>,
    pub(super) all: bool,
    pub(super) gracefully: bool,
    pub(super) switchover: bool,
    /// True if the command is for all watchdog members.
    pub(super) cluster: bool,
    /// Shutdown mode: `s`, `f` or `i`.
    pub(super) mode: char,
}

/// Error in the command line: message and exit code.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UsageError {
    pub(super) text: String,
    pub(super) code: u8,
}

const PORT: u16 = 9898;

/// Highest node number accepted by pgpool-II's tools.
const MAX_NODE: i64 = 128;

/// Letter of `--help`, which has no short form.
const HELP: char = '\0';

/// All options. `Tool::letters` has `c` for `--scope`, because `s` is also `--switchover`.
const OPTIONS: &[OptionSpec] = &[
    ("help", HELP, false),
    ("debug", 'd', false),
    ("host", 'h', true),
    ("port", 'p', true),
    ("process-id", 'P', true),
    ("username", 'U', true),
    ("no-password", 'w', false),
    ("password", 'W', false),
    ("mode", 'm', true),
    ("scope", 'c', true),
    ("gracefully", 'g', false),
    ("switchover", 's', false),
    ("verbose", 'v', false),
    ("all", 'a', false),
    ("node-id", 'n', true),
    ("watchdog-id", 'n', true),
];

/// Options of all tools.
const COMMON: &str = "hpUwWvd";

struct OptionParser {
    tool: &'static Tool,
    options: Options,
}

/// Parses the arguments after the program name. Returns the options and warnings for the user.
pub(super) fn parse(
    tool: &'static Tool,
    program_name: &str,
    words: Vec<String>,
) -> Result<(Options, Vec<String>), UsageError> {
    let options = Options {
        host: String::new(),
        port: PORT,
        user: None,
        never_prompt: false,
        verbose: false,
        debug: false,
        id: None,
        all: false,
        gracefully: false,
        switchover: false,
        cluster: false,
        mode: 's',
    };
    let mut reading = OptionParser { tool, options };
    let (found, error) = getopt::parse_up_to_error(program_name, &options_of(tool), words);
    for (letter, value) in found.options {
        reading.set_option(letter, &value)?;
    }
    if let Some(text) = error {
        return Err(reading.error_with_hint(text));
    }
    let warnings = reading.parse_positional(found.positional)?;
    Ok((reading.options, warnings))
}

/// Returns the options of a tool.
fn options_of(tool: &Tool) -> Vec<OptionSpec> {
    let is_its = |letter: char| letter == HELP || COMMON.contains(letter) || tool.letters.contains(letter);
    let own = OPTIONS.iter().filter(|(_, letter, _)| is_its(*letter));
    own.map(|(name, letter, takes)| (*name, if *letter == 'c' { 's' } else { *letter }, *takes)).collect()
}

impl OptionParser {
    fn set_option(&mut self, letter: char, value: &str) -> Result<(), UsageError> {
        let name = self.tool.name;
        match letter {
            'h' => self.options.host = value.to_owned(),
            'U' => self.options.user = Some(value.to_owned()),
            'w' => self.options.never_prompt = true,
            'W' => self.options.never_prompt = false,
            'v' => self.options.verbose = true,
            'd' => self.options.debug = true,
            'a' => self.options.all = true,
            'g' => self.options.gracefully = true,
            's' if !self.tool.letters.contains('c') => self.options.switchover = true,
            'n' | 'P' => self.options.id = Some(self.parse_id(value)?),
            'p' => match value.parse().ok().filter(|port| *port > 1024) {
                Some(port) => self.options.port = port,
                None => {
                    let text = "must be between 1024 and 65535";
                    return Err(error_with_ok_exit(format!(
                        "{name}: Invalid port number \"{value}\", {text}\n"
                    )));
                }
            },
            'm' => match value {
                "s" | "smart" => self.options.mode = 's',
                "f" | "fast" => self.options.mode = 'f',
                "i" | "immediate" => self.options.mode = 'i',
                _ => {
                    let text = "must be either \"smart\" \"immediate\" or \"fast\" ";
                    return Err(usage_error(format!("{name}: Invalid shutdown mode \"{value}\", {text}\n")));
                }
            },
            's' => match value {
                "c" | "cluster" => self.options.cluster = true,
                "l" | "local" => self.options.cluster = false,
                _ => {
                    let text = "must be either \"cluster\" or \"local\" ";
                    return Err(usage_error(format!("{name}: Invalid command scope \"{value}\", {text}\n")));
                }
            },
            _ => return Err(self.error_with_hint(String::new())),
        }
        Ok(())
    }

    fn parse_id(&self, value: &str) -> Result<i64, UsageError> {
        let (what, good, range) = match self.tool.id {
            Id::Process => ("process-id", 1..=i64::MAX, "greater than 0"),
            Id::Member => {
                ("watchdog-id", 0..=i64::MAX, "a positive number or zero for a local watchdog node")
            }
            Id::None | Id::Node | Id::AnyNode => ("node-id", 0..=MAX_NODE, "between 0 and 128"),
        };
        let id = value.trim().parse().ok().filter(|id| good.contains(id));
        let name = self.tool.name;
        id.ok_or_else(|| error_with_ok_exit(format!("{name}: Invalid {what} \"{value}\", must be {range}\n")))
    }

    /// Processes the arguments that are not options.
    fn parse_positional(&mut self, words: Vec<String>) -> Result<Vec<String>, UsageError> {
        let mut words = words.into_iter();
        if self.tool.id != Id::None && self.options.id.is_none() {
            self.options.id = words.next().map(|word| self.parse_id(&word)).transpose()?;
        }
        if self.tool.id == Id::Node && self.options.id.is_none() {
            return Err(self.error_with_hint(format!("{}: missing node-id\n", self.tool.name)));
        }
        let name = self.tool.name;
        Ok(words
            .map(|word| format!("{name}: Warning: extra command-line argument \"{word}\" ignored"))
            .collect())
    }

    fn error_with_hint(&self, text: String) -> UsageError {
        usage_error(format!("{text}Try \"{} --help\" for more information.\n\n", self.tool.name))
    }
}

/// Error with exit code 0, as in pgpool-II's tools.
fn error_with_ok_exit(text: String) -> UsageError {
    UsageError { text, code: exit::OK }
}

fn usage_error(text: String) -> UsageError {
    UsageError { text, code: exit::USAGE }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<(Options, Vec<String>), UsageError> {
        let mut words = line.split(' ').map(str::to_owned);
        let name = words.next().unwrap();
        parse(Tool::find(&name).unwrap(), &name, words.filter(|word| !word.is_empty()).collect())
    }

    fn good(line: &str) -> Options {
        read(line).unwrap().0
    }

    #[test]
    fn options_are_parsed_in_all_forms() {
        for line in [
            "pcp_detach_node -h a -p 5000 -U u -w -v -d -g -n 3",
            "pcp_detach_node 3 -ha -p5000 -Uu -wvdg",
            "pcp_detach_node --host=a --port 5000 --username=u --no-password --verbose --debug --gracefully 3",
            "pcp_detach_node --ho=a --po=5000 --u=u --no-p --verb --deb --grace --node=3",
        ] {
            let options = good(line);
            assert_eq!(
                (options.host.as_str(), options.port, options.user.as_deref()),
                ("a", 5000, Some("u"))
            );
            assert!(options.never_prompt && options.verbose && options.debug && options.gracefully, "{line}");
            assert_eq!(options.id, Some(3), "{line}");
        }
        let stop = good("pcp_stop_pgpool -m fast -s c -a");
        assert_eq!((stop.mode, stop.cluster, stop.all), ('f', true, true));
        let promote = good("pcp_promote_node -s 1");
        assert_eq!((promote.switchover, promote.cluster), (true, false));
        assert_eq!(good("pcp_node_info").id, None);
        let (_, warnings) = read("pcp_node_count 1 2").unwrap();
        assert_eq!(warnings.len(), 2);
    }

    #[test]
    fn errors_equal_those_of_pgpool() {
        let help = |name: &str| format!("Try \"{name} --help\" for more information.\n\n");
        for (line, text, code) in [
            ("pcp_node_info -z", "pcp_node_info: invalid option -- 'z'\n", 1),
            ("pcp_node_info -c", "pcp_node_info: invalid option -- 'c'\n", 1),
            ("pcp_node_count -n 1", "pcp_node_count: invalid option -- 'n'\n", 1),
            ("pcp_node_info -vp", "pcp_node_info: option requires an argument -- 'p'\n", 1),
            ("pcp_node_info --bogus", "pcp_node_info: unrecognized option '--bogus'\n", 1),
            ("pcp_node_info --port", "pcp_node_info: option '--port' requires an argument\n", 1),
            ("pcp_node_info --all=1", "pcp_node_info: option '--all' doesn't allow an argument\n", 1),
            (
                "pcp_proc_info --p",
                "pcp_proc_info: option '--p' is ambiguous; possibilities: '--port' '--process-id' '--password'\n",
                1,
            ),
            ("pcp_node_info -v --help", "", 1),
            ("pcp_attach_node", "pcp_attach_node: missing node-id\n", 1),
        ] {
            let name = line.split(' ').next().unwrap();
            let misuse = read(line).unwrap_err();
            assert_eq!((misuse.text, misuse.code), (format!("{text}{}", help(name)), code), "{line}");
        }
        for (line, text, code) in [
            (
                "pcp_node_info -p 1024",
                "pcp_node_info: Invalid port number \"1024\", must be between 1024 and 65535\n",
                0,
            ),
            (
                "pcp_attach_node 129",
                "pcp_attach_node: Invalid node-id \"129\", must be between 0 and 128\n",
                0,
            ),
            (
                "pcp_detach_node one",
                "pcp_detach_node: Invalid node-id \"one\", must be between 0 and 128\n",
                0,
            ),
            (
                "pcp_node_info -n 2abc",
                "pcp_node_info: Invalid node-id \"2abc\", must be between 0 and 128\n",
                0,
            ),
            ("pcp_proc_info -P x", "pcp_proc_info: Invalid process-id \"x\", must be greater than 0\n", 0),
            (
                "pcp_stop_pgpool -m x",
                "pcp_stop_pgpool: Invalid shutdown mode \"x\", must be either \"smart\" \"immediate\" or \"fast\" \n",
                1,
            ),
            (
                "pcp_reload_config --scope=x",
                "pcp_reload_config: Invalid command scope \"x\", must be either \"cluster\" or \"local\" \n",
                1,
            ),
        ] {
            assert_eq!(read(line).unwrap_err(), UsageError { text: text.to_owned(), code }, "{line}");
        }
    }
}
