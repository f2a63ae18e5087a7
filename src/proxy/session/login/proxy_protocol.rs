//! PROXY protocol, versions 1 and 2: a TCP balancer names the client before the first packet.
//!
//! The address of the connection decides whether there is a header, never its content: a client could send one itself.

use std::net::SocketAddr;

use proxy_header::{Error, ParseConfig, ProxyHeader};

use super::{Login, LoginPhase};
use crate::base::net::Peer;
use crate::proxy::session::client::Ctx;
use crate::proxy::session::halt::{Halt, Step};
use crate::state::config::is_in_networks;

impl Login {
    /// Handles a connection that was just accepted.
    pub(crate) fn on_accepted(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.client.peer().ip().is_some_and(|ip| is_in_networks(&ctx.config.proxy_protocol_networks, ip)) {
            self.is_proxied = true;
            self.phase = LoginPhase::AwaitingProxyHeader;
        } else {
            ctx.announce_peer(ctx.client.peer());
        }
    }

    /// Handles the header at the start of `rest`.
    pub(super) fn proxy_header(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        let balancer = ctx.client.peer();
        let (header, length) =
            ProxyHeader::parse(rest, ParseConfig::default()).map_err(|error| match error {
                Error::BufferTooShort => Halt::Incomplete,
                _ => Halt::violation(format!(
                    "connections from {} must begin with a valid PROXY header (proxy_protocol_networks)",
                    balancer.host()
                )),
            })?;
        // Health checks of the balancer name no client.
        let client = header
            .proxied_address()
            .map(|it| SocketAddr::new(it.source.ip().to_canonical(), it.source.port()));
        ctx.announce_peer(client.map_or(balancer, Peer::Ip));
        self.phase = LoginPhase::AwaitingStartup;
        Ok(length)
    }
}
