//! A service with several clusters behind one port.

use std::path::PathBuf;

use super::balancer::{Conf, POOL_HBA, Program};
use super::{Balancer, process, wait};

impl Conf {
    /// Adds a row to the table of databases that leads to the database `postgres` of a cluster.
    pub(crate) fn with_row(self, row: usize, name: &str, cluster: &str) -> Conf {
        self.set(&format!("database_name{row}"), &format!("'{name}'"))
            .set(&format!("database_dbname{row}"), "postgres")
            .set(&format!("database_cluster{row}"), &format!("'{cluster}'"))
    }
}

impl Balancer {
    /// Starts a service with this main file and these further clusters.
    pub(crate) fn start_with_clusters(main: Conf, clusters: &[(&str, Conf)]) -> Balancer {
        let mut balancer = Balancer::prepare(Program::under_test(), main);
        for (name, conf) in clusters {
            balancer.write_cluster(name, conf);
        }
        balancer.start_prepared();
        balancer
    }

    /// Writes the files of a further cluster.
    pub(crate) fn write_cluster(&self, name: &str, conf: &Conf) {
        let path = self.cluster_file(name, "pgbalancer.conf");
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        path.ancestors().skip(1).take(2).for_each(process::give_to_server_user);
        process::write(&path, conf.text());
        process::write(&self.cluster_file(name, "pool_hba.conf"), POOL_HBA);
    }

    pub(crate) fn cluster_file(&self, cluster: &str, name: &str) -> PathBuf {
        self.dir.path().join("clusters").join(cluster).join(name)
    }

    /// Waits for the supervisor of a further cluster, and returns its process ID.
    pub(crate) fn cluster_pid(&self, cluster: &str) -> i32 {
        let path = self.dir.path().join(format!("pgbalancer.clusters/{cluster}.pid"));
        wait::until("the pid file of a cluster", wait::LIMIT, || {
            std::fs::read_to_string(&path).ok()?.trim_end_matches('\0').parse().ok()
        })
    }
}
