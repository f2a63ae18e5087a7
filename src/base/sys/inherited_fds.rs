//! Starts a program that inherits open descriptors. Their numbers are passed in its environment.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::sys::socket::{
    AddressFamily, SockType, SockaddrLike, SockaddrStorage, getsockname, getsockopt, sockopt,
};

use super::process::ProcessId;
use super::socket::ListenerKind;

/// A program to start.
pub struct SpawnOptions<'a> {
    /// Path of the executable.
    pub program: &'a Path,
    /// `argv[0]`.
    pub name: &'a OsStr,
    /// Its arguments.
    pub arguments: Vec<OsString>,
    /// Additional environment variables.
    pub environment: Vec<(&'a str, OsString)>,
    /// Descriptors that stay open in it, with the same numbers.
    pub keep: Vec<BorrowedFd<'a>>,
    /// Its standard output and standard error, if not those of this process.
    pub output: Option<BorrowedFd<'a>>,
}

/// Starts the program as a child of this process and returns its id.
///
/// # Errors
/// The program cannot be executed, or there is no process or memory for it.
pub fn spawn(successor: SpawnOptions<'_>) -> io::Result<ProcessId> {
    let SpawnOptions { program, name, arguments, environment, keep, output } = successor;
    let mut command = Command::new(program);
    command.arg0(name).args(arguments).envs(environment).stdin(Stdio::null());
    if let Some(output) = output {
        command.stdout(output.try_clone_to_owned()?).stderr(output.try_clone_to_owned()?);
    }
    let numbers: Vec<RawFd> = keep.iter().map(AsRawFd::as_raw_fd).collect();
    // SAFETY: between fork and exec only sigprocmask and fcntl are called, which are async-signal-safe. The borrowed
    // descriptors are open in the child.
    unsafe {
        command.pre_exec(move || {
            // Signals wait until the new program reads them.
            super::signals::set().thread_block()?;
            for number in &numbers {
                fcntl(BorrowedFd::borrow_raw(*number), FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            Ok(())
        });
    }
    let child = command.spawn()?;
    Ok(ProcessId::try_from(child.id()).unwrap_or_default())
}

/// Reads and removes an environment variable, so that child processes do not see it.
///
/// Call it before starting threads. Debug builds check that.
pub fn take_variable(name: &str) -> Option<OsString> {
    let value = std::env::var_os(name)?;
    super::threads::debug_assert_alone();
    // SAFETY: the caller has no threads, so no other code uses the environment meanwhile.
    unsafe { std::env::remove_var(name) };
    Some(value)
}

/// Takes ownership of a descriptor that the parent program left open, and sets close-on-exec again.
///
/// # Errors
/// No file is open with this number, or it has an owner in this process.
pub fn take_inherited_fd(number: RawFd) -> io::Result<OwnedFd> {
    if number <= 2 {
        return Err(Errno::EBADF.into());
    }
    // SAFETY: it is only used for `fcntl`, which fails if nothing is open there.
    let fd = unsafe { BorrowedFd::borrow_raw(number) };
    if FdFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFD)?).contains(FdFlag::FD_CLOEXEC) {
        return Err(Errno::EBADF.into());
    }
    fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    // SAFETY: it is open, and has no other owner: all descriptors that this program opens or takes have close-on-exec.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Address or file that an inherited socket listens on. Makes the socket non-blocking.
///
/// # Errors
/// It is not a listening TCP or Unix socket.
pub fn listener_kind(fd: &OwnedFd) -> io::Result<ListenerKind> {
    let is_inbox = getsockopt(fd, sockopt::SockType)? == SockType::Datagram;
    // macOS cannot tell.
    if cfg!(target_os = "linux") && !is_inbox && !getsockopt(fd, sockopt::AcceptConn)? {
        return Err(Errno::EINVAL.into());
    }
    fcntl(fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    let name: SockaddrStorage = getsockname(fd.as_raw_fd())?;
    let place = match name.family() {
        Some(AddressFamily::Inet) => name
            .as_sockaddr_in()
            .map(|address| ListenerKind::Tcp(std::net::SocketAddrV4::from(*address).into())),
        Some(AddressFamily::Inet6) => name
            .as_sockaddr_in6()
            .map(|address| ListenerKind::Tcp(std::net::SocketAddrV6::from(*address).into())),
        Some(AddressFamily::Unix) => name
            .as_unix_addr()
            .and_then(|address| address.path())
            .map(Path::to_owned)
            .map(if is_inbox { ListenerKind::Inbox } else { ListenerKind::Unix }),
        _ => None,
    };
    place.ok_or_else(|| Errno::EAFNOSUPPORT.into())
}

/// Returns empty shared memory without a path, which another program can map. Its length may be set once.
///
/// # Errors
/// No descriptor is available.
pub fn create_shared_memory() -> io::Result<File> {
    super::backend::shared_memory()
}

/// Returns a file without a path, from which another program can read these bytes.
///
/// # Errors
/// Descriptors or memory have run out.
pub fn create_memory_file(content: &[u8]) -> io::Result<File> {
    let file = super::backend::unnamed_file()?;
    file.write_all_at(content, 0).map(|()| file)
}

/// Reads a file of [`create_memory_file`]. Does not use its position, which all processes share.
///
/// # Errors
/// The file cannot be read.
pub fn read_memory_file(file: &File) -> io::Result<Vec<u8>> {
    let mut content = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    file.read_exact_at(&mut content, 0)?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::TcpListener;
    use std::os::fd::AsFd;
    use std::os::unix::net::{UnixListener, UnixStream};

    #[test]
    fn address_of_listening_socket_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        assert_eq!(listener_kind(&tcp.into()).unwrap(), ListenerKind::Tcp(address));
        assert_eq!(
            listener_kind(&UnixListener::bind(&path).unwrap().into()).unwrap(),
            ListenerKind::Unix(path)
        );
        let (pair, _) = UnixStream::pair().unwrap();
        let expected = if cfg!(target_os = "linux") { Errno::EINVAL } else { Errno::EAFNOSUPPORT };
        assert_eq!(listener_kind(&pair.into()).unwrap_err().raw_os_error(), Some(expected as i32));
        let file = std::fs::File::open("/dev/null").unwrap();
        assert_eq!(listener_kind(&file.into()).unwrap_err().raw_os_error(), Some(Errno::ENOTSOCK as i32));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "tests behaviour of Linux")]
    fn child_program_inherits_only_the_kept_descriptors() {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let kept = theirs.as_raw_fd();
        let inode = |fd: BorrowedFd<'_>| nix::sys::stat::fstat(fd).unwrap().st_ino;
        let of_ours = inode(ours.as_fd());
        let of_theirs = inode(theirs.as_fd());
        let has = |inode| format!("ls -l /proc/$$/fd | grep -q 'socket:.{inode}.'");
        let script = format!(
            "echo \"$WORD\" >&{kept}; {} && ! {} && echo >&{kept} alone",
            has(of_theirs),
            has(of_ours)
        );
        let pid = spawn(SpawnOptions {
            program: Path::new("/bin/sh"),
            name: OsStr::new("sh"),
            arguments: vec!["-c".into(), script.into()],
            environment: vec![("WORD", "hear".into())],
            keep: vec![theirs.as_fd()],
            output: None,
        })
        .unwrap();
        drop(theirs);
        let mut said = String::new();
        ours.read_to_string(&mut said).unwrap();
        assert_eq!(said, "hear\nalone\n");
        nix::sys::wait::waitpid(nix::unistd::Pid::from_raw(pid), None).unwrap();
    }

    #[test]
    fn closed_and_owned_descriptors_are_rejected() {
        let owned = File::open("/dev/null").unwrap();
        for number in [-1, 0, 2, 1_000_000, owned.as_raw_fd()] {
            assert_eq!(
                take_inherited_fd(number).unwrap_err().raw_os_error(),
                Some(Errno::EBADF as i32),
                "{number}"
            );
        }
    }
}
