//! Derives SCRAM keys in threads, in an order that keeps one user from delaying the others.
//!
//! To check a cleartext password against a verifier, or to log in to a server with a password, we must run PBKDF2 with the
//! iteration count of the role. Any role can choose that count when it sets its password, and any stranger who knows the name of
//! the role can make us do the work. 600,000 iterations take about 200 ms, which an event loop must not spend.
//!
//! A running derivation cannot be interrupted, so the queue protects the other users with these rules:
//!
//! * Each user name has at most one running derivation, and the names take turns.
//! * Cheap and expensive derivations have separate threads and separate limits. However many expensive roles are under attack,
//!   a role with PostgreSQL's default count does not wait for them.
//! * Logins with the same password share one derivation, so an application may open all its connections at once.
//! * The queue holds only weak references. When a client leaves, its derivation is dropped unless it has started already.
//!
//! For example, a stranger sends ten wrong passwords for `ann`, and then `bob` logs in. Both roles have 600,000 iterations. The
//! first guess is running and nine are waiting, but Bob's derivation starts at once in the second thread for expensive ones.

use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::thread;

use subtle::ConstantTimeEq;
use thiserror::Error;
use zeroize::Zeroizing;

use super::keys::{Key, ProvedKeys, salted};
use super::{ITERATIONS, MAX_ITERATIONS};
use base::net::Waker;

/// Highest iteration count of a cheap derivation, which takes about 5 ms.
pub(crate) const MAX_CHEAP_ITERATIONS: u32 = 4 * ITERATIONS;

/// Maximum number of threads for cheap derivations, and again for expensive ones.
const MAX_THREADS: usize = 2;

/// Maximum number of unfinished cheap derivations, and again of expensive ones.
const MAX_UNFINISHED: usize = 1024;

/// Maximum sum of the iterations in the unfinished derivations of one user, which take about 3 s. A waiting login occupies a
/// client slot or a server connection, so a stranger must not be able to build up a long queue.
const MAX_ITERATIONS_PER_USER: u64 = 10_000_000;

/// Stack size of a thread in bytes.
const STACK_SIZE: usize = 256 * 1024;

/// Why keys were not derived. The texts are for the log.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DerivationError {
    #[error(
        "the SCRAM verifier has {0} iterations, but a password can be checked with at most {MAX_ITERATIONS}: \
         set the password again with a lower scram_iterations"
    )]
    TooManyIterations(u32),
    #[error("too many other passwords of this user are waiting for their SCRAM keys")]
    UserQueueFull,
    #[error("{MAX_UNFINISHED} other logins are waiting for their SCRAM keys")]
    QueueFull,
    #[error("could not start a thread: {0}")]
    NoThread(String),
}

/// The derivation of the keys for one password, which all logins that need these keys share.
pub struct Derivation {
    user: String,
    pub(super) password: Zeroizing<String>,
    pub(super) salt: Vec<u8>,
    pub(super) iterations: u32,
    /// SaltedPassword.
    pub(super) result: OnceLock<Result<Key, DerivationError>>,
}

impl Derivation {
    /// Describes a derivation, without starting it.
    pub(crate) fn new(user: &str, password: &str, salt: &[u8], iterations: u32) -> Self {
        Self {
            user: user.to_owned(),
            password: password.to_owned().into(),
            salt: salt.to_vec(),
            iterations,
            result: OnceLock::new(),
        }
    }

    /// Returns the keys once they are derived.
    pub fn keys(&self) -> Poll<Result<ProvedKeys, DerivationError>> {
        match self.result.get() {
            None => Poll::Pending,
            Some(Ok(salted)) => Poll::Ready(Ok(ProvedKeys::derived(salted, &self.salt, self.iterations))),
            Some(Err(error)) => Poll::Ready(Err(error.clone())),
        }
    }

    /// Does the work in the calling thread.
    pub(super) fn run(&self) {
        self.result.get_or_init(|| Ok(salted(&self.password, &self.salt, self.iterations)));
    }

    fn is_cheap(&self) -> bool {
        self.iterations <= MAX_CHEAP_ITERATIONS
    }

    fn has_same_input(&self, other: &Self) -> bool {
        self.user == other.user
            && self.salt == other.salt
            && self.iterations == other.iterations
            && bool::from(self.password.as_bytes().ct_eq(other.password.as_bytes()))
    }
}

/// Decides which derivations run. It starts no threads itself.
#[derive(Default)]
struct Queue {
    running: Vec<Arc<Derivation>>,
    /// In the order in which they will start.
    waiting: Vec<Weak<Derivation>>,
    /// Those that a login may still hold.
    finished: Vec<Weak<Derivation>>,
}

impl Queue {
    fn unfinished(&self) -> impl Iterator<Item = Arc<Derivation>> {
        self.running.iter().cloned().chain(self.waiting.iter().filter_map(Weak::upgrade))
    }

    /// Appends a derivation, or returns an unfinished one with the same input.
    fn add(&mut self, new: Derivation) -> Result<Arc<Derivation>, DerivationError> {
        self.waiting.retain(|it| it.strong_count() > 0);
        let mut user_iterations = u64::from(new.iterations);
        let mut similar_count = 0;
        for other in self.unfinished() {
            if other.has_same_input(&new) {
                return Ok(other);
            }
            if other.user == new.user {
                user_iterations += u64::from(other.iterations);
            }
            if other.is_cheap() == new.is_cheap() {
                similar_count += 1;
            }
        }
        if user_iterations > MAX_ITERATIONS_PER_USER {
            return Err(DerivationError::UserQueueFull);
        }
        if similar_count >= MAX_UNFINISHED {
            return Err(DerivationError::QueueFull);
        }
        let new = Arc::new(new);
        self.waiting.push(Arc::downgrade(&new));
        Ok(new)
    }

