//! PROXY protocol, versions 1 and 2: a TCP balancer names the client before the first packet.
//!
//! The address of the connection decides whether there is a header, never its content: a client could send one itself.

use super::startup::Tls;

use super::{Login, LoginPhase};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, Step};
use base::net::inbox::Arrival;
use state::config::is_in_networks;

impl Login {
    /// Handles a connection that was just accepted.
    pub(crate) fn on_accepted(&mut self, ctx: &mut Ctx<'_>, arrival: &Arrival) {
        self.peer_uid = arrival.peer_uid;
        if ctx.config.cluster.is_some() {
            // The gateway has read the header, and has made the handshake.
            self.is_proxied = arrival.is_proxied;
            self.tls = arrival.tls.clone().map_or(Tls::Unavailable, |tls| Tls::Established(Box::new(tls)));
            ctx.announce_peer(arrival.peer);
        } else if ctx
            .client
            .peer()
            .ip()
            .is_some_and(|ip| is_in_networks(&ctx.config.proxy_protocol_networks, ip))
        {
            self.is_proxied = true;
            self.phase = LoginPhase::AwaitingProxyHeader;
        } else {
            ctx.announce_peer(ctx.client.peer());
        }
    }

    /// Handles the header at the start of `rest`.
    pub(super) fn proxy_header(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        let header = ctx.client.peer().read_proxy_header(rest).map_err(Halt::violation)?;
        let (client, length) = header.ok_or(Halt::Incomplete)?;
        ctx.announce_peer(client);
        self.phase = LoginPhase::AwaitingStartup;
        Ok(length)
    }
}
