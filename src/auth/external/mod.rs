//! Blocking lookups for logins: reverse DNS, system users, OAuth providers, LDAP and PAM.
//! They run in threads, so that a slow or hung service never blocks an event loop. Threads and waiting
//! requests are limited, because any client that connects can cause a lookup. Each worker has one
//! [`ExternalLookups`].

#[cfg(feature = "ldap")]
mod ldap;
#[cfg(feature = "ldap")]
mod ldap_conf;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, ToSocketAddrs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use super::oauth::{Queue, TokenCheck, Verdict};
use super::password::Password;
use super::{gss, hba};
use base::net::Waker;
use base::sys::names::host_name;

/// Maximum number of threads per service.
const MAX_THREADS: usize = 16;

/// Maximum number of requests per service that wait for a thread.
const MAX_WAITING: usize = 1024;

/// Stack size of a thread in bytes; enough for PAM modules and TLS.
const STACK_SIZE: usize = 1 << 20;

/// Requesting session: its slot and its number.
pub type Requester = (u32, u64);

/// A lookup request.
#[derive(Debug)]
pub enum LookupRequest {
    /// Looks up the host name of this address.
    Host(IpAddr),
    /// Looks up the name of this user ID.
    SystemUser(u32),
    Token(Box<TokenCheck>),
    Gss(gss::ClientToken),
    Pam {
        options: Arc<hba::Pam>,
        user: String,
        password: Password,
        /// Client address; replaced by its host name if the options say so.
        from: Option<IpAddr>,
    },
    Ldap {
        options: Arc<hba::Ldap>,
        user: String,
        password: Password,
    },
}

/// What answers a request. Each service has its own threads, so that a hung one delays no other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Service {
    Dns,
    SystemUsers,
    /// The OAuth provider with this issuer.
    Provider(String, Queue),
    Gss,
    Pam,
    Ldap,
}

impl LookupRequest {
    fn service(&self) -> Service {
        match self {
            LookupRequest::Host(_) => Service::Dns,
            LookupRequest::SystemUser(_) => Service::SystemUsers,
            LookupRequest::Token(check) => Service::Provider(check.issuer().to_owned(), check.queue()),
            LookupRequest::Gss(_) => Service::Gss,
            LookupRequest::Pam { .. } => Service::Pam,
            LookupRequest::Ldap { .. } => Service::Ldap,
        }
    }
}

/// Result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LookupResult {
    /// The host name, if there is one that resolves back to the address.
    Host(Option<String>),
    /// The name of the system user, or the reason for the log why it has none.
    SystemUser(Result<String, String>),
    Token(Verdict),
    /// The Kerberos token is valid, or the reason for the log why not.
    Gss(Result<gss::Progress, String>),
    /// The password was accepted, or the reason for the log why not.
    Checked(Result<(), String>),
    /// The lookup could not be made, for this reason.
    Failed(String),
}

/// Requests to one service.
#[derive(Default)]
struct LookupQueue {
    running: usize,
    waiting: VecDeque<(Requester, LookupRequest)>,
}

/// Lookups of this process.
pub struct ExternalLookups {
    waker: Waker,
    sender: Sender<(Service, Requester, LookupResult)>,
    receiver: Receiver<(Service, Requester, LookupResult)>,
    lookup: fn(LookupRequest) -> LookupResult,
    queues: BTreeMap<Service, LookupQueue>,
}

impl ExternalLookups {
    /// Creates an idle instance that triggers `waker` for every result.
    pub fn new(waker: Waker) -> Self {
        Self::with(waker, perform_lookup)
    }

    fn with(waker: Waker, lookup: fn(LookupRequest) -> LookupResult) -> Self {
        let (sender, receiver) = channel();
        Self { waker, sender, receiver, lookup, queues: BTreeMap::new() }
    }

    /// Starts or queues a lookup; [`ExternalLookups::collect`] returns its result.
    ///
    /// # Errors
    /// Too many requests are waiting, or no thread could be started.
    pub fn submit(&mut self, requester: Requester, request: LookupRequest) -> Result<(), String> {
        let queue = self.queue(&request.service());
        if queue.running < MAX_THREADS {
            return self.start(requester, request);
        }
        if queue.waiting.len() >= MAX_WAITING {
            return Err(format!("{MAX_WAITING} other clients are already waiting"));
        }
        queue.waiting.push_back((requester, request));
        Ok(())
    }

