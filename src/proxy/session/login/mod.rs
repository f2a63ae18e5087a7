//! A session from its first packet until the client has logged in. Then another kind of session takes over.

mod authentication;
mod cleartext;
mod first_server;
mod full_server;
mod gss;
mod local_trust;
mod locks;
mod oauth;
mod options;
mod peer;
mod proxy_protocol;
mod replication;
mod startup;
mod user_lookup;

use std::rc::Rc;
use std::sync::{Arc, Once};
use std::time::Instant;

use crate::pool::Failure;
use crate::session::client::{Client, Ctx, Ending, MAX_STATEMENT_LENGTH, Stage};
use crate::session::core::Core;
use crate::session::core::servers::{
    AttachedServer, LostConnection, end_internal_query, on_internal_message,
};
use crate::session::halt::{Halt, Step, WaitFor};
use crate::session::handler::Handler;
use auth::client_login::{ClientLogin, NO_CHANNEL_BINDING};
use auth::pool_passwd::Secret;
use auth::scram::Derivation;
use authentication::{ExternalCheck, PasswordChecker};
use base::types::{NodeId, PoolSlot};
use base::wire::{frame, sqlstate};
use startup::Tls;

/// A client that is logging in.
#[derive(Default)]
pub(crate) struct Login {
    phase: LoginPhase,
    core: Core,
    /// Only reserved connections were left: the client gets "too many clients", unless it wants the console.
    is_over_limit: bool,
    /// End of `authentication_timeout`.
    deadline: Option<Instant>,
    /// When the client was asked to authenticate itself.
    asked_at: Option<Instant>,
    tls: Tls,
    /// Host name that also resolves to the client's address, once looked up for pool_hba.conf.
    verified_host: Option<Option<String>>,
    /// The user's groups, once looked up for pool_hba.conf.
    groups: Option<Vec<String>>,
    /// The client's address comes from a PROXY header.
    is_proxied: bool,
    /// A rule of pool_hba.conf has matched the client. A reload may turn that file on or off during a login.
    has_hba_rule: bool,
    /// The condition `auth_query=1` of pool_hba.conf is met.
    is_known_user: bool,
    /// System user of a client on a Unix socket.
    peer_uid: Option<u32>,
    /// The client was asked for the password of its role, so `VALID UNTIL` applies.
    has_used_password: bool,

    /// Why the cleartext password is wrong. The server is asked nevertheless, so that the time does not reveal which
    /// users are in pool_passwd.
    password_error: Option<String>,

    /// The derivation from the check of the password. After a cleartext one, a server login follows, and finds the keys as
    /// long as we hold them. Otherwise it would occupy a server connection while it queues for the same work again.
    password_derivation: Option<Arc<Derivation>>,

    /// Password or verifier from `auth_query`, until the client is authenticated.
    auth_query_secret: Option<Rc<Secret>>,

    /// Whether a full server will have room.
    room: first_server::Room,
    /// A query was tried instead of a login to a full server.
    has_checked_access: bool,
    /// Startup options that were removed from the key.
    startup_settings: Vec<(String, String)>,
}

#[derive(Default)]
enum LoginPhase {
    /// The connection comes from one of the `proxy_protocol_networks`.
    AwaitingProxyHeader,
    /// No startup packet received yet.
    #[default]
    AwaitingStartup,
    /// Waits for its first server connection. If the client is not authenticated yet, the method of the server applies.
    AwaitingServer {
        is_authenticated: bool,
    },
    /// The user is being looked up on a server.
    AwaitingLookup(user_lookup::PendingLookup),
    /// The client is authenticated, and a query replaces its login to a full server.
    AwaitingAccessCheck(Box<full_server::AccessCheck>),
    /// The client must send a Kerberos token.
    AwaitingGssToken(gss::GssLogin),
    /// Exchanges authentication messages with the client.
    Authenticating {
        login: Box<ClientLogin>,
        checker: PasswordChecker,
    },
    /// Waits for the keys that the check of a cleartext password needs.
    AwaitingKeys {
        check: Box<cleartext::CleartextCheck>,
        derivation: Arc<Derivation>,
    },
    /// Waits for another thread: host name lookup, PAM or LDAP.
    AwaitingExternalCheck {
        check: Box<ExternalCheck>,
    },
    /// The client has sent a cancel request; its connection stays open until the request is done.
    Cancelling,
    Complete(Stage),
}

