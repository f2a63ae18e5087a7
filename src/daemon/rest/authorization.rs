//! Authorization of REST requests by client address, requested host name and token.
//!
//! Clients on this host may read without a token, unless `rest_api_jwt_enabled` is on. Other hosts need one, except for the
//! metrics while no `rest_api_server_token` is set. Changes need a token, or the Unix socket and the user of the service.
//! An open API takes them from all clients on this host instead. Public endpoints ignore credentials.
//!
//! A browser may send requests that its user did not intend. Therefore the `Host` header must name this host, which
//! prevents DNS rebinding, and requests of foreign pages are refused.

use std::net::IpAddr;

use subtle::ConstantTimeEq;

use super::error::ApiError;
use super::request::RequestHead;
use admin::AccessLevel;
use auth::token::{Claims, Role, TokenError};

/// Response header with the path of the Unix socket, on which root and the user of the service are operators.
pub const SOCKET_HEADER: &str = "pgbalancer-socket";

/// Returns the claims of a valid token.
type CheckToken<'a> = &'a dyn Fn(&str) -> Result<Claims, TokenError>;

/// Address of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A local user other than [`Peer::Owner`], on the Unix socket. Only the permissions of `pcp_socket_dir` restrict
    /// who can connect.
    Unix,
    /// Root or the user of the service, on the Unix socket.
    Owner,
    Ip(IpAddr),
}

impl Peer {
    /// Returns the address of a TCP client.
    pub fn ip(self) -> Option<IpAddr> {
        match self {
            Peer::Unix | Peer::Owner => None,
            Peer::Ip(ip) => Some(ip),
        }
    }

    /// True if the client is on this host.
    pub(crate) fn is_local(self) -> bool {
        match self {
            Peer::Unix | Peer::Owner => true,
            Peer::Ip(ip) => ip.to_canonical().is_loopback(),
        }
    }
}

/// Access rules of the configuration.
#[derive(Clone, Default)]
pub struct Policy {
    /// True if every request needs a token, except for public endpoints.
    pub requires_token: bool,
    /// True if all clients on this host are operators, and no others.
    pub is_open: bool,
    /// Names of this host.
    pub hosts: Vec<String>,
    /// Token that permits only to read the metrics; empty if there is none.
    pub metrics_token: String,
    /// Token of a viewer; empty if there is none.
    pub server_token: String,
}

/// Identity of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// User name of the login; empty without a token.
    pub user: String,
    pub role: Role,
}

impl Identity {
    /// Returns how much the reports show to this client.
    pub(super) fn access_level(&self, peer: Peer) -> AccessLevel {
        match self.role {
            Role::Viewer => AccessLevel::Viewer,
            // An open API admits each local client as a user without a name, and also gives it a token for that user.
            Role::Operator if self.user.is_empty() && peer != Peer::Owner => AccessLevel::Anonymous,
            Role::Operator => AccessLevel::Operator,
        }
    }
}

impl Policy {
    /// Checks that the request names this host, and that it does not come from a foreign page.
    ///
    /// # Errors
    /// The request is refused.
    pub fn check_host(&self, head: &RequestHead<'_>, peer: Peer) -> Result<(), ApiError> {
        // Web pages cannot reach the Unix socket.
        if peer.ip().is_some() {
            match head.host {
                Some(host) if self.is_own_host(host) => {}
                Some(host) => {
                    let text = format!(
                        "\"{}\" is not a name of this server: use localhost or an address, or add the name to \
                         rest_api_allowed_hosts",
                        shortened(host)
                    );
                    return Err(ApiError::new(403, text));
                }
                None if head.is_http_1_0 => {}
                None => return Err(ApiError::bad_request("there is no Host header")),
            }
        }
        if let Some(origin) = head.origin.filter(|origin| !self.is_own_page(origin, head.host)) {
            let text = format!("requests from pages of \"{}\" are not allowed", shortened(origin));
            return Err(ApiError::new(403, text));
        }
        match head.fetch_site {
            Some("cross-site" | "same-site") => {
                Err(ApiError::new(403, "requests from pages of other sites are not allowed"))
            }
            _ => Ok(()),
        }
    }

