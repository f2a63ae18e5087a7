//! Login to a server: answers its Authentication messages with the user's known secret.
//! Records the method that the server requested, so that without pool_hba.conf the client is asked for the
//! same.

use std::sync::Arc;
use std::task::Poll;

use thiserror::Error;

use super::client_login::AuthMethod;
use super::gss::{SILENT_KDC, SentTicket, TicketRequest};
use super::md5;
use super::pool_passwd::Secret;
use super::scram::{
    Binding, ClientExchange, ClientProof, Derivation, DerivationError, MECHANISM, MECHANISM_PLUS, SaltedKeys,
    ScramError,
};
use base::wire::backend::Authentication;
use base::wire::frontend;
use state::config::RequireAuth;

/// Authentication method requested by a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum RequestedAuth {
    /// No authentication.
    Trust,
    Password,
    Md5,
    Scram,
    /// The ticket or certificate of pgbalancer, which proves nothing about a client.
    OwnIdentity,
}

impl RequestedAuth {
    /// True if the server has checked the password of the user.
    pub fn checks_password(self) -> bool {
        matches!(self, Self::Password | Self::Md5 | Self::Scram)
    }
}

/// Method for the client, if the server requested this one from pgbalancer.
impl From<RequestedAuth> for AuthMethod {
    fn from(kind: RequestedAuth) -> Self {
        match kind {
            RequestedAuth::Trust => Self::Trust,
            RequestedAuth::Md5 => Self::Md5,
            // pool_passwd must have the password, so the client need not send it in cleartext.
            RequestedAuth::Password | RequestedAuth::Scram | RequestedAuth::OwnIdentity => Self::Scram,
        }
    }
}

/// State of the login after a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Send the appended bytes, if any, and wait for the next Authentication message.
    Continue,
    /// Logged in; ParameterStatus and the rest follow.
    Done,
}