impl Login {
    pub(crate) fn new(deadline: Option<Instant>, is_over_limit: bool) -> Login {
        Login { deadline, is_over_limit, ..Login::default() }
    }

    /// Handles the packet or message at the start of `rest`.
    #[inline(never)]
    pub(crate) fn on_message(&mut self, ctx: &mut Ctx<'_>, rest: &[u8]) -> Step {
        match self.phase {
            LoginPhase::AwaitingProxyHeader => self.proxy_header(ctx, rest),
            LoginPhase::AwaitingStartup => self.first_packet(ctx, rest),
            LoginPhase::AwaitingGssToken(ref login) => self.gss_message(ctx, login.clone(), rest),
            LoginPhase::Authenticating { .. } => {
                self.password_message(ctx, frame::header(rest)?.ok_or(Halt::Incomplete)?, rest)
            }
            LoginPhase::Cancelling => Ok(rest.len()),
            // The answer must also wake a client that has sent its first query already.
            LoginPhase::AwaitingLookup(_) | LoginPhase::AwaitingAccessCheck(_) => {
                Err(WaitFor::UserLookup.into())
            }
            LoginPhase::AwaitingKeys { .. } => Err(WaitFor::KeyDerivation.into()),
            _ => Err(WaitFor::Login.into()),
        }
    }

    /// Continues after a wait. At the end of the login, returns what the next kind of session starts with.
    pub(crate) fn resume(&mut self, ctx: &mut Ctx<'_>) -> Option<(Stage, Core)> {
        match self.phase {
            LoginPhase::AwaitingServer { .. } => self.attach_first_server(ctx),
            LoginPhase::AwaitingLookup(_) => self.continue_lookup(ctx),
            LoginPhase::AwaitingAccessCheck(_) => self.continue_access_check(ctx),
            LoginPhase::AwaitingKeys { .. } => self.continue_cleartext_check(ctx),
            LoginPhase::Complete(stage) => {
                return Some((stage, std::mem::take(&mut self.core)));
            }
            _ => {}
        }
        None
    }

    fn complete(&mut self, ctx: &mut Ctx<'_>, stage: Stage) {
        // Nodes that failed during the startup may be available again when they are needed.
        self.core.servers.forget_avoided_nodes();
        self.phase = LoginPhase::Complete(stage);
        ctx.client.wake();
    }

    /// Returns since when the login waits for the client. Waits for servers do not count.
    pub(crate) fn awaits_client_since(&self, client: &Client) -> Option<Instant> {
        match self.phase {
            LoginPhase::AwaitingProxyHeader | LoginPhase::AwaitingStartup => Some(client.started()),
            LoginPhase::Authenticating { .. } | LoginPhase::AwaitingGssToken(_) => self.asked_at,
            _ => None,
        }
    }

    /// Returns the SQLSTATE and the text for a login that has taken too long.
    pub(crate) fn timeout_error(&self, now: Instant) -> Option<(&'static str, &'static str)> {
        if now < self.deadline? {
            return None;
        }
        Some(if self.core.servers.is_queued() {
            (
                sqlstate::TOO_MANY_CONNECTIONS,
                "too many clients: no server connection became free for the login",
            )
        } else {
            (sqlstate::QUERY_CANCELED, "canceling authentication due to timeout")
        })
    }

    /// Logs the reason if the client was lost during the TLS handshake.
    pub(crate) fn log_loss(&self, reason: &str) {
        if matches!(self.tls, Tls::Handshake | Tls::DirectHandshake) {
            base::log!(Log, "pool_ssl: \"SSL_accept\": \"{}\"", reason);
        }
    }

