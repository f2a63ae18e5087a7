//! Runs the same `pcp_*` commands against pgpool-II and pgbalancer, with the same cluster.
//!
//! Exit code and output must be equal except for times and process IDs. Sessions show the effect of a command
//! by the node that their reads go to.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use regex::Regex;

use super::PGPOOL;
use crate::harness::balancer::{Conf, Program};
use crate::harness::pcp::{self, tool_with_password};
use crate::harness::tools::{self, run};
use crate::harness::{Balancer, Client, Cluster, ports, process, recovery, shared, wait};

/// Parts of the output that differ between runs or programs, and what replaces them, in this order.
static VARYING: LazyLock<[(Regex, &str); 6]> = LazyLock::new(|| {
    [
        (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "TIME"),
        // Duration of health checks.
        (r"(Duration +: |TIME( \d+){5} [\d.]+ \d+ )[\d. ]+", "${1}LASTS "),
        // Errors of pgpool-II also contain a position in its source.
        (r#"tos="E", len=\d+"#, r#"tos="E""#),
        // The length of a list of process IDs depends on their digits.
        (r#"tos="n", len=\d+"#, r#"tos="n""#),
        // 1 (waiting): up without connections yet; 2: up with connections.
        (r"(?m)^(\S+ \d+|Status +:) 1( \S+ waiting|$)", "$1 2$2"),
        ("waiting", "up"),
    ]
    .map(|(pattern, by)| (Regex::new(pattern).unwrap(), by))
});

static PID: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"(?-u:\b\d{3,}\b)").unwrap());

/// A step, executed with both programs.
enum Step {
    /// Run a tool; the output must be equal.
    Same(&'static str),
    /// Run a tool; the output differs, and that of pgbalancer contains this text.
    Other(&'static str, &'static str),
    /// Run a tool that pgbalancer rejects with this error. pgpool-II accepts it and restarts its PCP process.
    Refused(&'static str, &'static str),
    /// Run a tool that changes a node; the output must be equal, and the nodes must get these states.
    Change(&'static str, [&'static str; 2]),
    /// Run a tool without a password, or with this line in the password file.
    Without(&'static str, &'static str),
    /// Run a session that writes on node 0 and must read on this node.
    Session(usize),
}

use Step::{Change, Other, Refused, Same, Session, Without};

/// Maximum time until the checks have detected a change.
const SOON: Duration = Duration::from_secs(10);