    fn is_own_page(&self, origin: &str, host: Option<&str>) -> bool {
        let scheme = ["http://", "https://"].into_iter().find_map(|scheme| origin.strip_prefix(scheme));
        scheme
            .is_some_and(|of| host.is_some_and(|host| of.eq_ignore_ascii_case(host)) && self.is_own_host(of))
    }

    /// True if `host`, with or without a port, is a name of this host.
    fn is_own_host(&self, host: &str) -> bool {
        let Some(name) = without_port(host) else { return false };
        let is_it = |own: &String| own.eq_ignore_ascii_case(name);
        name.eq_ignore_ascii_case("localhost")
            || name.parse::<IpAddr>().is_ok()
            || self.hosts.iter().any(is_it)
    }

    /// Returns the identity of the client if it may use an endpoint with this requirement.
    ///
    /// # Errors
    /// 401 if a token is needed, 403 if access is denied.
    pub fn authorize(
        &self,
        required: AccessLevel,
        head: &RequestHead<'_>,
        peer: Peer,
        check_token: CheckToken<'_>,
    ) -> Result<Identity, ApiError> {
        // An expired token must block neither a probe nor the login that replaces it.
        let is_metrics = required == AccessLevel::Metrics;
        if required == AccessLevel::Public || (is_metrics && has_token(head, &self.metrics_token)) {
            return Ok(Identity { user: String::new(), role: Role::Viewer });
        }
        let admits_other_hosts = is_metrics && self.server_token.is_empty();
        let requires_token = self.requires_token || !(peer.is_local() || admits_other_hosts);
        let identity = match head.authorization {
            Some(_) if has_token(head, &self.server_token) => {
                Identity { user: String::new(), role: Role::Viewer }
            }
            Some(text) => identify(text, check_token)?,
            None if requires_token => {
                return Err(unauthorized("Valid JWT token required. Get token from POST /api/v1/auth/login"));
            }
            None => {
                let is_trusted = peer == Peer::Owner || (self.is_open && peer.is_local());
                Identity { user: String::new(), role: if is_trusted { Role::Operator } else { Role::Viewer } }
            }
        };
        self.check_role(identity, required, head, peer)
    }

    /// Returns the identity of a known client if its role meets the requirement.
    pub(super) fn check_role(
        &self,
        identity: Identity,
        required: AccessLevel,
        head: &RequestHead<'_>,
        peer: Peer,
    ) -> Result<Identity, ApiError> {
        match identity.role {
            _ if required != AccessLevel::Operator => Ok(identity),
            // Even with a token, since an open API issues them without a password.
            _ if self.is_open && !peer.is_local() => Err(ApiError::new(
                403,
                "changes are taken from this host only (loopback or the Unix socket); for others set \
                 rest_api_trust_local = off",
            )),
            Role::Operator => Ok(identity),
            Role::Viewer if head.authorization.is_some() => {
                Err(ApiError::new(403, "the role operator is required, the token has the role viewer"))
            }
            Role::Viewer => Err(unauthorized(
                "changes need a login (bctl -U NAME login, or POST /api/v1/auth/login), or bctl on the host of \
                 pgbalancer as root or as the user of the service",
            )),
        }
    }

    /// True if the client could have more rights on the Unix socket.
    pub(crate) fn recommends_socket(&self, peer: Peer) -> bool {
        !self.requires_token && peer.ip().is_some() && peer.is_local()
    }
}

/// True if the request has this token, which must not be empty.
pub(super) fn has_token(head: &RequestHead<'_>, expected: &str) -> bool {
    let token = head.authorization.and_then(bearer_token).unwrap_or_default();
    // Constant time, since the token is a secret.
    !expected.is_empty() && bool::from(token.as_bytes().ct_eq(expected.as_bytes()))
}

/// Returns the token of a bearer authorization.
pub(super) fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.split_once(' ').unwrap_or((authorization, ""));
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

