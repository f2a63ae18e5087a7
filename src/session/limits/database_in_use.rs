//! Protects a database from DROP DATABASE and similar statements while clients are logged in to it.
//!
//! The server cannot do that, because idle sessions have no server connection.

use crate::pool::{DATABASE_IN_USE_TIMEOUT, PHYSICAL_REPLICATION};
use crate::session::Session;
use crate::session::client::ErrorReply;
use crate::session::context::{Ctx, WorkerTask};
use crate::session::halt::{Halt, WaitFor};
use crate::shm::{Admission, FixedStr};
use crate::sql::ParsedQuery;
use crate::wire::backend::{self, Notice};

impl Session {
    /// Lets a statement that needs a database to itself wait for the other sessions, as long as PostgreSQL does.
    pub(crate) fn wait_for_exclusive_database(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
    ) -> Result<(), Halt> {
        let statements = query.statements.iter().filter(|statement| !statement.is_forced);
        for database in statements.filter_map(|statement| statement.exclusive_database.as_deref()) {
            let name: FixedStr<64> = database.into();
            let others = ctx
                .shared
                .segment
                .count_sessions(|row| row.admission == Admission::In && row.database == name);
            let others = others.saturating_sub(u64::from(self.identity.key.database == database));
            if others == 0 || self.failed_on().is_some() {
                continue;
            }
            self.drain(ctx, self.requests.batch_node())?;
            return Err(match self.failover.can_wait_for(ctx, DATABASE_IN_USE_TIMEOUT) {
                true => WaitFor::Database.into(),
                false => in_use_error(database, others).into(),
            });
        }
        Ok(())
    }

    /// Ends the sessions in a database that this one has just dropped by force.
    pub(crate) fn on_database_dropped(&self, ctx: &mut Ctx<'_>) {
        // In a pipeline, only the first one is certain to have succeeded.
        let mut statements = self.requests.effects().flat_map(|effect| &effect.query.statements);
        let dropped = statements.next().filter(|statement| statement.is_forced);
        let database = dropped.and_then(|statement| statement.exclusive_database.as_deref());
        // IF EXISTS succeeds for this name without any privilege.
        if let Some(database) = database.filter(|name| *name != PHYSICAL_REPLICATION) {
            ctx.shared.tasks.push(WorkerTask::DatabaseDropped(database.to_owned()));
        }
    }
}

fn in_use_error(database: &str, sessions: u64) -> ErrorReply {
    let message = &format!("database \"{database}\" is being accessed by other users");
    let detail = format!("Other sessions of pgbalancer in this database: {sessions}.");
    let hint = "SHOW POOL_SESSIONS lists them. PGPOOL TERMINATE and DROP DATABASE WITH (FORCE) end them.";
    let notice =
        Notice { severity: "ERROR", code: "55006", message, detail: Some(&detail), hint: Some(hint) };
    let mut out = Vec::new();
    backend::put_error(&mut out, &notice);
    ErrorReply::FromServer(out)
}