const STEPS: &[Step] = &[
    Session(1),
    Same("pcp_node_count"),
    Same("pcp_node_count -v"),
    Same("pcp_node_count --verbose"),
    Same("pcp_node_count -d"),
    Same("pcp_node_count 1 2"),
    Same("pcp_node_count -z"),
    Same("pcp_node_info"),
    Same("pcp_node_info -v"),
    Same("pcp_node_info -a"),
    Same("pcp_node_info --all --verbose"),
    Same("pcp_node_info 0"),
    Same("pcp_node_info -n 1"),
    Same("pcp_node_info --node-id=1 -v"),
    Same("pcp_node_info -d 1"),
    Same("pcp_node_info 2"),
    Same("pcp_node_info -n 128"),
    Same("pcp_node_info -n 129"),
    Same("pcp_node_info -n -1"),
    Same("pcp_node_info --help"),
    Same("pcp_node_info --version"),
    Same("pcp_health_check_stats 0"),
    Same("pcp_health_check_stats --verbose --node-id=1"),
    Same("pcp_health_check_stats"),
    Same("pcp_health_check_stats 7"),
    Same("pcp_health_check_stats -d 7"),
    Same("pcp_proc_count"),
    Same("pcp_proc_count -v"),
    Same("pcp_proc_count -d"),
    Same("pcp_proc_info"),
    Same("pcp_proc_info -a"),
    Same("pcp_proc_info -v"),
    Same("pcp_proc_info -v -a"),
    Same("pcp_proc_info 1"),
    Same("pcp_proc_info -P 1"),
    Same("pcp_proc_info -P 0"),
    Same("pcp_proc_info --process-id=x"),
    Same("pcp_watchdog_info"),
    Same("pcp_watchdog_info -v"),
    Same("pcp_watchdog_info 0"),
    Same("pcp_watchdog_info --watchdog-id=3 -d"),
    // Commands that do not change anything.
    Same("pcp_attach_node 1"),
    // pgpool-II reports success.
    Refused("pcp_attach_node 9", "node id: 9 is out of range. node id must be between [0 and 1]"),
    Same("pcp_attach_node"),
    Same("pcp_attach_node -n 129"),
    Refused("pcp_detach_node 9", "node id: 9 is out of range. node id must be between [0 and 1]"),
    Same("pcp_detach_node"),
    Same("pcp_promote_node 0"),
    Same("pcp_promote_node -s 0"),
    Same("pcp_promote_node --gracefully 0"),
    Same("pcp_promote_node 9"),
    Same("pcp_promote_node -g -s --node-id=9"),
    Same("pcp_promote_node"),
    Same("pcp_recovery_node 0"),
    Same("pcp_recovery_node -v 9"),
    Same("pcp_recovery_node --node-id=1"),
    Same("pcp_recovery_node"),
    // Detach and attach.
    Change("pcp_detach_node 1", ["up", "down"]),
    Session(0),
    Same("pcp_node_info"),
    Same("pcp_node_info -v 1"),
    Same("pcp_detach_node 1"),
    Same("pcp_detach_node -g 1"),
    Same("pcp_promote_node -s 1"),
    // pgpool-II reports success, and the error only in its log.
    Other("pcp_promote_node 1", "invalid promote backend request, node id : 1 status: [3] not valid"),
    Same("pcp_recovery_node -d 0"),
    Change("pcp_attach_node -n 1", ["up", "up"]),
    Session(1),
    Same("pcp_node_info"),
    Change("pcp_detach_node --gracefully --node-id=1", ["up", "down"]),
    Session(0),
    Change("pcp_attach_node -d 1", ["up", "up"]),
    Session(1),
    Same("pcp_reload_config"),
    Same("pcp_reload_config -s c"),
    Same("pcp_reload_config --scope=local -d"),
    Same("pcp_reload_config -s x"),
    // Failed logins.
    Without("pcp_node_count -w -U operator", ""),
    Without("pcp_node_count -w -U operator", "*:*:operator:wrong"),
    Without("pcp_node_count -w -U nobody", "*:*:*:operator_secret"),
    Without("pcp_node_count -w -U operator", "localhost:*:operator:operator_secret"),
    Without("pcp_node_count -w -U operator -h 127.0.0.1", "localhost:*:operator:operator_secret"),
    Without("pcp_node_count -w -U operator -h /nowhere", ""),
    Same("pcp_node_count -p 70"),
    // Shutdown.
    Same("pcp_stop_pgpool -m x"),
    Same("pcp_stop_pgpool -s x"),
    Same("pcp_stop_pgpool --mode=fast --scope=local -d"),
];

struct Side {
    balancer: Balancer,
    database: String,
    /// True for pgpool-II, which restarts its PCP process a while after each change.
    is_theirs: bool,
}

impl Side {
    fn start(cluster: &Cluster, program: Program, database: &str) -> Side {
        Side::before(cluster, program, database, |conf| conf.set("backend_application_name1", "'node1'"))
    }

    /// Starts a program with the first two nodes of a cluster.
    fn before(
        cluster: &Cluster,
        program: Program,
        database: &str,
        change: impl FnOnce(Conf) -> Conf,
    ) -> Side {
        let is_theirs = matches!(program, Program::Pgpool(_));
        let nodes: Vec<_> = cluster.nodes.iter().take(2).collect();
        let mut conf = change(Conf::drop_in_with(&nodes))
            .set("backend_weight0", "0")
            .set("backend_weight1", "1")
            .set("num_init_children", "1")
            .set("max_pool", "2")
            .set("child_life_time", "0")
            .set("search_primary_node_timeout", "5")
            // Without these parameters pgpool-II does not query the state of the nodes.
            .set("health_check_user", "'postgres'")
            .set("health_check_period", "3600");
        if !is_theirs {
            conf = conf.set("pcp_node_info_format", "4.3");
        }
        let balancer = Balancer::start_program(program, conf, &[pcp::CONF]);
        balancer.wait_roles();
        Side { balancer, database: database.to_owned(), is_theirs }
    }

