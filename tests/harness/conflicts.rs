//! Causes real conflicts with recovery on the standbys of a private cluster.
//!
//! A read that calls `stall()` runs until the next conflict on a standby, and ends at once on the primary:
//!
//! ```text
//! client.simple("SELECT stall(), count(*) FROM t").send();
//! conflicts.wait_stalled(1);
//! conflicts.cancel_snapshots();
//! ```

use super::{Client, Cluster, wait};

/// Conflicts in one database, which must not be `postgres`.
pub(crate) struct Conflicts {
    database: String,
    primary: Client,
    standbys: Vec<Client>,
}

impl Conflicts {
    /// Turns `hot_standby_feedback` off, lets the replay wait for no read, and creates `stall()` for all users.
    ///
    /// `stall()` is STABLE, and returns 0. On the primary it reads the table `gate`, so a lock of that table holds it there.
    pub(crate) fn prepare(cluster: &Cluster, database: &str) -> Conflicts {
        let mut primary = Client::connect(&cluster.target(0, database));
        // In another database, the conflicts do not hit these connections.
        let mut standbys: Vec<Client> = cluster.targets()[1..].iter().map(Client::connect).collect();
        for standby in &mut standbys {
            standby.run(&[
                "ALTER SYSTEM SET hot_standby_feedback = off",
                "ALTER SYSTEM SET max_standby_streaming_delay = 0",
                "SELECT pg_reload_conf()",
            ]);
        }
        let port = cluster.primary().port;
        let objects = format!(
            "CREATE TABLE public.churn AS SELECT 0 AS n; CREATE TABLE public.gate (); GRANT SELECT ON public.gate TO PUBLIC;
            CREATE FUNCTION public.stall() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN
                IF inet_server_port() = {port} THEN PERFORM FROM public.gate; ELSE PERFORM pg_sleep(60); END IF;
                RETURN 0;
            END $$"
        );
        cluster.prepare(database, &objects);
        let with_feedback = "SELECT count(backend_xmin) FROM pg_stat_replication";
        wait::until_true("the end of the feedback", || primary.query_value(with_feedback) == "0");
        Conflicts { database: database.to_owned(), primary, standbys }
    }

    /// Returns the number of reads that are in `stall()` on the standbys.
    pub(crate) fn stalled(&mut self) -> usize {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        self.standbys.iter_mut().map(|standby| standby.query_value(sql).parse::<usize>().unwrap()).sum()
    }

    /// Waits until this many reads are in `stall()` on the standbys.
    pub(crate) fn wait_stalled(&mut self, count: usize) {
        wait::until_equal(count, || self.stalled());
    }

    /// Vacuums a table of its own, and returns when the standbys have cancelled all snapshots in the database.
    ///
    /// A running read gets an ERROR. An idle transaction, or a read behind a savepoint, gets a FATAL error.
    /// The primary must have no older snapshot or transaction ID in the database, or VACUUM removes nothing.
    pub(crate) fn cancel_snapshots(&mut self) {
        let change = "UPDATE public.churn SET n = n + 1";
        self.primary.run(&[change]);
        let newest = self.primary.query_value("SELECT xmin FROM public.churn");
        let older = format!(
            "SELECT count(*) FROM pg_stat_activity \
             WHERE datname = '{}' AND backend_xmin::text::int8 <= {newest}",
            self.database
        );
        wait::until_true("the end of the snapshots on the standbys", || {
            // The commit flushes the WAL of VACUUM.
            self.primary.run(&["VACUUM (TRUNCATE off) public.churn", change]);
            self.standbys.iter_mut().all(|standby| standby.query_value(&older) == "0")
        });

        // WAL of these VACUUMs that is not yet replayed would cancel the next read, before the test has seen it stall.
        let flushed = self.primary.query_value("SELECT pg_current_wal_flush_lsn()");
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{flushed}'");
        for standby in &mut self.standbys {
            wait::until_true("the replay of VACUUM", || standby.query_value(&replayed) == "t");
        }
    }
}
