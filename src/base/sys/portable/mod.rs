//! The backend for systems other than Linux. It has the items of `linux`, and is slower.
//!
//! | Linux | Here |
//! |---|---|
//! | epoll | mio |
//! | eventfd | a pair of sockets |
//! | timerfd | a thread |
//! | signalfd | handlers, by signal-hook |
//! | `SOCK_SEQPACKET` | stream sockets with a length before each packet |
//! | `PR_SET_PDEATHSIG` | a thread that checks the parent |
//! | memfd | POSIX shared memory, or a file, without a name |
//! | `SOCK_CLOEXEC`, `SOCK_NONBLOCK` | further system calls; a command that another thread starts in between inherits the socket |

mod packets;
mod poller;
mod signals;
mod ticker;

use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use nix::fcntl::OFlag;
use nix::sys::mman::{shm_open, shm_unlink};
use nix::sys::signal::{Signal, raise};
use nix::sys::stat::Mode;
use nix::unistd::{getppid, mkstemp};
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};
use rustix::net::{self, AddressFamily, SendFlags, SocketAddrAny, SocketType};

pub(super) use packets::{packet_pair, receive_packet, send_packet};
pub use poller::{Poller, Wakeup};
pub(super) use signals::{SignalSource, fork, prepare_signals};
pub use ticker::Ticker;

/// Flags for each `send`. None is needed against SIGPIPE, which Rust's runtime ignores.
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::empty();

/// Directory with an entry for each open descriptor.
pub(super) const DESCRIPTORS: &str = "/dev/fd";

/// Longest time for which a child keeps the listening sockets of a killed supervisor.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Except on Linux, this is the new program after an upgrade. If its parser differs, old sessions treat long texts as unknown.
pub(super) fn own_program() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") { Ok("/proc/self/exe".into()) } else { std::env::current_exe() }
}

pub(super) fn kill_with_parent() -> io::Result<()> {
    let parent = getppid();
    spawn_small_thread("parent", move || {
        while getppid() == parent {
            thread::sleep(PARENT_CHECK_INTERVAL);
        }
        let _ = raise(Signal::SIGKILL);
    })
}

pub(super) fn spawn_small_thread(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.into()).stack_size(128 << 10).spawn(run).map(drop)
}

pub(super) fn stream_socket(family: AddressFamily) -> rustix::io::Result<OwnedFd> {
    with_flags(net::socket(family, SocketType::STREAM, None)?)
}

pub(super) fn accept(listener: BorrowedFd<'_>) -> rustix::io::Result<(OwnedFd, Option<SocketAddrAny>)> {
    let (socket, address) = net::acceptfrom(listener)?;
    Ok((with_flags(socket)?, address))
}

fn with_flags(socket: OwnedFd) -> rustix::io::Result<OwnedFd> {
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    ioctl_fionbio(&socket, true)?;
    Ok(socket)
}

/// On macOS, such a file can only be mapped, and its length can be set only once.
pub(super) fn shared_memory() -> io::Result<File> {
    let mut random = [0; 8];
    super::random::fill(&mut random);
    // macOS allows 31 bytes.
    let name = format!("/pgbalancer.{:x}", u64::from_ne_bytes(random));
    let fd = shm_open(&*name, OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_EXCL, Mode::S_IRUSR | Mode::S_IWUSR)?;
    shm_unlink(&*name)?;
    Ok(fd.into())
}

pub(super) fn unnamed_file() -> io::Result<File> {
    let (fd, path) = mkstemp(&std::env::temp_dir().join("pgbalancer.XXXXXX"))?;
    std::fs::remove_file(path)?;
    fcntl_setfd(&fd, FdFlags::CLOEXEC)?;
    Ok(fd.into())
}