    /// Returns the results received since the last call; called when the waker was triggered.
    /// Then starts waiting requests, except those of sessions that have ended (`is_there` returns false).
    pub fn collect(&mut self, is_connected: impl Fn(Requester) -> bool) -> Vec<(Requester, LookupResult)> {
        let mut found = Vec::new();
        while let Ok((service, requester, answer)) = self.receiver.try_recv() {
            self.queue(&service).running -= 1;
            found.push((requester, answer));
        }
        for service in self.queues.keys().cloned().collect::<Vec<_>>() {
            while self.queue(&service).running < MAX_THREADS
                && let Some((requester, request)) = self.queue(&service).waiting.pop_front()
            {
                if is_connected(requester)
                    && let Err(text) = self.start(requester, request)
                {
                    found.push((requester, LookupResult::Failed(text)));
                }
            }
        }
        found
    }

    fn queue(&mut self, service: &Service) -> &mut LookupQueue {
        self.queues.entry(service.clone()).or_default()
    }

    fn start(&mut self, requester: Requester, request: LookupRequest) -> Result<(), String> {
        let lookup = self.lookup;
        let service = request.service();
        let started = self.waker.spawn("outside", STACK_SIZE, &self.sender, move || {
            let service = request.service();
            let answer = catch_unwind(AssertUnwindSafe(|| lookup(request)));
            let answer =
                answer.unwrap_or_else(|_| LookupResult::Failed("the lookup thread has panicked".into()));
            (service, requester, answer)
        });
        started.map_err(|e| format!("could not start a thread: {e}"))?;
        self.queue(&service).running += 1;
        Ok(())
    }
}

/// Performs a lookup; blocks until the service responds.
fn perform_lookup(request: LookupRequest) -> LookupResult {
    match request {
        LookupRequest::Host(ip) => LookupResult::Host(verified_name(ip)),
        LookupRequest::SystemUser(uid) => LookupResult::SystemUser(system_user_name(uid)),
        LookupRequest::Token(check) => LookupResult::Token(check.run()),
        LookupRequest::Gss(token) => LookupResult::Gss(token.check()),
        LookupRequest::Pam { options, user, password, from } => {
            LookupResult::Checked(ask_pam(&options, &user, &password, from))
        }
        LookupRequest::Ldap { options, user, password } => {
            LookupResult::Checked(ask_ldap(&options, &user, &password))
        }
    }
}

fn system_user_name(uid: u32) -> Result<String, String> {
    let user = nix::unistd::User::from_uid(uid.into());
    let user = user.map_err(|error| format!("could not look up local user ID {uid}: {error}"))?;
    user.map(|user| user.name).ok_or_else(|| format!("local user with ID {uid} does not exist"))
}

/// Returns the host name of an address.
/// As in PostgreSQL it must resolve back to the address, because the owner of the address can publish any
/// name for it.
fn verified_name(ip: IpAddr) -> Option<String> {
    let ip = ip.to_canonical();
    let name = host_name(ip)?;
    let mut found = (name.as_str(), 0).to_socket_addrs().ok()?;
    found.any(|address| address.ip().to_canonical() == ip).then_some(name)
}

#[cfg(feature = "pam")]
fn ask_pam(options: &hba::Pam, user: &str, password: &str, from: Option<IpAddr>) -> Result<(), String> {
    let host = from.map(|ip| {
        if options.use_hostname { host_name(ip).unwrap_or_else(|| ip.to_string()) } else { ip.to_string() }
    });
    let host = host.as_deref().or(Some("[local]"));
    base::ffi::pam::check(&options.service, user, password, host)
}

#[cfg(not(feature = "pam"))]
fn ask_pam(_: &hba::Pam, _: &str, _: &str, _: Option<IpAddr>) -> Result<(), String> {
    Err("this program was built without PAM".to_owned())
}

#[cfg(feature = "ldap")]
use ldap::check as ask_ldap;

