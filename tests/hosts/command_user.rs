//! A tool that root runs never gives root's privileges to a command from a file that another user can change.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::unistd::User;

use crate::harness::balancer::{Conf, Program};
use crate::harness::certs::Authority;
use crate::harness::process::{self, quoted};
use crate::harness::{Balancer, shared, tier, tools};

/// An encrypted key whose passphrase command records the name of its user.
struct LockedKey(Authority);

impl LockedKey {
    fn configure(&self, conf: Conf) -> Conf {
        let pair = self.0.sign("server", "localhost", "DNS:localhost");
        conf.set("ssl", "on")
            .set("ssl_cert", &quoted(&pair.cert))
            .set("ssl_key", &quoted(&self.0.encrypted_key(&pair, "secret")))
            .set("ssl_passphrase_command", &self.command())
    }

    fn command(&self) -> String {
        format!("'id -un >{}; echo secret'", self.0.path("user").display())
    }

    /// Runs a tool as root. Returns the user that has run the passphrase command, or else the messages of the tool.
    fn user_in(&self, tool: &mut Command) -> String {
        let record = self.0.path("user");
        process::write(&record, "");
        let ran = tools::run(tool);
        let user = fs::read_to_string(record).unwrap();
        if user.is_empty() { ran.out + &ran.err } else { user.trim().to_owned() }
    }
}

fn program() -> Command {
    let Program::Pgbalancer(path) = Program::under_test() else { panic!("only pgbalancer has these tools") };
    Command::new(path)
}

fn pgbalancer(file: &Path, action: &str) -> Command {
    let mut command = program();
    command.arg("-f").arg(file).arg(action);
    command
}

#[test]
fn tools_of_root_run_commands_as_the_owner_of_the_file() {
    tier::require_root();
    let key = LockedKey(Authority::new());
    let balancer = Balancer::start(key.configure(Conf::of(shared())));
    let file = balancer.conf_path();
    let mut doctor = program();
    doctor.arg0("bctl").args(["doctor", "--file"]).arg(&file);
    for mut tool in [pgbalancer(&file, "-t"), pgbalancer(&file, "reload"), doctor] {
        assert_eq!(key.user_in(&mut tool), "postgres", "{tool:?}");
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn give_to_group(file: &Path) {
    chown(file, None, Some(User::from_name("postgres").unwrap().unwrap().gid.as_raw())).unwrap();
    set_mode(file, 0o664);
}

/// Makes the file reachable only through a link in a directory of the service's user.
fn link_through_own_directory(file: &Path) {
    let directory = file.with_file_name("links");
    fs::create_dir(&directory).unwrap();
    process::give_to_server_user(&directory);
    fs::rename(file, file.with_file_name("target")).unwrap();
    symlink("../target", directory.join("link")).unwrap();
    symlink("links/link", file).unwrap();
}

fn give_to_two_users(file: &Path) {
    process::give_to_server_user(file);
    chown(file.parent().unwrap(), Some(54321), None).unwrap();
}

#[test]
fn included_files_directories_and_links_decide_the_user() {
    tier::require_root();
    const REFUSAL: &str = "run this as the user of the service instead of root";
    let key = LockedKey(Authority::new());
    let settings = key.configure(Conf::drop_in(shared())).text();
    for (change, expected) in [
        ((|file| set_mode(file, 0o644)) as fn(&Path), "root"),
        (process::give_to_server_user, "postgres"),
        (|file| process::give_to_server_user(file.parent().unwrap()), "postgres"),
        (give_to_group, "postgres"),
        (link_through_own_directory, "postgres"),
        (|file| set_mode(file, 0o666), REFUSAL),
        (|file| set_mode(file.parent().unwrap(), 0o777), REFUSAL),
        (give_to_two_users, REFUSAL),
    ] {
        let dir = tempfile::tempdir_in(process::scratch_dir()).unwrap();
        let main = dir.path().join("pgbalancer.conf");
        let included = dir.path().join("more/more.conf");
        fs::create_dir(dir.path().join("more")).unwrap();
        fs::write(&main, "include 'more/more.conf'").unwrap();
        fs::write(&included, &settings).unwrap();
        for path in [dir.path(), &dir.path().join("more"), &main, &included] {
            set_mode(path, 0o755);
        }
        change(&included);
        let user = key.user_in(&mut pgbalancer(&main, "-t"));
        assert!(
            if expected == REFUSAL { user.contains(REFUSAL) } else { user == expected },
            "{expected}: {user}"
        );
    }
}
