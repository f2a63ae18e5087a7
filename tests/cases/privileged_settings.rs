//! Settings that need a privilege which the session has given up since: it keeps them, and other sessions never get them.

use super::fixture::Fixture;
use crate::harness::{Client, Cluster, shared};

const REPLICA: &str = "SET session_replication_role = replica";
const STATE: &str = "SELECT current_user || ' ' || current_setting('session_replication_role') FROM t";

/// One connection per node, and a user without privileges who may become a superuser.
struct Site {
    fixture: Fixture,
    user: String,
    loader: String,
}

impl Site {
    fn new(pool_mode: &str) -> Site {
        let fixture = Fixture::new("privileged", |conf| {
            let conf = conf.with_fixed_read_node().weights([0, 1, 0]).set("pool_mode", pool_mode);
            conf.set("num_init_children", "1").set("default_pool_size", "1")
        });
        let user = format!("{}_user", fixture.database);
        let loader = format!("{}_loader", fixture.database);
        let roles = format!(
            "CREATE ROLE {loader} SUPERUSER; CREATE ROLE {user} LOGIN PASSWORD 'secret' IN ROLE {loader}; GRANT ALL ON t TO PUBLIC"
        );
        shared().prepare(&fixture.database, &roles);
        fixture.balancer.wait_roles();
        Site { fixture, user, loader }
    }

    fn client(&self) -> Client {
        Client::with_password(&self.fixture.target().with_user(&self.user), "secret").unwrap()
    }
}

/// Checks the role and the setting on the standby, on the primary, and in a transaction.
#[track_caller]
fn assert_state(client: &mut Client, expected: &str) {
    // A standby that refuses the settings would leave its reads to the primary.
    assert_eq!(shared().node_of_port(&client.query_value("SELECT inet_server_port() FROM t")), 1);
    assert_eq!(client.query_value(STATE), expected);
    assert_eq!(client.query_value(&format!("{STATE} FOR SHARE")), expected);
    client.run(&["BEGIN"]);
    assert_eq!(client.query_value(STATE), expected);
    client.run(&["COMMIT"]);
}

#[test]
fn setting_of_a_former_role_stays_with_its_session() {
    let site = Site::new("transaction");
    let Site { user, loader, .. } = &site;
    let set_role = format!("SET ROLE {loader}");
    let set_local_role = format!("SET LOCAL ROLE {loader}");
    let set_own_role = format!("SET ROLE {user}");
    let by_function = "SELECT set_config('session_replication_role', 'replica', false)";
    let scripts: [&[&str]; 6] = [
        &[&set_role, REPLICA, "RESET ROLE"],
        &[&set_role, REPLICA, "SET ROLE NONE"],
        &[&set_role, REPLICA, &set_own_role],
        &[&set_role, by_function, "RESET SESSION AUTHORIZATION", "RESET ROLE"],
        &["BEGIN", &set_local_role, REPLICA, "COMMIT"],
        &["BEGIN", &set_role, REPLICA, "RESET ROLE", STATE, "COMMIT"],
    ];
    let mut other = site.client();
    for script in scripts {
        let mut client = site.client();
        client.run(script);
        for _ in 0..2 {
            assert_state(&mut other, &format!("{user} origin"));
            assert_state(&mut client, &format!("{user} replica"));
        }
        client.run(&[&set_role, "RESET session_replication_role", "RESET ROLE"]);
        assert_state(&mut client, &format!("{user} origin"));
        client.terminate();
    }
}

#[test]
fn standby_of_a_session_gets_the_setting_of_a_former_role() {
    let site = Site::new("session");
    let set_role = format!("SET ROLE {}", site.loader);
    let mut client = site.client();
    for (change, value) in [(REPLICA, "replica"), ("RESET session_replication_role", "origin")] {
        client.run(&[&set_role, change, "RESET ROLE"]);
        assert_state(&mut client, &format!("{} {value}", site.user));
    }
}

fn assert_privileged_settings_are_known(cluster: &Cluster) {
    let mut client = Client::connect(&cluster.target(0, "postgres"));
    let mut names = client.query("SELECT name FROM pg_settings WHERE context = 'superuser'").column("name");
    names.retain(|name| !sql::may_need_privilege(name));
    assert_eq!(names, [""; 0]);
}

#[test]
fn all_settings_for_superusers_are_known() {
    assert_privileged_settings_are_known(shared());
}

mod interop {
    use super::*;
    use crate::harness::Balancer;
    use crate::harness::balancer::Conf;

    /// `passwordcheck` has a setting for superusers, and is none of the common extensions.
    #[test]
    fn setting_of_an_unknown_extension_ends_no_other_session() {
        let cluster = Cluster::private_with_standbys(Some(19), 0);
        assert_privileged_settings_are_known(&cluster);
        let database = cluster.database("privileged");
        let setup = format!(
            "CREATE ROLE loader SUPERUSER; CREATE ROLE ann LOGIN PASSWORD 'secret' IN ROLE loader;
            ALTER DATABASE {database} SET session_preload_libraries = passwordcheck"
        );
        cluster.prepare("postgres", &setup);
        let balancer =
            Balancer::start(Conf::of(&cluster).set("num_init_children", "1").set("default_pool_size", "1"));
        let connect =
            || Client::with_password(&balancer.target(&database).with_user("ann"), "secret").unwrap();
        let mut client = connect();
        let mut other = connect();
        client.run(&["SET ROLE loader", "SET passwordcheck.min_password_length = 3", "RESET ROLE"]);
        other.run(&["SELECT 1"]);
    }
}
