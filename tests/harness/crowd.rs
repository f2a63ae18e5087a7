//! Clients whose statements wait for one server connection, so that they form batches.

use super::balancer::Conf;
use super::message::Reply;
use super::promtool::Page;
use super::{Balancer, Client, Cluster, ConnectTarget, pcp, rest, shared, wait};

pub(crate) type AddMessages<'a> = &'a dyn Fn(&mut Client, usize);

/// A worker with one server connection. One client holds it while the statements of others pile up.
pub(crate) struct Crowd {
    pub(crate) balancer: Balancer,
    pub(crate) target: ConnectTarget,
    pub(crate) holder: Client,
    /// Statement with which its transaction takes the connection.
    pub(crate) hold: &'static str,
    pub(crate) clients: Vec<Client>,
}

impl Crowd {
    pub(crate) fn new(topic: &str, count: usize) -> Crowd {
        Crowd::with(topic, count, |conf| conf)
    }

    /// As `new`, with [`Crowd::always_batched`].
    pub(crate) fn batching(topic: &str, count: usize) -> Crowd {
        Crowd::with(topic, count, Crowd::always_batched)
    }

    /// Lets the waiting reads form batches however busy the machine is. They run as their original texts.
    pub(crate) fn always_batched(conf: Conf) -> Conf {
        conf.set("debug_batches", "on").set("auto_prepare", "off")
    }

    pub(crate) fn with(topic: &str, count: usize, change: impl FnOnce(Conf) -> Conf) -> Crowd {
        Crowd::on(shared(), topic, count, change)
    }

    pub(crate) fn on(
        cluster: &Cluster,
        topic: &str,
        count: usize,
        change: impl FnOnce(Conf) -> Conf,
    ) -> Crowd {
        let database = cluster.database(topic);
        cluster
            .prepare(&database, "CREATE TABLE t AS SELECT n, n * 10 AS v FROM generate_series(1, 100) AS n");
        let conf = Conf::of(cluster).with_fixed_read_node().set("rest_api_enabled", "on").weights([1, 0, 0]);
        let conf = conf.set("num_init_children", "1").set("sessions_per_child", "100");
        let conf = conf.set("pool_mode", "transaction").set("default_pool_size", "1");
        let balancer = Balancer::start_with(change(conf), &[pcp::CONF]);
        balancer.wait_roles();
        let target = balancer.target(&database);
        let holder = Client::connect(&target);
        let clients = (0..count).map(|_| Client::connect(&target)).collect();
        Crowd { balancer, target, holder, hold: "CREATE TEMPORARY TABLE held () ON COMMIT DROP", clients }
    }

    /// Lets each client send the messages that `add` gives it while no connection is free; returns the responses.
    pub(crate) fn run(&mut self, add: AddMessages<'_>) -> Vec<Reply> {
        self.send_all(add);
        self.clients.iter_mut().map(Client::read_until_ready).collect()
    }

    pub(crate) fn send_all(&mut self, add: AddMessages<'_>) {
        self.holder.query("BEGIN").succeeded();
        self.holder.query(self.hold).succeeded();
        for (number, client) in self.clients.iter_mut().enumerate() {
            add(client, number);
            client.send();
        }
        // The holder keeps the connection until each client waits for it, or has got its answer elsewhere.
        wait::until_true("the waiting clients", || {
            let unanswered = self.clients.iter().filter(|client| !client.has_unread_data()).count();
            self.metric("pgbalancer_clients_waiting") >= unanswered as u64
        });
        self.holder.query("COMMIT").succeeded();
    }

    /// Sends statements of this kind until pgbalancer knows that they are short.
    pub(crate) fn warm_up(&mut self, add: AddMessages<'_>) {
        wait::until_true("batches", || {
            let before = self.batched();
            self.run(add).into_iter().for_each(|reply| drop(reply.succeeded()));
            self.batched() > before
        });
    }

    /// Sends statements of this kind more often than short ones need to get into batches; returns the last responses.
    pub(crate) fn run_unbatched(&mut self, add: AddMessages<'_>) -> Vec<Reply> {
        let before = self.batched();
        let last =
            (0..5).map(|_| self.run(add).into_iter().map(Reply::succeeded).collect()).reduce(|_, next| next);
        assert_eq!(self.batched(), before);
        last.unwrap()
    }

    pub(crate) fn batched(&self) -> u64 {
        self.metric("pgbalancer_batched_reads_total")
    }

    pub(crate) fn metric(&self, name: &str) -> u64 {
        // Each round asks several times, and a check of the whole page takes longer than the round itself.
        let page = rest::get(&self.balancer, "/metrics").body;
        let samples: String = page.split_inclusive('\n').filter(|line| line.starts_with(name)).collect();
        Page::parse(&samples).sum(name) as u64
    }

    /// Returns the sample of a metric whose only label has this value.
    pub(crate) fn metric_with(&self, name: &str, label: &str) -> u64 {
        let page = rest::get(&self.balancer, "/metrics").body;
        let value =
            page.lines().find_map(|line| line.strip_prefix(name)?.split_once(&format!("\"{label}\"}} ")));
        value.unwrap().1.parse().unwrap()
    }
}