    /// Explains why a client with TLS may have left instead of sending its password. The protocol has no way to tell it.
    ///
    /// psql does the same before it prompts for a password, so a worker logs this only once.
    pub(crate) fn log_refused_method(&self, user: &str) {
        static LOGGED: Once = Once::new();
        if matches!(&self.phase, LoginPhase::Authenticating { login, .. } if login.is_awaiting_cleartext())
            && self.tls.is_on()
        {
            LOGGED.call_once(|| {
                let text = format!("a client of user \"{user}\" has left when it was asked for its password");
                base::log::Line::new(base::log::Level::Log, text).hint(NO_CHANNEL_BINDING).emit();
            });
        }
    }

    /// Closes the connection that has brought a cancel request, now that it is done; the client waits for that.
    pub(crate) fn on_cancel_done(&self, ctx: &mut Ctx<'_>) {
        if matches!(self.phase, LoginPhase::Cancelling) {
            ctx.client.end(Ending::Terminate);
        }
    }

    /// Handles a server connection that is open now.
    pub(crate) fn on_server_ready(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot) {
        self.core.state.settings().send_application_name(ctx, slot);
        self.on_first_server_ready(ctx, slot);
    }

    /// True if the login can continue on another node at no cost.
    pub(crate) fn can_leave(&self, ctx: &Ctx<'_>, node: NodeId) -> bool {
        matches!(self.phase, LoginPhase::AwaitingServer { .. })
            && !ctx.client.key().is_replication()
            && self.core.servers.links().iter().any(|link| link.node() == node && link.opening())
    }

    /// Reads the response to the query that sets `application_name`. The client gets no server messages yet.
    fn read_response(ctx: &mut Ctx<'_>, slot: PoolSlot, mut bytes: &[u8]) -> Result<(), String> {
        while let Some((header, message)) = ctx
            .pool
            .held(slot)
            .stream
            .next_whole(&mut bytes, MAX_STATEMENT_LENGTH)
            .map_err(|error| error.to_string())?
        {
            if let Some(purpose) =
                on_internal_message(ctx.pool.held(slot), header.kind, frame::body(&message))
            {
                end_internal_query(ctx, slot, purpose)?;
            }
        }
        Ok(())
    }
}

impl Handler for Login {
    fn core(&self) -> &Core {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core {
        &mut self.core
    }

    fn on_server_data(&mut self, ctx: &mut Ctx<'_>, slot: PoolSlot, bytes: &[u8]) {
        if let Some(node) = self.core.servers.sender(ctx, slot).map(|link| link.node())
            && let Err(error) = Login::read_response(ctx, slot, bytes)
        {
            self.core.servers.avoid_node(ctx, node);
            self.drop_node(ctx, node, &error, true);
        }
    }

    fn on_server_failed(&mut self, ctx: &mut Ctx<'_>, node: NodeId, failure: &Failure) {
        self.on_first_server_failed(ctx, node, failure);
    }

    fn on_server_lost(&mut self, ctx: &mut Ctx<'_>, lost: LostConnection) {
        self.core.servers.remove_lost(ctx, &lost);
        ctx.client.wake();
    }

    fn on_cluster_changed(&mut self, ctx: &mut Ctx<'_>) {
        while let Some(lost) = self.core.close_unused_node(ctx) {
            self.on_server_lost(ctx, lost);
        }
        let has_moved = |link: &&AttachedServer| {
            ctx.pool
                .peek(link.pool_slot())
                .is_some_and(|it| it.attempt.has_old_address || it.attempt.is_replaced_server)
        };
        if let Some(node) = self.core.servers.links().iter().find(has_moved).map(AttachedServer::node) {
            self.drop_node(ctx, node, "its connections are being replaced", true);
        }
    }

    fn end(&mut self, ctx: &mut Ctx<'_>) {
        self.core.release_all(ctx);
    }
}
