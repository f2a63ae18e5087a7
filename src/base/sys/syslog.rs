//! Sends log lines to the local syslog daemon, in the format of libc (local time, name, process).
//!
//! Both syslog(3) and the sockets that the `syslog` crate opens block while the daemon does not read, so we give the
//! crate a non-blocking socket of our own.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use syslog::{Facility, LogFormat, LoggerBackend, Severity};

use super::{clock, process};

/// Socket of the daemon.
#[cfg(not(target_os = "macos"))]
pub const SOCKET: &str = "/dev/log";
/// Socket of the daemon.
#[cfg(target_os = "macos")]
pub const SOCKET: &str = "/var/run/syslog";

/// Writes the header of a line. The crate's `Formatter3164` sends UTC without a time zone, which daemons read as local
/// time. It also keeps the process ID, which would be wrong after a fork.
struct LocalFormatter {
    ident: String,
    facility: u8,
}

impl LogFormat<&str> for LocalFormatter {
    fn format<W: Write>(&self, to: &mut W, severity: Severity, line: &str) -> syslog::Result<()> {
        let code = self.facility | severity as u8;
        let time = clock::local_format("%b %e %H:%M:%S", clock::unix_seconds());
        // `LoggerBackend` sends each `write!` as one datagram.
        Ok(write!(to, "<{code}>{time} {}[{}]: {line}", self.ident, process::own_id())?)
    }
}

/// Connection to the daemon with a name and a facility.
pub struct Syslog {
    path: PathBuf,
    formatter: LocalFormatter,
    socket: Option<LoggerBackend>,
}

impl Syslog {
    /// `local`: the N of LOCALN, 0 to 7.
    pub fn new(path: &Path, ident: &str, local: u8) -> Syslog {
        let ident = ident.replace(char::is_control, " ");
        let facility = Facility::LOG_LOCAL0 as u8 + (local.min(7) << 3);
        Syslog {
            path: path.to_owned(),
            formatter: LocalFormatter { ident, facility },
            socket: connect(path).ok(),
        }
    }

    /// Sends one line.
    ///
    /// # Errors
    /// The daemon is not running, or does not keep up (`WouldBlock`).
    pub fn write(&mut self, severity: Severity, line: &str) -> syslog::Result<()> {
        if let Some(socket) = &mut self.socket {
            match self.formatter.format(socket, severity, line) {
                Err(syslog::Error::Io(error)) if error.kind() != io::ErrorKind::WouldBlock => {}
                other => return other,
            }
        }
        // The daemon was not running, or has been restarted.
        self.socket = None;
        self.formatter.format(self.socket.insert(connect(&self.path)?), severity, line)
    }
}

fn connect(path: &Path) -> io::Result<LoggerBackend> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect(path)?;
    Ok(LoggerBackend::Unix(socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(error: syslog::Error) -> io::ErrorKind {
        let syslog::Error::Io(error) = error else { panic!("{error}") };
        error.kind()
    }

    fn heard(daemon: &UnixDatagram) -> String {
        let mut buffer = [0; 2048];
        let length = daemon.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    #[test]
    fn line_has_priority_time_name_and_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let daemon = UnixDatagram::bind(&path).unwrap();
        let mut log = Syslog::new(&path, "pool\n2", 3);
        log.write(Severity::LOG_WARNING, "hello").unwrap();
        let text = heard(&daemon);
        let (code, rest) = text.split_at(5);
        assert_eq!(code, format!("<{}>", (16 + 3) * 8 + 4));
        let (time, rest) = rest.split_at(15);
        let now = clock::local_text(clock::unix_seconds());
        assert_eq!(time.split(' ').next_back().unwrap()[..5], now[11..16], "{text}");
        assert_eq!(rest, format!(" pool 2[{}]: hello", process::own_id()));
    }

    #[test]
    fn slow_stopped_or_restarted_daemon_never_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Syslog::new(&path, "x", 0);
        assert_eq!(kind(log.write(Severity::LOG_INFO, "nobody").unwrap_err()), io::ErrorKind::NotFound);
        let daemon = UnixDatagram::bind(&path).unwrap();
        let error = (0..100_000).find_map(|_| log.write(Severity::LOG_INFO, "more").err()).unwrap();
        assert_eq!(kind(error), io::ErrorKind::WouldBlock);
        drop(daemon);
        let error = log.write(Severity::LOG_INFO, "gone").unwrap_err();
        assert_eq!(kind(error), io::ErrorKind::ConnectionRefused);
        std::fs::remove_file(&path).unwrap();
        let daemon = UnixDatagram::bind(&path).unwrap();
        log.write(Severity::LOG_INFO, "back").unwrap();
        assert!(heard(&daemon).ends_with(": back"));
    }
}
