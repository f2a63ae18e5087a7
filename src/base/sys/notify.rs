//! Notifies systemd like sd_notify(3): one datagram to the socket that `NOTIFY_SOCKET` names.
//!
//! An error means that no process listens there or that the socket buffer is full. State changes wait up to
//! `SEND_TIMEOUT` for room, because systemd would take a service for dead if it missed a new main process.
//! Watchdog pings never wait.
#![forbid(unsafe_code)]

use std::ffi::{OsStr, OsString};
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use super::clock;
use super::inherited_fds::take_variable;
use super::process::{self, ProcessId};

/// Environment variable with the name of the socket.
pub const VARIABLE: &str = "NOTIFY_SOCKET";

/// Environment variable with the watchdog timeout in microseconds.
pub(crate) const WATCHDOG_VARIABLE: &str = "WATCHDOG_USEC";

/// Environment variable with the process that the watchdog timeout is for.
const WATCHDOG_PID: &str = "WATCHDOG_PID";

/// Longest wait for room in the socket buffer.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Connection to systemd. Without `NOTIFY_SOCKET`, nothing is sent.
#[derive(Clone, Debug, Default)]
pub struct Notifier {
    socket: Option<OsString>,
    /// Watchdog timeout.
    watchdog_timeout: Option<Duration>,
}

impl Notifier {
    /// Reads and removes the environment variables, so that child processes cannot notify systemd.
    ///
    /// Call it before starting threads.
    pub fn take() -> Notifier {
        let socket = take_variable(VARIABLE);
        let micros = take_variable(WATCHDOG_VARIABLE);
        let pid = take_variable(WATCHDOG_PID);
        Notifier {
            watchdog_timeout: parse_watchdog_timeout(micros.as_deref(), pid.as_deref(), process::own_id()),
            socket,
        }
    }

    /// Interval of watchdog pings: half of the timeout.
    pub fn watchdog_interval(&self) -> Option<Duration> {
        self.socket.as_ref()?;
        self.watchdog_timeout.map(|patience| patience / 2)
    }

    /// Environment variables for the new program of an upgrade.
    pub fn variables(&self) -> Vec<(&'static str, OsString)> {
        let socket = self.socket.clone().map(|socket| (VARIABLE, socket));
        let timeout =
            self.watchdog_timeout.map(|time| (WATCHDOG_VARIABLE, time.as_micros().to_string().into()));
        socket.into_iter().chain(timeout).collect()
    }

    /// Sends a watchdog ping.
    ///
    /// # Errors
    /// The message cannot be sent to systemd.
    pub fn ping_watchdog(&self) -> io::Result<()> {
        self.send("WATCHDOG=1", None)
    }

    /// Reports that the start or a reload is complete.
    ///
    /// # Errors
    /// The message cannot be sent to systemd.
    pub fn ready(&self) -> io::Result<()> {
        self.send("READY=1\nSTATUS=serving clients", Some(SEND_TIMEOUT))
    }

    /// Reports the start of a reload; `ready` reports its end.
    ///
    /// # Errors
    /// The message cannot be sent to systemd.
    pub fn reloading(&self) -> io::Result<()> {
        // By this time systemd matches the message with its reload request.
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={}", clock::monotonic_micros()), Some(SEND_TIMEOUT))
    }

    /// Reports the start of a shutdown.
    ///
    /// # Errors
    /// The message cannot be sent to systemd.
    pub fn stopping(&self) -> io::Result<()> {
        self.send("STOPPING=1\nSTATUS=stopping", Some(SEND_TIMEOUT))
    }

    /// Reports that another process is the main process now, and is ready.
    ///
    /// # Errors
    /// The message cannot be sent to systemd.
    pub fn set_main_pid(&self, pid: ProcessId) -> io::Result<()> {
        self.send(&format!("MAINPID={pid}\nREADY=1\nSTATUS=serving clients"), Some(SEND_TIMEOUT))
    }