#[cfg(not(feature = "ldap"))]
fn ask_ldap(_: &hba::Ldap, _: &str, _: &str) -> Result<(), String> {
    Err("this program was built without LDAP".to_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::{Duration, Instant};

    use super::*;

    static DAM: Mutex<()> = Mutex::new(());

    fn slow(question: LookupRequest) -> LookupResult {
        match question {
            LookupRequest::Host(ip) => LookupResult::Host(Some(ip.to_string())),
            LookupRequest::Token(_) | LookupRequest::SystemUser(_) | LookupRequest::Gss(_) => {
                perform_lookup(question)
            }
            LookupRequest::Pam { user, .. } => {
                assert_ne!(user, "panic");
                LookupResult::Checked(Err(user))
            }
            LookupRequest::Ldap { .. } => {
                drop(DAM.lock());
                LookupResult::Checked(Ok(()))
            }
        }
    }

    fn ldap() -> LookupRequest {
        let finding = hba::DnLookup::Template { prefix: String::new(), suffix: String::new() };
        let options = hba::Ldap {
            servers: hba::Servers::Named(Vec::new()),
            port: 0,
            is_ldaps: false,
            start_tls: false,
            dn_lookup: finding,
            backend_use_password: false,
        };
        LookupRequest::Ldap {
            options: Arc::new(options),
            user: "ann".into(),
            password: Password::new("pw".to_owned().into()),
        }
    }

    fn pam(user: &str) -> LookupRequest {
        let options = Arc::new(hba::Pam { service: "x".into(), use_hostname: false });
        LookupRequest::Pam {
            options,
            user: user.into(),
            password: Password::new("pw".to_owned().into()),
            from: None,
        }
    }

    /// Waits for `count` results; sessions with slots from 2000 on have ended.
    fn collect(outside: &mut ExternalLookups, count: usize) -> Vec<(Requester, LookupResult)> {
        let begin = Instant::now();
        let mut found = Vec::new();
        while found.len() < count {
            assert!(begin.elapsed() < Duration::from_secs(20), "{}", found.len());
            found.extend(outside.collect(|(slot, _)| slot < 2000));
            std::thread::yield_now();
        }
        found
    }

    #[test]
    fn hung_ldap_server_does_not_block_other_services() {
        let mut outside = ExternalLookups::with(Waker::new().unwrap(), slow);
        let held = DAM.lock().unwrap();
        let all = MAX_THREADS + MAX_WAITING;
        for slot in 0..all {
            assert_eq!(outside.submit((slot as u32, 1), ldap()), Ok(()));
        }
        let error = outside.submit((9999, 1), ldap()).unwrap_err();
        assert!(error.contains("other clients are already waiting"), "{error}");
        let ip = IpAddr::from([10, 0, 0, 1]);
        outside.submit((7, 7), LookupRequest::Host(ip)).unwrap();
        assert_eq!(collect(&mut outside, 1), [((7, 7), LookupResult::Host(Some("10.0.0.1".into())))]);
        outside.submit((8, 8), pam("ann")).unwrap();
        assert_eq!(collect(&mut outside, 1), [((8, 8), LookupResult::Checked(Err("ann".into())))]);
        drop(held);
        assert!(
            collect(&mut outside, all).iter().all(|(_, answer)| *answer == LookupResult::Checked(Ok(())))
        );
        assert!(outside.queues.values().all(|queue| queue.running == 0));
    }

    #[test]
    fn queued_lookup_of_ended_session_is_dropped() {
        let mut outside = ExternalLookups::with(Waker::new().unwrap(), slow);
        let held = DAM.lock().unwrap();
        for slot in 0..MAX_THREADS {
            outside.submit((slot as u32, 1), ldap()).unwrap();
        }
        outside.submit((2000, 1), ldap()).unwrap();
        outside.submit((1999, 1), ldap()).unwrap();
        drop(held);
        let found = collect(&mut outside, MAX_THREADS + 1);
        assert!(found.contains(&((1999, 1), LookupResult::Checked(Ok(())))));
        assert!(found.iter().all(|((slot, _), _)| *slot != 2000));
    }

    #[test]
    fn panic_in_lookup_is_reported_as_failure() {
        let mut outside = ExternalLookups::with(Waker::new().unwrap(), slow);
        outside.submit((1, 1), pam("panic")).unwrap();
        assert!(matches!(&collect(&mut outside, 1)[..], [(_, LookupResult::Failed(_))]));
    }

    #[test]
    fn host_name_must_resolve_back_to_its_address() {
        assert!(verified_name("127.0.0.1".parse().unwrap()).is_some_and(|name| name.contains("localhost")));
        assert_eq!(verified_name("192.0.2.77".parse().unwrap()), None);
    }
}
