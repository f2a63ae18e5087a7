//! Client side of SCRAM, for logins to servers. Verifies that the server knows the password too.

use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::keys::{ClientKeys, Key, ProvedKeys, SaltedKeys, hmac, sha256, xor};
use super::{Binding, Derivation, MAX_ITERATIONS, ScramError, text};

/// Exchange that waits for server-first.
pub struct ClientExchange {
    secret: ClientSecret,
    nonce: String,
    first_bare: String,
    binding: Binding,
}

/// The attributes of server-first.
struct ServerFirst<'a> {
    nonce: &'a str,
    salt: Vec<u8>,
    iterations: u32,
}

/// Secret for the login.
enum ClientSecret {
    Password(Zeroizing<String>),
    /// Keys that a client revealed when it logged in to pgbalancer.
    Keys(ProvedKeys),
}

impl ClientSecret {
    fn keys(&self, salt: &[u8], iterations: u32, cache: &mut SaltedKeys) -> Result<ClientKeys, ScramError> {
        match self {
            Self::Password(password) => Ok(cache.get(password, salt, iterations)),
            Self::Keys(keys) if keys.salt == salt && keys.iterations == iterations => {
                Ok(ClientKeys { client_key: keys.client_key.clone(), server_key: keys.server_key.clone() })
            }
            Self::Keys(_) => Err(ScramError::OtherVerifier),
        }
    }
}

impl ClientExchange {
    /// Starts an exchange; also returns client-first.
    /// Its user name is empty, because PostgreSQL takes the name from the startup message.
    pub fn start(password: &str, binding: Binding, nonce: String) -> (Self, Vec<u8>) {
        let secret = ClientSecret::Password(password.to_owned().into());
        Self::with_first(secret, format!("n=,r={nonce}"), binding, nonce)
    }

    /// As `start`, with keys that a client revealed instead of the password.
    pub(crate) fn start_with_keys(keys: ProvedKeys, binding: Binding, nonce: String) -> (Self, Vec<u8>) {
        Self::with_first(ClientSecret::Keys(keys), format!("n=,r={nonce}"), binding, nonce)
    }

    fn with_first(
        secret: ClientSecret,
        first_bare: String,
        binding: Binding,
        nonce: String,
    ) -> (Self, Vec<u8>) {
        let message = format!("{},,{first_bare}", binding.flag()).into_bytes();
        (Self { secret, nonce, first_bare, binding }, message)
    }

    fn parse_server_first<'a>(&self, message: &'a str) -> Result<ServerFirst<'a>, ScramError> {
        let mut parts = message.split(',');
        let nonce = text::nonce(text::attribute(&mut parts, 'r', "no nonce in server-first")?)?;
        if nonce.len() <= self.nonce.len() || !nonce.starts_with(&self.nonce) {
            return Err(ScramError::Nonce);
        }
        let salt = text::decode(text::attribute(&mut parts, 's', "no salt in server-first")?, "bad salt")?;
        let rounds = text::attribute(&mut parts, 'i', "no iteration count in server-first")?;
        match rounds.parse() {
            Ok(iterations @ 1..=MAX_ITERATIONS) => Ok(ServerFirst { nonce, salt, iterations }),
            Ok(count) if count > 0 => Err(ScramError::Iterations(count)),
            _ => Err(ScramError::Malformed("invalid iteration count")),
        }
    }

    /// Returns the derivation that a thread must run before [`Self::server_first`] can answer `message` without blocking.
    /// Returns `None` if the exchange has its keys already, or if the owner of `keys` may block.
    pub(crate) fn needed_derivation(
        &self,
        user: &str,
        message: &[u8],
        keys: &SaltedKeys,
    ) -> Result<Option<Derivation>, ScramError> {
        match &self.secret {
            ClientSecret::Password(password) if keys.has_threads() => {
                let first = self.parse_server_first(text::utf8(message)?)?;
                Ok(Some(Derivation::new(user, password, &first.salt, first.iterations)))
            }
            _ => Ok(None),
        }
    }

    /// Replaces the password with the keys that were derived from it.
    pub(crate) fn with_keys(self, keys: ProvedKeys) -> Self {
        Self { secret: ClientSecret::Keys(keys), ..self }
    }

    /// Handles server-first; returns the state that waits for the server's signature, and client-final.
    /// If the exchange has a password whose keys are not cached, this derives them in the calling thread.
    ///
    /// # Errors
    /// The message is invalid, or the secret has no keys for its salt and iteration count.
    pub fn server_first(
        self,
        message: &[u8],
        keys: &mut SaltedKeys,
    ) -> Result<(ClientProof, Vec<u8>), ScramError> {
        let message = text::utf8(message)?;
        let ServerFirst { nonce, salt, iterations } = self.parse_server_first(message)?;
        let keys = self.secret.keys(&salt, iterations, keys)?;
        let without_proof = format!("c={},r={nonce}", self.binding.cbind_input());
        let auth_message = format!("{},{message},{without_proof}", self.first_bare);
        let signature = hmac(&*sha256(&*keys.client_key), auth_message.as_bytes());
        let proof = text::encode(&*xor(&keys.client_key, &signature));
        let server_signature = hmac(&*keys.server_key, auth_message.as_bytes());
        Ok((ClientProof { server_signature }, format!("{without_proof},p={proof}").into_bytes()))
    }
}

