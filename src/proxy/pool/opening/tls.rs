//! Negotiates TLS with a server. As in libpq, the modes `allow` and `prefer` get a second try with the other choice: with TLS instead
//! of without, or the reverse.

use openssl::ssl::Ssl;

use super::{Next, Opener};
use crate::pool::connections::Connections;
use crate::pool::{Failure, Phase, ServerConn, Settings};
use base::net::{Address, Owner, Transport};
use base::tls::{self, Connector, TlsInfo};
use base::types::{NodeId, PoolSlot};
use base::wire::{backend, frontend};

impl Opener {
    /// Returns the TLS settings if the current try of this connection uses TLS. PostgreSQL has no TLS on Unix sockets.
    pub(super) fn connector_for(&self, connection: &ServerConn) -> Option<&Connector> {
        if !matches!(connection.login.address, Some(Address::Tcp(_))) {
            return None;
        }
        let connector = self.connectors.get(&connection.node)?;
        connector.mode.should_use_tls(connection.login.is_tls_retry).then_some(connector)
    }

    /// Sends SSLRequest if the connection uses TLS.
    pub(super) fn request_tls(&self, connection: &mut ServerConn, wire: &mut dyn Transport) -> Next {
        if self.connector_for(connection).is_none() {
            return Next::LogIn;
        }
        connection.phase = Phase::RequestingTls;
        let mut out = Vec::new();
        frontend::put_ssl_request(&mut out);
        wire.send(connection.conn, &out);
        Next::Wait
    }

    /// Handles the server's answer to SSLRequest: begins the handshake, or goes on without TLS if the mode allows that.
    pub(in crate::pool) fn on_tls_answer(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        bytes: &[u8],
    ) -> Next {
        let Some((connection, settings)) = table.get_with_settings(slot) else { return Next::Wait };
        let Some(connector) = self.connector_for(connection) else { return Next::Wait };
        match connector.mode.parse_ssl_answer(bytes) {
            Ok(true) => {}
            Ok(false) => return Next::LogIn,
            Err(error) => return Next::Fail(Failure::permanent(error.to_string())),
        }
        let Some(ssl) = self.new_client_ssl(settings, connection.node) else {
            return Next::Fail(Failure::permanent("could not begin TLS".to_owned()));
        };
        connection.phase = Phase::TlsHandshake;
        wire.secure(connection.conn, Owner::Backend(slot), ssl, &[]);
        Next::Wait
    }

    /// Creates the client side of a TLS connection to a node. Cancel requests need that, too.
    pub(crate) fn new_client_ssl(&self, settings: &Settings, node: NodeId) -> Option<Ssl> {
        let connector = self.connectors.get(&node)?;
        let address = settings.node_address(node)?;
        connector
            .start(&address.host)
            .inspect_err(|e| base::log!(Warning, "could not begin TLS: {}", tls::reasons(e)))
            .ok()
    }

    /// Handles an error during a login. If the server's `pg_hba.conf` may accept the other choice of TLS, and the mode allows that
    /// choice, connects again and returns true.
    pub(in crate::pool) fn retry_with_other_tls_mode(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        failure: &Failure,
    ) -> bool {
        let body = failure.server_error.as_deref().and_then(|answer| answer.get(5..));
        let Some(Ok(fields)) = body.map(backend::error) else { return false };
        let is_secured = table.peek(slot).is_some_and(|it| it.login.tls_info.is_some());
        self.reconnect_once(table, wire, slot, |connector| connector.mode.can_retry(is_secured, fields.code))
    }

    /// Handles a failed handshake: connects again without TLS if the mode allows that.
    pub(in crate::pool) fn on_handshake_failed(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        reason: &str,
    ) -> Result<(), Failure> {
        if self.reconnect_once(table, wire, slot, |connector| connector.is_handshake_optional) {
            Ok(())
        } else {
            Err(Failure::permanent(reason.to_owned()))
        }
    }

    /// Starts the second try, unless this already is the second one or `is_allowed` forbids it. Returns true if it has begun.
    fn reconnect_once(
        &self,
        table: &mut Connections,
        wire: &mut dyn Transport,
        slot: PoolSlot,
        is_allowed: impl Fn(&Connector) -> bool,
    ) -> bool {
        let Some(connection) = table.peek(slot).filter(|it| !it.login.is_tls_retry) else { return false };
        let can_retry = self.connectors.get(&connection.node).is_some_and(|connector| is_allowed(connector))
            && matches!(connection.login.address, Some(Address::Tcp(_)));
        if !can_retry || !table.reconnect(wire, slot) {
            return false;
        }
        table.held(slot).login.is_tls_retry = true;
        true
    }
}

/// Records the result of a successful handshake.
pub(in crate::pool) fn on_secured(table: &mut Connections, slot: PoolSlot, secured: TlsInfo) -> Next {
    let Some(connection) = table.get(slot).filter(|it| matches!(it.phase, Phase::TlsHandshake)) else {
        return Next::Wait;
    };
    connection.login.tls_info = Some(Box::new(secured));
    Next::LogIn
}
