//! TLS negotiation with servers, including the fallback of sslmode allow and prefer.

use std::rc::Rc;

use openssl::ssl::Ssl;

use super::{Failure, Phase, Pool};
use base::net::{Address, Owner, Transport};
use base::tls::{self, Connector, TlsInfo};
use base::types::{NodeId, PoolSlot};
use base::wire::{ResponseReader, backend, frontend};

impl Pool {
    /// Returns the TLS settings for this attempt. `None` for Unix sockets, over which PostgreSQL has no TLS.
    pub(super) fn tls_connector(&mut self, slot: PoolSlot) -> Option<Rc<Connector>> {
        let backend = self.peek(slot)?;
        if !matches!(backend.login.address, Some(Address::Tcp(_))) {
            return None;
        }
        let connector = self.connectors.get(&backend.node)?;
        connector.mode.should_use_tls(backend.login.is_tls_retry).then(|| Rc::clone(connector))
    }

    pub(super) fn request_tls(&mut self, wire: &mut dyn Transport, slot: PoolSlot) {
        let Some(backend) = self.get(slot) else { return };
        backend.phase = Phase::RequestingTls;
        let mut out = Vec::new();
        frontend::put_ssl_request(&mut out);
        wire.send(backend.conn, &out);
    }

    /// Handles the server's answer to SSLRequest.
    pub(super) fn on_tls_answer(&mut self, wire: &mut dyn Transport, slot: PoolSlot, bytes: &[u8]) {
        let Some(connector) = self.tls_connector(slot) else { return };
        let failure = match connector.mode.parse_ssl_answer(bytes) {
            Ok(true) => match self.peek(slot).and_then(|backend| self.new_client_ssl(backend.node)) {
                Some(ssl) => return self.start_tls_handshake(wire, slot, ssl),
                None => "could not begin TLS".to_owned(),
            },
            Ok(false) => return self.log_in(wire, slot),
            Err(error) => error.to_string(),
        };
        self.fail_connection(wire, slot, Failure::permanent(failure));
    }

    /// Creates the client side of a TLS connection to a node.
    pub(crate) fn new_client_ssl(&self, node: NodeId) -> Option<Ssl> {
        let connector = self.connectors.get(&node)?;
        let site = self.node_address(node)?;
        connector
            .start(&site.host)
            .inspect_err(|e| base::log!(Warning, "could not begin TLS: {}", tls::reasons(e)))
            .ok()
    }

    fn start_tls_handshake(&mut self, wire: &mut dyn Transport, slot: PoolSlot, ssl: Ssl) {
        if let Some(backend) = self.get(slot) {
            backend.phase = Phase::TlsHandshake;
            wire.secure(backend.conn, Owner::Backend(slot), ssl, &[]);
        }
    }

    /// Logs in after the TLS handshake.
    pub fn on_secured(&mut self, wire: &mut dyn Transport, slot: PoolSlot, secured: TlsInfo) {
        if let Some(backend) = self.get(slot).filter(|backend| matches!(backend.phase, Phase::TlsHandshake)) {
            backend.login.tls_info = Some(Box::new(secured));
            self.log_in(wire, slot);
        }
    }

    /// Reconnects with TLS instead of without, or the reverse, if the server's pg_hba.conf requires that.
    pub(super) fn retry_with_other_tls_mode(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: &Failure,
    ) -> bool {
        let body = failure.server_error.as_deref().and_then(|answer| answer.get(5..));
        let Some(Ok(fields)) = body.map(backend::error) else { return false };
        let is_secured = self.peek(slot).is_some_and(|found| found.login.tls_info.is_some());
        self.reconnect_once(wire, slot, |connector| connector.mode.can_retry(is_secured, fields.code))
    }

    /// Reconnects without TLS if the mode allows that, or else fails the connection.
    pub(super) fn on_handshake_failed(&mut self, wire: &mut dyn Transport, slot: PoolSlot, reason: &str) {
        if !self.reconnect_once(wire, slot, |connector| connector.is_handshake_optional) {
            self.fail_connection(wire, slot, Failure::permanent(reason.to_owned()));
        }
    }

    /// Starts the second attempt of the modes `allow` and `prefer`. Returns false if there is none.
    fn reconnect_once(
        &mut self,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        is_allowed: impl Fn(&Connector) -> bool,
    ) -> bool {
        let Some(found) = self.peek(slot).filter(|found| !found.login.is_tls_retry) else { return false };

        let can_retry = self.connectors.get(&found.node).is_some_and(|connector| is_allowed(connector));
        let is_retry =
            can_retry && matches!(found.login.address, Some(Address::Tcp(_))) && self.reconnect(wire, slot);
        if let Some(backend) = self.get(slot) {
            backend.login.is_tls_retry = is_retry;
        }
        is_retry
    }

    /// Begins a login again, on a new socket to the same address. Returns false if there is none.
    pub(super) fn reconnect(&mut self, wire: &mut dyn Transport, slot: PoolSlot) -> bool {
        let Some((conn, Some(address))) =
            self.peek(slot).map(|found| (found.conn, found.login.address.clone()))
        else {
            return false;
        };
        let Ok(new_conn) = wire.connect(&address, Owner::Backend(slot)) else { return false };
        wire.close(conn);
        if let Some(backend) = self.get(slot) {
            backend.conn = new_conn;
            backend.stream = ResponseReader::default();
            backend.login.tls_info = None;

            backend.phase = Phase::Connecting(Vec::new());
        }
        true
    }
}
