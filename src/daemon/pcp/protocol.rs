//! PCP protocol of one connection: login, then one request after another.

use super::error::PcpError;
use super::packet::{self, ParsedPacket};
use super::request::Request;
use auth::pcp_conf::PcpConf;
use base::wire::write;

/// Values of `client_min_messages`. They have no effect: only errors are sent here.
const MESSAGE_LEVELS: [&str; 11] = [
    "debug5",
    "debug4",
    "debug3",
    "debug2",
    "debug1",
    "log",
    "commerror",
    "info",
    "notice",
    "warning",
    "error",
];

/// State of a PCP client connection.
#[derive(Default)]
pub struct PcpConnection {
    /// Received bytes; those before `done` are processed.
    input: Vec<u8>,
    processed: usize,
    /// Salt for the next login; each attempt needs a new one.
    salt: Option<[u8; 4]>,
    /// User name after a successful login.
    user: Option<String>,
}

/// Next step for the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Wait for more input.
    Wait,
    /// Send these bytes.
    Send(Vec<u8>),
    /// Execute this request of an authenticated user, and send the result.
    Execute(Request),
    /// Send this error, and close the connection if it is fatal.
    SendError(PcpError),
    /// Close the connection.
    Close,
}

impl PcpConnection {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.input.drain(..self.processed);
        self.processed = 0;
        self.input.extend_from_slice(bytes);
    }

    /// Returns the user name after a successful login.
    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// True if an incomplete request has been received.
    pub(crate) fn is_within_request(&self) -> bool {
        self.processed < self.input.len()
    }

    /// Returns the next step. Call it until it returns `Wait`; after `Do`, first execute the request. `salt`
    /// must return unpredictable bytes.
    pub fn next_step(&mut self, users: &PcpConf, salt: impl FnOnce() -> [u8; 4]) -> NextStep {
        let request = loop {
            match self.take_request() {
                None => return NextStep::Wait,
                Some(Err(refusal)) => return NextStep::SendError(refusal),
                // pgpool-II never answers this request.
                Some(Ok(Request::StopRecovery)) => {}
                Some(Ok(request)) => break request,
            }
        };
        match request {
            Request::Salt => {
                let mut out = Vec::new();
                let salt = *self.salt.insert(salt());
                write::frame(&mut out, b'm', |out| out.extend_from_slice(&salt));
                NextStep::Send(out)
            }
            Request::Login { user, password_hash } => self.log_in(users, &user, &password_hash),
            Request::SetParameter { name, value } => set_parameter(&name, &value),
            Request::Disconnect => NextStep::Close,
            request => NextStep::Execute(request),
        }
    }

    /// Takes the next complete request from the input.
    fn take_request(&mut self) -> Option<Result<Request, PcpError>> {
        let (parsed, is_login, length) =
            match packet::parse_packet(self.input.get(self.processed..).unwrap_or_default()) {
                ParsedPacket::Incomplete => return None,
                ParsedPacket::InvalidLength(length) => {
                    self.clear_input();
                    let detail = format!("incorrect packet length ({length})");
                    return Some(Err(PcpError::fatal("invalid PCP packet", detail)));
                }
                ParsedPacket::Packet { kind, body, length } => {
                    (Request::parse(kind, body), matches!(kind, b'M' | b'R'), length)
                }
            };
        self.processed += length;
        if self.processed >= self.input.len() {
            // An idle connection keeps no memory.
            self.clear_input();
        }
        if self.user.is_none() && !is_login {
            let message = "authentication failed for new PCP connection";
            return Some(Err(PcpError::fatal(message, "connection not authorized")));
        }
        Some(parsed)
    }

    fn clear_input(&mut self) {
        self.input = Vec::new();
        self.processed = 0;
    }

    fn log_in(&mut self, users: &PcpConf, user: &[u8], password_hash: &[u8]) -> NextStep {
        let Some(salt) = self.salt.take() else {
            let detail = "username and/or password does not match";
            return NextStep::SendError(PcpError::fatal("authentication failed", detail));
        };
        if !users.is_valid_response(user, salt, password_hash) {
            return NextStep::SendError(PcpError::authentication_failed(user));
        }
        self.user = Some(String::from_utf8_lossy(user).into_owned());
        let mut out = Vec::new();
        packet::put(&mut out, b'r', &["AuthenticationOK"]);
        NextStep::Send(out)
    }
}

