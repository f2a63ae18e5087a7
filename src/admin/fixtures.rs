//! An instance with two nodes, for the tests of reports here and in `daemon`.

use crate::{AccessLevel, Context};
use routing::route::adaptive::Model;
use state::config::{self, Config};
use state::shm::{NodeStatus, PgRole, PgStatus, Probe, Segment, Sizes};

/// The time of all reports, in Unix seconds.
pub const NOW: u64 = 1_800_000_000;

const CONF: &str = "
    backend_hostname0 = 'one'
    backend_port0 = 5432
    backend_weight0 = 1
    backend_hostname1 = '/run'
    backend_port1 = 5433
    backend_weight1 = 3
";

/// Returns a configuration with two nodes and these further lines.
pub fn config(more: &str) -> Config {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("pgbalancer.conf");
    std::fs::write(&path, format!("{CONF}{more}\n")).unwrap();
    config::load(&path).unwrap().config
}

/// Returns the context of an operator without a session.
pub fn context<'a>(segment: &'a Segment, config: &'a Config) -> Context<'a> {
    Context { segment, config, access: AccessLevel::Operator, session: None, now: NOW }
}

/// Returns shared memory with two workers, a primary and a standby that lags.
pub fn segment(sessions_per_worker: usize) -> Segment {
    let sizes = Sizes {
        workers: 2,
        sessions_per_worker,
        pools_per_worker: 2,
        statements: 1,
        nodes: 2,
        adaptive_words: Model::words_needed(2, 2),
        ..Sizes::default()
    };
    let segment = Segment::create(sizes).unwrap();
    segment.nodes.set_status(0, NodeStatus::Up, "", NOW);
    segment.nodes.set_status(1, NodeStatus::Waiting, "", NOW);
    segment.nodes.set_primary(Some(0), NOW);
    let probe = Probe {
        pg_status: PgStatus::Up,
        pg_role: PgRole::Standby,
        lag_bytes: Some(4096),
        lag_micros: Some(2_500_000),
        state: "streaming".into(),
        sync_state: "async".into(),
        at: NOW,
        ..Probe::default()
    };
    segment.nodes.set_probe(1, probe);
    segment
}
