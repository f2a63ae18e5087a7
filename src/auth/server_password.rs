//! Passwords for server logins that expire, such as tokens of a cloud: `backend_password_command` prints them.
//!
//! All processes share the results, so the command runs once for many logins. `fetch` blocks: it is for threads
//! and auxiliary processes, never for an event loop.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::pool_passwd::Secret;
use super::refreshing_cache::{POLL_INTERVAL, Record, RefreshingCache, SECOND};
use super::scram::derive_process_key;
use base::sys::clock::monotonic_micros;
use base::sys::command::{self, CommandResult};
use base::sys::random;
use state::config::PasswordCommand;
use state::shm::{ResultSlot, Segment, SharedResults};

/// Error if the password would be sent to a server without a verified certificate.
pub const UNVERIFIED: &str =
    "the password of backend_password_command needs backend_sslmode = verify-full or verify-ca: not sent";

/// Time limit for the command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// Microseconds after a failure before the next early renewal.
const RETRY_INTERVAL: u64 = 10 * SECOND;

/// Longest password in bytes. Tokens have up to about 4 KiB.
const MAX_PASSWORD: usize = 8000;

const TOO_LONG: &str = "it printed a text that is too long";

/// Length of a nonce in bytes.
const NONCE: usize = 16;

/// Shared memory with the results.
static SHARED: OnceLock<SharedResults> = OnceLock::new();

/// Shares the results with the processes that are forked later.
pub fn share_results(segment: Segment) {
    let _ = SHARED.set(segment.fetched);
}

/// A login whose password the command prints.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PasswordRequest {
    command: String,
    lifetime: Duration,
    host: String,
    port: u16,
    user: String,
}

/// Result of a run: the password, or the reason of the failure.
type Fetched = Result<Zeroizing<String>, String>;

/// A password, and the time in microseconds from which its lifetime counts.
#[derive(Serialize, Deserialize)]
struct Password {
    text: Zeroizing<String>,
    printed_at: u64,
}

/// The password of one login, encrypted in shared memory.
#[derive(Clone)]
struct PasswordCache {
    request: PasswordRequest,
    results: SharedResults,
    slot: ResultSlot,
}

/// A password that can be used now.
pub struct CachedPassword {
    pub secret: Secret,
    /// The password expires soon: a new one should be fetched.
    pub is_due: bool,
}

impl PasswordRequest {
    /// Returns `None` if the command is not for this user.
    pub fn new(command: &PasswordCommand, host: &str, port: u16, user: &str) -> Option<PasswordRequest> {
        command.users.iter().any(|known| known == user).then(|| PasswordRequest {
            command: command.line.clone(),
            lifetime: command.lifetime,
            host: host.to_owned(),
            port,
            user: user.to_owned(),
        })
    }

    /// Returns the password if it is known and has not expired.
    pub fn find_cached(&self) -> Option<CachedPassword> {
        self.cache()?.load().valid_password(self.lifetime, monotonic_micros())
    }

    /// Returns the cached password, or runs the command.
    ///
    /// # Errors
    /// A text for the log that does not contain the output of the command.
    pub fn get(&self) -> Result<Secret, String> {
        match self.find_cached() {
            Some(cached) => Ok(cached.secret),
            None => self.fetch(None),
        }
    }

