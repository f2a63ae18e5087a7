//! Information about a watchdog cluster of pgbalancer and pgpool-II, shown by the tools of both programs.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use nix::sys::signal::Signal;
use regex::Regex;

use crate::harness::balancer::Conf;
use crate::harness::members::{leader, members};
use crate::harness::tools::{CommandOutput, run};
use crate::harness::{Balancer, pcp, process, shared, wait};

const DEBIAN_TOOLS: &str = "/usr/sbin";

/// Starts two pgbalancers, the first of which is the leader, and then a pgpool-II.
fn mixed(conf: &Conf) -> Vec<Balancer> {
    let mut all = members(conf, 3, &[2]);
    all.iter().for_each(|member| process::write(&member.dir.path().join(pcp::CONF.0), pcp::CONF.1));
    // A leader stays leader, so start the first member alone.
    all[0].start_prepared();
    all[0].wait_log("I am the cluster leader node");
    all[1..].iter_mut().for_each(Balancer::start_prepared);
    assert_eq!(leader(&all), 0);
    all
}

/// Runs `pcp_watchdog_info`; sorts its parts, since each member lists itself first.
fn info(tools: &Path, member: &Balancer, line: &str) -> (bool, Vec<String>, String) {
    let line = format!("pcp_watchdog_info {line} -w -U {}", pcp::USER);
    let password = format!("*:*:{}:{}", pcp::USER, pcp::PASSWORD);
    let CommandOutput { ok, out, err } = run(&mut pcp::tool_from(tools, member, &line, &password));
    // pgbalancer sends one more field, which tools before pgpool-II 4.8 ignore.
    let out = Regex::new(r#"tos="w", len=\d+"#).unwrap().replace_all(&out, r#"tos="w""#).into_owned();
    let blocks = if out.contains("Cluster Information") { "\n\n" } else { "\n" };
    let mut parts: Vec<String> =
        out.replace("Watchdog Node Information \n", "").split(blocks).map(str::to_owned).collect();
    parts.sort_unstable();
    (ok, parts, err.replace(&format!("{}/", tools.display()), ""))
}

/// Waits until both results are equal: members receive a change at different times.
#[track_caller]
fn wait_until_equal<T: PartialEq + std::fmt::Debug>(line: &str, say: impl Fn() -> [T; 2]) {
    let end = Instant::now() + wait::LIMIT;
    while let [theirs, ours] = say()
        && theirs != ours
    {
        assert!(Instant::now() < end, "{line}\n--- theirs\n{theirs:#?}\n--- ours\n{ours:#?}");
    }
}

const LINES: [&str; 11] =
    ["", "-v", "0", "1", "-n 2", "--watchdog-id=1 --verbose", "7", "-v -n 7", "-d", "-d 0", "-n -1"];

#[test]
fn watchdog_info_of_pgbalancer_and_pgpool_is_equal() {
    // The member compared with pgpool-II is the leader after the first one has left.
    let mut all = mixed(&Conf::drop_in(shared()));
    let (own, debians) = (pcp::own_tools(), Path::new(DEBIAN_TOOLS));
    for line in LINES {
        wait_until_equal(line, || [&all[2], &all[1]].map(|member| info(debians, member, line)));
        wait_until_equal(line, || [debians, own.as_path()].map(|tools| info(tools, &all[2], line)));
    }
    // Like pgpool-II, pgbalancer rejects an ID that is not a number.
    wait_until_equal("-n x", || [&all[2], &all[1]].map(|member| info(debians, member, "-n x")));
    let all_of = |member: &Balancer| info(debians, member, "-v");
    assert_eq!(all_of(&all[1]).1.len(), 5, "{:?}", all_of(&all[1]));
    // Each member lists itself first.
    let first = |member: &Balancer| {
        let out = pcp::debian_tool(member, "pcp_watchdog_info").succeeded().out;
        out.lines().nth(2).unwrap_or_default().contains(&member.port.to_string())
    };
    assert!(first(&all[1]) && first(&all[2]));

    all[0].signal(Signal::SIGINT);
    all[0].exit();
    let left = &all[1..];
    leader(left);
    let is_known = |member: &Balancer| all_of(member).1.iter().any(|part| part.contains(": SHUTDOWN"));
    wait::until_true("all members to see the shutdown", || left.iter().all(is_known));
    // Only the leader holds the virtual IP.
    let escalation = Regex::new("(Local node escalation +: )(YES|NO)").unwrap();
    wait_until_equal("-v", || {
        [&left[1], &left[0]].map(|member| {
            let parts = all_of(member).1;
            parts.iter().map(|part| escalation.replace(part, "$1").into_owned()).collect::<Vec<_>>()
        })
    });
}

/// Command lines of `wd_cli` with equal results on all members.
const SAME: [&str; 25] = [
    "-f CONF -i",
    "-f CONF -i -a",
    "-f CONF --info --all --verbose",
    "-f CONF -i -n 1",
    "-f CONF -i --node-id=2 -v",
    "-f CONF -i -P PORT -H localhost",
    "-f CONF -i -n 7",
    "-f CONF -i -N nobody -H x",
    "-f CONF -i -P 70000",
    "-f CONF -i -n x",
    "-f CONF -i -P 1x",
    "-f CONF -i -p x",
    "-f CONF -i -k secret word",
    "-f CONF -I NO -n 1",
    "-f CONF -I DEAD -a",
    "-f CONF -i -I DEAD",
    "-f CONF -I DEAD -n 9",
    "-f /nowhere/pgpool.conf -i",
    "-f CONF",
    "-d",
    "-n",
    "-Z",
    "--nosuch",
    "--in",
    "",
];

/// Runs `wd_cli` of pgbalancer or pgpool-II.
fn wd_cli(is_own: bool, member: &Balancer, line: &str) -> (Option<i32>, String, String) {
    let debians = format!("{DEBIAN_TOOLS}/wd_cli");
    let mut command = Command::new(if is_own { env!("CARGO_BIN_EXE_pgbalancer") } else { &debians });
    let port = wd_port(member, 1).to_string();
    let line = line.replace("CONF", member.conf_path().to_str().unwrap()).replace("PORT", &port);
    let output = command.arg0("wd_cli").args(line.split_whitespace()).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pid = Regex::new(r"pid \d+").unwrap();
    let err = pid.replace_all(&text(&output.stderr), "pid").into_owned();
    (output.status.code(), text(&output.stdout), err)
}

fn wd_port(member: &Balancer, id: usize) -> u16 {
    let text = std::fs::read_to_string(member.conf_path()).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(&format!("wd_port{id} = ")));
    value.unwrap().parse().unwrap()
}