    /// Returns the first derivation that may run now, and counts it as running.
    fn start_next(&mut self) -> Option<Arc<Derivation>> {
        let may_start = |next: &Derivation| {
            self.running.iter().all(|it| it.user != next.user)
                && self.running.iter().filter(|it| it.is_cheap() == next.is_cheap()).count() < MAX_THREADS
        };
        let index = self.waiting.iter().position(|it| it.upgrade().is_some_and(|it| may_start(&it)))?;
        let next = self.waiting.remove(index).upgrade()?;
        self.running.push(Arc::clone(&next));
        Some(next)
    }

    /// Frees the threads of the derivations that have a result.
    fn collect_finished(&mut self) {
        self.finished.retain(|it| it.strong_count() > 0);
        for done in self.running.extract_if(.., |it| it.result.get().is_some()) {
            // The user has had its turn, so the stable sort moves its other derivations behind those of all other users.
            self.waiting.sort_by_cached_key(|it| it.upgrade().is_some_and(|it| it.user == done.user));
            self.finished.push(Arc::downgrade(&done));
        }
    }
}

/// The threads of one worker. They are started on demand, and each one ends with its derivation.
pub(super) struct DerivationThreads {
    waker: Waker,
    queue: Queue,
}

impl DerivationThreads {
    pub(super) fn new(waker: Waker) -> Self {
        Self { waker, queue: Queue::default() }
    }

    /// Starts or queues a derivation.
    pub(super) fn submit(&mut self, new: Derivation) -> Result<Arc<Derivation>, DerivationError> {
        let derivation = self.queue.add(new)?;
        self.start_waiting();
        Ok(derivation)
    }

    /// Returns a finished derivation with the same input, if a login still holds one.
    pub(super) fn find_finished(&self, wanted: &Derivation) -> Option<Arc<Derivation>> {
        self.queue.finished.iter().filter_map(Weak::upgrade).find(|it| it.has_same_input(wanted))
    }

    /// Replaces the finished derivations with waiting ones.
    pub(super) fn start_waiting(&mut self) {
        self.queue.collect_finished();
        while let Some(next) = self.queue.start_next() {
            let derivation = Arc::clone(&next);
            let waker = self.waker.clone();
            let work = move || {
                derivation.run();
                waker.wake();
            };
            if let Err(error) = thread::Builder::new().name("scram".into()).stack_size(STACK_SIZE).spawn(work)
            {
                next.result.get_or_init(|| Err(DerivationError::NoThread(error.to_string())));
                self.waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPENSIVE: u32 = 600_000;

    fn add(queue: &mut Queue, user: &str, password: &str, iterations: u32) -> Arc<Derivation> {
        queue.add(Derivation::new(user, password, b"salt", iterations)).unwrap()
    }

    /// Returns the passwords of the derivations that start now.
    fn start_all(queue: &mut Queue) -> Vec<String> {
        queue.collect_finished();
        std::iter::from_fn(|| queue.start_next()).map(|it| it.password.to_string()).collect()
    }

    fn finish(derivation: &Derivation) {
        derivation.result.get_or_init(|| Ok(Key::default()));
    }

    #[test]
    fn users_take_turns() {
        let mut queue = Queue::default();
        let logins = [("ann", "a1"), ("ann", "a2"), ("bob", "b1"), ("bob", "b2"), ("cid", "c1")]
            .map(|(user, password)| add(&mut queue, user, password, EXPENSIVE));
        assert_eq!(start_all(&mut queue), ["a1", "b1"]);
        finish(&logins[0]);
        assert_eq!(start_all(&mut queue), ["c1"]);
        finish(&logins[2]);
        assert_eq!(start_all(&mut queue), ["a2"]);
    }

    #[test]
    fn cheap_derivation_passes_a_full_expensive_queue() {
        let mut queue = Queue::default();
        let _guesses: Vec<_> =
            (0..MAX_UNFINISHED).map(|user| add(&mut queue, &user.to_string(), "guess", EXPENSIVE)).collect();
        assert_eq!(start_all(&mut queue).len(), MAX_THREADS);
        let refused = queue.add(Derivation::new("ann", "guess", b"salt", EXPENSIVE));
        assert_eq!(refused.err(), Some(DerivationError::QueueFull));
        let _login = add(&mut queue, "bob", "right", ITERATIONS);
        assert_eq!(start_all(&mut queue), ["right"]);
    }

    #[test]
    fn queue_of_a_user_is_limited_until_its_clients_leave() {
        let mut queue = Queue::default();
        let guesses: Vec<_> =
            (0..16).map(|guess| add(&mut queue, "ann", &guess.to_string(), EXPENSIVE)).collect();
        let refused = queue.add(Derivation::new("ann", "right", b"salt", EXPENSIVE));
        assert_eq!(refused.err(), Some(DerivationError::UserQueueFull));
        assert!(Arc::ptr_eq(&add(&mut queue, "ann", "7", EXPENSIVE), &guesses[7]), "equal passwords share");
        drop(guesses);
        let _login = add(&mut queue, "ann", "right", EXPENSIVE);
        assert_eq!(start_all(&mut queue), ["right"]);
    }
}