fn identify(authorization: &str, check_token: CheckToken<'_>) -> Result<Identity, ApiError> {
    let token =
        bearer_token(authorization).ok_or_else(|| unauthorized("Authorization must be: Bearer <token>"))?;
    match check_token(token) {
        Ok(claims) => Ok(Identity { user: claims.sub, role: claims.role }),
        Err(error) => {
            Err(unauthorized(&format!("invalid token: {error}; POST /api/v1/auth/login returns a new one")))
        }
    }
}

fn unauthorized(text: &str) -> ApiError {
    ApiError::new(401, text)
}

/// Returns the host of `host`, `host:port` or `[address]:port`.
fn without_port(host: &str) -> Option<&str> {
    let is_port = |port: &str| port.len() <= 5 && port.bytes().all(|byte| byte.is_ascii_digit());
    if let Some(rest) = host.strip_prefix('[') {
        let (address, port) = rest.split_once(']')?;
        let is_end = port.is_empty() || port.strip_prefix(':').is_some_and(is_port);
        return (is_end && address.contains(':')).then_some(address);
    }
    match host.split_once(':') {
        Some((name, port)) => is_port(port).then_some(name),
        None => Some(host),
    }
}

fn shortened(text: &str) -> String {
    text.escape_debug().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use auth::token::Tokens;

    const NOW: u64 = 1_800_000_000;
    const LOOPBACK: Peer = Peer::Ip(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST));

    fn remote() -> Peer {
        Peer::Ip("192.0.2.7".parse().unwrap())
    }

    #[test]
    fn loopback_addresses_are_local() {
        for (ip, local) in [
            ("127.0.0.1", true),
            ("127.9.9.9", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("10.0.0.1", false),
            ("::", false),
            ("::ffff:10.0.0.1", false),
        ] {
            assert_eq!(Peer::Ip(ip.parse().unwrap()).is_local(), local, "{ip}");
        }
    }

    #[test]
    fn foreign_hosts_and_pages_are_refused() {
        let policy = Policy { hosts: vec!["db.example".to_owned()], ..Policy::default() };
        let check = |host: Option<&str>, origin: Option<&str>| {
            let head = RequestHead { host, origin, ..RequestHead::default() };
            policy.check_host(&head, LOOPBACK).map_err(|refusal| refusal.status)
        };
        for (host, expected) in [
            ("localhost", Ok(())),
            ("LOCALHOST:8080", Ok(())),
            ("127.0.0.1:8080", Ok(())),
            ("[::1]:8080", Ok(())),
            ("[::1]", Ok(())),
            ("192.0.2.1", Ok(())),
            ("db.example:80", Ok(())),
            ("evil.example", Err(403)),
            ("localhost.evil.example", Err(403)),
            ("127.0.0.1.evil.example", Err(403)),
            ("localhost:80:80", Err(403)),
            ("localhost:x", Err(403)),
            ("[localhost]", Err(403)),
            ("", Err(403)),
        ] {
            assert_eq!(check(Some(host), None), expected, "{host}");
        }
        assert_eq!(check(None, None), Err(400));
        let old = RequestHead { is_http_1_0: true, ..RequestHead::default() };
        assert!(policy.check_host(&old, LOOPBACK).is_ok());
        for (origin, expected) in [
            ("http://localhost:8080", Ok(())),
            ("https://LOCALHOST:8080", Ok(())),
            ("http://localhost:9090", Err(403)),
            ("http://evil.example", Err(403)),
            ("null", Err(403)),
            ("", Err(403)),
        ] {
            assert_eq!(check(Some("localhost:8080"), Some(origin)), expected, "{origin}");
        }
        assert_eq!(check(Some("evil.example"), Some("http://evil.example")), Err(403));
        let cross =
            RequestHead { host: Some("localhost"), fetch_site: Some("cross-site"), ..RequestHead::default() };
        assert_eq!(policy.check_host(&cross, LOOPBACK).unwrap_err().status, 403);
        let unix = RequestHead { host: Some("anything"), ..RequestHead::default() };
        assert!(policy.check_host(&unix, Peer::Unix).is_ok());
    }

    #[test]
    fn only_the_owner_changes_things_without_a_token() {
        for (peer, expected) in
            [(Peer::Owner, None), (Peer::Unix, Some(401)), (LOOPBACK, Some(401)), (remote(), Some(401))]
        {
            let head = RequestHead::default();
            let check = |_: &str| Err(TokenError::Malformed);
            let found = Policy::default().authorize(AccessLevel::Operator, &head, peer, &check);
            assert_eq!(found.err().map(|refusal| refusal.status), expected, "{peer:?}");
        }
    }

    #[test]
    fn server_token_only_reads_and_keeps_other_hosts_out() {
        let policy = Policy { server_token: "servers".to_owned(), ..Policy::default() };
        let status = |required, peer, authorization| {
            let head = RequestHead { authorization, ..RequestHead::default() };
            policy
                .authorize(required, &head, peer, &|_| Err(TokenError::Malformed))
                .map_or_else(|it| it.status, |_| 200)
        };
        assert_eq!(status(AccessLevel::Viewer, remote(), Some("Bearer servers")), 200);
        assert_eq!(status(AccessLevel::Operator, remote(), Some("Bearer servers")), 403);
        assert_eq!(status(AccessLevel::Metrics, remote(), None), 401);
        assert_eq!(status(AccessLevel::Viewer, LOOPBACK, None), 200);
    }

    #[test]
    fn access_depends_on_role_and_address() {
        use AccessLevel::{Metrics, Operator as Change, Public, Viewer as Look};
        let tokens = Tokens::new(b"secret");
        let token = |role, exp| {
            let claims = Claims {
                sub: "ann".to_owned(),
                role,
                account: String::new(),
                jti: String::new(),
                iat: NOW,
                exp,
            };
            Some(format!("Bearer {}", tokens.issue(&claims).unwrap()))
        };
        let viewer = token(Role::Viewer, NOW + 9);
        let operator = token(Role::Operator, NOW + 9);
        let old = token(Role::Operator, NOW);
        let basic = Some("Basic YTpi".to_owned());
        let fixed = Some("Bearer metrics-token".to_owned());
        let wrong = Some("Bearer metrics-toke".to_owned());
        for (on, required, peer, shown, expected) in [
            (false, Look, remote(), &None, Err(401)),
            (false, Look, remote(), &viewer, Ok("ann")),
            (false, Change, remote(), &None, Err(401)),
            (false, Change, LOOPBACK, &None, Ok("")),
            (false, Change, Peer::Unix, &None, Ok("")),
            (false, Change, remote(), &operator, Err(403)),
            (false, Change, LOOPBACK, &viewer, Err(403)),
            (false, Change, LOOPBACK, &operator, Ok("ann")),
            (false, Look, LOOPBACK, &old, Err(401)),
            (false, Public, LOOPBACK, &old, Ok("")),
            (false, Look, LOOPBACK, &basic, Err(401)),
            (true, Look, LOOPBACK, &None, Err(401)),
            (true, Change, Peer::Unix, &None, Err(401)),
            (true, Public, remote(), &None, Ok("")),
            (true, Look, remote(), &viewer, Ok("ann")),
            (true, Change, remote(), &viewer, Err(403)),
            (true, Change, remote(), &operator, Ok("ann")),
            (true, Change, remote(), &old, Err(401)),
            (true, Metrics, remote(), &fixed, Ok("")),
            (true, Metrics, remote(), &viewer, Ok("ann")),
            (true, Metrics, remote(), &wrong, Err(401)),
            (true, Metrics, remote(), &None, Err(401)),
            (true, Look, remote(), &fixed, Err(401)),
            (true, Change, LOOPBACK, &fixed, Err(401)),
            (false, Metrics, remote(), &None, Ok("")),
        ] {
            let policy = Policy {
                requires_token: on,
                is_open: !on,
                metrics_token: "metrics-token".to_owned(),
                ..Policy::default()
            };
            let head = RequestHead { authorization: shown.as_deref(), ..RequestHead::default() };
            let found = policy.authorize(required, &head, peer, &|token| tokens.check(token, NOW));
            let found =
                found.as_ref().map(|identity| identity.user.as_str()).map_err(|refusal| refusal.status);
            assert_eq!(found, expected, "{on} {required:?} {peer:?} {shown:?}");
        }
    }
}
