//! Routing configuration, prepared once: patterns are compiled here, not for each query.

use super::PatternList;
use super::adaptive::{AdaptiveSettings, Algorithm};
use super::redirect::Redirects;
use crate::catalog::effects::Declarations;
use base::sys::clock;
use base::types::RoutingScope;
use sql::{Kind, ParsedQuery};
pub(super) use state::config::CheckTempTable as CheckTemp;
use state::config::{self, CachePlacement, Config};
pub use state::config::{ClusteringMode as Mode, DisableLoadBalanceOnWrite as OnWrite, ReadAfterWrite};

/// Parameters of routing. `Default` has pgpool-II's defaults, with load balancing on.
#[derive(Clone, Debug)]
pub struct RouteConfig {
    /// `backend_clustering_mode`.
    pub mode: Mode,
    /// `load_balance_mode`.
    pub load_balance: bool,
    /// `statement_level_load_balance`: a node is drawn for each statement.
    pub statement_level: bool,
    /// `load_balance_algorithm` and the parameters of adaptive load balancing.
    pub adaptive: AdaptiveSettings,
    /// See [`Config::cache_placement`].
    pub cache_placement: CachePlacement,
    /// `disable_load_balance_on_write`.
    pub on_write: OnWrite,
    /// `delay_threshold` in bytes; 0: no limit.
    pub delay_threshold: u64,
    /// `delay_threshold_by_time`; 0: no limit.
    pub delay_threshold_micros: u64,
    /// `prefer_lower_delay_standby`.
    pub prefer_lower_delay_standby: bool,
    /// `ignore_leading_white_space`.
    pub ignore_leading_white_space: bool,
    /// `allow_sql_comments`.
    pub allow_sql_comments: bool,
    /// `check_temp_table`.
    pub check_temp: CheckTemp,
    /// `check_unlogged_table`.
    pub check_unlogged: bool,
    /// `read_only_function_list` and `write_function_list`.
    pub functions: FunctionLists,
    /// `primary_routing_query_pattern_list`.
    pub primary_routing: PatternList,
    /// The redirect preference lists.
    pub redirects: RedirectLists,
    /// `function_state_list` and `dml_adaptive_object_relationship_list`.
    pub declared: Declarations,
    /// `pgpool_quirks`.
    pub quirks: bool,
    /// `read_after_write`.
    pub read_after_write: ReadAfterWrite,
    /// See [`Config::follows_instances`].
    pub follows_instances: bool,
    /// `monotonic_reads`, if the nodes have WAL positions.
    pub monotonic_reads: bool,
    /// `track_table_mutation_*`, for `dml_adaptive_global`.
    pub mutation_tracking: MutationTracking,
    /// Waiting reads are sent together, if the catalog allows it (`read_batch_size`).
    pub batches_reads: bool,
    /// A transaction takes no connection before its first statement.
    pub defers_begin: bool,
    /// COPY TO avoids the standbys, unless a client or an operator asks for them.
    pub copies_on_primary: bool,
    /// A pinned session reads on its connection, which the server could otherwise end for being idle.
    pub pins_reads: bool,
    /// The schema cache is consulted for the session state that functions, triggers and views leave.
    pub follows_state: bool,
    /// Sessions with another name for the database may need the numbers of the commits.
    pub has_commit_readers: bool,
    /// Keeps the cached routes of these rules apart from those of other rules.
    pub scope: RoutingScope,
}

/// How long writes are remembered (`track_table_mutation_*`), in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct MutationTracking {
    /// Multiplied by the replication delay of the standbys.
    pub factor: f64,
    /// Upper limit.
    pub max_staleness_micros: u64,
    /// Time after the start during which all tables count as written.
    pub cold_start_micros: u64,
}

