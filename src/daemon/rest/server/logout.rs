//! Logout from the REST API: remembers ended tokens until they expire.
//!
//! A token is valid by its signature alone, and with `rest_api_jwt_secret` it outlives a restart. So the list is kept in `work_dir`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use hyper::Response;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::RestServer;
use super::connection::Origin;
use super::reply::{self, JSON, ResponseBody};
use crate::rest::action::ActionResult;
use crate::rest::authorization::bearer_token;
use crate::rest::{ApiError, RequestHead};
use crate::service::json;
use admin::ipc::child_context::ChildContext;
use auth::token::{Claims, TokenError};
use base::stored;
use base::sys::{clock, file, state_file};
use state::config::WorkFile;

/// Maximum number of tokens in the list.
const MAX_TOKENS: usize = 10_000;

/// Maximum size of the file, several times that of a full list.
const MAX_FILE_SIZE: u64 = 4 << 20;

/// The claims that identify a token. The oldest token sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct EndedToken {
    issued_at: u64,
    expires_at: u64,
    id: String,
}

impl From<&Claims> for EndedToken {
    fn from(claims: &Claims) -> EndedToken {
        EndedToken { issued_at: claims.iat, expires_at: claims.exp, id: claims.jti.clone() }
    }
}

/// The tokens that have ended before their expiry.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Logouts {
    /// The list may lack tokens that were issued before this time, so all of those count as ended.
    complete_since: u64,
    tokens: BTreeSet<EndedToken>,
}

impl Logouts {
    /// Reads the list. If that fails, any earlier token may have been in it, and all users must log in again.
    pub(super) fn load(context: &ChildContext) -> Logouts {
        let path = path(context);
        Logouts::read(&path).unwrap_or_else(|error| {
            base::log!(
                Warning,
                "could not read \"{}\": {error}; users of the REST API must log in again",
                path.display()
            );
            Logouts { complete_since: clock::unix_seconds(), ..Logouts::default() }
        })
    }

    fn read(path: &Path) -> io::Result<Logouts> {
        match state_file::read(path, MAX_FILE_SIZE) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Logouts::default()),
            bytes => stored::from_json(&bytes?),
        }
    }

    pub(super) fn has_ended(&self, claims: &Claims) -> bool {
        claims.iat < self.complete_since || self.tokens.contains(&claims.into())
    }

    fn add(&mut self, claims: &Claims, now: SystemTime) {
        self.tokens.retain(|token| clock::from_unix_seconds(token.expires_at) > now);
        self.tokens.insert(claims.into());
        if self.tokens.len() > MAX_TOKENS
            && let Some(oldest) = self.tokens.pop_first()
        {
            self.complete_since = self.complete_since.max(oldest.issued_at + 1);
        }
    }
}

fn path(context: &ChildContext) -> PathBuf {
    context.files.work_dir.join(WorkFile::Logouts(context.config.port).name())
}

impl RestServer {
    /// Returns the claims of the request's token, if that is from a login to this cluster and still valid.
    pub(super) fn login_of(&self, head: &RequestHead<'_>) -> Result<Claims, TokenError> {
        let token = head.authorization.and_then(bearer_token).ok_or(TokenError::Malformed)?;
        self.check_token(token, SystemTime::now())
    }

    /// Ends the token of the request.
    pub(super) async fn logout(
        &self,
        head: &RequestHead<'_>,
        origin: &Origin,
    ) -> Result<Response<ResponseBody>, ApiError> {
        let claims =
            self.login_of(head).map_err(|_| ApiError::bad_request("the request has no token of a login"))?;
        self.logouts.borrow_mut().add(&claims, SystemTime::now());
        let actor = admin::Actor { interface: "REST", user: claims.sub.clone(), from: origin.text.clone() };
        base::log!(Log, "{actor}: logout: done");

        // A stalled disk must hold one thread at most. The list is copied after the wait, so that the last write has all tokens.
        let turn = self.file_writer.clone().lock_owned().await;
        let (path, text) = (path(&self.context.borrow()), json::text(&*self.logouts.borrow()));
        let saved = spawn_blocking(move || {
            let _turn = turn;
            stored::check_file(&path)?;
            file::replace_durably(&path, text.as_bytes(), 0o600)
        });
        let warning = saved.await.unwrap_or_else(|error| Err(error.into())).err().map(|error| {
            base::log!(Warning, "could not save a logout in work_dir: {error}");
            format!("could not save the logout: {error}; the token may be valid again after a restart")
        });
        let result = ActionResult { warning, ..ActionResult::success("Logged out") };
        Ok(reply::uncached(200, JSON, json::text(&result)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use auth::token::Role;

    #[test]
    fn list_of_1_5_0_keeps_each_value() {
        let sample = include_str!("../../../../tests/data/stored/1.5.0/pgbalancer_logouts.9998");
        let logouts: Logouts = stored::from_json(sample.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&logouts).unwrap(), sample.trim_end());
    }

    #[test]
    fn full_list_revives_no_token() {
        let claims = |iat| Claims {
            sub: String::new(),
            role: Role::Viewer,
            account: String::new(),
            jti: String::new(),
            iat,
            exp: u64::MAX,
        };
        let last = MAX_TOKENS as u64;
        let mut logouts =
            Logouts { complete_since: 0, tokens: (0..last).map(|iat| (&claims(iat)).into()).collect() };
        logouts.add(&claims(last), clock::from_unix_seconds(last));
        assert_eq!([0, last, last + 1].map(|iat| logouts.has_ended(&claims(iat))), [true, true, false]);
        assert_eq!(logouts.tokens.len(), MAX_TOKENS);
    }
}
