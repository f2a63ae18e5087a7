//! Fixture with a cluster, a database and pgbalancer. The servers' logs show which node ran a statement.

use crate::harness::balancer::Conf;
use crate::harness::node_log::LogPosition;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, shared, wait};

/// A database with the table `t`, and pgbalancer in front of the cluster.
pub(crate) struct Fixture {
    pub(crate) cluster: &'static Cluster,
    pub(crate) database: String,
    pub(crate) balancer: Balancer,
}

impl Fixture {
    pub(crate) fn new(topic: &str, change: impl FnOnce(Conf) -> Conf) -> Fixture {
        let cluster = shared();
        let database = cluster.database(topic);
        cluster.prepare(&database, "CREATE TABLE t (n int); INSERT INTO t VALUES (1)");
        let balancer = Balancer::start(change(Conf::of(cluster)));
        Fixture { cluster, database, balancer }
    }

    pub(crate) fn target(&self) -> ConnectTarget {
        self.balancer.target(&self.database)
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(&self.target())
    }

    pub(crate) fn log_positions(&self) -> Vec<LogPosition> {
        self.cluster.nodes.iter().map(|node| node.log.position()).collect()
    }

    /// Nodes that have logged this statement since the marks.
    pub(crate) fn nodes_that_logged(&self, statement: &str, since: &[LogPosition]) -> Vec<usize> {
        let has = |node: &&crate::harness::cluster::Node| {
            node.log.statements(since[node.id], &self.database).iter().any(|text| text == statement)
        };
        self.cluster.nodes.iter().filter(has).map(|node| node.id).collect()
    }

    /// Same as `nodes_that_logged`, but waits until at least one node has logged the statement.
    pub(crate) fn nodes_that_ran(&self, statement: &str, since: &[LogPosition]) -> Vec<usize> {
        wait::until_true(&format!("{statement} at a node"), || {
            !self.nodes_that_logged(statement, since).is_empty()
        });
        self.nodes_that_logged(statement, since)
    }

    /// Runs the statements, which must all differ, in one session. Returns the log positions before them.
    pub(crate) fn run(&self, statements: &[&str]) -> Vec<LogPosition> {
        let since = self.log_positions();
        let mut client = self.client();
        for statement in statements {
            client.query(statement).succeeded();
        }
        client.terminate();
        since
    }

    /// Runs the statements like `run`, and returns for each the nodes that ran it.
    pub(crate) fn nodes_of_each(&self, statements: &[&str]) -> Vec<Vec<usize>> {
        let since = self.run(statements);
        statements.iter().map(|statement| self.nodes_that_ran(statement, &since)).collect()
    }

    #[track_caller]
    pub(crate) fn expect(&self, expected: &[(&str, &[usize])]) {
        let statements: Vec<&str> = expected.iter().map(|(statement, _)| *statement).collect();
        let since = self.run(&statements);
        // A second node of a transaction gets its COMMIT after the primary, and logs it later still.
        for (statement, nodes) in expected {
            wait::until_equal((*statement, nodes.to_vec()), || {
                (*statement, self.nodes_that_logged(statement, &since))
            });
        }
        for (statement, nodes) in expected {
            assert_eq!(self.nodes_that_logged(statement, &since), *nodes, "{statement}");
        }
    }
}

pub(crate) const PRIMARY: &[usize] = &[0];
pub(crate) const STANDBY: &[usize] = &[1];
pub(crate) const BOTH: &[usize] = &[0, 1];

/// All reads go to node 1.
pub(crate) fn reads_on_node_1(conf: Conf) -> Conf {
    conf.with_fixed_read_node().weights([0, 1, 0])
}

/// The same, also for a session with a temporary table.
pub(crate) fn pinned_reads_on_node_1(conf: Conf) -> Conf {
    reads_on_node_1(conf).with_balanced_pinned_sessions()
}