/// Why a login to a server failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LoginError {
    #[error("backend asks for a password, but pool_passwd file does not contain an entry for \"{user}\"")]
    NoSecret { user: String },
    #[error("backend asks for {asked} authentication, but pool_passwd has {form} for user \"{user}\"")]
    Unusable { user: String, asked: &'static str, form: &'static str },
    #[error(
        "unable to decrypt password from pool_passwd for user \"{user}\": verify the valid pool_key exists"
    )]
    Encrypted { user: String },
    /// There is no password from `backend_password_command`, for this reason.
    #[error("{0}")]
    Command(String),
    #[error("could not log in to the backend with Kerberos: {0}")]
    Kerberos(KerberosError),
    #[error("backend asks for authentication method {0}, which is not supported")]
    Unsupported(i32),
    #[error("backend asks for authentication method \"{0}\", which backend_require_auth does not allow")]
    Forbidden(&'static str),
    #[error("backend offers none of the SASL mechanisms that are supported: {0}")]
    NoMechanism(String),
    #[error("backend sent an authentication message out of order")]
    OutOfOrder,
    #[error(transparent)]
    Scram(#[from] ScramError),
    #[error(transparent)]
    Derivation(#[from] DerivationError),
}

/// Why a login to a server with Kerberos failed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum KerberosError {
    /// The wait for a ticket was given up. The ticket may still arrive, so a later login can succeed.
    #[error("{SILENT_KDC}")]
    Timeout,
    #[error("{0}")]
    Other(String),
}

impl LoginError {
    fn kerberos(reason: String) -> LoginError {
        LoginError::Kerberos(KerberosError::Other(reason))
    }

    /// Returns the error for a timeout during the wait for a ticket.
    pub fn ticket_timeout() -> LoginError {
        LoginError::Kerberos(KerberosError::Timeout)
    }
}

/// A login to one server.
pub struct ServerLogin {
    user: String,
    secret: Option<Secret>,
    nonce: String,
    /// Hash of the server's certificate, if the connection uses TLS.
    end_point: Option<Vec<u8>>,
    requested_auth: RequestedAuth,
    require_auth: RequireAuth,
    ticket: Option<TicketRequest>,
    state: State,
}

enum State {
    /// No authentication request received yet.
    Start,
    /// Password sent, or SCRAM or Kerberos completed: only AuthenticationOk may follow.
    Answered,
    ScramFirst(ClientExchange),
    /// A thread derives the keys for the answer to `server_first`.
    AwaitingKeys {
        exchange: ClientExchange,
        server_first: Vec<u8>,
        derivation: Arc<Derivation>,
    },
    /// The derivation, if there was one, is cached when the server has accepted the proof.
    ScramFinal(ClientProof, Option<Arc<Derivation>>),
    AwaitingTicket,
    TicketSent(SentTicket),
    Done,
    Over,
}

impl ServerLogin {
    /// Starts a login as `user`.
    /// `nonce` is used if the server requests SCRAM (see [`super::scram::nonce`]).
    pub fn new(user: &str, secret: Option<&Secret>, nonce: String) -> Self {
        Self {
            user: user.to_owned(),
            secret: secret.cloned(),
            nonce,
            end_point: None,
            requested_auth: RequestedAuth::Trust,
            require_auth: RequireAuth::default(),
            ticket: None,
            state: State::Start,
        }
    }

    /// Sets the hash of the server's certificate, for SCRAM channel binding if the server offers it.
    pub fn with_channel_binding(mut self, end_point: Option<Vec<u8>>) -> Self {
        self.end_point = end_point;
        self
    }

    /// Limits the methods that the server may ask for.
    pub fn with_require_auth(mut self, require_auth: RequireAuth) -> Self {
        self.require_auth = require_auth;
        self
    }

    /// Sets the ticket for a server that asks for Kerberos.
    pub fn with_ticket(mut self, ticket: Option<TicketRequest>) -> Self {
        self.ticket = ticket;
        self
    }

    /// Tells whether the server may have received `backend_sslcert`. Its method `cert` looks like `trust`.
    pub fn with_certificate(mut self, is_sent: bool) -> Self {
        if is_sent {
            self.requested_auth = RequestedAuth::OwnIdentity;
        }
        self
    }

    /// True if the login waits for the KDC. [`ServerLogin::send_ticket`] continues it.
    pub fn is_awaiting_ticket(&self) -> bool {
        matches!(self.state, State::AwaitingTicket)
    }

    /// Appends the ticket to `out`, if the login waits for it and it has arrived.
    ///
    /// # Errors
    /// There is no keytab, or the KDC gives no ticket.
    pub fn send_ticket(&mut self, out: &mut Vec<u8>) -> Result<(), LoginError> {
        if !self.is_awaiting_ticket() {
            return Ok(());
        }
        let request = self.ticket.as_ref().ok_or_else(|| "backend_krb_keyfile is not set".to_owned());
        if let Some((sent, token)) =
            request.and_then(TicketRequest::try_start).map_err(LoginError::kerberos)?
        {
            frontend::put_sasl_response(out, &token);
            self.state = State::TicketSent(sent);
        }
        Ok(())
    }

    /// Appends the SCRAM proof to `out`, if the login waits for its keys and a thread has derived them.
    ///
    /// # Errors
    /// No thread could be started.
    pub fn send_proof(&mut self, out: &mut Vec<u8>, keys: &mut SaltedKeys) -> Result<(), LoginError> {
        self.state = match std::mem::replace(&mut self.state, State::Over) {
            State::AwaitingKeys { exchange, server_first, derivation } => match derivation.keys() {
                Poll::Pending => State::AwaitingKeys { exchange, server_first, derivation },
                Poll::Ready(derived) => {
                    let (proof, answer) = exchange.with_keys(derived?).server_first(&server_first, keys)?;
                    frontend::put_sasl_response(out, &answer);
                    State::ScramFinal(proof, Some(derivation))
                }
            },
            other => other,
        };
        Ok(())
    }

    /// True if the server has completed the authentication.
    pub fn is_done(&self) -> bool {
        matches!(self.state, State::Done)
    }

    /// Method that the server has requested so far.
    pub fn requested_auth(&self) -> RequestedAuth {
        self.requested_auth
    }

    /// Handles the server's next Authentication message and appends the response to `out`.
    ///
    /// # Errors
    /// The method is not supported or not allowed, no secret fits it, SCRAM fails, or the message is out of order.
    pub fn on_authentication(
        &mut self,
        message: Authentication<'_>,
        out: &mut Vec<u8>,
        keys: &mut SaltedKeys,
    ) -> Result<Step, LoginError> {
        let state = std::mem::replace(&mut self.state, State::Over);
        if matches!(state, State::Start) {
            self.check_method(&message)?;
        }
        self.state = match (state, message) {
            // AuthenticationOk during SCRAM or Kerberos comes from a server that has not proved its identity.
            (State::Start | State::Answered, Authentication::Ok) => State::Done,
            (State::Start, Authentication::CleartextPassword) => self.password(out)?,
            (State::Start, Authentication::Md5 { salt }) => self.md5(salt, out)?,
            (State::Start, Authentication::Sasl(offered)) => self.scram(&offered, out)?,
            (State::ScramFirst(exchange), Authentication::SaslContinue(data)) => {
                if let Some(wanted) = exchange.needed_derivation(&self.user, data, keys)? {
                    let derivation = keys.find_or_derive(wanted)?;
                    State::AwaitingKeys { exchange, server_first: data.to_vec(), derivation }
                } else {
                    let (proof, answer) = exchange.server_first(data, keys)?;
                    frontend::put_sasl_response(out, &answer);
                    State::ScramFinal(proof, None)
                }
            }
            (State::ScramFinal(proof, derivation), Authentication::SaslFinal(data)) => {
                proof.server_final(data)?;
                if let Some(accepted) = derivation {
                    keys.remember(&accepted);
                }
                State::Answered
            }
            (State::Start, Authentication::Gss) => {
                self.requested_auth = RequestedAuth::OwnIdentity;
                State::AwaitingTicket
            }
            (State::TicketSent(sent), Authentication::GssContinue(reply)) => {
                sent.finish(reply).map_err(LoginError::kerberos)?;
                State::Answered
            }
            (_, Authentication::Unsupported(code)) => return Err(LoginError::Unsupported(code)),
            _ => return Err(LoginError::OutOfOrder),
        };
        self.send_ticket(out)?;
        self.send_proof(out, keys)?;
        Ok(if self.is_done() { Step::Done } else { Step::Continue })
    }

    /// Checks the first message of the server against `backend_require_auth`.
    fn check_method(&self, first: &Authentication<'_>) -> Result<(), LoginError> {
        let method = match first {
            Authentication::Ok => "none",
            Authentication::CleartextPassword => "password",
            Authentication::Md5 { .. } => "md5",
            Authentication::Gss => "gss",
            Authentication::Sasl(_) => "scram-sha-256",
            _ => return Ok(()),
        };
        if self.require_auth.allows(method) { Ok(()) } else { Err(LoginError::Forbidden(method)) }
    }

    fn password(&mut self, out: &mut Vec<u8>) -> Result<State, LoginError> {
        self.requested_auth = RequestedAuth::Password;
        frontend::put_password(out, self.plain("password")?.as_bytes());
        Ok(State::Answered)
    }

    fn md5(&mut self, salt: [u8; 4], out: &mut Vec<u8>) -> Result<State, LoginError> {
        self.requested_auth = RequestedAuth::Md5;
        let answer = match &self.secret {
            Some(Secret::Md5(stored)) => md5::response_from_stored(stored, salt),
            _ => md5::response(&self.user, self.plain("md5")?, salt),
        };
        frontend::put_password(out, answer.as_bytes());
        Ok(State::Answered)
    }

    fn scram(&mut self, offered: &[String], out: &mut Vec<u8>) -> Result<State, LoginError> {
        self.requested_auth = RequestedAuth::Scram;
        let offers = |mechanism| offered.iter().any(|name| name == mechanism);
        let (mechanism, binding) = match self.end_point.clone() {
            Some(hash) if offers(MECHANISM_PLUS) => (MECHANISM_PLUS, Binding::EndPoint(hash)),
            _ if !offers(MECHANISM) => return Err(LoginError::NoMechanism(offered.join(", "))),
            Some(_) => (MECHANISM, Binding::NotOffered),
            None => (MECHANISM, Binding::NoTls),
        };
        let nonce = self.nonce.clone();
        let (exchange, first) = match &self.secret {
            Some(Secret::Proved(keys)) => ClientExchange::start_with_keys(keys.clone(), binding, nonce),
            _ => ClientExchange::start(self.plain("scram-sha-256")?, binding, nonce),
        };
        frontend::put_sasl_initial(out, mechanism, &first);
        Ok(State::ScramFirst(exchange))
    }

    /// Returns the plain password, which all methods but MD5 need.
    fn plain(&self, asked: &'static str) -> Result<&str, LoginError> {
        let form = match &self.secret {
            Some(Secret::Plain(password)) => return Ok(password),
            None => return Err(LoginError::NoSecret { user: self.user.clone() }),
            Some(Secret::Md5(_)) => "an md5 hash",
            Some(Secret::Scram(_)) => {
                "a SCRAM verifier, which works only for clients that authenticate with it (enable_pool_hba = on, \
                 method scram-sha-256)"
            }
            Some(Secret::Proved(_)) => "a SCRAM verifier",
            Some(Secret::Aes(_)) => return Err(LoginError::Encrypted { user: self.user.clone() }),
        };
        Err(LoginError::Unusable { user: self.user.clone(), asked, form })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client_login::{ClientLogin, Outcome};
    use crate::scram::{ServerExchange, Verifier};

    fn login(secret: &str) -> ServerLogin {
        ServerLogin::new("ann", Secret::parse(secret).as_ref(), "nonce".into())
    }

    /// Passes one message to the login; returns the body of the response.
    fn step(login: &mut ServerLogin, message: Authentication<'_>) -> Result<(Step, Vec<u8>), LoginError> {
        let mut out = Vec::new();
        let step = login.on_authentication(message, &mut out, &mut SaltedKeys::new())?;
        Ok((step, out.get(5..).unwrap_or_default().to_vec()))
    }

    fn offer() -> Authentication<'static> {
        Authentication::Sasl(vec!["SCRAM-SHA-256-PLUS".into(), MECHANISM.into()])
    }

    #[test]
    fn trust_needs_no_secret() {
        let mut login = ServerLogin::new("ann", None, String::new());
        assert_eq!(step(&mut login, Authentication::Ok), Ok((Step::Done, vec![])));
        assert_eq!(login.requested_auth(), RequestedAuth::Trust);
    }

    #[test]
    fn cleartext_and_md5_requests_are_answered() {
        let salt = [1, 2, 3, 4];
        let response = md5::response("ann", "pw", salt);
        let stored = md5::stored_password("ann", "pw");
        let cases = [
            ("pw", Authentication::CleartextPassword, "pw", RequestedAuth::Password),
            ("pw", Authentication::Md5 { salt }, response.as_str(), RequestedAuth::Md5),
            (stored.as_str(), Authentication::Md5 { salt }, response.as_str(), RequestedAuth::Md5),
        ];
        for (secret, message, want, asked) in cases {
            let mut login = login(secret);
            let (reached, body) = step(&mut login, message).unwrap();
            assert_eq!((reached, frontend::password(&body)), (Step::Continue, Ok(want.as_bytes())));
            assert_eq!(login.requested_auth(), asked);
            assert_eq!(step(&mut login, Authentication::Ok), Ok((Step::Done, vec![])));
        }
    }

    /// Runs SCRAM up to the server's last message, which is returned.
    fn scram_to_the_end() -> (ServerLogin, Vec<u8>) {
        let mut login = login("pw");
        let (_, body) = step(&mut login, offer()).unwrap();
        let first = frontend::sasl_initial(&body).unwrap();
        assert_eq!(first.mechanism, MECHANISM.as_bytes());
        let server = ServerExchange::from_password("pw", b"salt", "server".into());
        let (server, first) = server.client_first(false, first.response.unwrap()).unwrap();
        let (_, last) = step(&mut login, Authentication::SaslContinue(&first)).unwrap();
        (login, server.client_final(&last, &mut SaltedKeys::new()).unwrap().0)
    }

    #[test]
    fn scram_login_succeeds() {
        let (mut login, last) = scram_to_the_end();
        assert_eq!(step(&mut login, Authentication::SaslFinal(&last)), Ok((Step::Continue, vec![])));
        assert_eq!(step(&mut login, Authentication::Ok), Ok((Step::Done, vec![])));
        assert_eq!(login.requested_auth(), RequestedAuth::Scram);
    }

    #[test]
    fn proved_keys_work_for_scram_only() {
        let keys = scram_client().take_keys().unwrap();
        let mut login = ServerLogin::new("ann", Some(&Secret::Proved(keys.clone())), "nonce".into());
        let (_, body) = step(&mut login, offer()).unwrap();
        let first = frontend::sasl_initial(&body).unwrap().response.unwrap();
        let server = ServerExchange::from_verifier(Verifier::derive("pw", b"salt", 10), "server".into());
        let (server, first) = server.client_first(false, first).unwrap();
        let (_, last) = step(&mut login, Authentication::SaslContinue(&first)).unwrap();
        let (last, _) = server.client_final(&last, &mut SaltedKeys::new()).unwrap();
        assert_eq!(step(&mut login, Authentication::SaslFinal(&last)), Ok((Step::Continue, vec![])));
        let mut login = ServerLogin::new("ann", Some(&Secret::Proved(keys)), "nonce".into());
        let refused = step(&mut login, Authentication::Md5 { salt: [0; 4] }).unwrap_err().to_string();
        assert!(refused.ends_with("pool_passwd has a SCRAM verifier for user \"ann\""), "{refused}");
    }

    /// The login of a client that was authenticated by its SCRAM verifier.
    fn scram_client() -> ClientLogin {
        let verifier = Secret::Scram(Verifier::derive("pw", b"salt", 10));
        let mut random = |bytes: &mut [u8]| bytes.fill(7);
        let (mut leg, _) = ClientLogin::start(
            AuthMethod::Scram,
            "ann",
            Some(&verifier),
            None,
            4096,
            &mut random,
            &mut Vec::new(),
        );
        let mut client = login("pw");
        let (_, body) = step(&mut client, offer()).unwrap();
        let mut out = Vec::new();
        leg.on_password_message(&body, &mut out, &mut SaltedKeys::new());
        let first = out.get(9..).unwrap_or_default();
        let (_, last) = step(&mut client, Authentication::SaslContinue(first)).unwrap();
        assert_eq!(
            leg.on_password_message(&last, &mut Vec::new(), &mut SaltedKeys::new()),
            Outcome::Accepted
        );
        leg
    }

    #[test]
    fn server_without_valid_signature_is_refused() {
        let (mut login, _) = scram_to_the_end();
        assert_eq!(step(&mut login, Authentication::Ok), Err(LoginError::OutOfOrder));
        let (mut login, _) = scram_to_the_end();
        let forged = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";
        let want = Err(LoginError::Scram(ScramError::ServerSignature));
        assert_eq!(step(&mut login, Authentication::SaslFinal(forged)), want);
        // After an error, all further messages are refused.
        assert_eq!(step(&mut login, Authentication::Ok), Err(LoginError::OutOfOrder));
    }

    #[test]
    fn unusable_secrets_are_reported() {
        let hashed = md5::stored_password("ann", "pw");
        let text = |secret: &str, message| step(&mut login(secret), message).unwrap_err().to_string();
        assert_eq!(
            text("", Authentication::CleartextPassword),
            "backend asks for a password, but pool_passwd file does not contain an entry for \"ann\""
        );
        assert_eq!(
            text(&hashed, offer()),
            "backend asks for scram-sha-256 authentication, but pool_passwd has an md5 hash for user \"ann\""
        );
        assert!(text("AESx", Authentication::Md5 { salt: [0; 4] }).contains("unable to decrypt password"));
        assert!(text("pw", Authentication::Unsupported(9)).contains("method 9"));
        assert!(text("pw", Authentication::Gss).ends_with("backend_krb_keyfile is not set"));
        assert!(text("pw", Authentication::Sasl(vec!["X".into()])).ends_with("supported: X"));
    }

    #[test]
    fn password_is_sent_only_once() {
        let mut login = login("pw");
        assert!(step(&mut login, Authentication::CleartextPassword).is_ok());
        assert_eq!(step(&mut login, Authentication::CleartextPassword), Err(LoginError::OutOfOrder));
    }
}