    fn run(&self, line: &str, password: &str) -> String {
        self.run_normalized(&mut tool_with_password(&self.balancer, line, password), line)
    }

    /// Runs a tool and normalises its output.
    fn run_normalized(&self, command: &mut Command, line: &str) -> String {
        let ran = run(command);
        let output = format!("{}--- errors\n{}--- success: {}", ran.out, ran.err, ran.ok);
        let port = self.balancer.pcp_port().to_string();
        let output = output.replace(&format!(".{port}"), ".PORT");
        let output = VARYING
            .iter()
            .fold(output, |output, (pattern, by)| pattern.replace_all(&output, *by).into_owned());
        // Replace process IDs only where they may occur: ports in the output must be equal.
        let has_pids = line.starts_with("pcp_proc") || output.contains("from pid [");
        if has_pids { PID.replace_all(&output, "PID").into_owned() } else { output }
    }

    fn tool(&self, line: &str) -> String {
        self.run(&format!("{line} -w -U {}", pcp::USER), &format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD))
    }

    /// Number of starts of the PCP process.
    fn pcp_process_starts(&self) -> usize {
        self.balancer.log().matches("PCP process: ").count()
    }

    fn change(&self, line: &str, statuses: [&str; 2]) -> String {
        let output = self.failover(line);
        for (id, wanted) in statuses.into_iter().enumerate() {
            let numbers = if wanted == "up" { ["1", "2"] } else { ["3", "3"] };
            wait::until_true(&format!("node {id} to be {wanted} after {line}"), || {
                numbers.contains(&pcp::node(&self.balancer, id)[2].as_str())
            });
        }
        output
    }

    /// Runs a tool that causes a failover. pgpool-II then restarts its PCP process, and drops the tools that it serves.
    fn failover(&self, line: &str) -> String {
        let before = self.pcp_process_starts();
        let output = self.tool(line);
        if self.is_theirs {
            self.restarts(before);
        }
        output
    }

    /// Waits until pgpool-II has restarted its PCP process.
    fn restarts(&self, before: usize) {
        wait::until_true("pgpool-II to restart its PCP process", || self.pcp_process_starts() > before);
    }

    fn session(&self, reader: usize) {
        let mut client = Client::connect(&self.balancer.target(&self.database));
        client.query("INSERT INTO t VALUES (1)").succeeded();
        let port = client.query_value("SELECT inet_server_port()");
        assert_eq!(pcp::node(&self.balancer, reader)[1], port);
        client.terminate();
    }
}

/// Returns the output of both programs. For `pcp_node_info` it waits until the output is equal: each program
/// detects a change at a different time, and pgpool-II clears the state of a standby while it queries it.
fn wait_until_equal(line: &str, say: impl Fn() -> [String; 2]) -> [String; 2] {
    let end = Instant::now() + SOON;
    let mut output = say();
    // A worker ends its session some time after the client has left.
    let may_change = line.starts_with("pcp_node_info") || line.starts_with("pcp_proc_info");
    while output[0] != output[1] && may_change && Instant::now() < end {
        output = say();
    }
    output
}

/// Runs a step; returns a description if its result is wrong.
fn compare(step: &Step, [theirs, ours]: [&Side; 2]) -> Option<String> {
    let both = |line: &str| [theirs, ours].map(|side| side.tool(line));
    let (line, [their, our], good) = match step {
        Session(reader) => {
            [theirs, ours].into_iter().for_each(|side| side.session(*reader));
            return None;
        }
        Same(line) => {
            let output = wait_until_equal(line, || both(line));
            let same = output[0] == output[1];
            (line, output, same)
        }
        Other(line, text) => {
            let output = both(line);
            let good = output[0] != output[1] && output[1].contains(text);
            (line, output, good)
        }
        Refused(line, text) => {
            let before = theirs.pcp_process_starts();
            let output = both(line);
            theirs.restarts(before);
            let good = output[0].contains("Command Successful") && output[1].contains(text);
            (line, output, good)
        }
        Change(line, statuses) => {
            let output = [theirs, ours].map(|side| side.change(line, *statuses));
            let good = output[0] == output[1] && output[1].contains("Command Successful");
            (line, output, good)
        }
        Without(line, password) => {
            let output = [theirs, ours].map(|side| side.run(line, password));
            let same = output[0] == output[1];
            (line, output, same)
        }
    };
    (!good).then(|| format!("{line}\n--- theirs\n{their}\n--- ours\n{our}"))
}

