//! Authentication of a client, as a state machine over message bodies.
//! Unknown users get the same requests as known ones: only the log tells that a user does not exist. The
//! session sends the bytes, and the error message if the result is `Rejected`.

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::md5;
use super::oauth::sasl;
use super::password::Password;
use super::pool_passwd::Secret;
use super::scram::{
    self, Derivation, MECHANISM, MECHANISM_PLUS, ProvedKeys, SaltedKeys, ScramError, ServerExchange,
    ServerProof,
};
use base::wire::{ParseError, backend, frontend};

/// The remedy for clients that demand channel binding and are asked for a cleartext password.
pub const NO_CHANNEL_BINDING: &str = "channel_binding=require needs SCRAM, and so the password hashes: give clients \
    sslmode=verify-full instead, or give pgbalancer a role that reads the hashes (pgbalancer init --print-sql).";

const INVALID_MECHANISM: &str = "client selected an invalid SASL authentication mechanism";

/// Authentication method for a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    Trust,
    /// MD5, or SCRAM if only a SCRAM verifier of the user is known, as in PostgreSQL.
    Md5,
    Scram,
    /// Cleartext password, which the caller checks.
    Clear,
    Reject,
}

/// Result of an authentication step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Send the appended bytes and wait for a message of type `p`.
    Continue,
    /// The client is authenticated; AuthenticationOk was appended.
    Accepted,
    /// The client sent this non-empty password or token, which the caller must check; nothing was appended.
    PasswordReceived(Password),
    /// The client has learned where to get a token, and will connect again.
    DiscoveryDone,
    /// Authentication failed. `log` is the reason for the log; the client must not see it.
    Rejected { log: String },
    /// Protocol violation: the client is disconnected with this error, which does not depend on the user.
    ProtocolViolation { sqlstate: &'static str, text: String },
}

impl Outcome {
    fn rejected(log: impl Into<String>) -> Self {
        Self::Rejected { log: log.into() }
    }
}

/// Why a client's response is refused.
enum ResponseError {
    Wrong(String),
    ProtocolViolation { sqlstate: &'static str, text: String },
}

impl ResponseError {
    fn protocol_violation(text: impl ToString) -> Self {
        Self::ProtocolViolation { sqlstate: "08P01", text: text.to_string() }
    }
}

impl From<ParseError> for ResponseError {
    fn from(error: ParseError) -> Self {
        Self::protocol_violation(error)
    }
}

impl From<ScramError> for ResponseError {
    fn from(error: ScramError) -> Self {
        match error.sqlstate() {
            Some(sqlstate) => Self::ProtocolViolation { sqlstate, text: error.to_string() },
            None => Self::Wrong(error.to_string()),
        }
    }
}

/// Authentication exchange with one client.
pub struct ClientLogin {
    state: State,
    /// Reason why authentication will fail whatever the client sends.
    failure_reason: Option<String>,
    keys: Option<ProvedKeys>,
}

enum State {
    /// A salt was sent; `expected` is the correct response.
    Md5 {
        expected: Zeroizing<String>,
    },
    ScramFirst(ServerExchange),
    ScramFinal(ServerProof),
    Clear,
    /// OAUTHBEARER was offered. `is_selected`: the client has selected it, but sent no data yet.
    Bearer {
        discovery_answer: String,
        is_selected: bool,
    },
    DiscoverySent,
    Done,
}

impl ClientLogin {
    /// Returns the maximum length of the client's next message. A cleartext password may be a token.
    pub fn max_message_length(&self) -> usize {
        if matches!(self.state, State::Clear | State::Bearer { .. }) { 16 << 10 } else { 2 << 10 }
    }

    /// True if the client was asked for a cleartext password, and has not sent it.
    pub fn is_awaiting_cleartext(&self) -> bool {
        matches!(self.state, State::Clear)
    }

