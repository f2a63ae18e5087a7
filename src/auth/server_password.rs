//! Passwords for server logins that expire, such as tokens of a cloud: `backend_password_command` prints them.
//!
//! All processes share the results, so the command runs once for many logins. `fetch` blocks: it is for threads
//! and auxiliary processes, never for an event loop.

use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use zeroize::Zeroizing;

use super::pool_passwd::Secret;
use super::scram::derive_process_key;
use crate::config::PasswordCommand;
use crate::shm::{ResultSlot, Segment};
use crate::sys::clock::monotonic_micros;
use crate::sys::command::{self, CommandResult};
use crate::sys::random;

/// Error if the password would be sent to a server without a verified certificate.
pub const UNVERIFIED: &str =
    "the password of backend_password_command needs backend_sslmode = verify-full or verify-ca: not sent";

/// Time limit for the command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

/// Microseconds after a failure before the next early renewal.
const RETRY_INTERVAL: u64 = 10_000_000;

/// Microseconds after which another process may run the command, if the one that runs it has died.
const CLAIM: u64 = 20_000_000;

/// Interval for checking whether another process has got the password.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Longest password in bytes. Tokens have up to about 4 KiB.
const MAX_PASSWORD: usize = 8000;

const TOO_LONG: &str = "it printed a text that is too long";

/// Maximum number of characters of an error that is shared.
const MAX_ERROR: usize = 100;

/// Length of a nonce in bytes.
const NONCE: usize = 16;

/// Shared memory with the results.
static SHARED: OnceLock<Segment> = OnceLock::new();

