//! Counts which groups of tables are being read, and keeps the sizes of those tables. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::homes::Group;
use super::table_key;
use state::shm::{GroupRow, MAX_HOMES, ReadSample, TableId};

/// Part of its weight that a sample keeps in each round.
const KEPT_WEIGHT: f64 = 0.7;
/// A group is forgotten below this weight, which a single sample reaches after about a minute.
const MIN_WEIGHT: f64 = 0.01;
/// Sizes are queried only for databases with this part of the reads. Smaller ones are many, and hashing spreads them evenly.
const MIN_DATABASE_SHARE: f64 = 0.02;
/// Databases whose sizes are queried in one round.
const MAX_DATABASES: usize = 8;
/// Time after which sizes are queried again.
const SIZE_LIFETIME: Duration = Duration::from_secs(300);
/// Bytes that are assumed if a database has not told its sizes. Its tables are then split.
const TOO_LARGE: f64 = 1e15;

/// A table with its partitions and indexes.
#[derive(Clone, Debug)]
pub struct TableSize {
    pub schema: String,
    pub name: String,
    pub bytes: u64,
}

struct Database {
    queried_at: Instant,
    /// By the key of each table that is not empty. `None`: no query has succeeded.
    tables: Option<BTreeMap<u64, TableSize>>,
}

/// The recent reads.
#[derive(Default)]
pub(super) struct Demand {
    /// One sample of each group, and the weight of all its samples.
    groups: BTreeMap<u64, (ReadSample, f64)>,
    databases: BTreeMap<String, Database>,
}

impl Demand {
    /// Adds the samples of a round.
    pub(super) fn add(&mut self, samples: &[ReadSample]) {
        self.groups.retain(|_, (_, weight)| {
            *weight *= KEPT_WEIGHT;
            *weight >= MIN_WEIGHT
        });
        for sample in samples {
            self.groups.entry(sample.group).or_insert((*sample, 0.0)).1 += 1.0;
        }
        self.databases.retain(|name, _| self.groups.values().any(|(it, _)| it.database.as_str() == name));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Returns the groups with their parts of the reads, the busiest first.
    fn shares(&self) -> impl Iterator<Item = (&ReadSample, f64)> {
        let total: f64 = self.groups.values().map(|(_, weight)| weight).sum();
        let mut shares: Vec<_> =
            self.groups.values().map(|(sample, weight)| (sample, weight / total)).collect();
        shares.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        shares.into_iter().take(MAX_HOMES)
    }

    /// Returns the databases whose sizes should be queried.
    pub(super) fn databases_to_query(&self, now: Instant) -> Vec<String> {
        let mut shares = BTreeMap::<&str, f64>::new();
        for (sample, share) in self.shares() {
            *shares.entry(sample.database.as_str()).or_default() += share;
        }
        let is_due =
            |name: &str| self.databases.get(name).is_none_or(|it| now >= it.queried_at + SIZE_LIFETIME);
        let due = shares.into_iter().filter(|(name, share)| *share >= MIN_DATABASE_SHARE && is_due(name));
        due.map(|(name, _)| name.to_owned()).take(MAX_DATABASES).collect()
    }

    /// Records the answer of a database. After a failure (`None`), the earlier sizes are kept.
    pub(super) fn set_sizes(&mut self, database: String, sizes: Option<Vec<TableSize>>, now: Instant) {
        let with_key = |it: TableSize| (table_key(&database, TableId::new(&it.schema, &it.name)), it);
        let tables = sizes.map(|sizes| sizes.into_iter().map(with_key).collect());
        let tables = tables.or_else(|| self.databases.remove(&database)?.tables);
        self.databases.insert(database, Database { queried_at: now, tables });
    }

    fn sizes_of(&self, sample: &ReadSample) -> Option<&BTreeMap<u64, TableSize>> {
        self.databases.get(sample.database.as_str())?.tables.as_ref()
    }

    /// True if the sizes are known for nearly all reads.
    pub(super) fn knows_sizes(&self) -> bool {
        self.shares()
            .filter(|(sample, _)| self.sizes_of(sample).is_some())
            .map(|(_, share)| share)
            .sum::<f64>()
            > 0.9
    }

    pub(super) fn groups(&self) -> BTreeMap<u64, Group> {
        let group = |(sample, share): (&ReadSample, f64)| {
            let bytes = |table: &u64| match self.databases.get(sample.database.as_str()) {
                Some(Database { tables: Some(sizes), .. }) => {
                    sizes.get(table).map_or(0.0, |it| it.bytes as f64)
                }
                Some(Database { tables: None, .. }) => TOO_LARGE,
                None => 0.0,
            };
            let tables = sample.tables.iter().filter(|it| **it != 0).map(|it| (*it, bytes(it))).collect();
            (sample.group, Group { share, tables })
        };
        self.shares().map(group).collect()
    }

    /// Describes the groups for reports, the busiest first.
    pub(super) fn rows(&self) -> impl Iterator<Item = GroupRow> {
        self.shares().map(|(sample, share)| {
            let sizes = self.sizes_of(sample);
            let tables = sample.tables.iter().filter_map(|table| sizes?.get(table));
            let tables: BTreeMap<_, _> =
                tables.map(|it| (format!("{}.{}", it.schema, it.name), it.bytes)).collect();
            GroupRow {
                group: sample.group,
                database: sample.database,
                bytes: sizes.map(|_| tables.values().sum()),
                tables: tables.into_keys().collect::<Vec<_>>().join(", ").as_str().into(),
                share: (share * 1e6) as u64,
            }
        })
    }
}
