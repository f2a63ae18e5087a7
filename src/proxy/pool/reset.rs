//! Runs `reset_query_list` on a connection, so that the next session finds nothing of the previous one.

use std::time::{Duration, Instant};

use super::plan_origins::PlanOrigins;
use super::{InternalQuery, Phase, SequenceUsers, ServerConn, Settings};
use base::net::Transport;
use base::wire::backend::{self, TxStatus};
use base::wire::frame;

/// Time limit for resetting a connection.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a reset after [`ServerConn::continue_reset`].
pub(super) enum Reset {
    /// A query has been sent. Its response must be passed to [`ServerConn::read_reset_response`].
    Running,
    /// The connection is clean. The caller must give it its next phase.
    Complete,
    /// `reset_query_list` has left a transaction open, which the next session must not inherit.
    InTransaction,
}

impl ServerConn {
    /// Enters the phase of the reset, without sending anything yet. `skips_queries`: the connection has run nothing for a session,
    /// so the reset will be complete at once.
    pub(super) fn begin_reset(&mut self, skips_queries: bool, now: Instant) {
        self.attempt.deadline = Some(now + RESET_TIMEOUT);
        self.set_phase(Phase::Resetting(if skips_queries { usize::MAX } else { 0 }));
    }

    /// Sends the next reset query. After the last one, forgets the state that the queries have removed from the server.
    pub(super) fn continue_reset(&mut self, wire: &mut dyn Transport, settings: &Settings) -> Reset {
        let Phase::Resetting(done) = &mut self.phase else { return Reset::Running };
        let key = self.key.clone();
        let queries = settings.reset_queries.iter().map(String::as_str);
        // `database_connect_query` runs again at the end, because the reset may have undone its effects.
        for query in queries.chain(key.connect_query()).skip(*done) {
            *done += 1;
            // Like pgpool-II, we send ABORT only if a transaction is open.
            if query.eq_ignore_ascii_case("abort") && self.tx == TxStatus::Idle {
                continue;
            }
            if settings.log_per_node_statement {
                base::log!(Log, "DB node id: {} backend pid: {} statement: {}", self.node, self.pid, query);
            }
            let mut out = Vec::new();
            self.put_query(&mut out, query.as_bytes(), InternalQuery::Reset);
            wire.send(self.conn, &out);
            return Reset::Running;
        }
        if self.tx != TxStatus::Idle {
            return Reset::InTransaction;
        }

        self.attempt.deadline = None;
        // In session pooling, pgbalancer does not query the settings that a session's functions have changed. So the values with
        // which the remaining plans were made are unknown.
        self.plan_origins.forget_values();
        if settings.can_recycle() {
            self.sequence_users = SequenceUsers::None;
            self.plan_origins = PlanOrigins::default();
            self.reset_application_name();
        } else if !self.has_application_name(self.login.application_name.as_deref()) {
            // Custom reset queries may or may not have restored the name, so it is unknown now.
            self.application_name = None;
        }
        self.is_clean = true;
        self.forget_statements();
        self.shared_pool = None;
        Reset::Complete
    }

    /// Reads a part of the response to a reset query. Returns true after ReadyForQuery, and the text for the log after an error.
    pub(super) fn read_reset_response(&mut self, mut bytes: &[u8]) -> Result<bool, String> {
        let mut ready = false;
        while let Some((header, message)) =
            self.stream.next_whole(&mut bytes, frame::MAX_FRAME).map_err(|e| e.to_string())?
        {
            let body = frame::body(&message);
            match header.kind {
                backend::READY_FOR_QUERY => {
                    self.on_all_answered(backend::ready(body).map_err(|e| e.to_string())?);
                    ready = true;
                }
                backend::ERROR_RESPONSE => {
                    return Err(backend::error(body).map_err(|e| e.to_string())?.to_string());
                }
                _ => {}
            }
        }
        Ok(ready)
    }
}

/// True if data on an idle connection consists of complete ParameterStatus and NoticeResponse messages, which can be ignored.
///
/// Anything else is probably the error with which the server ends the connection. An incomplete message is not harmless either,
/// because its rest would be taken for a response to the next client.
pub(super) fn is_harmless_while_idle(bytes: &[u8]) -> bool {
    let harmless = frame::messages(bytes).take_while(|(header, _)| {
        matches!(header.kind, backend::PARAMETER_STATUS | backend::NOTICE_RESPONSE)
    });
    harmless.map(|(header, _)| header.length).sum::<usize>() >= bytes.len()
}