#[test]
fn pcp_tools_print_the_same_for_both_programs() {
    // Not the shared cluster, since replication delays are compared.
    let cluster = Cluster::private();
    let database = cluster.database("pcp");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let theirs = Side::start(&cluster, Program::Pgpool(PathBuf::from(PGPOOL)), &database);
    let mut ours = Side::start(&cluster, Program::under_test(), &database);
    let wrong: Vec<String> = STEPS.iter().filter_map(|step| compare(step, [&theirs, &ours])).collect();
    assert!(wrong.is_empty(), "{} differences:\n{}", wrong.len(), wrong.join("\n\n"));
    assert!(ours.balancer.exit().success());
}

/// A program with a cluster of its own; one of its nodes is killed, recovered and promoted.
struct RecoveryFixture {
    cluster: Cluster,
    side: Side,
    _scripts: tempfile::TempDir,
}

impl RecoveryFixture {
    fn open(program: Program) -> RecoveryFixture {
        let cluster = Cluster::private();
        cluster.prepare_recovery();
        // pgpool-II calls the recovery functions in template1.
        recovery::install_functions(&cluster.target(0, "template1"));
        let scripts = process::server_dir("scripts");
        let pg_ctl = cluster.nodes[0].bin.join("pg_ctl");
        process::write(
            &scripts.path().join("failover"),
            format!("{} -D $1 -w -s promote\n", pg_ctl.display()),
        );
        let promote = format!("'sh {} %R'", scripts.path().join("failover").display());
        let side = Side::before(&cluster, program, "postgres", |conf| {
            let conf = conf
                .set("backend_application_name1", "'server1'")
                .set("recovery_user", "'postgres'")
                .set("recovery_1st_stage_command", "'recovery_1st_stage'")
                .set("failover_command", &promote);
            cluster.nodes.iter().take(2).fold(conf, |conf, node| {
                let data = format!("'{}'", node.data().display());
                conf.set(&format!("backend_data_directory{}", node.id), &data)
            })
        });
        RecoveryFixture { cluster, side, _scripts: scripts }
    }

    /// Waits until node 1 has this state and no replication delay; returns `pcp_node_info` without ports.
    fn nodes(&self, [role, own, state]: [&str; 3]) -> String {
        // pgpool-II clears the replication state at the beginning of each check.
        let has_node = |line: &str| line.contains(&format!(" {role} {own} 0 {state} "));
        let output = wait::until("the state of node 1", wait::LIMIT, || {
            Some(self.side.tool("pcp_node_info")).filter(|all| all.lines().skip(1).any(has_node))
        });
        let ports = self.cluster.nodes.iter().map(|node| (node.port.to_string(), format!("PORT{}", node.id)));
        ports.fold(output, |said, (port, name)| said.replace(&port, &name))
    }
}

#[test]
fn recovery_and_switchover_output_equals_that_of_pgpool() {
    let programs = [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()];
    let mut output: Vec<[String; 5]> = Vec::new();
    for hospital in programs.map(RecoveryFixture::open) {
        let (side, node) = (&hospital.side, &hospital.cluster.nodes[1]);
        side.change("pcp_detach_node 1", ["up", "down"]);
        node.kill();
        let refused = side.tool("pcp_recovery_node 0");
        std::fs::remove_dir_all(node.data()).unwrap();
        let recovered = side.change("pcp_recovery_node 1", ["up", "up"]);
        assert_eq!(hospital.cluster.on_node(1, "postgres", "SELECT pg_is_in_recovery()"), "t");
        let before = hospital.nodes(["standby", "standby", "streaming"]);
        let again = side.tool("pcp_recovery_node 1");
        // Only pgbalancer makes the old primary a standby.
        side.failover("pcp_promote_node --switchover 1");
        let after = hospital.nodes(["primary", "primary", "none"]);
        let after = after.lines().last().unwrap_or_default().to_owned();
        assert_eq!(hospital.cluster.on_node(1, "postgres", "SELECT pg_is_in_recovery()"), "f");
        output.push([refused, recovered, before, again, after]);
    }
    let [theirs, ours] = output.try_into().unwrap();
    for (their, our) in theirs.into_iter().zip(ours) {
        assert_eq!(our, their);
    }
}

