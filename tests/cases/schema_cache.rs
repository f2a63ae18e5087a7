//! The schema cache, judged from outside on the schema of a grown application.

use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, grown_schema, wait};

mod batches;
mod changes;
mod effects;
mod hidden_state;
mod loading;
mod migrations;
mod names;
mod own_work;
mod replaced_code;
mod state;

const PRIMARY: usize = 0;
const STANDBY: usize = 1;
const TENANTS: usize = 2;

/// A view that must be read on the primary, although a standby would answer without an error.
const NEEDS_PRIMARY: &str = "SELECT last_value AS n FROM tenant_1.audit_log_id_seq";

/// A database with the grown schema, and pgbalancer that sends reads to node 1 if it can.
struct Application<'a> {
    cluster: &'a Cluster,
    database: String,
    balancer: Balancer,
}

impl<'a> Application<'a> {
    /// `more`: further definitions. They exist before pgbalancer starts.
    fn start(cluster: &'a Cluster, more: &str, change: impl FnOnce(Conf) -> Conf) -> Application<'a> {
        let database = grown_schema::create(cluster, "model", TENANTS);
        cluster.prepare(&database, &more.replace(":database", &database));
        let conf = Conf::of(cluster).without_node(2).set("backend_weight0", "0");
        let balancer = Balancer::start(change(conf.set("query_wait_timeout", "10")));
        Application { cluster, database, balancer }
    }

    fn target(&self) -> ConnectTarget {
        self.balancer.target(&self.database)
    }

    fn client(&self) -> Client {
        Client::connect(&self.target())
    }

    fn client_as(&self, user: &str) -> Client {
        Client::connect(&self.target().with_user(user))
    }

    /// Connects to the primary, past pgbalancer.
    fn direct(&self) -> Client {
        Client::connect(&self.cluster.target(PRIMARY, &self.database))
    }

    /// Returns the node that serves a read with this FROM clause.
    #[track_caller]
    fn node_of(&self, client: &mut Client, from: &str) -> usize {
        let port = client.query_value(&format!("SELECT current_setting('port'), count(*) FROM {from}"));
        self.cluster.node_of_port(&port)
    }

    /// Waits until the standby serves such a read. The primary may do so while the schema cache or the standby is behind.
    fn wait_for_standby(&self, client: &mut Client, from: &str) {
        wait::until_true(&format!("a read of {from} on the standby"), || {
            self.node_of(client, from) == STANDBY
        });
    }
}

/// All sessions of a user share one server connection, to the primary.
fn one_connection(conf: Conf) -> Conf {
    conf.without_node(1)
        .set("backend_weight0", "1")
        .set("num_init_children", "1")
        .set("default_pool_size", "1")
}

/// Returns the cause that pins the session, or an empty string.
fn pin(client: &mut Client) -> String {
    let pins = client.query("PGPOOL EXPLAIN ROUTE SELECT 1").succeeded().column("pinned_by");
    pins[0].split(' ').next().unwrap().to_owned()
}
