//! Finds the tables whose commits a read must see, by watching which ones the rules ask for.

use std::cell::RefCell;

use super::{Catalog, ClusterView, RecentWrites, RouteConfig, SessionView, decide};
use crate::config::ReadAfterWrite;
use crate::sql::{Name, ParsedQuery};

struct AskedTables(RefCell<Option<Vec<Name>>>);

impl RecentWrites for AskedTables {
    fn written_recently(&self, _: Option<&Name>) -> bool {
        false
    }

    fn last_commit(&self, table: &Name) -> u64 {
        self.0.borrow_mut().iter_mut().for_each(|tables| tables.push(table.clone()));
        0
    }

    fn last_unnamed_commit(&self) -> u64 {
        0
    }

    fn newest_commit(&self) -> u64 {
        self.0.replace(None);
        0
    }
}

/// Returns the tables of a balanced read, also those behind views; `None` if it may read any, or if the rules do not ask.
pub fn tables_read(
    query: &ParsedQuery,
    text: &[u8],
    session: &SessionView<'_>,
    cluster: &ClusterView,
    config: &RouteConfig,
    catalog: &dyn Catalog,
) -> Option<Vec<Name>> {
    if config.read_after_write != ReadAfterWrite::Global {
        return None;
    }
    let asked = AskedTables(RefCell::new(Some(Vec::new())));
    decide(query, text, &SessionView { recent_writes: &asked, ..*session }, cluster, config, catalog);
    asked.0.into_inner()
}