/// Command lines where the output of pgbalancer's tools differs from that of pgpool-II's, with the reason.
const OWN: &[(&str, &str)] = &[
    ("pcp_node_info --version", "another version"),
    ("pcp_promote_node 0", FAILED_PROMOTION),
    ("pcp_promote_node 9", FAILED_PROMOTION),
    ("pcp_promote_node -s", FAILED_PROMOTION),
    ("pcp_promote_node -g", FAILED_PROMOTION),
    ("pcp_promote_node --gracefully", FAILED_PROMOTION),
];

const FAILED_PROMOTION: &str = "exit status 1 if the node is not promoted";

/// Command lines that only fail while node 1 is down.
const CHANGING: &[&str] = &["pcp_detach_node 1", "pcp_detach_node -g 1", "pcp_promote_node -s 1"];

/// Tools with columns that version 4.3 lacks; pgbalancer sends and shows them.
const LATER: &[&str] = &["pcp_proc_info"];

/// A typed password is not echoed, and takes precedence over the password file even if it is wrong.
#[test]
fn pcp_password_can_be_typed_at_a_terminal() {
    let own = pcp::own_tools();
    let balancer = Balancer::start_with(Conf::drop_in(shared()), &[pcp::CONF]);
    let right = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
    for (option, typed, file, told) in [
        ("-W", pcp::PASSWORD, "", true),
        ("--password", pcp::PASSWORD, "", true),
        ("", pcp::PASSWORD, "", true),
        ("-W", "wrong", "", false),
        ("-W", "wrong", right.as_str(), false),
        ("-w", "nothing asks", right.as_str(), true),
    ] {
        let line = format!("pcp_node_count {option} -U {}", pcp::USER);
        let output = [Path::new("/usr/sbin"), own.as_path()].map(|tools| {
            let tool = pcp::tool_from(tools, &balancer, &line, file);
            run(&mut tools::at_terminal(typed, &tool))
        });
        assert_eq!(output[0].out, output[1].out, "{line} {typed}");
        let asks = option != "-w";
        for ran in output {
            assert_eq!(ran.ok, told, "{line} {typed}: {}", ran.out);
            assert_eq!(ran.out.starts_with("Password: \n"), asks, "{line} {typed}: {}", ran.out);
            assert!(!ran.out.contains(typed), "{}", ran.out);
            assert_eq!(ran.out.ends_with("3\n"), told, "{line} {typed}: {}", ran.out);
        }
    }
}

/// Output that needs no server, and errors for unknown options.
#[test]
fn own_pcp_tools_print_the_same_help_and_option_errors() {
    let own = pcp::own_tools();
    let mut tools = 0;
    let names = std::fs::read_dir("/usr/sbin").unwrap().map(|entry| entry.unwrap().file_name());
    for name in names.filter(|name| name.to_string_lossy().starts_with("pcp_")) {
        for option in ["--help", "-?", "--version", "-V", "--nonsense", "-Z", "-h", "-m"] {
            let output = [Path::new("/usr/sbin"), own.as_path()].map(|tools| {
                let ran = run(Command::new(tools.join(&name)).arg(option));
                let output = format!("{}--- errors\n{}--- success: {}", ran.out, ran.err, ran.ok);
                output.replace(&format!("{}/", tools.display()), "")
            });
            // Only the version number differs.
            if matches!(option, "--version" | "-V") && output[0].ends_with("true") {
                let head = |output: &str| output.split('(').next().unwrap().to_owned();
                assert_eq!(head(&output[0]), head(&output[1]), "{name:?} {option}");
                assert!(output[1].ends_with("--- success: true"), "{}", output[1]);
            } else {
                assert_eq!(output[0], output[1], "{name:?} {option}");
            }
        }
        tools += 1;
    }
    assert_eq!(tools, 13);
}

