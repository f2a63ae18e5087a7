//! Compares failover in pgpool-II and pgbalancer: the same servers fail and the same PCP commands are run.
//! Log lines, executed scripts with their arguments and the status file must be equal. Each program has a
//! cluster of its own.

use std::path::PathBuf;

use regex::Regex;

use super::PGPOOL;
use super::log_lines::differences;
use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp::{self, debian_tool};
use crate::harness::{Balancer, Cluster, process, wait};

const ALL: &str = "%d %h %p %D %m %H %M %P %r %R %N %S";

/// Lines logged by one program only (`<` pgpool-II, `>` pgbalancer), with the reason.
const KNOWN: &[(&str, &str)] = &[
    ("< Restart all children", "pgbalancer does not restart workers at a failover"),
    ("< Do not restart children because …", "pgbalancer does not restart workers at a failover"),
    ("> failover_command for node N succeeded after T s", "pgbalancer logs the result of scripts"),
    ("> failback_command for node N succeeded after T s", "pgbalancer logs the result of scripts"),
    ("> follow_primary_command for node N succeeded after T s", "pgbalancer logs the result of scripts"),
    (
        "< find_primary_node_repeatedly: waiting for finding a primary node",
        "an existing primary is not searched for when another node is attached",
    ),
    (
        "> switchover to node 2: new transactions wait until open ones have ended, at most 15 s",
        "sessions survive a switchover",
    ),
];

/// Lines that pgpool-II logs sometimes: several processes may report a failure before it is handled.
const SOMETIMES: &[&str] = &[
    "received degenerate backend request for node_id: 0 from pid [P]",
    "received degenerate backend request for node_id: 1 from pid [P]",
    "Pgpool-II parent process has received failover request",
    "failover: no backends are degenerated",
];

/// A step with the start of the last line logged for it.
#[derive(Clone, Copy)]
enum Step {
    Kill(usize, &'static str),
    Tool(&'static str, &'static str),
}

const SERVER_FAILURES: &[Step] =
    &[Step::Kill(1, "failover done"), Step::Kill(0, "execute command: sh SCRIPTS/follow 1")];

const OPERATOR_COMMANDS: &[Step] = &[
    Step::Tool("pcp_detach_node 1", "failover done"),
    Step::Tool("pcp_attach_node 1", "failback done"),
    Step::Tool("pcp_promote_node -s 2", "execute command: sh SCRIPTS/follow 1"),
    // Without -s, pgpool-II only records another primary.
];

struct Side {
    cluster: Cluster,
    balancer: Balancer,
    scripts: tempfile::TempDir,
    /// pgpool-II restarts its PCP process after every change; tools fail during that time.
    restarts: bool,
    read_up_to: usize,
}

impl Side {
    fn start(program: Program) -> Side {
        let cluster = Cluster::private();
        let scripts = process::server_dir("scripts");
        let pg_ctl = cluster.nodes[0].bin.join("pg_ctl");
        let promote = format!("[ $1 != $8 ] || {} -D ${{10}} -w -s promote\n", pg_ctl.display());
        process::write(&scripts.path().join("failover"), promote);
        // Nodes are attached again after the last of these scripts, so it runs until the end of the step.
        let hold = scripts.path().join("hold");
        process::write(&hold, "");
        let wait = format!("while [ $1 = 1 ] && [ -e {} ]; do sleep 0.1; done\n", hold.display());
        process::write(&scripts.path().join("follow"), wait);
        process::write(&scripts.path().join("failback"), ":\n");
        let command = |name: &str| format!("'sh {} {ALL}'", scripts.path().join(name).display());
        let conf = Conf::drop_in(&cluster)
            .set("num_init_children", "2")
            .set("log_line_prefix", "'%P|'")
            .set("health_check_period", "1")
            .set("health_check_user", "'postgres'")
            .set("sr_check_database", "'postgres'")
            .set("failover_command", &command("failover"))
            .set("failback_command", &command("failback"))
            .set("follow_primary_command", &command("follow"));
        let conf = cluster.nodes.iter().fold(conf, |conf, node| {
            conf.set(&format!("backend_data_directory{}", node.id), &format!("'{}'", node.data().display()))
        });
        let restarts = matches!(program, Program::Pgpool(_));
        let balancer = Balancer::start_program(program, conf, &[pcp::CONF]);
        balancer.wait_roles();
        let read_up_to = balancer.log().len();
        Side { cluster, balancer, scripts, restarts, read_up_to }
    }

    /// Runs a step; returns its log lines and the status file.
    fn step(&mut self, step: Step) -> (Vec<String>, String) {
        let last = match step {
            Step::Kill(node, last) => {
                self.cluster.nodes[node].kill();
                last
            }
            Step::Tool(line, last) => {
                debian_tool(&self.balancer, line).succeeded();
                last
            }
        };
        let lines = wait::until(&format!("\"{last}\" in the log"), wait::LIMIT, || {
            let lines = self.lines();
            let is_over = |line: &String| {
                ["failover", "failback", "promotion"].iter().any(|of| line.starts_with(&format!("{of} done")))
            };
            (lines.iter().any(is_over) && lines.iter().any(|line| line.starts_with(last))).then_some(lines)
        });
        wait::until_true("the PCP process to have restarted", || {
            let log = self.balancer.log();
            !self.restarts || log[self.read_up_to..].contains("PCP process: ")
        });
        self.read_up_to = self.balancer.log().len();
        let file = std::fs::read_to_string(self.balancer.dir.path().join("pgpool_status")).unwrap();
        if last.contains("SCRIPTS/follow") {
            std::fs::remove_file(self.scripts.path().join("hold")).unwrap();
        }
        // pgbalancer also records that an operator has detached a node.
        let file = file.replace("down op", "down");
        (lines, file)
    }

