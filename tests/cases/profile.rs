//! The way from a pgpool.conf to `profile = recommended`: reloads, warnings, and `--migrate --profile`.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::harness::balancer::{Conf, Program};
use crate::harness::rest::post;
use crate::harness::tools::{self, CommandOutput};
use crate::harness::{Balancer, Client, Cluster, process, shared, wait};

#[test]
fn reload_applies_no_part_of_a_new_profile() {
    let conf = Conf::drop_in(shared()).set("rest_api_enabled", "on").set("read_after_write", "off");
    let mut balancer = Balancer::start_with(conf, &[("pool_hba.conf", "host all all all trust\n")]);
    balancer.rewrite(|conf| conf.set("profile", "recommended").set("client_idle_limit", "78"));
    let result = post(&balancer, "/api/v1/control/reload", "").success_json();
    assert_eq!(result["changed"], json!(["client_idle_limit"]));
    assert!(result["needs_restart"].as_array().unwrap().contains(&json!("default_pool_size")), "{result}");
    balancer.wait_log(
        "profile = recommended needs a restart; until then, all defaults are those of profile = pgpool",
    );

    // Each worker reads the file itself.
    let mut client = Client::connect(&balancer.target("postgres"));
    wait::until_equal("78s".to_owned(), || client.query_value("PGPOOL SHOW client_idle_limit"));
    assert_eq!(client.query_value("PGPOOL SHOW default_pool_size"), "0");
}

