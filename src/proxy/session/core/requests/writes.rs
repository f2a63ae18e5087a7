//! What a request or a transaction has written.

use routing::route::WriteKind;
use state::shm::TableId;

/// Maximum number of tables that are tracked by name in a transaction.
const MAX_TABLES: usize = 1000;

/// Writes of a transaction.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(super) kind: WriteKind,
    /// Written tables, if the configuration requires them to be tracked.
    pub(super) tables: Vec<TableId>,
}

impl WriteSet {
    pub(crate) fn tables(&self) -> &[TableId] {
        &self.tables
    }

    pub(crate) fn kind(&self) -> WriteKind {
        self.kind
    }

    pub(crate) fn add(&mut self, write: WriteKind, tables: Vec<TableId>) {
        self.kind = self.kind.max(write);
        self.tables.extend(tables);
        self.tables.sort_unstable();
        self.tables.dedup();
        if self.tables.len() > MAX_TABLES {
            self.tables.clear();
            self.kind = WriteKind::AnyTable;
        }
    }

    /// Records a write without its tables.
    pub(crate) fn raise(&mut self, write: WriteKind) {
        self.kind = self.kind.max(write);
    }
}
