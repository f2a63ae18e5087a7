//! Drops the databases of a test from the shared cluster when the test has passed. Those of a failed test stay for
//! inspection until the run ends.

use std::cell::RefCell;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Client, ConnectTarget};

static HAS_FAILED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static CREATED: RefCell<Vec<Database>> = const { RefCell::new(Vec::new()) };
}

struct Database(ConnectTarget);

/// Drops the database of this target when the calling thread ends, unless a thread has panicked.
pub(crate) fn drop_at_end(target: ConnectTarget) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_FAILED.store(true, Ordering::Relaxed);
            report(panic);
        }));
    });
    CREATED.with_borrow_mut(|created| created.push(Database(target)));
}

impl Drop for Database {
    fn drop(&mut self) {
        if HAS_FAILED.load(Ordering::Relaxed) {
            return;
        }
        let name = &self.0.database;
        let mut client = Client::connect(&self.0.with_database("postgres"));
        // FORCE does not end prepared transactions.
        let prepared = format!("SELECT quote_literal(gid) FROM pg_prepared_xacts WHERE database = '{name}'");
        for gid in client.query(&prepared).succeeded().rows().into_iter().flatten().flatten() {
            Client::connect(&self.0).query(&format!("ROLLBACK PREPARED {gid}")).succeeded();
        }
        client.query(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)")).succeeded();
    }
}
