//! The backend for Linux. The modules of `sys` that use these items describe them; `portable` has the same ones.

mod poller;
mod ticker;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrAny, SocketFlags, SocketType};

pub(super) use nix::unistd::fork;
pub use poller::{Poller, Wakeup};
pub use ticker::Ticker;

/// Flags for each `send`: a closed peer raises no SIGPIPE.
pub(crate) const SEND_FLAGS: SendFlags = SendFlags::NOSIGNAL;

/// Directory with an entry for each open descriptor.
pub(super) const DESCRIPTORS: &str = "/proc/self/fd";

const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

pub(super) fn own_program() -> io::Result<PathBuf> {
    Ok("/proc/self/exe".into())
}

pub(super) fn kill_with_parent() -> io::Result<()> {
    Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)
}

pub(super) fn stream_socket(family: AddressFamily) -> rustix::io::Result<OwnedFd> {
    net::socket_with(family, SocketType::STREAM, FLAGS, None)
}

pub(super) fn accept(listener: BorrowedFd<'_>) -> rustix::io::Result<(OwnedFd, Option<SocketAddrAny>)> {
    net::acceptfrom_with(listener, FLAGS)
}

pub(super) fn packet_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?)
}

pub(super) fn send_packet(fd: BorrowedFd<'_>, packet: &[u8]) -> io::Result<()> {
    net::send(fd, packet, SEND_FLAGS)?;
    Ok(())
}

pub(super) fn receive_packet(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    Ok(net::recv(fd, buffer, RecvFlags::empty())?.0)
}

pub(super) fn shared_memory() -> io::Result<File> {
    Ok(memfd_create(c"pgbalancer", MFdFlags::MFD_CLOEXEC)?.into())
}

pub(super) fn unnamed_file() -> io::Result<File> {
    Ok(memfd_create(c"upgrade", MFdFlags::MFD_CLOEXEC)?.into())
}

/// Linux keeps all blocked signals pending, so they need no handlers.
pub(super) fn prepare_signals(_: &SigSet) -> io::Result<()> {
    Ok(())
}

pub(super) struct SignalSource(SignalFd);

impl SignalSource {
    pub(super) fn new(set: SigSet, _may_use_thread: bool) -> io::Result<SignalSource> {
        Ok(SignalSource(SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?))
    }

    pub(super) fn read(&self) -> Option<u32> {
        Some(self.0.read_signal().ok()??.ssi_signo)
    }
}

impl AsFd for SignalSource {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
