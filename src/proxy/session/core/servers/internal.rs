//! Responses to the queries that pgbalancer sends itself.

use std::rc::Rc;

use super::{CatalogQuery, Servers};
use crate::pool::{InternalQuery, Leftover, ServerConn};
use crate::session::client::Ctx;
use base::types::PoolSlot;
use base::wire::{backend, sqlstate};
use state::shm::Purpose;

impl Servers {
    /// Records the catalog query that runs on the session's connection in this pool slot.
    pub(crate) fn begin_catalog_query(&mut self, slot: PoolSlot, query: CatalogQuery) {
        let link = self.links.iter_mut().find(|link| link.pool_slot == slot);
        link.expect("the connection is attached").catalog_query = Some(Box::new(query));
    }

    /// Ends the wait for the catalog query, and returns it.
    pub(crate) fn end_catalog_query(&mut self) -> Option<CatalogQuery> {
        self.links.iter_mut().find_map(|link| link.catalog_query.take()).map(|query| *query)
    }
}

/// Handles a message of the response to an internal query, for a session that pipelines nothing behind it.
/// Returns the purpose of the query at its end.
pub(crate) fn on_internal_message(backend: &mut ServerConn, kind: u8, body: &[u8]) -> Option<InternalQuery> {
    let purpose = backend.internal_query()?;
    match kind {
        backend::ERROR_RESPONSE => backend.results.internal_error = Some(body.into()),
        backend::DATA_ROW => {
            backend.results.catalog_result =
                backend::data_row(body).ok()?.first().copied().flatten().map(<[u8]>::to_vec)
        }
        backend::READY_FOR_QUERY => {
            backend.on_ready(backend::ready(body).unwrap_or(backend.tx));
            return Some(purpose);
        }
        _ => {}
    }
    None
}

/// Ends an internal query, and wakes the session. Returns the body of its error if the connection is still usable after it,
/// and fails with the text of any other error.
pub(crate) fn end_internal_query(
    ctx: &mut Ctx<'_>,
    slot: PoolSlot,
    purpose: InternalQuery,
) -> Result<Option<Rc<[u8]>>, String> {
    use InternalQuery::{
        ApplicationName, Discard, EndTransaction, Repair, Savepoint, Settings, ShowSettings,
    };
    match purpose {
        // `on_catalog_result` knows which query has failed.
        InternalQuery::CatalogQuery => {}
        Discard(Leftover::Sequences) => ctx.pool.count_own_queries(Purpose::Sequences, 1),
        _ => ctx.pool.count_own_queries(Purpose::Restoring, 1),
    }
    let backend = ctx.pool.held(slot);
    ctx.client.wake();
    match (purpose, backend.results.internal_error.take()) {
        // It has begun with the client's ROLLBACK TO, and that savepoint does not exist. The client's text fails there, too.
        (Discard(leftover), Some(body))
            if backend::error(&body)
                .is_ok_and(|it| it.sqlstate() == sqlstate::INVALID_SAVEPOINT_SPECIFICATION) =>
        {
            backend.keep_leftover(leftover);
            Ok(Some(body))
        }
        (
            Discard(_) | Repair | Settings | ShowSettings | EndTransaction | Savepoint | ApplicationName,
            Some(body),
        ) => Err(backend::error(&body).unwrap_or_default().to_string()),
        (ApplicationName, None) => {
            // The server may have shortened it.
            backend.application_name = Some(ctx.client.shared_application_name().unwrap_or_default());
            Ok(None)
        }
        (_, error) => Ok(error),
    }
}