/// Each shutdown mode stops both programs.
#[test]
fn pcp_stop_pgpool_prints_the_same_in_all_modes() {
    let own = pcp::own_tools();
    let password = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
    for (number, mode) in ["", "-m s", "-m f", "-m i", "--mode=smart", "-v -m fast", "-s l --mode=immediate"]
        .into_iter()
        .enumerate()
    {
        let line = format!("pcp_stop_pgpool {mode} -w -U {}", pcp::USER);
        let tools = if number % 2 == 0 { Path::new("/usr/sbin") } else { own.as_path() };
        let programs = [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()];
        let output = programs.map(|program| {
            let is_pgpool = matches!(program, Program::Pgpool(_));
            let mut side = Side::start(shared(), program, "postgres");
            side.balancer.wait_idle();
            let output =
                side.run_normalized(&mut pcp::tool_from(tools, &side.balancer, &line, &password), &line);
            // The shutdown of pgpool-II 4.3 has hung here. Only its output is compared.
            if !is_pgpool {
                assert!(side.balancer.exit().success(), "{mode}");
            }
            output.replace(&format!("{}/", tools.display()), "")
        });
        assert_eq!(output[0], output[1], "{mode}");
        assert!(output[1].contains("Command Successful"), "{mode}: {}", output[1]);
    }
}

/// Information about one worker process that has served a session.
#[test]
fn pcp_proc_info_of_a_process_equals_that_of_pgpool() {
    let cluster = shared();
    let database = cluster.database("pcp_process");
    cluster.prepare(&database, "CREATE TABLE t (n int)");
    let sides = [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()]
        .map(|program| Side::start(cluster, program, &database));
    for side in &sides {
        side.session(1);
    }
    for options in ["-P PID", "PID", "--process-id=PID -v", "PID -a"] {
        let output = wait_until_equal("pcp_proc_info", || {
            sides.each_ref().map(|side| {
                let pids = pcp::debian_tool(&side.balancer, "pcp_proc_count").succeeded().out;
                let pid = pids.split_whitespace().last().unwrap().to_owned();
                let line = format!("pcp_proc_info {}", options.replace("PID", &pid));
                side.tool(&line)
            })
        });
        assert_eq!(output[0], output[1], "{options}");
        assert!(output[1].contains(&database), "{options}: {}", output[1]);
    }
}

/// Without `-w` and a terminal, the password is read from standard input, else from a file with safe mode.
#[test]
fn own_pcp_tools_find_the_password_in_same_places() {
    let side = Side::start(shared(), Program::under_test(), "postgres");
    let own = pcp::own_tools();
    let right = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
    let typed = side.balancer.dir.path().join("typed");
    for (answer, in_file, mode, served) in [
        (format!("{}\n", pcp::PASSWORD), "", 0o600, true),
        (pcp::PASSWORD.to_owned(), "*:*:*:wrong", 0o600, true),
        ("wrong\n".to_owned(), &right, 0o600, false),
        ("\n".to_owned(), &right, 0o600, true),
        (String::new(), &right, 0o400, true),
        (String::new(), &right, 0o640, false),
        (String::new(), "*:*:other:x", 0o600, false),
    ] {
        std::fs::write(&typed, &answer).unwrap();
        let output = [Path::new("/usr/sbin"), own.as_path()].map(|tools| {
            let line = format!("pcp_node_count -U {} -v", pcp::USER);
            let tool = pcp::tool_from(tools, &side.balancer, &line, in_file);
            let file = tool.get_envs().find_map(|(name, value)| (name == "PCPPASSFILE").then_some(value?));
            let file = PathBuf::from(file.unwrap());
            std::fs::write(&file, in_file).unwrap();
            std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap();
            let mut alone = Command::new("setsid");
            alone.arg("--wait").arg(tool.get_program()).args(tool.get_args()).env("PCPPASSFILE", &file);
            let ran = run(alone.stdin(std::fs::File::open(&typed).unwrap()));
            std::fs::remove_file(&file).unwrap();
            // With unsafe permissions pgpool-II's tools print the warning only with -d.
            let err: String =
                ran.err.split_inclusive('\n').filter(|line| !line.starts_with("WARNING: ")).collect();
            assert_eq!(err != ran.err, mode == 0o640 && tools == own.as_path(), "{}", ran.err);
            (ran.ok, ran.out, err)
        });
        assert_eq!((output[0].0, output[0].1.ends_with(" 2\n")), (served, served), "{output:?}");
        assert_eq!(output[0], output[1], "{answer:?} {in_file:?} {mode:o}");
    }
}

