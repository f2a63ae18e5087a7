//! Table of the `pcp_*` tools: names, options, requests and help texts.

use std::fmt::Write;

use super::client::Request;
use super::options::Options;

/// Type of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResponseType {
    /// Only reports success.
    Command,
    NodeCount,
    NodeInfo,
    HealthStats,
    ProcessCount,
    ProcessInfo,
    PoolStatus,
    WatchdogInfo,
}

/// Meaning of an argument that is not an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Id {
    /// Not allowed.
    None,
    /// Node number, required.
    Node,
    /// Node number, optional.
    AnyNode,
    /// Process ID, optional.
    Process,
    /// Number of a watchdog member, optional.
    Member,
}

#[derive(Debug)]
pub(super) struct Tool {
    pub(super) name: &'static str,
    pub(super) response: ResponseType,
    /// Packet type of the request. The graceful and the cluster-wide variant use the lower case letter.
    kind: u8,
    /// Packet type in the `--debug` output; pgpool-II's tools sometimes print another one.
    debug_kind: &'static str,
    pub(super) id: Id,
    /// Options besides those of all tools.
    pub(super) letters: &'static str,
    about: &'static str,
}

const fn tool(
    name: &'static str,
    act: ResponseType,
    (kind, shown): (u8, &'static str),
    id: Id,
    letters: &'static str,
    about: &'static str,
) -> Tool {
    Tool { name, response: act, kind, debug_kind: shown, id, letters, about }
}

pub(super) const TOOLS: &[Tool] = &[
    tool(
        "pcp_attach_node",
        ResponseType::Command,
        (b'C', "C"),
        Id::Node,
        "n",
        "attach a node from pgpool-II",
    ),
    tool(
        "pcp_detach_node",
        ResponseType::Command,
        (b'D', "D"),
        Id::Node,
        "ng",
        "detach a node from pgpool-II",
    ),
    tool(
        "pcp_node_count",
        ResponseType::NodeCount,
        (b'L', "L"),
        Id::None,
        "",
        "display the total number of nodes under pgpool-II's control",
    ),
    tool(
        "pcp_node_info",
        ResponseType::NodeInfo,
        (b'I', "I"),
        Id::AnyNode,
        "na",
        "display a pgpool-II node's information",
    ),
    tool(
        "pcp_health_check_stats",
        ResponseType::HealthStats,
        (b'H', "L"),
        Id::Node,
        "n",
        "display a pgpool-II health check stats data",
    ),
    tool(
        "pcp_pool_status",
        ResponseType::PoolStatus,
        (b'B', "B"),
        Id::None,
        "",
        "display pgpool configuration and status",
    ),
    tool(
        "pcp_proc_count",
        ResponseType::ProcessCount,
        (b'N', "N"),
        Id::None,
        "",
        "display the list of pgpool-II child process PIDs",
    ),
    tool(
        "pcp_proc_info",
        ResponseType::ProcessInfo,
        (b'P', "P"),
        Id::Process,
        "Pa",
        "display a pgpool-II child process' information",
    ),
    tool(
        "pcp_promote_node",
        ResponseType::Command,
        (b'J', "E"),
        Id::Node,
        "ngs",
        "promote a node as new main from pgpool-II",
    ),
    tool("pcp_recovery_node", ResponseType::Command, (b'O', "D"), Id::Node, "n", "recover a node"),
    tool("pcp_stop_pgpool", ResponseType::Command, (b'T', "T"), Id::None, "mca", "terminate pgpool-II"),
    tool(
        "pcp_reload_config",
        ResponseType::Command,
        (b'Z', "Z"),
        Id::None,
        "c",
        "reload a pgpool-II config file",
    ),
    tool(
        "pcp_log_rotate",
        ResponseType::Command,
        (b'V', "V"),
        Id::None,
        "c",
        "rotate the Pgpool-II's log file",
    ),
    tool(
        "pcp_invalidate_query_cache",
        ResponseType::Command,
        (b'G', "G"),
        Id::None,
        "c",
        "invalidate query cache",
    ),
    tool(
        "pcp_watchdog_info",
        ResponseType::WatchdogInfo,
        (b'W', "W"),
        Id::Member,
        "n",
        "display a pgpool-II watchdog's information",
    ),
];

impl Tool {
    pub(super) fn find(name: &str) -> Option<&'static Tool> {
        TOOLS.iter().find(|tool| tool.name == name)
    }

    /// Returns the request for these options.
    pub(super) fn request(&self, options: &Options) -> Request {
        let small = self.kind.to_ascii_lowercase();
        let id = options.id.map_or_else(|| "-1".to_owned(), |id| id.to_string());
        let (kind, body) = match self.name {
            "pcp_promote_node" => {
                let option = if options.switchover { 's' } else { 'n' };
                let kind = if options.gracefully { small } else { self.kind };
                (kind, format!("{id} \0{option}"))
            }
            "pcp_detach_node" if options.gracefully => (small, format!("{id}\0")),
            "pcp_stop_pgpool" => {
                let kind = if options.cluster { small } else { self.kind };
                (kind, options.mode.to_string())
            }
            "pcp_proc_info" => (self.kind, format!("{}\0", options.id.unwrap_or(0))),
            "pcp_reload_config" | "pcp_log_rotate" => {
                (self.kind, if options.cluster { "c" } else { "l" }.to_owned())
            }
            _ if self.id == Id::None => (self.kind, String::new()),
            _ => (self.kind, format!("{id}\0")),
        };
        let who = if self.response == ResponseType::PoolStatus { " pcp_pool_status" } else { "" };
        Request {
            kind,
            body: body.into_bytes(),
            debug_text: format!("DEBUG{who}: send: tos=\"{}\"", self.debug_kind),
        }
    }

    /// Returns the help text, which equals that of pgpool-II.
    pub(super) fn help(&self) -> String {
        let argument = match self.id {
            Id::None | Id::AnyNode => "",
            Id::Node => "[node-id]",
            Id::Process => "[process-id]",
            Id::Member => "[watchdog-id]",
        };
        let mut out =
            format!("{0} - {1}\nUsage:\n{0} [OPTION...] {argument}\nOptions:\n", self.name, self.about);
        out += COMMON;
        let has = |letter| self.letters.contains(letter);
        if self.id == Id::Member {
            out += MEMBER;
        } else if has('n') {
            out += "  -n, --node-id=NODEID   ID of a backend node\n";
        }
        if has('P') {
            out += "  -P, --process-id=PID   PID of the child process to get information for (optional)\n";
        }
        if has('m') {
            out += "  -m, --mode=MODE        MODE can be \"smart\", \"fast\", or \"immediate\"\n";
        }
        if has('c') {
            out += SCOPE;
        }
        if has('g') {
            out += "  -g, --gracefully       promote gracefully (optional)\n";
        }
        if has('s') {
            out += "  -s, --switchover       switchover primary to specified node (optional)\n";
        }
        if self.response == ResponseType::NodeInfo {
            out += "  -a, --all              display all backend nodes information\n";
        }
        if self.response == ResponseType::ProcessInfo {
            out +=
                "  -a, --all              display all child processes and their available connection slots\n";
        }
        let _ = write!(out, "{LAST}\n\n");
        out
    }
}

const COMMON: &str = "  -U, --username=NAME    username for PCP authentication
  -h, --host=HOSTNAME    pgpool-II host
  -p, --port=PORT        PCP port number
  -w, --no-password      never prompt for password
  -W, --password         force password prompt (should happen automatically)
";

const MEMBER: &str = "  -n, --watchdog-id=ID   ID of a other pgpool to get information for
                         ID 0 for the local watchdog
                         If omitted then get information of all watchdog nodes
";

const SCOPE: &str = "  -s, --scope=SCOPE      SCOPE can be \"cluster\", or \"local\"
                         cluster scope do operations on all Pgpool-II nodes
                         part of the watchdog cluster
";

const LAST: &str = "  -d, --debug            enable debug message (optional)
  -v, --verbose          output verbose messages
  -?, --help             print this help";
