//! The frame of the service processes: all children except workers and the logger.
//!
//! The frame owns the loop, the signals, the reload of the configuration and the messages of the supervisor. A service
//! implements [`Service`], and gets a row in `CHILD_PROCESSES`. This one is complete:
//!
//! ```text
//! impl Service for Reporter {
//!     type Command = NoCommand;
//!
//!     fn context(&mut self) -> impl DerefMut<Target = ChildContext> {
//!         &mut self.context
//!     }
//!
//!     fn advance(&mut self, now: Instant) -> Flow<Option<Duration>> {
//!         self.report_new_events(now)?;
//!         Ok(Some(SLOW_CHECK))
//!     }
//! }
//!
//! Role { watches: count_events, ..role("reporter", "reporter", |context| service::run("reporter", || Ok(Reporter { context }))) }
//! ```
//!
//! # One turn
//!
//! 1. `advance` does the work that is due, and returns how long the process may sleep.
//! 2. The process sleeps: in poll(2), in the service's own `Net`, or in tokio ([`run_async`]), where its tasks run meanwhile.
//! 3. The frame delivers a reload, then commands and answers, then a stop. Signals and messages travel separately, and
//!    this order keeps a stop from overtaking a command, such as the one that stops the other members.
//!
//! Each turn is a heartbeat (`daemon/supervisor/children/liveness_check.rs`), so work that may block for seconds belongs in a thread.
//!
//! # Wake-ups
//!
//! A wake-up is the signal `WAKE`. It has no content, and only causes another turn.
//!
//! | Writer | Reader | Way |
//! |---|---|---|
//! | a thread | its own service | [`wake`], which `BackgroundTasks` calls for each result |
//! | the supervisor | a service | `Role::watches` names a value in shared memory; the supervisor compares it before it sleeps |
//! | a service or worker | the supervisor | `ipc::message::wake_supervisor` |
//!
//! No wake-up is lost: the writer sends it after its change, it stays pending until step 3 takes it, and step 1 reads the
//! state after that. Wake-ups merge, so `advance` must take all waiting results. A writer may crash between its change and
//! the signal, so readers of shared memory also look once per `SLOW_CHECK`.

pub(super) mod background_tasks;
pub(super) mod check_login;
pub(super) mod displacement;
pub(super) mod etcd_client;
pub(super) mod json;
pub(super) mod login_throttle;
pub(super) mod online_recovery;
pub(super) mod reloading_file;
pub(super) mod role_check;
pub(super) mod server_activity;

use std::convert::Infallible;
use std::io;
use std::ops::DerefMut;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::supervisor::SLOW_CHECK;
use admin::ipc::child_context::ChildContext;
use admin::ipc::exit_code::{FAILED, RESTART};
use admin::ipc::message::{Answer, FromSupervisor, RequestId, StopMode};
use base::net::Net;
use base::sys::signals::{Signal, Signals, WAKE};
use base::sys::{async_fd, poll, process};
use state::shm::Heartbeat;

/// Why a service ends.
pub(super) enum Exit {
    /// The service was told to stop.
    Stopped,
    /// The supervisor has died.
    Orphaned,
    /// A new process must take over at once.
    #[cfg_attr(not(feature = "mqtt"), expect(dead_code))]
    Restart,
    /// The service cannot work. The supervisor replaces it.
    Failed(io::Error),
}

impl From<io::Error> for Exit {
    fn from(error: io::Error) -> Exit {
        Exit::Failed(error)
    }
}

/// Result of a step that may end the service.
pub(super) type Flow<T = ()> = Result<T, Exit>;

/// Command type for a service that accepts no commands.
#[derive(Deserialize)]
pub(super) enum NoCommand {}

/// The work of a service process.
pub(super) trait Service: Sized {
    /// The commands that the supervisor sends to this service (`ipc::service_command`).
    type Command: DeserializeOwned;

    /// Lends the context to the frame.
    fn context(&mut self) -> impl DerefMut<Target = ChildContext>;

    /// Does the work that is due. Returns the longest time until the next call; `None` waits for a wake-up.
    fn advance(&mut self, now: Instant) -> Flow<Option<Duration>>;

    /// Applies the configuration, which the frame has just reloaded into the context.
    fn on_reload(&mut self) -> Flow {
        Ok(())
    }

    /// Executes a command of the supervisor.
    fn on_command(&mut self, _: Self::Command) -> Flow {
        Ok(())
    }

    /// Takes the supervisor's answer to `ToSupervisor::ask`.
    fn on_answer(&mut self, _: RequestId, _: Answer) {}

    /// Ends the service. A service with work to complete returns `Ok`, and ends later in `advance`.
    fn on_stop(&mut self, _: StopMode) -> Flow {
        Err(Exit::Stopped)
    }

    /// Cleans up before the process exits. Not called after a failure, nor by [`run_async`].
    fn finish(self, _: &Exit) {}

    /// Sleeps until the frame has input, at most for `limit`. A service with sockets waits for these, too.
    fn sleep(&mut self, limit: Option<Duration>) -> io::Result<()> {
        poll::readable(descriptors(&self.context())?, limit).map(drop)
    }
}