/// Watchdog members of a pgpool-II.
#[test]
fn own_pcp_watchdog_info_prints_the_same() {
    let member = |conf: Conf, id: usize| {
        let port = || ports::free().to_string();
        conf.set(&format!("hostname{id}"), "'localhost'")
            .set(&format!("wd_port{id}"), &port())
            .set(&format!("pgpool_port{id}"), &port())
            .set(&format!("heartbeat_hostname{id}"), "'localhost'")
            .set(&format!("heartbeat_port{id}"), &port())
            .set(&format!("heartbeat_device{id}"), "''")
    };
    let conf =
        Conf::drop_in(shared()).set("use_watchdog", "on").set("enable_consensus_with_half_votes", "on");
    let conf = member(member(conf, 0), 1);
    let files = [pcp::CONF, ("pgpool_node_id", "0\n")];
    let balancer = Balancer::start_program(Program::Pgpool(PathBuf::from(PGPOOL)), conf, &files);
    let own = pcp::own_tools();
    let output = |tools: &Path, line: &str| {
        let line = format!("pcp_watchdog_info {line} -w -U {}", pcp::USER);
        let password = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
        let ran = run(&mut pcp::tool_from(tools, &balancer, &line, &password));
        (ran.ok, ran.out, ran.err)
    };
    let debians = Path::new("/usr/sbin");
    wait::until_true("a leader", || output(debians, "").1.contains(" LEADER "));
    for line in ["", "-v", "0", "-v 1", "-n 3", "-d", "-n -1", "--watchdog-id=0 --verbose"] {
        // The state still changes after the election.
        wait::until_equal(None, || {
            Some([output(debians, line), output(own.as_path(), line)]).filter(|[their, our]| their != our)
        });
    }
}

/// Compares all parameters with `SHOW POOL_STATUS`, which `parameters` compares with pgpool-II.
#[test]
fn pcp_pool_status_equals_show_pool_status() {
    let ours = Side::start(shared(), Program::under_test(), "postgres");
    let mut client = Client::connect(&ours.balancer.target("postgres"));
    let shown = client.query("SHOW POOL_STATUS").succeeded();
    let plain = pcp::debian_tool(&ours.balancer, "pcp_pool_status");
    let verbose = pcp::debian_tool(&ours.balancer, "pcp_pool_status -v");
    let (mut expected, mut expected_verbose) = (String::new(), String::new());
    for (number, row) in shown.rows().into_iter().enumerate() {
        let row: Vec<String> = row.into_iter().map(Option::unwrap_or_default).collect();
        let [item, value, description] = row.try_into().unwrap();
        // The tool shows at most 80 bytes.
        let description: String = description.chars().take(80).collect();
        expected += &format!("name : {item}\nvalue: {value}\ndesc : {description}\n\n");
        expected_verbose +=
            &format!("Name [{number:3}]:\t{item}\nValue:      \t{value}\nDescription:\t{description}\n\n");
    }
    assert!(expected.lines().count() > 600);
    // Other tests change the delay at any time.
    let delay = Regex::new(r"(standby_delay\d+\n[Vv]alue:[ \t]+)\d*").unwrap();
    for (found, expected) in [(plain, expected), (verbose, expected_verbose)] {
        let [found, expected] =
            [found.succeeded().out, expected].map(|text| delay.replace_all(&text, "${1}N").into_owned());
        let other = found.lines().zip(expected.lines()).find(|(found, expected)| found != expected);
        assert_eq!(other, None);
        assert_eq!(found.len(), expected.len());
    }
}