    /// Runs the command, or waits until another process has done so. `rejected`: a password that the server does
    /// not accept any more.
    ///
    /// # Errors
    /// As `get`.
    pub fn fetch(&self, rejected: Option<&Secret>) -> Result<Secret, String> {
        let Some(cache) = self.cache() else {
            return self.run().map(Secret::Plain);
        };
        let since = monotonic_micros();
        let is_new = |found: &CachedPassword| match rejected {
            Some(rejected) => !found.secret.is_same(rejected),
            None => !found.is_due,
        };
        loop {
            let now = monotonic_micros();
            let record = cache.load();
            if let Some(found) = record.valid_password(self.lifetime, now).filter(is_new) {
                return Ok(found.secret);
            }
            match record.result_since(since).or_else(|| cache.refresh(&record, now)?.result_since(since)) {
                Some(result) => return result.map(Secret::Plain),
                None => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn run(&self) -> Fetched {
        let port = self.port.to_string();
        // Not in the command line: the client chooses the user name, and a shell would interpret it.
        let environment = [("PGHOST", self.host.as_str()), ("PGPORT", &port), ("PGUSER", &self.user)];
        let result = command::output_with(&self.command, &environment, COMMAND_TIMEOUT);
        let problem = match result {
            Ok(CommandResult::Succeeded(output)) => match parse_output(&Zeroizing::new(output)) {
                Ok(password) => return Ok(password),
                Err(problem) => problem.to_owned(),
            },
            Ok(CommandResult::Failed(status)) => status.to_string(),
            Ok(CommandResult::TooLong) => TOO_LONG.to_owned(),
            Ok(CommandResult::TimedOut) => format!("no answer within {} s", COMMAND_TIMEOUT.as_secs()),
            Err(error) => error.to_string(),
        };
        let text = format!("backend_password_command for user \"{}\": {problem}", self.user);
        base::log!(Warning, "{text}");
        Err(text)
    }

    /// Returns the cache; `None` if results cannot be shared.
    fn cache(&self) -> Option<PasswordCache> {
        let PasswordRequest { command, lifetime, host, port, user } = self;
        let text = format!("\0login\0{host}\0{port}\0{user}\0{}\0{command}", lifetime.as_secs());
        let hash = *derive_process_key(text.as_bytes())?.first_chunk()?;
        let results = *SHARED.get()?;
        Some(PasswordCache {
            request: self.clone(),
            results,
            slot: results.result_slot(u64::from_ne_bytes(hash)),
        })
    }
}

/// Returns the password that the command has printed, or what is wrong with the output.
fn parse_output(output: &str) -> Result<Zeroizing<String>, &'static str> {
    let line = output.strip_suffix('\n').unwrap_or(output);
    let line = line.strip_suffix('\r').unwrap_or(line);
    if line.is_empty() {
        Err("it printed nothing")
    } else if line.len() > MAX_PASSWORD {
        Err(TOO_LONG)
    } else if line.contains(|letter: char| letter.is_control() || letter == char::REPLACEMENT_CHARACTER) {
        Err("it printed something else than a single line of text")
    } else {
        Ok(Zeroizing::new(line.to_owned()))
    }
}

impl Record<Password> {
    fn valid_password(&self, lifetime: Duration, now: u64) -> Option<CachedPassword> {
        let password = self.value.as_ref()?;
        let age = Duration::from_micros(now.saturating_sub(password.printed_at));
        let may_retry = self.error.is_none() || now > self.attempted_at + RETRY_INTERVAL;
        // The rest is for the login.
        (age < lifetime * 9 / 10).then(|| CachedPassword {
            secret: Secret::Plain(password.text.clone()),
            is_due: age >= lifetime * 3 / 4 && may_retry,
        })
    }

    /// Returns the result of the last run, if it has ended after this time.
    fn result_since(&self, since: u64) -> Option<Fetched> {
        match &self.error {
            _ if self.attempted_at <= since => None,
            Some(error) => Some(Err(error.clone())),
            None => Some(Ok(self.value.as_ref()?.text.clone())),
        }
    }
}

impl RefreshingCache for PasswordCache {
    type Value = Password;
    const CLAIM_TIME: u64 = (COMMAND_TIMEOUT.as_secs() + 5) * SECOND;

    fn fetch(&self) -> Result<Password, String> {
        Ok(Password { text: self.request.run()?, printed_at: monotonic_micros() })
    }

    fn load(&self) -> Record<Password> {
        let stored = self.results.find_result(self.slot);
        let plain = stored.split_first_chunk().and_then(|(nonce, encrypted)| encrypt(encrypted, nonce));
        plain.and_then(|plain| postcard::from_bytes(&plain).ok()).unwrap_or_default()
    }

    fn store(&self, record: &Record<Password>) {
        let mut nonce = [0; NONCE];
        random::fill(&mut nonce);
        // A buffer that grows would leave copies of the password behind.
        let mut buffer = Zeroizing::new(vec![0; ResultSlot::CAPACITY - NONCE]);
        let encrypted = postcard::to_slice(record, &mut buffer).ok().and_then(|plain| encrypt(plain, &nonce));
        self.results.store_result(self.slot, &[&nonce, encrypted.unwrap_or_default().as_slice()].concat());
    }

    fn claimed_until(&self) -> &AtomicU64 {
        self.results.claimed_until(self.slot)
    }
}

/// Encrypts or decrypts with a key that only the processes of this program know. A nonce is used only once.
fn encrypt(text: &[u8], nonce: &[u8; NONCE]) -> Option<Zeroizing<Vec<u8>>> {
    let mut result = Zeroizing::new(text.to_vec());
    for (number, block) in result.chunks_mut(32).enumerate() {
        let key = derive_process_key(&[b"\0password", &nonce[..], &number.to_le_bytes()].concat())?;
        block.iter_mut().zip(key.iter()).for_each(|(byte, key)| *byte ^= key);
    }
    Some(result)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000_000;

    fn fetched(password: &str) -> Fetched {
        Ok(Zeroizing::new(password.to_owned()))
    }

    #[test]
    fn only_a_single_line_is_a_password() {
        assert_eq!(parse_output("to ken=\n"), Ok("to ken=".to_owned().into()));
        assert_eq!(parse_output("token\r\n"), Ok("token".to_owned().into()));
        for (output, why) in [
            ("", "printed nothing"),
            ("\n", "printed nothing"),
            ("a\nb\n", "a single line of text"),
            ("a\n\n", "a single line of text"),
            ("\u{1}", "a single line of text"),
            ("a\0", "a single line of text"),
            ("\u{fffd}x", "a single line of text"),
            ("x".repeat(MAX_PASSWORD + 1).as_str(), TOO_LONG),
        ] {
            let error = parse_output(output).unwrap_err();
            assert!(error.contains(why), "{output:?}: {error}");
        }
    }

    #[test]
    fn password_is_renewed_before_it_expires() {
        let lifetime = Duration::from_secs(600);
        let state = |now| {
            let mut record = Record::<Password>::default();
            record.add(fetched("token").map(|text| Password { text, printed_at: MINUTE }), 0, MINUTE);
            record.valid_password(lifetime, MINUTE + now).map(|cached| cached.is_due)
        };
        let cases = [(0, Some(false)), (7, Some(false)), (8, Some(true)), (9, None)];
        for (minutes, expected) in cases {
            assert_eq!(state(minutes * MINUTE), expected, "{minutes}");
        }
        assert!(Record::<Password>::default().valid_password(lifetime, 0).is_none());
    }

    #[test]
    fn failed_renewal_keeps_the_old_password() {
        let mut record = Record::<Password>::default();
        record.add(fetched("old").map(|text| Password { text, printed_at: 10 }), 0, 10);
        assert_eq!(record.result_since(9), Some(fetched("old")));
        assert_eq!(record.result_since(10), None);
        record.add(Err("no answer".to_owned()), 15, 20);
        assert_eq!(record.result_since(10), Some(Err("no answer".to_owned())));
        let cached = record.valid_password(Duration::from_secs(600), 30).unwrap();
        assert!(cached.secret.is_same(&Secret::Plain("old".to_owned().into())));
    }

    #[test]
    fn command_runs_once_for_all_logins() {
        crate::scram::set_mock_secret([7; 32]);
        share_results(Segment::create(state::shm::Sizes::default()).unwrap());
        let directory = tempfile::tempdir().unwrap();
        let runs = directory.path().join("runs");
        let line = format!("sleep 0.1; echo x >>{}; echo \"$PGUSER@$PGHOST:$PGPORT\"", runs.display());
        let command =
            PasswordCommand { line, users: vec!["ann".to_owned()], lifetime: Duration::from_secs(600) };
        assert_eq!(PasswordRequest::new(&command, "db", 5432, "bob"), None);
        let request = PasswordRequest::new(&command, "db", 5432, "ann").unwrap();
        let expected = Secret::Plain("ann@db:5432".to_owned().into());
        thread::scope(|scope| {
            let logins: Vec<_> = (0..20).map(|_| scope.spawn(|| request.get().unwrap())).collect();
            assert!(logins.into_iter().all(|login| login.join().unwrap().is_same(&expected)));
        });
        assert!(request.find_cached().unwrap().secret.is_same(&expected));
        let runs = || std::fs::read_to_string(&runs).unwrap().lines().count();
        let cache = request.cache().unwrap();
        assert!(cache.refresh(&Record::default(), 0).is_some(), "an attempt has ended meanwhile");
        cache.claimed_until().store(20, std::sync::atomic::Ordering::Release);
        assert_eq!((cache.refresh(&cache.load(), 19).is_some(), runs()), (false, 1));
        assert_eq!((cache.refresh(&cache.load(), 20).is_some(), runs()), (true, 2), "the process has died");
        assert!(!cache.is_refreshing(21));
    }

    #[test]
    fn error_does_not_contain_the_output() {
        let command = PasswordCommand {
            line: "printf 'secret\\nsecret'".to_owned(),
            users: vec!["ann".to_owned()],
            lifetime: Duration::from_secs(600),
        };
        let error = PasswordRequest::new(&command, "db", 1, "ann").unwrap().get().unwrap_err();
        assert!(error.contains("single line") && !error.contains("secret"), "{error}");
    }
}