/// Exchange that waits for server-final.
pub struct ClientProof {
    server_signature: Key,
}

impl ClientProof {
    /// Handles server-final and verifies the server's signature.
    ///
    /// # Errors
    /// The server reports an error, the message is malformed, or the signature is wrong.
    pub fn server_final(self, message: &[u8]) -> Result<(), ScramError> {
        let message = text::utf8(message)?;
        if let Some(reason) = message.strip_prefix("e=") {
            return Err(ScramError::Refused(reason.to_owned()));
        }
        let value = text::attribute(&mut message.split(','), 'v', "no signature in server-final")?;
        let signature = text::decode_key(value, "invalid signature in server-final")?;
        if bool::from(signature.ct_eq(&*self.server_signature)) {
            Ok(())
        } else {
            Err(ScramError::ServerSignature)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{ServerExchange, Verifier};
    use super::*;

    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
    const CLIENT_FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const SERVER_FIRST: &str =
        "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
    const CLIENT_FINAL: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                                p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SERVER_FINAL: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    fn salt() -> Vec<u8> {
        text::decode(SALT, "").unwrap()
    }

    fn server_nonce() -> String {
        "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0".to_owned()
    }

    fn rfc_client() -> ClientExchange {
        let nonce = "rOprNGfwEbeRWgbNEkqO".to_owned();
        let knows = ClientSecret::Password("pencil".to_owned().into());
        ClientExchange::with_first(knows, CLIENT_FIRST[3..].to_owned(), Binding::NoTls, nonce).0
    }

    #[test]
    fn client_matches_example_of_rfc_7677() {
        let (proof, message) =
            rfc_client().server_first(SERVER_FIRST.as_bytes(), &mut SaltedKeys::new()).unwrap();
        assert_eq!(message, CLIENT_FINAL.as_bytes());
        assert_eq!(proof.server_final(SERVER_FINAL.as_bytes()), Ok(()));
    }

    #[test]
    fn server_matches_example_of_rfc_7677() {
        let verifier = Verifier::derive("pencil", &salt(), 4096);
        let servers = [
            ServerExchange::from_password("pencil", &salt(), server_nonce()),
            ServerExchange::from_verifier(verifier, server_nonce()),
        ];
        for server in servers {
            let (proof, message) = server.client_first(false, CLIENT_FIRST.as_bytes()).unwrap();
            assert_eq!(message, SERVER_FIRST.as_bytes());
            assert_eq!(
                proof.client_final(CLIENT_FINAL.as_bytes(), &mut SaltedKeys::new()).unwrap().0,
                SERVER_FINAL.as_bytes()
            );
        }
    }

    #[test]
    fn keys_of_a_user_are_derived_once() {
        let mut cache = SaltedKeys::new();
        let server = ServerExchange::from_password("pencil", &salt(), server_nonce());
        let (proof, _) = server.client_first(false, CLIENT_FIRST.as_bytes()).unwrap();
        assert!(proof.client_final(CLIENT_FINAL.as_bytes(), &mut cache).is_ok());
        assert!(cache.find("pencil", &salt(), 4096).is_some());
    }

    /// Logs a client in to pgbalancer, then uses the revealed keys to log in to a server.
    /// `of_server` is the verifier of that server.
    fn passed_on(password: &str, of_server: Verifier) -> Result<(), ScramError> {
        let mut cache = SaltedKeys::new();
        let (client, first) = ClientExchange::start(password, Binding::NoTls, "c".into());
        let here = Verifier::derive("pencil", &salt(), 4096);
        let (we, first) = ServerExchange::from_verifier(here, server_nonce()).client_first(false, &first)?;
        let (client, last) = client.server_first(&first, &mut cache)?;
        let (last, keys) = we.client_final(&last, &mut cache)?;
        client.server_final(&last)?;
        let (we, first) = ClientExchange::start_with_keys(keys.unwrap(), Binding::NoTls, "p".into());
        let (server, first) =
            ServerExchange::from_verifier(of_server, server_nonce()).client_first(false, &first)?;
        let (we, last) = we.server_first(&first, &mut cache)?;
        we.server_final(&server.client_final(&last, &mut SaltedKeys::new())?.0)
    }

    #[test]
    fn proved_keys_work_only_with_the_same_verifier() {
        let verifier = |password, salt: &[u8], rounds| Verifier::derive(password, salt, rounds);
        assert_eq!(passed_on("pencil", verifier("pencil", &salt(), 4096)), Ok(()));
        assert_eq!(passed_on("other", verifier("pencil", &salt(), 4096)), Err(ScramError::WrongPassword));
        assert_eq!(passed_on("pencil", verifier("other", &salt(), 4096)), Err(ScramError::WrongPassword));
        for other in [verifier("pencil", b"salt", 4096), verifier("pencil", &salt(), 4097)] {
            assert_eq!(passed_on("pencil", other), Err(ScramError::OtherVerifier));
        }
    }

    /// Runs an exchange; `end_point` is the hash of the server's certificate.
    fn bound(binding: Binding, is_plus: bool, end_point: Option<&[u8]>) -> Result<(), ScramError> {
        let (client, first) = ClientExchange::start("pencil", binding, "c".into());
        let server = ServerExchange::from_password("pencil", &salt(), server_nonce());
        let server = server.with_channel_binding(end_point.map(<[u8]>::to_vec));
        let (server, first) = server.client_first(is_plus, &first)?;
        let (client, last) = client.server_first(&first, &mut SaltedKeys::new())?;
        client.server_final(&server.client_final(&last, &mut SaltedKeys::new())?.0)
    }

    #[test]
    fn channel_binding_detects_man_in_the_middle() {
        let to = |hash: &[u8]| Binding::EndPoint(hash.to_vec());
        assert_eq!(bound(to(b"ours"), true, Some(b"ours")), Ok(()));
        assert_eq!(bound(to(b"theirs"), true, Some(b"ours")), Err(ScramError::BindingCheck));
        assert_eq!(bound(to(b"ours"), false, Some(b"ours")), Err(ScramError::ChannelBinding));
        assert_eq!(bound(to(b"ours"), true, None), Err(ScramError::ChannelBinding));
        // The client supports channel binding, but did not see the offer.
        assert_eq!(bound(Binding::NotOffered, false, Some(b"ours")), Err(ScramError::Downgrade));
        assert_eq!(bound(Binding::NotOffered, false, None), Ok(()));
        assert_eq!(bound(Binding::NoTls, false, Some(b"ours")), Ok(()));
        for binding in [Binding::NoTls, Binding::NotOffered] {
            let told = bound(binding, true, Some(b"ours"));
            assert!(matches!(told, Err(ScramError::Malformed(_))), "{told:?}");
        }
    }

    #[test]
    fn wrong_password_and_unknown_user_look_alike() {
        let servers = [
            ServerExchange::from_password("other", &salt(), server_nonce()),
            ServerExchange::from_verifier(Verifier::derive("other", &salt(), 4096), server_nonce()),
            ServerExchange::mock(&salt(), server_nonce()),
        ];
        for server in servers {
            let (proof, message) = server.client_first(false, CLIENT_FIRST.as_bytes()).unwrap();
            assert_eq!(message, SERVER_FIRST.as_bytes());
            assert_eq!(
                proof.client_final(CLIENT_FINAL.as_bytes(), &mut SaltedKeys::new()).err(),
                Some(ScramError::WrongPassword)
            );
        }
    }

    #[test]
    fn client_refuses_a_false_server() {
        let mut keys = SaltedKeys::new();
        let mut answer =
            |text: &str| rfc_client().server_first(text.as_bytes(), &mut keys).map(|(proof, _)| proof);
        assert_eq!(answer("r=other,s=AAAA,i=1").err(), Some(ScramError::Nonce));
        assert_eq!(answer("r=rOprNGfwEbeRWgbNEkqO,s=AAAA,i=1").err(), Some(ScramError::Nonce));
        assert_eq!(
            answer("r=rOprNGfwEbeRWgbNEkqOx,s=AAAA,i=2000000000").err(),
            Some(ScramError::Iterations(2_000_000_000))
        );
        assert_eq!(
            answer("r=rOprNGfwEbeRWgbNEkqOx,s=AAAA,i=0").err(),
            Some(ScramError::Malformed("invalid iteration count"))
        );
        let mut last = |text: &str| answer(SERVER_FIRST).unwrap().server_final(text.as_bytes());
        let forged = SERVER_FINAL.replace("6rri", "7rri");
        assert_eq!(last(&forged), Err(ScramError::ServerSignature));
        assert_eq!(last("e=other-error"), Err(ScramError::Refused("other-error".into())));
        assert_eq!(last("v=AAAA"), Err(ScramError::Malformed("invalid signature in server-final")));
    }

    #[test]
    fn server_refuses_unsupported_features() {
        let first = |text: &str| {
            let server = ServerExchange::mock(&salt(), server_nonce());
            server.client_first(false, text.as_bytes()).map(|(_, message)| message)
        };
        assert_eq!(first("p=tls-server-end-point,,n=,r=x"), Err(ScramError::ChannelBinding));
        assert_eq!(first("n,a=root,n=,r=x"), Err(ScramError::AuthorizationIdentity));
        assert_eq!(first("n,,m=x,n=,r=x"), Err(ScramError::Malformed("no user name in client-first")));
        assert_eq!(first("n,,n=,r="), Err(ScramError::Malformed("unprintable nonce")));
        assert!(first("y,,n=,r=x").is_ok());
    }

    #[test]
    fn proof_must_belong_to_this_exchange() {
        let last = |text: &str| {
            let server = ServerExchange::from_password("pencil", &salt(), server_nonce());
            server
                .client_first(false, CLIENT_FIRST.as_bytes())
                .unwrap()
                .0
                .client_final(text.as_bytes(), &mut SaltedKeys::new())
                .err()
        };
        assert_eq!(last(&CLIENT_FINAL.replace("biws", "eSws")), Some(ScramError::BindingCheck));
        assert_eq!(last(&CLIENT_FINAL.replace("rOpr", "rOpq")), Some(ScramError::Nonce));
        assert_eq!(last(&CLIENT_FINAL.replace(",p=", ",x=y,p=")), Some(ScramError::WrongPassword));
        assert_eq!(last("c=biws,r=x"), Some(ScramError::Malformed("no proof")));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn any_bytes_never_panic(bytes: Vec<u8>, text in "[nyp],(a=x)?,[nr]=.*,[rsi]=.*") {
            for message in [&bytes[..], text.as_bytes()] {
                let _ = ServerExchange::mock(b"", server_nonce()).client_first(false, message);
                let (proof, _) = ServerExchange::mock(b"", server_nonce()).client_first(false, b"n,,n=,r=x").unwrap();
                let _ = proof.client_final(message, &mut SaltedKeys::new());
                let _ = rfc_client().server_first(message, &mut SaltedKeys::new());
                let _ = ClientProof { server_signature: Key::default() }.server_final(message);
            }
        }
    }
}