    fn send(&self, text: &str, timeout: Option<Duration>) -> io::Result<()> {
        let Some(name) = &self.socket else { return Ok(()) };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(timeout.is_none())?;
        socket.set_write_timeout(timeout)?;
        socket.send_to_addr(text.as_bytes(), &address(name)?)?;
        Ok(())
    }
}

/// Parses the watchdog timeout. `None` if it is for another process.
fn parse_watchdog_timeout(micros: Option<&OsStr>, pid: Option<&OsStr>, own: ProcessId) -> Option<Duration> {
    let number = |text: &OsStr| text.to_str()?.parse::<u64>().ok();
    let is_meant = pid.is_none_or(|pid| number(pid) == u64::try_from(own).ok());
    let micros = micros.and_then(number).filter(|micros| is_meant && *micros > 0)?;
    Some(Duration::from_micros(micros))
}

/// Address of the socket; `@` marks an abstract name.
fn address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes().strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(Path::new(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(socket: &UnixDatagram) -> String {
        socket.set_read_timeout(Some(std::time::Duration::from_secs(10))).unwrap();
        let mut buffer = [0; 200];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn path_and_abstract_names_work() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let abstract_name = format!("pgbalancer-notify-{}", std::process::id());
        let sockets = [
            (path.clone().into_os_string(), UnixDatagram::bind(&path).unwrap()),
            (
                format!("@{abstract_name}").into(),
                UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&abstract_name).unwrap()).unwrap(),
            ),
        ];
        for (name, socket) in sockets {
            let notifier = Notifier { socket: Some(name), watchdog_timeout: None };
            notifier.ready().unwrap();
            assert_eq!(heard(&socket), "READY=1\nSTATUS=serving clients");
            notifier.reloading().unwrap();
            let said = heard(&socket);
            let micros = said.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").unwrap();
            assert!(micros.parse::<u64>().unwrap() > 0);
            notifier.set_main_pid(77).unwrap();
            assert!(heard(&socket).starts_with("MAINPID=77\nREADY=1\n"));
        }
    }

    #[test]
    fn watchdog_timeout_is_used_only_if_meant_for_this_process() {
        for (micros, pid, expected) in [
            (Some("30000000"), None, Some(30)),
            (Some("30000000"), Some("7"), Some(30)),
            (Some("30000000"), Some("8"), None),
            (Some("30000000"), Some("x"), None),
            (Some("0"), None, None),
            (Some("-1"), None, None),
            (None, Some("7"), None),
        ] {
            let found = parse_watchdog_timeout(micros.map(OsStr::new), pid.map(OsStr::new), 7);
            assert_eq!(found, expected.map(Duration::from_secs), "{micros:?} {pid:?}");
        }
        let notifier =
            Notifier { socket: Some("s".into()), watchdog_timeout: Some(Duration::from_micros(5000)) };
        assert_eq!(notifier.watchdog_interval(), Some(Duration::from_micros(2500)));
        assert_eq!(notifier.variables()[1], (WATCHDOG_VARIABLE, "5000".into()));
        assert_eq!(Notifier { socket: None, ..notifier }.watchdog_interval(), None);
    }

    #[test]
    fn state_changes_wait_for_room_and_pings_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        let notifier = Notifier { socket: Some(path.into_os_string()), watchdog_timeout: None };
        while notifier.ping_watchdog().is_ok() {}
        let busy = std::thread::spawn(move || while heard(&socket) != "STOPPING=1\nSTATUS=stopping" {});
        notifier.stopping().unwrap();
        busy.join().unwrap();
    }

    #[test]
    fn missing_variable_is_ignored_and_missing_socket_fails() {
        Notifier::default().ready().unwrap();
        for name in ["/nowhere/notify", ""] {
            let error =
                Notifier { socket: Some(name.into()), watchdog_timeout: None }.stopping().unwrap_err();
            assert!(matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput), "{error}");
        }
    }
}