    /// Starts the exchange and appends the authentication request to `out`.
    /// `end_point` is the hash of pgbalancer's own certificate, for SCRAM channel binding. `iterations` is the SCRAM iteration
    /// count for a user without a verifier.
    pub fn start(
        method: AuthMethod,
        user: &str,
        secret: Option<&Secret>,
        end_point: Option<Vec<u8>>,
        iterations: u32,
        random: &mut dyn FnMut(&mut [u8]),
        out: &mut Vec<u8>,
    ) -> (Self, Outcome) {
        let (state, failure_reason, outcome) = match (method, secret) {
            (AuthMethod::Reject, _) => (
                State::Done,
                None,
                Outcome::rejected(format!("user \"{user}\" is rejected by pool_hba.conf")),
            ),
            (AuthMethod::Trust, _) => {
                backend::put_auth_ok(out);
                (State::Done, None, Outcome::Accepted)
            }
            (AuthMethod::Clear, _) => {
                backend::put_auth_cleartext(out);
                (State::Clear, None, Outcome::Continue)
            }
            (AuthMethod::Scram, _) | (AuthMethod::Md5, Some(Secret::Scram(_))) => {
                let (exchange, failure_reason) = scram_exchange(user, secret, random);
                let exchange = exchange.with_iterations(iterations).with_channel_binding(end_point);
                if exchange.can_bind() {
                    backend::put_auth_sasl(out, &[MECHANISM_PLUS, MECHANISM])
                } else {
                    backend::put_auth_sasl(out, &[MECHANISM])
                }
                (State::ScramFirst(exchange), failure_reason, Outcome::Continue)
            }
            (AuthMethod::Md5, _) => {
                let mut salt = [0; 4];
                random(&mut salt);
                backend::put_auth_md5(out, salt);
                let (expected, failure_reason) = md5_answer(user, secret, salt);
                (State::Md5 { expected }, failure_reason, Outcome::Continue)
            }
        };
        (Self { state, failure_reason, keys: None }, outcome)
    }

    /// Starts an exchange by OAUTHBEARER. A client without a token gets `discovery_answer`.
    pub fn start_oauth(discovery_answer: String, out: &mut Vec<u8>) -> Self {
        backend::put_auth_sasl(out, &[sasl::MECHANISM]);
        Self {
            state: State::Bearer { discovery_answer, is_selected: false },
            failure_reason: None,
            keys: None,
        }
    }

    /// Takes the keys that an accepted client revealed, if it was authenticated by a SCRAM verifier.
    pub fn take_keys(&mut self) -> Option<ProvedKeys> {
        self.keys.take()
    }

    /// Describes the derivation whose result should be in `keys` before the next message, so that its check does not block.
    pub fn needed_derivation(&self, user: &str, keys: &mut SaltedKeys) -> Option<Derivation> {
        let State::ScramFinal(proof) = &self.state else { return None };
        proof.needed_derivation(user, keys)
    }

    /// Handles the body of the client's next message of type `p`.
    pub fn on_password_message(&mut self, body: &[u8], out: &mut Vec<u8>, keys: &mut SaltedKeys) -> Outcome {
        match self.handle_response(body, out, keys) {
            Ok(outcome) => outcome,
            Err(ResponseError::Wrong(log)) => {
                Outcome::Rejected { log: self.failure_reason.take().unwrap_or(log) }
            }
            Err(ResponseError::ProtocolViolation { sqlstate, text }) => {
                Outcome::ProtocolViolation { sqlstate, text }
            }
        }
    }