fn set_parameter(name: &str, value: &str) -> NextStep {
    const FAILED: &str = "PCP: set configuration parameter failed";
    let known = |known: &str, given: &str| known.eq_ignore_ascii_case(given);
    if !known("client_min_messages", name) {
        let detail = format!("invalid parameter \"{}\"", name.escape_debug());
        return NextStep::SendError(PcpError::error(FAILED, detail));
    }
    if !MESSAGE_LEVELS.iter().any(|level| known(level, value)) {
        let value = value.escape_debug();
        let detail = format!("invalid value \"{value}\" for parameter \"client_min_messages\"");
        return NextStep::SendError(PcpError::error(FAILED, detail));
    }
    let mut out = Vec::new();
    packet::put_complete(&mut out, b'a');
    NextStep::Send(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use auth::pcp_conf;

    const SALT: [u8; 4] = *b"salt";

    fn users() -> PcpConf {
        // MD5 of "secret".
        PcpConf::parse(b"ann:5ebe2294ecd0e0f08eab7690d2a6ee69\n", "pcp.conf").0
    }

    fn sent(kind: u8, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        write::frame(&mut out, kind, |out| out.extend_from_slice(body));
        out
    }

    fn login(user: &str, password: &str, salt: [u8; 4]) -> Vec<u8> {
        let password_hash = pcp_conf::response(user.as_bytes(), password.as_bytes(), salt);
        sent(b'R', format!("{user}\0{}\0", *password_hash).as_bytes())
    }

    fn step(talk: &mut PcpConnection, bytes: &[u8]) -> NextStep {
        talk.push(bytes);
        talk.next_step(&users(), || SALT)
    }

    fn known() -> PcpConnection {
        let mut talk = PcpConnection::default();
        assert_eq!(step(&mut talk, &sent(b'M', b"")), NextStep::Send(b"m\0\0\0\x08salt".to_vec()));
        let welcome = b"r\0\0\0\x15AuthenticationOK\0".to_vec();
        assert_eq!(step(&mut talk, &login("ann", "secret", SALT)), NextStep::Send(welcome));
        assert_eq!(talk.user(), Some("ann"));
        talk
    }

    /// Text of a refusal, and whether it ends the connection.
    fn refused(next: NextStep) -> (bool, String) {
        match next {
            NextStep::SendError(refusal) => (refusal.is_fatal, refusal.message),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn requests_after_login_are_served() {
        let mut talk = known();
        assert_eq!(step(&mut talk, b"L\0\0\0"), NextStep::Wait);
        assert!(talk.is_within_request());
        // The end of the first request, a second one, and part of a third.
        assert_eq!(step(&mut talk, b"\x04N\0\0\0\x04X\0\0"), NextStep::Execute(Request::NodeCount));
        assert_eq!(step(&mut talk, b""), NextStep::Execute(Request::ProcessCount));
        assert_eq!(step(&mut talk, b""), NextStep::Wait);
        assert_eq!(step(&mut talk, b"\0\x04"), NextStep::Close);
        assert!(!talk.is_within_request());
    }

    #[test]
    fn requests_before_login_are_refused() {
        for kind in (0..=u8::MAX).filter(|kind| !b"MR".contains(kind)) {
            let refused = refused(step(&mut PcpConnection::default(), &sent(kind, b"1\0")));
            assert_eq!(refused, (true, "authentication failed for new PCP connection".to_owned()));
        }
    }

    #[test]
    fn wrong_user_and_wrong_password_give_one_error() {
        for (user, password) in [("ann", "wrong"), ("bob", "secret"), ("bob", ""), ("ann", "")] {
            let mut talk = PcpConnection::default();
            step(&mut talk, &sent(b'M', b""));
            let NextStep::SendError(refusal) = step(&mut talk, &login(user, password, SALT)) else {
                panic!()
            };
            assert_eq!(
                refusal.to_string(),
                format!(
                    "FATAL: authentication failed for user \"{user}\" (username and/or password does not match)"
                )
            );
            assert_eq!(talk.user(), None);
        }
    }

    #[test]
    fn salt_is_valid_for_one_login() {
        let mut talk = PcpConnection::default();
        let first = refused(step(&mut talk, &login("ann", "secret", SALT)));
        assert_eq!(first, (true, "authentication failed".to_owned()), "without a salt");
        step(&mut talk, &sent(b'M', b""));
        assert!(refused(step(&mut talk, &login("ann", "wrong", SALT))).0);
        assert_eq!(refused(step(&mut talk, &login("ann", "secret", SALT))).1, "authentication failed");
    }

    #[test]
    fn client_min_messages_can_be_set() {
        let mut talk = known();
        let set = |talk: &mut PcpConnection, body: &[u8]| step(talk, &sent(b'A', body));
        let done = NextStep::Send(b"a\0\0\0\x14CommandComplete\0".to_vec());
        assert_eq!(set(&mut talk, b"client_min_messages\0debug1\0"), done);
        let failed = (false, "PCP: set configuration parameter failed".to_owned());
        assert_eq!(refused(set(&mut talk, b"client_min_messages\0loud\0")), failed);
        assert_eq!(refused(set(&mut talk, b"port\x001\0")), failed);
        assert_eq!(
            step(&mut talk, &sent(b'L', b"")),
            NextStep::Execute(Request::NodeCount),
            "the connection remains usable"
        );
    }

    #[test]
    fn stop_recovery_request_is_ignored() {
        let mut talk = known();
        assert_eq!(
            step(&mut talk, &[sent(b'F', b""), sent(b'L', b"")].concat()),
            NextStep::Execute(Request::NodeCount)
        );
        assert_eq!(step(&mut talk, &sent(b'F', b"")), NextStep::Wait);
    }

    #[test]
    fn long_packet_is_refused_at_its_header() {
        let mut talk = known();
        assert_eq!(refused(step(&mut talk, b"I\0\x10\0\0")), (true, "invalid PCP packet".to_owned()));
        assert!(!talk.is_within_request());
    }

    proptest! {
        /// Any input in any pieces: no panic, no login, and at most one packet is buffered.
        #[test]
        fn any_input_needs_bounded_memory(pieces in proptest::collection::vec(
            proptest::collection::vec(any::<u8>(), 0..400), 0..8,
        )) {
            let mut talk = PcpConnection::default();
            for piece in pieces {
                talk.push(&piece);
                loop {
                    match talk.next_step(&users(), || SALT) {
                        NextStep::Wait => break,
                        NextStep::SendError(refusal) if refusal.is_fatal => return Ok(()),
                        NextStep::Close | NextStep::Execute(_) => prop_assert!(false, "a stranger is served"),
                        NextStep::SendError(_) | NextStep::Send(_) => {}
                    }
                }
                prop_assert!(talk.input.len() - talk.processed < packet::MAX_PACKET_LENGTH);
                prop_assert!(talk.user().is_none());
            }
        }

        /// Requests are the same in whatever pieces they arrive.
        #[test]
        fn split_packets_give_the_same_requests(ids in proptest::collection::vec(-200_i64..200, 1..6), cuts: Vec<u8>) {
            let bytes: Vec<u8> = ids.iter().flat_map(|id| sent(b'C', format!("{id}\0").as_bytes())).collect();
            let mut talk = known();
            let mut found = Vec::new();
            let mut rest = bytes.as_slice();
            let mut cuts = cuts.into_iter();
            while !rest.is_empty() {
                let length = cuts.next().map_or(rest.len(), |cut| usize::from(cut % 7) + 1).min(rest.len());
                let (piece, after) = rest.split_at(length);
                rest = after;
                talk.push(piece);
                while let NextStep::Execute(Request::Attach { node }) = talk.next_step(&users(), || SALT) {
                    found.push(node);
                }
            }
            prop_assert_eq!(found, ids);
        }
    }
}
