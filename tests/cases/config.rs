//! The configuration file: accepted syntax and values, and reported errors.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, process, shared, tools};

/// `pgbalancer -f FILE -t` on this text, which gets a server if it has none.
fn check(text: &str) -> (Output, PathBuf) {
    let server = if text.contains("backend_hostname") { "" } else { "\nbackend_hostname0 = '127.0.0.1'\n" };
    check_exactly(&format!("{text}{server}"))
}

fn check_exactly(text: &str) -> (Output, PathBuf) {
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("only pgbalancer has this -t") };
    let dir = process::server_dir("config");
    let path = dir.path().join("pgbalancer.conf");
    process::write(&path, text);
    let program = process::accessible_copy(&program, dir.path());
    let output = process::as_server_user(&program).arg("-f").arg(&path).arg("-t").output().unwrap();
    (output, path)
}

fn printed(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// The sample file of the original project description, unchanged.
#[test]
fn sample_of_the_description_is_accepted() {
    let (output, _) = check(include_str!("../data/seed.conf"));
    assert!(output.status.success(), "{}", printed(&output));
}

#[test]
fn all_errors_are_reported_with_file_and_line() {
    let text = "port = 5432\nnum_init_children = 'many'\n\nmax_pool = -1\nload_balance_mode = perhaps\n\
        disable_load_balance_on_write = 'never'\nchild_life_time = 5parsec\n";
    let (output, path) = check(text);
    assert_eq!(output.status.code(), Some(3));
    let message = printed(&output);
    let mistakes = [
        (2, "num_init_children"),
        (4, "max_pool"),
        (5, "load_balance_mode"),
        (6, "disable_load_balance_on_write"),
        (7, "child_life_time"),
    ];
    for (line, name) in mistakes {
        let place = format!("{}:{line}:", path.display());
        let told = message.lines().any(|text| text.contains(&place) && text.contains(name));
        assert!(told, "no line with {place} and {name} in\n{message}");
    }
}

#[test]
fn check_refuses_a_mistyped_off() {
    for text in ["log_statement = none\nprofile = recommended", "memory_cache_enabled = off;"] {
        let (output, path) = check(text);
        let is_named = printed(&output).contains(&format!("{}:1: ", path.display()));
        assert!(is_named && output.status.code() == Some(3), "{text}: {}", printed(&output));
    }
}

#[test]
fn check_names_each_line_with_a_doubled_quote() {
    let (output, path) = check(
        "wd_authkey = 'hid''den'\nprofile = recommended\nreset_query_list = 'SET a.b = ''c'''\nenable_pool_hba = off",
    );
    let message = printed(&output);
    let is_named = [1, 2, 3].map(|line| message.contains(&format!("note: {}:{line}: ", path.display())));
    assert!(
        output.status.success() && is_named == [true, false, true] && !message.contains("hid'"),
        "{message}"
    );
}

#[test]
fn unknown_parameter_warning_suggests_similar_name() {
    let (output, path) = check("port = 5432\nnum_init_childern = 4\n");
    assert!(output.status.success());
    let message = printed(&output);
    let place = format!("{}:2:", path.display());
    assert!(
        message.contains(&place)
            && message.contains("num_init_childern")
            && message.contains("num_init_children"),
        "{message}"
    );
}

#[test]
fn units_quotes_includes_and_duplicates_match_pgpool() {
    let balancer = Balancer::start_with(
        Conf::of(shared())
            .set("child_life_time", "5min")
            .set("authentication_timeout", "'90s'")
            .set("include", "'more.conf'"),
        &[(
            "more.conf",
            "MAX_POOL 9   # without equals sign, in upper case\nlog_statement = 'yes'\nlog_statement = oN\n",
        )],
    );
    let mut client = Client::connect(&balancer.target("postgres"));
    let cases = [
        ("child_life_time", "5min"),
        ("authentication_timeout", "90s"),
        ("max_pool", "9"),
        ("log_statement", "on"),
    ];
    for (name, shown) in cases {
        assert_eq!(client.query_value(&format!("PGPOOL SHOW {name}")), shown, "{name}");
    }
}

#[test]
fn missing_configuration_file_is_reported() {
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("only pgbalancer has this -t") };
    let dir = process::server_dir("config");
    let program = process::accessible_copy(&program, dir.path());
    let path = dir.path().join("nowhere.conf");
    let output = process::as_server_user(&program).arg("-f").arg(&path).arg("-t").output().unwrap();
    assert!(
        !output.status.success() && printed(&output).contains(path.to_str().unwrap()),
        "{}",
        printed(&output)
    );
}