#[test]
fn wd_cli_equals_that_of_pgpool() {
    let conf =
        Conf::drop_in(shared()).set("wd_lifecheck_method", "'external'").set("wd_ipc_socket_dir", "'/tmp'");
    let all = mixed(&conf);
    for asked in [&all[1], &all[2]] {
        for line in SAME {
            wait_until_equal(line, || [false, true].map(|is_own| wd_cli(is_own, asked, line)));
        }
        let found = wd_cli(true, asked, "-f CONF -i -a");
        assert_eq!((found.0, found.1.matches(" 0 \"").count()), (Some(0), 3), "{found:?}");
        // Also works without a configuration file; that of pgpool-II fails then.
        let own = all.iter().position(|member| member.port == asked.port).unwrap();
        let line = format!("-s /tmp -p {} -i -a -k", wd_port(asked, own));
        assert_eq!(wd_cli(true, asked, &format!("{line} secret")), found);
        let refused = wd_cli(true, asked, &format!("{line} wrong"));
        assert_eq!((refused.0, refused.1.as_str()), (Some(255), ""));
        assert!(refused.2.contains("authentication failed"), "{refused:?}");
        // That of pgpool-II would report member 0 as dead.
        assert_eq!(wd_cli(true, asked, "-f CONF -I DEAD").0, Some(1));
        assert_eq!(wd_cli(true, asked, "-f CONF -I DEAD -H localhost").0, Some(1), "three members match");
    }
    // A member reported as dead is lost for the member that got the report, until it is reported as alive.
    // pgpool-II ends this state by itself as soon as the member reconnects.
    let state = |asked: &Balancer| {
        let told = wd_cli(true, asked, "-f CONF -i -n 1 -v").1;
        let state = told.lines().find_map(|line| line.strip_prefix("Node Status:"));
        state.unwrap_or_default().trim().to_owned()
    };
    for (asked, is_own) in [(&all[0], false), (&all[0], true), (&all[2], false), (&all[2], true)] {
        let told = |status: &str| {
            let (code, out, err) = wd_cli(is_own, asked, &format!("-f CONF -I {status} -n 1 -m unplugged"));
            assert_eq!((code, out.as_str()), (Some(0), ""), "{err}");
            err.replace('\n', "")
        };
        let expected = |status: &str| {
            format!(
                "INFO: informing the node status change to watchdogINFO: node id :1 status = \"NODE {}\" \
                 message:\"unplugged\"INFO: informed watchdog about node id 1 is {status}",
                status.to_uppercase()
            )
        };
        let mut position = asked.log().len();
        assert_eq!(told("DEAD"), expected("dead"));
        asked.wait_log_after(&mut position, "unplugged");
        if asked.port == all[0].port {
            wait::until_equal("LOST".to_owned(), || state(asked));
        }
        assert_eq!(told("ALIVE"), expected("alive"));
        // pgpool-II sometimes shows another state for more than a minute.
        if asked.port == all[0].port {
            wait::until("the member to be back", wait::LIMIT * 2, || {
                (state(asked) == "STANDBY").then_some(())
            });
        }
    }
}

/// The leader compares the settings of joining members with its own, and warns about differences.
#[test]
fn leader_warns_about_different_settings_of_members() {
    let mut all = members(&Conf::drop_in(shared()), 3, &[0]);
    all[1].rewrite(|conf| conf.set("max_pool", "9").set("wd_priority", "5"));
    all[0].start_prepared();
    all[0].wait_log("I am the cluster leader node");
    all[1..].iter_mut().for_each(Balancer::start_prepared);
    assert_eq!(leader(&all), 0);
    let warned = |port: u16| {
        let line = Regex::new(&format!("WARNING:  (.*) on node \"localhost:{port} ")).unwrap();
        line.captures_iter(&all[0].log()).map(|found| found[1].to_owned()).collect::<Vec<_>>()
    };
    wait::until_equal(vec!["configurations value for \"max_pool\"".to_owned()], || warned(all[1].port));
    // The leader logs the vote timeout after it has compared the settings of both members.
    wait::until_true("both comparisons", || all[0].log().matches("failover command timeout").count() >= 3);
    assert_eq!(warned(all[2].port), Vec::<String>::new());

    all[0].wait_idle();
    all[0].signal(Signal::SIGINT);
    all[0].exit();
    assert_eq!(leader(&all[1..]), 0);
    let difference = |id: usize| format!("settings of member {id} differ: max_pool is 4 there and 9 here\n");
    wait::until_true("a warning", || all[1].log_contains(&difference(2)));
    all[0].start_prepared();
    wait::until_true("a warning about pgpool-II", || all[1].log_contains(&difference(0)));
}