impl MutationTracking {
    /// Returns how long a table counts as written at this replication delay (`None` if unknown).
    pub(crate) fn ttl_micros(&self, lag_micros: Option<u64>) -> u64 {
        // As in pgpool-II at least 100 ms.
        let wanted = lag_micros.map(|lag| ((lag as f64 * self.factor) as u64).max(100_000));
        wanted.unwrap_or(self.max_staleness_micros).min(self.max_staleness_micros)
    }
}

/// The lists `*_redirect_preference_list`.
#[derive(Clone, Debug, Default)]
pub struct RedirectLists {
    /// By user.
    pub user: Redirects,
    /// By database.
    pub database: Redirects,
    /// By the application name in the startup message.
    pub application: Redirects,
}

/// Function patterns; if both lists are empty, the volatility in the catalog decides.
#[derive(Clone, Debug, Default)]
pub struct FunctionLists {
    /// If not empty, all other functions count as writing.
    pub read_only: PatternList,
    /// If not empty and `read_only` is empty, only these functions count as writing.
    pub write: PatternList,
}

impl FunctionLists {
    /// True if both lists are empty, so that the catalog decides.
    pub fn is_empty(&self) -> bool {
        self.read_only.is_empty() && self.write.is_empty()
    }
}

/// Compiles patterns. They were checked when the configuration was read, so errors are not the user's.
fn patterns(items: &[String]) -> PatternList {
    PatternList::new(items).unwrap_or_else(|error| {
        base::log!(Error, "ignored invalid pattern list: {}", error);
        PatternList::default()
    })
}

/// Parses a redirect list, which was checked when the configuration was read.
fn redirects(text: &str) -> Redirects {
    Redirects::new(&config::parse_redirects(text).unwrap_or_default())
}

impl From<&Config> for RouteConfig {
    fn from(config: &Config) -> Self {
        let adaptive = AdaptiveSettings::from(config);
        let (delay_threshold, delay_threshold_micros) = config.delay_limits();
        RouteConfig {
            mode: config.backend_clustering_mode,
            load_balance: config.load_balance_mode,
            statement_level: config.statement_level_load_balance || adaptive.must_measure_statements(),
            adaptive,
            cache_placement: config.cache_placement(),
            on_write: config.disable_load_balance_on_write,
            delay_threshold,
            delay_threshold_micros,
            prefer_lower_delay_standby: config.prefer_lower_delay_standby,
            ignore_leading_white_space: config.ignore_leading_white_space,
            allow_sql_comments: config.allow_sql_comments,
            check_temp: config.check_temp_table,
            check_unlogged: config.check_unlogged_table,
            functions: FunctionLists {
                read_only: patterns(&config.read_only_function_list),
                write: patterns(&config.write_function_list),
            },
            primary_routing: patterns(&config.primary_routing_query_pattern_list),
            declared: Declarations::of(config),
            quirks: config.pgpool_quirks,
            has_commit_readers: config.has_commit_readers,
            scope: RoutingScope::unique(),
            read_after_write: config.read_after_write,
            follows_instances: config.follows_instances,
            monotonic_reads: config.monotonic_reads
                && config.backend_clustering_mode == Mode::StreamingReplication,
            batches_reads: config.batches_reads(),
            copies_on_primary: config.profile == config::Profile::Recommended && !config.pgpool_quirks,
            pins_reads: (config.profile == config::Profile::Recommended || config.shares_connections())
                && !config.pgpool_quirks,
            defers_begin: config.shares_connections() && !config.pgpool_quirks,
            follows_state: (config.shares_connections() || !config.pgpool_quirks)
                && config.backend_clustering_mode != Mode::Raw
                && !config.backend_clustering_mode.replicates(),
            mutation_tracking: MutationTracking {
                factor: config.track_table_mutation_ttl_factor,
                max_staleness_micros: clock::micros(config.track_table_mutation_max_staleness),
                cold_start_micros: clock::micros(config.track_table_mutation_cold_start_duration),
            },
            redirects: RedirectLists {
                user: redirects(&config.user_redirect_preference_list),
                database: redirects(&config.database_redirect_preference_list),
                application: redirects(&config.app_name_redirect_preference_list),
            },
        }
    }
}