#[test]
fn check_reports_errors_that_would_prevent_start() {
    for (text, part) in [
        ("unix_socket_group = 'nobody_has_it'", "nobody_has_it"),
        ("ssl = on\nssl_cert = '/nowhere'\nssl_key = '/nowhere'", "ssl_cert: could not access /nowhere"),
        ("work_dir = '/nowhere'", "work_dir: could not access /nowhere"),
        ("work_dir = '/etc'", " cannot write to /etc"),
        ("num_init_children = 3000000", "the maximum is 32768"),
    ] {
        let (output, _) = check(text);
        assert!(!output.status.success() && printed(&output).contains(part), "{text}: {}", printed(&output));
    }
    let (output, _) = check_exactly("port = 5432\n");
    assert!(!output.status.success() && printed(&output).contains("no server is configured"));
    let (output, _) = check("child_life_time = 5 min\nssl = on\npool_passwd = 'nowhere'");
    assert!(output.status.success(), "{}", printed(&output));
    assert!(printed(&output).contains("nowhere does not exist"));
    assert!(printed(&output).contains("child_life_time: unexpected text after the value"));
    assert!(printed(&output).contains("only connections to servers are secured"));
    let balancer = Balancer::prepare(Program::under_test(), Conf::of(shared()));
    let output = balancer.command(&["-F", "/nowhere/pcp.conf", "-t"]).output().unwrap();
    let warning = "file /nowhere/pcp.conf does not exist, so no PCP client can log in";
    assert!(output.status.success() && printed(&output).contains(warning), "{}", printed(&output));
    let conf = Conf::of(shared()).set("work_dir", "'nowhere'");
    let output =
        Balancer::prepare(Program::under_test(), conf).command(&["-n", "-t"]).current_dir("/usr").output();
    let missing = "work_dir: could not access /usr/nowhere";
    assert!(printed(output.as_ref().unwrap()).contains(missing), "{output:?}");
}

#[test]
fn check_reports_scripts_that_cannot_run() {
    let (output, _) = check("failover_command = '/nowhere/failover.sh %d'");
    let missing = "failover_command: could not access file /nowhere/failover.sh";
    assert!(!output.status.success() && printed(&output).contains(missing), "{}", printed(&output));
}

/// The shipped sample file, with ports and directories of this test, serves several sessions per worker.
#[test]
fn shipped_sample_file_starts() {
    let sample = include_str!("../../conf-samples/pgbalancer.conf.sample");
    let cluster = shared();
    let database = cluster.database("our_sample");
    let conf = Conf::drop_in(cluster).set("include", "'sample.conf'");
    let balancer =
        Balancer::start_with(conf, &[("sample.conf", sample), ("pool_hba.conf", "host all all all trust\n")]);
    let mut clients: Vec<Client> = (0..6).map(|_| Client::connect(&balancer.target(&database))).collect();
    assert!(clients.iter_mut().all(|client| client.query_value("SELECT 1") == "1"));
    assert_eq!(clients[0].query_value("PGPOOL SHOW sessions_per_child"), "5000");
}

/// This also proves that `scripts/with-processors` has an effect on the program.
#[test]
fn number_of_workers_follows_the_processors() {
    let processors = std::env::var("VISIBLE_PROCESSORS")
        .map_or_else(|_| base::sys::host::processors(), |number| number.parse().unwrap());
    let balancer = Balancer::start(Conf::of(shared()).unset("num_init_children"));
    let workers = Client::connect(&balancer.target("postgres")).query_value("PGPOOL SHOW num_init_children");
    assert_eq!(workers, processors.div_ceil(4).clamp(2, 8).min(processors).to_string());
}

/// `check_temp_table` was a boolean before pgpool-II 4.1.
#[test]
fn check_temp_table_accepts_old_boolean_values() {
    for word in ["on", "true", "yes", "1", "off", "false", "no", "0", "catalog"] {
        let (output, _) = check(&format!("check_temp_table = {word}\n"));
        assert!(output.status.success(), "{}", printed(&output));
    }
    let (output, _) = check("check_temp_table = perhaps\n");
    assert!(
        !output.status.success() && printed(&output).contains("\"perhaps\" is not"),
        "{}",
        printed(&output)
    );
}

mod hosts {
    use super::*;

    /// `-t` is often run by root, but the service has another user.
    #[test]
    fn check_by_root_finds_what_the_service_cannot_read() {
        crate::harness::tier::require_root();
        let conf = Conf::of(shared())
            .set("pool_passwd", "'passwords'")
            .set("ssl", "on")
            .set("ssl_ca_cert", "'ca.pem'");
        let mut balancer = Balancer::prepare(Program::under_test(), conf);
        let dir = balancer.dir.path().to_owned();
        let path = |name: &str| dir.join(name);
        let (program, conf) = (balancer.program_path(), balancer.conf_path());
        let run = || tools::run(Command::new(&program).arg("-f").arg(&conf).arg("-t")).err;
        std::fs::write(path("ca.pem"), "").unwrap();
        std::fs::set_permissions(path("ca.pem"), Permissions::from_mode(0o600)).unwrap();
        process::write(&path("passwords"), "ann:AESwrong\n");
        let told = run();
        let place = path("ca.pem").display().to_string();
        assert!(
            told.contains(&format!("ssl_ca_cert: the user postgres cannot read {place}: run \"chown")),
            "{told}"
        );
        assert!(told.contains("passwords:1: unable to decrypt password of user \"ann\""), "{told}");
        balancer.rewrite(|conf| conf.set("ssl_ca_cert", "''"));
        process::write(&path("passwords"), "ann:TEXTsecret\n");
        assert!(run().ends_with("is valid\n"), "{}", run());
    }
}
