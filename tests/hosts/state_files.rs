//! Files in `work_dir` count only if no other user can have written them.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::Path;

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, process, shared, tier, wait};

const FILES: [&str; 4] =
    ["pgpool_status", "pgbalancer_settings", "pgbalancer_primary.json", "pgbalancer_salts"];

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn replace_by_link(path: &Path) {
    fs::rename(path, path.with_extension("target")).unwrap();
    symlink(path.with_extension("target"), path).unwrap();
}

/// Does what Kubernetes does to a volume with `fsGroup`.
fn give_to_group(path: &Path) {
    set_mode(path.parent().unwrap(), 0o2775);
    set_mode(path, 0o664);
}

#[test]
fn files_of_other_users_are_refused() {
    tier::require_root();
    for (change, is_used) in [
        (give_to_group as fn(&Path), true),
        (replace_by_link, false),
        (|path| set_mode(path, 0o664), false),
        (|path| chown(path, Some(54321), None).unwrap(), false),
    ] {
        let mut balancer = Balancer::start(Conf::of(shared()).set("auto_failback", "off"));
        let paths = FILES.map(|name| balancer.dir.path().join(name));
        Client::connect(&balancer.target("postgres")).query("PGPOOL BLOCK 'SELECT 1'").succeeded();
        wait::until_true("all files", || paths.iter().all(|path| path.exists()));
        balancer.stop();
        process::write(&paths[0], "up\ndown\nup\n");
        paths.iter().for_each(|path| change(path));
        balancer.start_again(&[]);
        let mut client = Client::connect(&balancer.target("postgres"));
        assert_eq!(client.query("SELECT 1").error().is_some(), is_used);
        assert_eq!(balancer.log_contains("1 th backend is set to down status"), is_used);
        for name in FILES.iter().filter(|_| !is_used) {
            wait::until_true(name, || {
                balancer.log().lines().any(|line| line.contains("WARNING") && line.contains(name))
            });
        }
    }
}