fn switch(balancer: &Balancer, options: &[&str]) -> CommandOutput {
    let mut command = Command::new(balancer.program_path());
    tools::run(command.arg("--migrate").arg(balancer.conf_path()).arg("--profile=recommended").args(options))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

#[test]
fn lines_that_work_against_the_profile_get_warnings() {
    let conf = Conf::drop_in(shared()).set("profile", "recommended").set("num_init_children", "100");
    let balancer = Balancer::prepare(Program::under_test(), conf);
    let line =
        read(&balancer.conf_path()).lines().position(|line| line.starts_with("num_init_children")).unwrap()
            + 1;
    let warning = format!(
        "{}:{line}: num_init_children = 100 starts that many workers",
        balancer.conf_path().display()
    );
    let tested = tools::run(&mut balancer.command(&["-t"])).succeeded().err;
    let examined = tools::run(
        Command::new(tools::own_tool("bctl")).args(["doctor", "--file"]).arg(balancer.conf_path()),
    );
    for told in [tested, examined.out + &examined.err, switch(&balancer, &[]).succeeded().out] {
        assert!(told.contains(&warning), "{told}");
    }
}

#[test]
fn file_that_the_profile_refuses_is_not_changed() {
    let conf = Conf::drop_in(shared()).set("log_statement", "'all'");
    let balancer = Balancer::prepare(Program::under_test(), conf);
    let original = read(&balancer.conf_path());
    let refused = switch(&balancer, &["--write"]);
    assert!(
        !refused.ok && refused.err.contains("log_statement: \"all\" is not a boolean"),
        "{}",
        refused.err
    );
    assert_eq!(read(&balancer.conf_path()), original);
}

#[test]
fn root_does_not_edit_its_files_for_the_user_of_the_service() {
    if !nix::unistd::Uid::effective().is_root() {
        return;
    }
    let balancer =
        Balancer::prepare(Program::under_test(), Conf::drop_in(shared()).set("include", "'link.conf'"));
    let directory = tempfile::tempdir().unwrap();
    let of_root = directory.path().join("other.conf");
    fs::write(&of_root, "OtherSetting no\n").unwrap();
    symlink(&of_root, balancer.dir.path().join("link.conf")).unwrap();
    let original = read(&balancer.conf_path());
    let refused = switch(&balancer, &["--write"]);
    assert!(!refused.ok && refused.err.contains("root does not edit it"), "{}", refused.err);
    assert_eq!((read(&of_root), read(&balancer.conf_path())), ("OtherSetting no\n".to_owned(), original));
}

#[test]
fn write_says_why_it_cannot_keep_a_group() {
    if !nix::unistd::Uid::effective().is_root() {
        return;
    }
    let balancer = Balancer::prepare(Program::under_test(), Conf::drop_in(shared()));
    std::os::unix::fs::chown(balancer.conf_path(), None, Some(0)).unwrap();
    let mut command =
        process::as_server_user(&process::accessible_copy(&balancer.program_path(), balancer.dir.path()));
    let refused = tools::run(
        command.arg("--migrate").arg(balancer.conf_path()).args(["--profile=recommended", "--write"]),
    );
    let parts = ["could not keep its group ", "as a member of that group", "nothing was written"];
    assert!(!refused.ok && parts.iter().all(|part| refused.err.contains(part)), "{}", refused.err);
}

#[test]
fn switch_admits_no_further_client() {
    let rules =
        "host all scram_user all scram-sha-256\nhost all bob all password\nhost all alice all trust\n";
    // The servers trust bob, so any password has served for the checks.
    let conf = Conf::drop_in(shared()).set("enable_pool_hba", "on").set("sr_check_user", "'bob'");
    let conf = conf.set("sr_check_password", "'dummy'").with_generous_limits();
    let mut balancer = Balancer::prepare(Program::under_test(), conf);
    process::write(&balancer.conf_path().with_file_name("pool_hba.conf"), rules);
    let printed = switch(&balancer, &["--write"]).succeeded().out;
    balancer.start_again(&[]);

    let target = balancer.target("postgres");
    for (user, password) in [("scram_user", "scram_user_secret"), ("bob", "dummy")] {
        let refusal = format!("{:?}", Client::with_password(&target.with_user(user), password).err());
        assert!(refusal.contains("authentication failed"), "{user}: {refusal}");
    }
    let mut client = Client::connect(&target.with_user("alice"));
    assert_eq!(client.query_value("PGPOOL SHOW rest_api_enabled"), "off");
    assert!(!printed.contains("password_of"), "{printed}");
}

mod hosts {
    use super::*;

    #[test]
    fn role_name_stays_text_in_the_printed_sql() {
        let cluster = Cluster::without_standbys();
        let name = r#"x$grant$y$_grant$ $$ '"; \q :a"#;
        cluster.on_primary("postgres", &format!("CREATE ROLE {}", sql::quote_ident(name)));
        let conf = Conf::drop_in(&cluster).set("auth_query", "'SELECT pgbalancer.password_of($1)'");
        let balancer =
            Balancer::prepare(Program::under_test(), conf.set("auth_user", &state::config::quote(name)));
        let preview = switch(&balancer, &[]).succeeded().out;
        let mut init = Command::new(balancer.program_path());
        let printed = tools::run(init.args(["init", "--print-sql", "--promote=pgbalancer", "-U", name])).out;
        for script in [&preview[preview.find("BEGIN;").unwrap()..], &printed] {
            let file = balancer.dir.path().join("setup.sql");
            process::write(&file, script);
            let mut psql = tools::psql(&cluster.target(0, "postgres"));
            tools::run(psql.args(["-v", "ON_ERROR_STOP=1", "-f"]).arg(file)).succeeded();
        }
        let query = format!("SELECT pg_has_role({}, 'pg_monitor', 'USAGE')", sql::quote_literal(name));
        assert_eq!(cluster.on_primary("postgres", &query), "t");
    }

    #[test]
    fn switched_file_serves_clients_with_the_printed_sql() {
        let cluster = Cluster::without_standbys();
        let conf = Conf::drop_in(&cluster).unset("num_init_children").set("enable_pool_hba", "on");
        let conf = conf.with_generous_limits().set("auth_user", "'bob'");
        let conf = conf.set("auth_query", "'SELECT pgbalancer.password_of($1)'");
        let mut balancer = Balancer::prepare(Program::under_test(), conf.set("include", "'sizes.conf'"));
        let main = balancer.conf_path();
        let sizes = main.with_file_name("sizes.conf");
        process::write(
            &main.with_file_name("pool_hba.conf"),
            "host all scram_user all scram-sha-256\nhost all all all trust\n",
        );
        process::write(&sizes, "# for the peak\nnum_init_children = 100\n");
        fs::set_permissions(&sizes, fs::Permissions::from_mode(0o640)).unwrap();
        let owner = sizes.metadata().unwrap().uid();
        let original = read(&main);

        let preview = switch(&balancer, &[]).succeeded().out;
        assert!(preview.contains("before: up to 100, each in a process of its own"), "{preview}");
        assert!(preview.contains(&format!("{}:2: num_init_children = 100", sizes.display())), "{preview}");
        assert_eq!(read(&main), original);

        assert_eq!(switch(&balancer, &["--write"]).succeeded().out, preview);
        assert_eq!(
            read(&sizes),
            "# for the peak\n#num_init_children = 100  # removed for profile = recommended\n"
        );
        let written = sizes.metadata().unwrap();
        assert_eq!((written.uid(), written.mode() & 0o777), (owner, 0o640));
        assert_eq!(read(&main.with_added_extension("old.1")), original);
        assert!(!tools::run(&mut balancer.command(&["-t"])).succeeded().err.contains("remove this line"));

        cluster.prepare("postgres", &preview[preview.find("GRANT ").unwrap()..]);
        balancer.start_again(&[]);
        let target = balancer.target("postgres").with_user("scram_user");
        let mut client = wait::until("a login by auth_query", wait::LIMIT, || {
            Client::with_password(&target, "scram_user_secret").ok()
        });
        assert_eq!(client.query_value("PGPOOL SHOW pool_mode"), "transaction");
    }
}