/// With the wrong layout, tools of pgpool-II 4.3 confuse columns, as they do with a newer pgpool-II.
#[test]
fn pcp_node_info_format_selects_the_column_layout() {
    let mut side = Side::start(shared(), Program::under_test(), "postgres");
    // Replication delay, and two columns of pg_stat_replication.
    let columns = |side: &Side| {
        let line = pcp::debian_tool(&side.balancer, "pcp_node_info 1").succeeded().out;
        line.split_whitespace().collect::<Vec<_>>()[8..11].join(" ")
    };
    wait::until_true("the older layout", || columns(&side).ends_with(" streaming async"));
    side.balancer.rewrite(|conf| conf.set("pcp_node_info_format", "4.4"));
    side.balancer.reload();
    wait::until_true("the newer layout", || {
        let columns = columns(&side);
        columns.starts_with("0 ") && columns.ends_with(" streaming")
    });
}

mod long {
    use super::*;

    /// Compares the `pcp_*` tools of pgbalancer and pgpool-II, with either server.
    #[test]
    fn own_pcp_tools_print_the_same_for_both_programs() {
        // Not the shared cluster, since replication delays are compared.
        let cluster = Cluster::private();
        let database = cluster.database("pcp");
        cluster.prepare(&database, "CREATE TABLE t (n int)");
        let own = pcp::own_tools();
        let mut wrong = Vec::new();
        for program in [Program::Pgpool(PathBuf::from(PGPOOL)), Program::under_test()] {
            let side = Side::start(&cluster, program, &database);
            side.session(1);
            wait::until_equal(["0", "streaming"].map(str::to_owned), || {
                let node = pcp::node(&side.balancer, 1);
                [8, 9].map(|column| node[column].clone())
            });
            let output = |tools: &Path, line: &str, password: &str| {
                let output =
                    side.run_normalized(&mut pcp::tool_from(tools, &side.balancer, line, password), line);
                output.replace(&format!("{}/", tools.display()), "")
            };
            for step in STEPS {
                let (line, password) = match step {
                    Same(line) if !CHANGING.contains(line) && !line.starts_with("pcp_stop_pgpool --mode") => {
                        (
                            format!("{line} -w -U {}", pcp::USER),
                            format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD),
                        )
                    }
                    Without(line, password) => ((*line).to_owned(), (*password).to_owned()),
                    _ => continue,
                };
                if !side.is_theirs && LATER.iter().any(|tool| line.starts_with(tool)) {
                    continue;
                }
                let [their, our] = wait_until_equal(&line, || {
                    [Path::new("/usr/sbin"), own.as_path()].map(|tools| output(tools, &line, &password))
                });
                let is_known = OWN.iter().any(|(known, _)| line.starts_with(known));
                if (their == our) == is_known {
                    wrong.push(format!("{line}\n--- tool of pgpool-II\n{their}\n--- own tool\n{our}"));
                }
            }
            // Commands with an effect, only by pgbalancer's tools.
            let tool = |line: &str| {
                let line = format!("{line} -w -U {}", pcp::USER);
                output(own.as_path(), &line, &format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD))
            };
            for (line, status) in [
                ("pcp_detach_node -g 1", "3"),
                ("pcp_attach_node --node=1", "up"),
                ("pcp_reload_config -s c", "up"),
            ] {
                let before = side.pcp_process_starts();
                let name = line.split(' ').next().unwrap();
                let output = tool(line);
                assert_eq!(output, format!("{name} -- Command Successful\n--- errors\n--- success: true"));
                if side.is_theirs && name != "pcp_reload_config" {
                    side.restarts(before);
                }
                let wanted: &[&str] = if status == "up" { &["1", "2"] } else { &["3"] };
                wait::until_true("the node to change", || {
                    wanted.contains(&pcp::node(&side.balancer, 1)[2].as_str())
                });
            }
            let mut side = side;
            side.balancer.wait_idle();
            let stop = format!("pcp_stop_pgpool -m f -w -U {}", pcp::USER);
            let password = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
            let ran = run(&mut pcp::tool_from(own.as_path(), &side.balancer, &stop, &password));
            assert_eq!(ran.succeeded().out, "pcp_stop_pgpool -- Command Successful\n");
            assert!(side.balancer.exit().success());
        }
        assert!(wrong.is_empty(), "{} differences:\n{}", wrong.len(), wrong.join("\n\n"));
    }
}
