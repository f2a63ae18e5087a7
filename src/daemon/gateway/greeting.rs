//! The beginning of a connection, up to the packet that decides about its cluster. No I/O.
//!
//! It follows the same rules as `proxy/session/login`, which gets that packet and all later bytes.

use std::time::Instant;

use admin::pgbouncer::CONSOLE;
use base::net::inbox::Arrival;
use base::tls::TlsInfo;
use base::wire::startup::{self, FirstPacket, PHYSICAL_REPLICATION, Replication, Startup};
use base::wire::{frame, sqlstate};
use state::config::{Config, MAIN_CLUSTER, is_in_networks};

/// The SQLSTATE and the text of an error that ends a connection.
pub(super) type Refusal = (&'static str, String);

/// A client that has not named its database yet.
pub(super) struct Greeting {
    pub(super) arrival: Arrival,
    pub(super) accepted_at: Instant,
    pub(super) is_in_handshake: bool,
    awaits_proxy_header: bool,
    has_asked_for_tls: bool,
}

/// What the gateway must do next.
pub(super) enum Step {
    Wait,
    /// Answer that the requested encryption is not available.
    Decline,
    /// Send `answer`, and make the handshake that begins with `received`.
    StartTls {
        answer: &'static [u8],
        received: Vec<u8>,
    },
    Cancel,
    Route(Startup),
    /// Close the connection without an answer: the peer speaks another protocol.
    Close(String),
}

impl Greeting {
    pub(super) fn new(mut arrival: Arrival, config: &Config, now: Instant) -> Greeting {
        arrival.is_proxied =
            arrival.peer.ip().is_some_and(|ip| is_in_networks(&config.proxy_protocol_networks, ip));
        Greeting {
            awaits_proxy_header: arrival.is_proxied,
            arrival,
            accepted_at: now,
            is_in_handshake: false,
            has_asked_for_tls: false,
        }
    }

    /// Handles the start of `arrival.input`. The packet that ends the greeting stays there.
    pub(super) fn next_step(&mut self, has_certificate: bool) -> Result<Step, Refusal> {
        let Arrival { peer, input, tls, .. } = &mut self.arrival;
        if self.awaits_proxy_header {
            let Some((client, length)) = peer.read_proxy_header(input).map_err(violation)? else {
                return Ok(Step::Wait);
            };
            *peer = client;
            input.drain(..length);
            self.awaits_proxy_header = false;
        }
        let offers_tls = has_certificate && peer.ip().is_some() && tls.is_none() && !self.has_asked_for_tls;
        if offers_tls && input.first() == Some(&startup::TLS_HANDSHAKE) {
            return Ok(Step::StartTls { answer: b"", received: std::mem::take(input) });
        }
        let packet = match frame::startup_length(input) {
            Ok(length) => length.and_then(|length| input.get(..length)),
            Err(error) => return Ok(Step::Close(error.to_string())),
        };
        let Some(packet) = packet else { return Ok(Step::Wait) };
        let length = packet.len();
        let step = match startup::parse(packet).map_err(|error| (error.sqlstate(), error.to_string()))? {
            FirstPacket::Startup(startup) => return Ok(Step::Route(startup)),
            FirstPacket::Cancel { .. } => return Ok(Step::Cancel),
            FirstPacket::GssEnc => Step::Decline,
            FirstPacket::Ssl if tls.is_some() => return Err(violation("the connection has TLS already")),
            FirstPacket::Ssl if offers_tls && input.len() > length => {
                return Err(violation(startup::DATA_AFTER_SSL_REQUEST));
            }
            FirstPacket::Ssl => {
                self.has_asked_for_tls = true;
                if offers_tls { Step::StartTls { answer: b"S", received: Vec::new() } } else { Step::Decline }
            }
        };
        input.drain(..length);
        Ok(step)
    }

    /// Records a completed handshake.
    pub(super) fn on_secured(&mut self, tls: TlsInfo) -> Result<(), Refusal> {
        if !self.has_asked_for_tls && !tls.is_postgresql {
            return Err(violation(startup::DIRECT_TLS_WITHOUT_ALPN));
        }
        self.is_in_handshake = false;
        self.arrival.tls = Some(tls);
        Ok(())
    }
}

fn violation(text: impl Into<String>) -> Refusal {
    (sqlstate::PROTOCOL_VIOLATION, text.into())
}

/// Returns the cluster that a startup packet asks for.
pub(super) fn choose_cluster(config: &Config, startup: &Startup) -> Result<String, Refusal> {
    if startup.replication == Some(Replication::Physical) {
        return cluster_for_replication(config, startup);
    }
    let is_console = startup.database == CONSOLE && config.has_console();
    Ok(if is_console { MAIN_CLUSTER } else { config.cluster_of(&startup.database) }.to_owned())
}

/// Most tools for physical replication send no database. A guess could give a backup of the wrong cluster.
fn cluster_for_replication(config: &Config, startup: &Startup) -> Result<String, Refusal> {
    let rows = config.database_name.own_values().filter(|(_, name)| *name == PHYSICAL_REPLICATION);
    let mut offered: Vec<&str> = rows.map(|(row, _)| config.cluster_of_row(row)).collect();
    if offered.is_empty() {
        offered.push(config.cluster_of(PHYSICAL_REPLICATION));
    }
    if let Some(named) = startup.clone().take_cluster() {
        offered.retain(|cluster| *cluster == named);
    } else if startup.database != PHYSICAL_REPLICATION && startup.database != startup.user {
        offered.retain(|cluster| *cluster == config.cluster_of(&startup.database));
    }
    let text = match offered[..] {
        [cluster] => return Ok(cluster.to_owned()),
        [] => "the table of databases has no row \"replication\" for this cluster",
        _ => "several clusters allow physical replication: name one with options=--cluster=NAME",
    };
    Err((sqlstate::INVALID_CATALOG_NAME, text.to_owned()))
}