/// Runs a service, and ends the process. `name` begins the log message about a failure.
pub(super) fn run<S: Service>(name: &str, start: impl FnOnce() -> io::Result<S>) -> ! {
    let mut service = signals().and_then(|_| start()).unwrap_or_else(|error| exit(name, error.into()));
    let Err(reason) = serve(&mut service);
    if !matches!(reason, Exit::Failed(_)) {
        // The watchdog waits for its scripts here.
        service.context().heartbeat_slot.note(Heartbeat::Resting);
        service.finish(&reason);
    }
    exit(name, reason)
}

/// Runs a service that spawns local tasks of tokio, and ends the process.
pub(super) fn run_async<S: Service>(
    name: &str,
    max_threads: usize,
    start: impl FnOnce() -> io::Result<S>,
) -> ! {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(max_threads).build();
    // The runtime is never dropped: that would wait for its threads, which may hang in lookups of host names.
    let runtime = runtime.unwrap_or_else(|error| exit(name, error.into()));
    let Err(reason) =
        tokio::task::LocalSet::new().block_on(&runtime, async { serve_async(&mut start()?).await });
    exit(name, reason)
}

/// Runs the event loop until the service ends.
pub(super) fn serve(service: &mut impl Service) -> Flow<Infallible> {
    loop {
        let limit = service.advance(Instant::now())?;
        wait(service, limit)?;
    }
}

async fn serve_async(service: &mut impl Service) -> Flow<Infallible> {
    let signals = async_fd::watch(signals()?)?;
    let supervisor = async_fd::watch(&service.context().supervisor)?;
    loop {
        let limit = service.advance(Instant::now())?;
        tokio::select! {
            ready = signals.readable() => ready?.clear_ready(),
            ready = supervisor.readable() => ready?.clear_ready(),
            () = tokio::time::sleep(limit.unwrap_or_default()), if limit.is_some() => {}
        }
        deliver(service)?;
        service.context().heartbeat_slot.note(Heartbeat::Awake);
    }
}

/// Sleeps at most for `limit`, and delivers the input.
fn wait(service: &mut impl Service, limit: Option<Duration>) -> Flow {
    let heartbeat_slot = service.context().heartbeat_slot;
    // A short sleep is no rest: the gateway works in it.
    if limit.is_none_or(|limit| limit > SLOW_CHECK) {
        heartbeat_slot.note(Heartbeat::Resting);
    }
    service.sleep(limit)?;
    heartbeat_slot.note(Heartbeat::Awake);
    deliver(service)
}

/// Passes all pending signals and messages to the service.
fn deliver(service: &mut impl Service) -> Flow {
    let mut stop = None;
    while let Some(signal) = signals()?.read() {
        match signal {
            Signal::Terminate => stop = stop.max(Some(StopMode::Smart)),
            Signal::Interrupt => stop = stop.max(Some(StopMode::Fast)),
            Signal::Quit => stop = Some(StopMode::Immediate),
            Signal::Hangup => {
                service.context().reload();
                service.on_reload()?;
            }
            Signal::Child | Signal::User1 | Signal::User2 => {}
        }
    }
    let result = loop {
        let message = service.context().supervisor.recv_as();
        match message {
            Some(FromSupervisor::Command(command)) => service.on_command(command)?,
            Some(FromSupervisor::Answer(id, answer)) => service.on_answer(id, answer),
            Some(FromSupervisor::Disconnected) => break Err(Exit::Orphaned),
            None => break Ok(()),
        }
    };
    if let Some(mode) = stop {
        service.on_stop(mode)?;
    }
    result
}

/// Ends the process with the exit code for this reason.
pub(super) fn exit(name: &str, reason: Exit) -> ! {
    process::exit_now(match reason {
        Exit::Stopped | Exit::Orphaned => 0,
        Exit::Restart => RESTART,
        Exit::Failed(error) => {
            base::log!(Error, "{name}: {error}");
            FAILED
        }
    })
}

/// Returns the signals of this process. The supervisor has blocked them before the fork, so no thread receives them.
fn signals() -> io::Result<&'static Signals> {
    static SIGNALS: OnceLock<Signals> = OnceLock::new();
    match SIGNALS.get() {
        Some(signals) => Ok(signals),
        None => Signals::new().map(|signals| SIGNALS.get_or_init(|| signals)),
    }
}

/// Returns the descriptors that must end the sleep of a service.
pub(super) fn descriptors(context: &ChildContext) -> io::Result<[BorrowedFd<'_>; 2]> {
    Ok([signals()?.as_fd(), context.supervisor.as_fd()])
}

/// Makes `Net::wait` return when the frame has input. The service ignores the events `Watched(0)` and `Watched(1)`.
pub(super) fn watch_in(net: &mut Net, context: &ChildContext) -> io::Result<()> {
    descriptors(context)?.into_iter().enumerate().try_for_each(|(number, fd)| net.watch(fd, number))
}

/// Causes another turn of the service of this process. Any thread may call it.
pub(super) fn wake() {
    // A process may always signal itself.
    let _ = process::send_signal(process::own_id(), WAKE);
}

/// Makes all workers read the shared memory now. A worker has no event of its own while all its sessions wait.
pub(super) fn wake_workers(segment: &state::shm::Segment) {
    for worker in 0..segment.sizes().workers {
        // A slot without a worker gives an error.
        let _ = base::sys::process::send_signal(segment.workers.get(worker).pid, base::sys::signals::WAKE);
    }
}

/// Time for which a shutdown waits for the request of an accepted PCP or REST client, so that an upgrade loses none.
pub(super) const LAST_REQUEST_TIME: Duration = Duration::from_secs(3);