impl RouteConfig {
    /// True if routing looks up in the schema cache whether the functions of a read write.
    pub fn knows_writes(&self) -> bool {
        self.load_balance && !self.quirks && self.functions.is_empty()
    }

    /// True if the catalog alone decides whether a read outside of a transaction may be load balanced.
    ///
    /// Earlier writes do not matter then, so equal parse results have equal routes, unless a pattern matches the text.
    pub fn is_decided_by_catalog(&self) -> bool {
        !matches!(self.on_write, OnWrite::Always | OnWrite::DmlAdaptiveGlobal)
    }

    /// True if `primary_routing_query_pattern_list` sends this text to the primary.
    #[inline]
    pub fn matches_primary_pattern(&self, text: &[u8]) -> bool {
        !self.primary_routing.is_empty()
            && std::str::from_utf8(text).is_ok_and(|text| self.primary_routing.matches(text))
    }

    /// True for a COPY TO that runs on the primary by default.
    #[inline]
    pub fn is_copy_for_primary(&self, query: &ParsedQuery) -> bool {
        self.copies_on_primary && query.single().is_some_and(|it| matches!(it.kind, Kind::CopyTo { .. }))
    }

    /// True if nodes are chosen by their load or latency, so that statements must be measured.
    pub fn must_measure_statements(&self) -> bool {
        self.adaptive.must_measure_statements()
    }

    /// True if the tables that a transaction writes must be tracked.
    pub fn must_track_tables(&self) -> bool {
        matches!(self.on_write, OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal)
            || self.must_announce_commits()
    }

    /// True if commits get numbers, because reads need standbys with them. Next to strict sessions there may be others with `global`.
    pub fn must_announce_commits(&self) -> bool {
        self.read_after_write.sees_other_sessions() || self.has_commit_readers
    }
}

impl Default for RouteConfig {
    fn default() -> Self {
        RouteConfig {
            mode: Mode::StreamingReplication,
            load_balance: true,
            statement_level: false,
            adaptive: AdaptiveSettings::new(Algorithm::WeightedRandom, 0.01, 0.1, [0.4, 0.3, 0.3]),
            cache_placement: CachePlacement::Off,
            on_write: OnWrite::Transaction,
            delay_threshold: 0,
            delay_threshold_micros: 0,
            prefer_lower_delay_standby: false,
            ignore_leading_white_space: true,
            allow_sql_comments: false,
            check_temp: CheckTemp::Catalog,
            check_unlogged: true,
            functions: FunctionLists::default(),
            primary_routing: PatternList::default(),
            redirects: RedirectLists::default(),
            declared: Declarations::default(),
            quirks: false,
            read_after_write: ReadAfterWrite::Off,
            follows_instances: false,
            monotonic_reads: false,
            has_commit_readers: false,
            scope: RoutingScope::default(),
            batches_reads: false,
            defers_begin: false,
            copies_on_primary: false,
            pins_reads: false,
            follows_state: true,
            mutation_tracking: MutationTracking {
                factor: 5.0,
                max_staleness_micros: 60_000_000,
                cold_start_micros: 2_000_000,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_lifetime_follows_delay_within_limits() {
        let memory = MutationTracking { factor: 2.5, max_staleness_micros: 5_000_000, cold_start_micros: 0 };
        let rows = [
            (Some(0), 100_000),
            (Some(40_000), 100_000),
            (Some(1_000_000), 2_500_000),
            (Some(2_000_001), 5_000_000),
            (Some(u64::MAX), 5_000_000),
            (None, 5_000_000),
        ];
        for (lag, expected) in rows {
            assert_eq!(memory.ttl_micros(lag), expected, "{lag:?}");
        }
        let short = MutationTracking { max_staleness_micros: 50_000, ..memory };
        assert_eq!((short.ttl_micros(Some(0)), short.ttl_micros(None)), (50_000, 50_000));
    }
}