/// Shares the results with the processes that are forked later.
pub fn share_results(segment: Segment) {
    let _ = SHARED.set(segment);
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

/// The last password and the last error, with the times of their runs in microseconds; 0: none.
#[derive(Default)]
struct Record {
    fetched_at: u64,
    password: Zeroizing<String>,
    failed_at: u64,
    error: String,
}

/// A password that can be used now.
pub struct CachedPassword {
    pub secret: Secret,
    /// It expires soon: a new one should be fetched.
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
        let segment = *SHARED.get()?;
        let record = Record::load(segment, self.slot()?)?;
        record.valid_password(self.lifetime, monotonic_micros())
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
        let Some((segment, slot)) = SHARED.get().copied().zip(self.slot()) else {
            return self.run().map(Secret::Plain);
        };
        let since = monotonic_micros();
        let is_new = |found: &CachedPassword| match rejected {
            Some(rejected) => !found.secret.is_same(rejected),
            None => !found.is_due,
        };
        loop {
            let now = monotonic_micros();
            // Before the record is read, so that no other process can add a result in between.
            let may_run = segment.fetched.claim_result(slot, now, now + CLAIM);
            let mut record = Record::load(segment, slot).unwrap_or_default();
            let password = record.valid_password(self.lifetime, now).filter(is_new).map(|found| found.secret);
            let known = password.map(Ok).or_else(|| Some(record.result_since(since)?.map(Secret::Plain)));
            let result = known.or_else(|| {
                may_run.then(|| {
                    let result = self.run();
                    record.add(&result, monotonic_micros());
                    record.store(segment, slot);
                    result.map(Secret::Plain)
                })
            });
            if may_run {
                segment.fetched.release_result(slot);
            }
            match result {
                Some(result) => return result,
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
        crate::log!(Warning, "{text}");
        Err(text)
    }

    /// Returns the slot of the results; `None` if they cannot be shared.
    fn slot(&self) -> Option<ResultSlot> {
        let PasswordRequest { command, lifetime, host, port, user } = self;
        let text = format!("\0login\0{host}\0{port}\0{user}\0{}\0{command}", lifetime.as_secs());
        let hash = *derive_process_key(text.as_bytes())?.first_chunk()?;
        Some(SHARED.get()?.fetched.result_slot(u64::from_ne_bytes(hash)))
    }
}

/// Returns the password that the command has printed, or what is wrong with the output.
fn parse_output(output: &str) -> Result<Zeroizing<String>, &'static str> {
    let line = output.strip_suffix('\n').unwrap_or(output);
    let line = line.strip_suffix('\r').unwrap_or(line);
    match () {
        () if line.is_empty() => Err("it printed nothing"),
        () if line.len() > MAX_PASSWORD => Err(TOO_LONG),
        () if line.contains(|letter: char| letter.is_control() || letter == char::REPLACEMENT_CHARACTER) => {
            Err("it printed something else than a single line of text")
        }
        () => Ok(Zeroizing::new(line.to_owned())),
    }
}

impl Record {
    fn valid_password(&self, lifetime: Duration, now: u64) -> Option<CachedPassword> {
        let age = Duration::from_micros(now.saturating_sub(self.fetched_at));
        // The rest is for the login.
        let is_valid = !self.password.is_empty() && age < lifetime * 9 / 10;
        is_valid.then(|| CachedPassword {
            secret: Secret::Plain(self.password.clone()),
            is_due: age >= lifetime * 3 / 4 && now.saturating_sub(self.failed_at) > RETRY_INTERVAL,
        })
    }

    /// Returns the result of the last run, if it has ended after this time.
    fn result_since(&self, since: u64) -> Option<Fetched> {
        match () {
            () if self.fetched_at.max(self.failed_at) <= since => None,
            () if self.failed_at > self.fetched_at => Some(Err(self.error.clone())),
            () => Some(Ok(self.password.clone())),
        }
    }

    /// Adds a result. After an error, the old password remains until it expires.
    fn add(&mut self, result: &Fetched, now: u64) {
        match result {
            Ok(password) => (self.fetched_at, self.password) = (now, password.clone()),
            Err(error) => (self.failed_at, self.error) = (now, error.chars().take(MAX_ERROR).collect()),
        }
    }

    fn load(segment: Segment, slot: ResultSlot) -> Option<Record> {
        let stored = segment.fetched.find_result(slot);
        let (nonce, encrypted) = stored.split_first_chunk::<NONCE>()?;
        Record::decode(&encrypt(encrypted, nonce)?)
    }

    fn store(&self, segment: Segment, slot: ResultSlot) {
        let mut nonce = [0; NONCE];
        random::fill(&mut nonce);
        let encrypted = encrypt(&self.encode(), &nonce).unwrap_or_default();
        segment.fetched.store_result(slot, &[&nonce, encrypted.as_slice()].concat());
    }

    fn encode(&self) -> Zeroizing<Vec<u8>> {
        let (fetched_at, failed_at) = (self.fetched_at.to_le_bytes(), self.failed_at.to_le_bytes());
        let texts = [self.password.as_bytes(), b"\n", self.error.as_bytes()];
        Zeroizing::new([&fetched_at[..], &failed_at, texts[0], texts[1], texts[2]].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Record> {
        let (fetched_at, rest) = bytes.split_first_chunk()?;
        let (failed_at, text) = rest.split_first_chunk()?;
        let (password, error) = std::str::from_utf8(text).ok()?.split_once('\n')?;
        Some(Record {
            fetched_at: u64::from_le_bytes(*fetched_at),
            password: Zeroizing::new(password.to_owned()),
            failed_at: u64::from_le_bytes(*failed_at),
            error: error.to_owned(),
        })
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
        for output in
            ["", "\n", "a\nb\n", "a\n\n", "\u{1}", "a\0", "\u{fffd}x", &"x".repeat(MAX_PASSWORD + 1)]
        {
            assert!(parse_output(output).is_err(), "{output:?}");
        }
    }

    #[test]
    fn password_is_renewed_before_it_expires() {
        let lifetime = Duration::from_secs(600);
        let state = |now| {
            let mut record = Record::default();
            record.add(&fetched("token"), MINUTE);
            record.valid_password(lifetime, MINUTE + now).map(|cached| cached.is_due)
        };
        let cases = [(0, Some(false)), (7, Some(false)), (8, Some(true)), (9, None)];
        for (minutes, expected) in cases {
            assert_eq!(state(minutes * MINUTE), expected, "{minutes}");
        }
        assert!(Record::default().valid_password(lifetime, 0).is_none());
    }

    #[test]
    fn failed_renewal_keeps_the_old_password() {
        let mut record = Record::default();
        record.add(&fetched("old"), 10);
        assert_eq!(record.result_since(9), Some(fetched("old")));
        assert_eq!(record.result_since(10), None);
        record.add(&Err("no answer".to_owned()), 20);
        assert_eq!(record.result_since(10), Some(Err("no answer".to_owned())));
        let record = Record::decode(&record.encode()).unwrap();
        let cached = record.valid_password(Duration::from_secs(600), 30).unwrap();
        assert!(cached.secret.is_same(&Secret::Plain("old".to_owned().into())));
    }

    #[test]
    fn command_runs_once_for_all_logins() {
        crate::auth::scram::set_mock_secret([7; 32]);
        share_results(Segment::create(crate::shm::Sizes::default()).unwrap());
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
        assert_eq!(std::fs::read_to_string(runs).unwrap(), "x\n");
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