    fn handle_response(
        &mut self,
        body: &[u8],
        out: &mut Vec<u8>,
        keys: &mut SaltedKeys,
    ) -> Result<Outcome, ResponseError> {
        match std::mem::replace(&mut self.state, State::Done) {
            State::Md5 { expected } => {
                let answer = frontend::password(body)?;
                if !bool::from(answer.ct_eq(expected.as_bytes())) || self.failure_reason.is_some() {
                    return Err(ResponseError::Wrong("password does not match".into()));
                }
            }
            State::ScramFirst(exchange) => {
                let initial = frontend::sasl_initial(body)?;
                let is_plus = initial.mechanism == MECHANISM_PLUS.as_bytes() && exchange.can_bind();
                if !is_plus && initial.mechanism != MECHANISM.as_bytes() {
                    return Err(ResponseError::protocol_violation(INVALID_MECHANISM));
                }
                let first = initial.response.ok_or_else(|| {
                    ResponseError::protocol_violation("client sent no initial SASL response")
                })?;
                let (proof, answer) = exchange.client_first(is_plus, first)?;
                backend::put_auth_sasl_continue(out, &answer);
                self.state = State::ScramFinal(proof);
                return Ok(Outcome::Continue);
            }
            State::ScramFinal(proof) => {
                let (answer, proved_keys) = proof.client_final(body, keys)?;
                self.keys = proved_keys;
                backend::put_auth_sasl_final(out, &answer);
            }
            State::Clear => {
                let sent = frontend::password(body)?;
                let wrong = |why: &str| ResponseError::Wrong(why.to_owned());
                let sent = std::str::from_utf8(sent).map_err(|_| wrong("the password is not valid UTF-8"))?;
                if sent.is_empty() {
                    return Err(wrong("empty password returned by client"));
                }
                return Ok(Outcome::PasswordReceived(Password::new(sent.to_owned().into())));
            }
            State::Bearer { discovery_answer, is_selected: false } => {
                let initial = frontend::sasl_initial(body)?;
                if initial.mechanism != sasl::MECHANISM.as_bytes() {
                    return Err(ResponseError::protocol_violation(INVALID_MECHANISM));
                }
                self.state = State::Bearer { discovery_answer, is_selected: true };
                if let Some(message) = initial.response {
                    return self.handle_response(message, out, keys);
                }
                backend::put_auth_sasl_continue(out, b"");
                return Ok(Outcome::Continue);
            }
            State::Bearer { discovery_answer, is_selected: true } => {
                let malformed = || ResponseError::protocol_violation("malformed OAUTHBEARER message");
                let token = sasl::parse_token(body).ok_or_else(malformed)?;
                if !token.is_empty() {
                    return Ok(Outcome::PasswordReceived(Password::new(token.to_owned().into())));
                }
                backend::put_auth_sasl_continue(out, discovery_answer.as_bytes());
                self.state = State::DiscoverySent;
                return Ok(Outcome::Continue);
            }
            State::DiscoverySent if body == sasl::SEPARATOR.as_bytes() => return Ok(Outcome::DiscoveryDone),
            State::DiscoverySent | State::Done => {
                return Err(ResponseError::protocol_violation("client sent an unexpected password message"));
            }
        }
        backend::put_auth_ok(out);
        Ok(Outcome::Accepted)
    }
}

/// Returns the expected response, and the reason if authentication must fail anyway.
fn md5_answer(user: &str, secret: Option<&Secret>, salt: [u8; 4]) -> (Zeroizing<String>, Option<String>) {
    let (answer, failure_reason) = match secret {
        Some(Secret::Plain(password)) => (md5::response(user, password, salt), None),
        Some(Secret::Md5(stored)) => (md5::response_from_stored(stored, salt), None),
        _ => (md5::response(user, "", salt), Some(unusable_secret_reason(user, secret, "md5"))),
    };
    (answer.into(), failure_reason)
}

/// Returns the exchange with the client, and the reason if it must fail anyway.
fn scram_exchange(
    user: &str,
    secret: Option<&Secret>,
    random: &mut dyn FnMut(&mut [u8]),
) -> (ServerExchange, Option<String>) {
    let nonce = scram::nonce(random);
    let salt = scram::salt_for(user, random);
    match secret {
        Some(Secret::Plain(password)) => (ServerExchange::from_password(password, &salt, nonce), None),
        Some(Secret::Scram(verifier)) => (ServerExchange::from_verifier(verifier.clone(), nonce), None),
        _ => {
            (ServerExchange::mock(&salt, nonce), Some(unusable_secret_reason(user, secret, "scram-sha-256")))
        }
    }
}

/// Describes the derivation whose keys [`check_password`] needs. For a user without a SCRAM verifier it is a decoy with
/// these `iterations`, which hides that the user does not exist. The decoy stays cheap, or a stranger could occupy the threads of
/// the expensive roles with invented names.
pub fn derivation_for_check(user: &str, secret: Option<&Secret>, sent: &str, iterations: u32) -> Derivation {
    match secret {
        Some(Secret::Scram(verifier)) => verifier.derivation_for(user, sent),
        _ => Derivation::new(user, sent, &[0; 16], iterations.min(scram::MAX_CHEAP_ITERATIONS)),
    }
}

/// Checks a cleartext password against a stored secret. A SCRAM verifier matches only with the `keys` of [`derivation_for_check`].
///
/// # Errors
/// The reason for the log.
pub fn check_password(
    user: &str,
    secret: &Secret,
    sent: &str,
    keys: Option<&ProvedKeys>,
) -> Result<(), String> {
    let is_right = match secret {
        Secret::Plain(password) => password.as_bytes().ct_eq(sent.as_bytes()).into(),
        Secret::Md5(stored) => md5::stored_password(user, sent).as_bytes().ct_eq(stored.as_bytes()).into(),
        Secret::Scram(verifier) => keys.is_some_and(|keys| keys.belong_to(verifier)),
        Secret::Aes(_) | Secret::Proved(_) => {
            return Err(unusable_secret_reason(user, Some(secret), "password"));
        }
    };
    if is_right { Ok(()) } else { Err("password does not match".into()) }
}

/// Returns whether a server with the secret `stored` accepts a login with `own`; `None` if their forms cannot be compared.
/// To compare a plain password with a SCRAM verifier, derive its keys first.
pub fn is_same_password(user: &str, own: &Secret, stored: &Secret) -> Option<bool> {
    match (own, stored) {
        (_, Secret::Aes(_) | Secret::Proved(_)) | (Secret::Plain(_), Secret::Scram(_)) => None,
        (Secret::Plain(password), _) => Some(check_password(user, stored, password, None).is_ok()),
        (Secret::Md5(own), Secret::Md5(stored)) => Some(own.as_bytes().ct_eq(stored.as_bytes()).into()),
        (Secret::Proved(keys), Secret::Scram(verifier)) => Some(keys.belong_to(verifier)),
        _ => None,
    }
}

fn unusable_secret_reason(user: &str, secret: Option<&Secret>, method: &str) -> String {
    let form = match secret {
        None => return format!("pool_passwd file does not contain an entry for \"{user}\""),
        Some(Secret::Md5(_)) => "an md5 hash",
        Some(Secret::Aes(_)) => {
            return format!(
                "unable to decrypt password from pool_passwd for user \"{user}\": verify the valid pool_key exists"
            );
        }
        Some(Secret::Scram(_) | Secret::Proved(_)) => "a SCRAM verifier",
        Some(Secret::Plain(_)) => "a plain password",
    };
    format!("{method} authentication is not possible: pool_passwd has {form} for user \"{user}\"")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::scram::ClientExchange;
    use base::wire::backend::Authentication;

    /// Constant "random" bytes.
    fn sevens(bytes: &mut [u8]) {
        bytes.fill(7);
    }

    fn start(method: AuthMethod, secret: Option<&Secret>) -> (ClientLogin, Outcome, Vec<u8>) {
        let mut out = Vec::new();
        let (leg, outcome) = ClientLogin::start(method, "ann", secret, None, 4096, &mut sevens, &mut out);
        (leg, outcome, out)
    }

    fn secret(text: &str) -> Option<Secret> {
        Secret::parse(text)
    }

    /// Bodies of the frames in `bytes`.
    fn bodies(mut bytes: &[u8]) -> Vec<&[u8]> {
        let mut found = Vec::new();
        while let Some(head) = base::wire::frame::header(bytes).unwrap() {
            found.push(&bytes[5..head.length]);
            bytes = &bytes[head.length..];
        }
        found
    }

    /// Runs a SCRAM client with this password.
    fn scram_client(method: AuthMethod, secret: Option<&Secret>, password: &str) -> Outcome {
        let (mut leg, outcome, asked) = start(method, secret);
        assert_eq!(outcome, Outcome::Continue);
        let offered = backend::authentication(bodies(&asked)[0]).unwrap();
        assert_eq!(offered, Authentication::Sasl(vec![MECHANISM.into()]));

        let (client, first) = ClientExchange::start(password, scram::Binding::NoTls, "nonce".into());
        let mut message = Vec::new();
        let mut out = Vec::new();
        frontend::put_sasl_initial(&mut message, MECHANISM, &first);
        assert_eq!(
            leg.on_password_message(&message[5..], &mut out, &mut SaltedKeys::new()),
            Outcome::Continue
        );
        let Ok(Authentication::SaslContinue(first)) = backend::authentication(bodies(&out)[0]) else {
            panic!()
        };
        let (client, last) = client.server_first(first, &mut SaltedKeys::new()).unwrap();

        out.clear();
        let outcome = leg.on_password_message(&last, &mut out, &mut SaltedKeys::new());
        if outcome == Outcome::Accepted {
            let [last, ok] = bodies(&out)[..] else { panic!() };
            let Ok(Authentication::SaslFinal(last)) = backend::authentication(last) else { panic!() };
            assert_eq!(client.server_final(last), Ok(()));
            assert_eq!(backend::authentication(ok), Ok(Authentication::Ok));
        } else {
            assert!(out.is_empty());
        }
        outcome
    }

    /// Runs an MD5 client with this password.
    fn md5_client(secret: Option<&Secret>, password: &str) -> Outcome {
        let (mut leg, outcome, asked) = start(AuthMethod::Md5, secret);
        assert_eq!(outcome, Outcome::Continue);
        let salt = [7; 4];
        assert_eq!(backend::authentication(bodies(&asked)[0]), Ok(Authentication::Md5 { salt }));
        let mut message = Vec::new();
        let mut out = Vec::new();
        frontend::put_password(&mut message, md5::response("ann", password, salt).as_bytes());
        leg.on_password_message(&message[5..], &mut out, &mut SaltedKeys::new())
    }

    #[test]
    fn trust_and_reject_send_no_request() {
        let (_, outcome, out) = start(AuthMethod::Trust, None);
        assert_eq!((outcome, out.as_slice()), (Outcome::Accepted, &b"R\0\0\0\x08\0\0\0\0"[..]));
        let (mut leg, outcome, out) = start(AuthMethod::Reject, secret("x").as_ref());
        assert!(matches!(outcome, Outcome::Rejected { .. }) && out.is_empty());
        assert!(matches!(
            leg.on_password_message(b"x\0", &mut Vec::new(), &mut SaltedKeys::new()),
            Outcome::ProtocolViolation { .. }
        ));
    }

    #[test]
    fn md5_works_with_plain_and_hashed_secret() {
        let hashed = Secret::Md5(md5::stored_password("ann", "pw"));
        for secret in [secret("pw"), Some(hashed)] {
            assert_eq!(md5_client(secret.as_ref(), "pw"), Outcome::Accepted);
            assert_eq!(md5_client(secret.as_ref(), "no"), Outcome::rejected("password does not match"));
        }
    }

    #[test]
    fn scram_works_with_password_and_verifier() {
        let verifier = Secret::Scram(crate::scram::Verifier::derive("pw", b"salt", 10));
        for secret in [secret("pw"), Some(verifier)] {
            assert_eq!(scram_client(AuthMethod::Scram, secret.as_ref(), "pw"), Outcome::Accepted);
            let want = Outcome::rejected(ScramError::WrongPassword.to_string());
            assert_eq!(scram_client(AuthMethod::Scram, secret.as_ref(), "no"), want);
        }
    }

    #[test]
    fn md5_method_uses_scram_for_user_with_verifier() {
        let verifier = Secret::Scram(crate::scram::Verifier::derive("pw", b"salt", 10));
        assert_eq!(scram_client(AuthMethod::Md5, Some(&verifier), "pw"), Outcome::Accepted);
    }

    #[test]
    fn user_without_usable_secret_is_still_asked() {
        let hashed = Secret::Md5(md5::stored_password("ann", "pw"));
        let encrypted = secret("AESab==");
        let missing = "pool_passwd file does not contain an entry for \"ann\"";
        // The expected response of an unknown user is computed from the empty password, which must fail too.
        for password in ["", "pw"] {
            assert_eq!(md5_client(None, password), Outcome::rejected(missing));
            assert_eq!(scram_client(AuthMethod::Scram, None, password), Outcome::rejected(missing));
            let Outcome::Rejected { log } = scram_client(AuthMethod::Scram, Some(&hashed), password) else {
                panic!()
            };
            assert!(log.contains("an md5 hash"), "{log}");
            let Outcome::Rejected { log } = md5_client(encrypted.as_ref(), password) else { panic!() };
            assert!(log.contains("unable to decrypt password from pool_passwd"), "{log}");
        }
    }

    #[test]
    fn cleartext_password_is_returned_to_caller() {
        let sent = |text: &[u8]| {
            let (mut leg, outcome, asked) = start(AuthMethod::Clear, None);
            assert_eq!(outcome, Outcome::Continue);
            assert_eq!(backend::authentication(bodies(&asked)[0]), Ok(Authentication::CleartextPassword));
            let mut message = Vec::new();
            frontend::put_password(&mut message, text);
            let mut out = Vec::new();
            let outcome = leg.on_password_message(&message[5..], &mut out, &mut SaltedKeys::new());
            assert!(out.is_empty(), "AuthenticationOk is not sent yet");
            outcome
        };
        let password = |text: &str| Password::new(text.to_owned().into());
        assert_eq!(sent(b"pw"), Outcome::PasswordReceived(password("pw")));
        assert_ne!(sent(b"pw"), Outcome::PasswordReceived(password("pW")));
        assert_eq!(sent(b""), Outcome::rejected("empty password returned by client"));
        assert_eq!(sent(b"\xff"), Outcome::rejected("the password is not valid UTF-8"));
        assert!(!format!("{:?}", sent(b"hush")).contains("hush"));
    }

    fn check_with_keys(user: &str, secret: &Secret, sent: &str) -> Result<(), String> {
        let derivation =
            SaltedKeys::new().derive(derivation_for_check(user, Some(secret), sent, 4096)).unwrap();
        let std::task::Poll::Ready(Ok(keys)) = derivation.keys() else { panic!() };
        check_password(user, secret, sent, Some(&keys))
    }

    #[test]
    fn cleartext_password_is_checked_against_each_secret() {
        let verifier = Secret::Scram(crate::scram::Verifier::derive("pw", b"salt", 10));
        for secret in [secret("pw").unwrap(), Secret::Md5(md5::stored_password("ann", "pw")), verifier] {
            assert_eq!(check_with_keys("ann", &secret, "pw"), Ok(()), "{secret:?}");
            for wrong in ["", "p", "pw ", "Pw"] {
                assert_eq!(
                    check_with_keys("ann", &secret, wrong).unwrap_err(),
                    "password does not match",
                    "{secret:?} takes {wrong}"
                );
            }
        }
        let hashed = Secret::Md5(md5::stored_password("ann", "pw"));
        assert_eq!(check_with_keys("bob", &hashed, "pw").unwrap_err(), "password does not match");
        let error = check_with_keys("ann", &secret("AESab==").unwrap(), "ab==").unwrap_err();
        assert!(error.contains("unable to decrypt password"), "{error}");
    }

    #[test]
    fn scram_rejects_unoffered_mechanism() {
        let (mut leg, ..) = start(AuthMethod::Scram, secret("pw").as_ref());
        let body = b"SCRAM-SHA-256-PLUS\0\0\0\0\0";
        let outcome = leg.on_password_message(body, &mut Vec::new(), &mut SaltedKeys::new());
        let text = "client selected an invalid SASL authentication mechanism".to_owned();
        assert_eq!(outcome, Outcome::ProtocolViolation { sqlstate: "08P01", text });
        // After an error, all further messages are refused.
        assert!(matches!(
            leg.on_password_message(body, &mut Vec::new(), &mut SaltedKeys::new()),
            Outcome::ProtocolViolation { .. }
        ));
    }

    proptest! {
        #[test]
        fn random_bytes_are_never_accepted(first: Vec<u8>, second: Vec<u8>) {
            for method in [AuthMethod::Md5, AuthMethod::Scram] {
                let (mut leg, ..) = start(method, secret("pw").as_ref());
                for body in [&first, &second] {
                    prop_assert!(leg.on_password_message(body, &mut Vec::new(), &mut SaltedKeys::new()) != Outcome::Accepted);
                }
            }
        }
    }
}