    /// Returns the new log lines about failover, normalised. Lines about follow_primary_command come last,
    /// since a child of pgpool-II runs these scripts concurrently.
    fn lines(&self) -> Vec<String> {
        let wanted = Regex::new(
            r"^(received |Pgpool-II parent process has|=== |[Ss]tarting |Restart |Do not restart |execute |start trigg|[Ff]ail(over|back)(:| done|_command)|[Pp]romotion |switchover |Node |follow_primary|find_primary_node_repeatedly|All the DB)",
        )
        .unwrap();
        // Replace process IDs first: one may equal a port.
        let same: Vec<(Regex, String)> = std::iter::once((r"pid \[\d+\]".to_owned(), "pid [P]".to_owned()))
            .chain(self.cluster.nodes.iter().flat_map(|node| {
                let data = regex::escape(node.data().to_str().unwrap());
                [
                    (format!(r"(?-u:\b){}(?-u:\b)", node.port), format!("PORT{}", node.id)),
                    (data, format!("DATA{}", node.id)),
                ]
            }))
            .chain([
                (regex::escape(self.scripts.path().to_str().unwrap()), "SCRIPTS".to_owned()),
                (
                    r"^((?:failover|failback|follow_primary)_command for node )\d+( succeeded after )[0-9.]+ s$"
                        .to_owned(),
                    "${1}N${2}T s".to_owned(),
                ),
                ("^(Do not restart children because) .*".to_owned(), "$1 …".to_owned()),
                // Newer versions of pgpool-II add the equals signs.
                (r"^=== (.*) ===$".to_owned(), "$1".to_owned()),
                ("^Starting (degeneration|fail back)".to_owned(), "starting $1".to_owned()),
                ("^Failover done".to_owned(), "failover done".to_owned()),
                ("^Failback done".to_owned(), "failback done".to_owned()),
                ("^Promotion done".to_owned(), "promotion done".to_owned()),
                // 1: up without connections yet, 2: up with connections.
                (r"^(Node \d is not down \(status: )[12]\)".to_owned(), "${1}1 or 2)".to_owned()),
            ])
            .map(|(pattern, by)| (Regex::new(&pattern).unwrap(), by))
            .collect();
        let log = self.balancer.log();
        let texts =
            log[self.read_up_to..].lines().filter_map(|line| line.split_once("LOG:  ").map(|(_, text)| text));
        let lines = texts.filter(|text| wanted.is_match(text)).map(|text| {
            same.iter().fold(text.to_owned(), |text, (rule, by)| rule.replace_all(&text, by).into_owned())
        });
        let is_apart = |line: &String| {
            line.contains("SCRIPTS/follow") || line.starts_with("start trigg") || line.starts_with("follow_")
        };
        let (mut apart, mut lines): (Vec<String>, Vec<String>) = lines.partition(is_apart);
        lines.append(&mut apart);
        lines
    }
}

/// Returns the unexpected differences, and adds the expected ones to `used`.
fn compare(steps: &'static [Step], used: &mut Vec<&str>) -> Vec<String> {
    let program = Program::under_test();
    let same_program = matches!(program, Program::Pgpool(_));
    let mut theirs = Side::start(Program::Pgpool(PathBuf::from(PGPOOL)));
    let mut ours = Side::start(program);
    let mut unexplained = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        let (their, their_file) = theirs.step(*step);
        let (our, our_file) = ours.step(*step);
        assert!(their.len() > 6, "{their:?}");
        assert_eq!(our_file, their_file, "step {number}");
        for line in differences(&their, &our) {
            match KNOWN.iter().find(|(known, _)| *known == line).filter(|_| !same_program) {
                Some((known, _)) => used.push(known),
                None if (same_program || line.starts_with('<')) && SOMETIMES.contains(&&line[2..]) => {}
                None => unexplained.push(format!("step {number}: {line}")),
            }
        }
    }
    unexplained
}

#[test]
fn failover_logs_and_commands_equal_those_of_pgpool() {
    let mut used = Vec::new();
    let unexplained = [compare(SERVER_FAILURES, &mut used), compare(OPERATOR_COMMANDS, &mut used)].concat();
    assert!(unexplained.is_empty(), "{} differences:\n{}", unexplained.len(), unexplained.join("\n"));
    let unused: Vec<_> = KNOWN.iter().filter(|(line, _)| !used.contains(line)).collect();
    let same_program = matches!(Program::under_test(), Program::Pgpool(_));
    assert!(same_program || unused.is_empty(), "these differences did not occur: {unused:#?}");
}
