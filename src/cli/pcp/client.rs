//! Client side of the PCP protocol: login, requests and responses.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::options::Options;
use super::password;
use auth::pcp_conf;
use base::sys::process;
use base::wire::write;

/// Default socket directory without `-h`.
const DEFAULT_SOCKET_DIR: &str = "/tmp";

/// Maximum length of a user name on the server, including the terminating NUL.
const MAX_USER: usize = 128;

/// Maximum length of a packet, larger than any report. A longer one is rejected as invalid.
const MAX_PACKET_LEN: usize = 256 << 20;

/// Response to a request: one row per packet, with its strings.
pub(super) type Response = Vec<Vec<String>>;

/// Request, and its description for `--debug`.
pub(super) struct Request {
    pub(super) kind: u8,
    pub(super) body: Vec<u8>,
    pub(super) debug_text: String,
}

#[derive(Debug)]
pub(super) enum Failure {
    /// The connection could not be opened.
    Connect(String),
    /// The connection was lost.
    ConnectionLost,
    /// The response is not valid.
    InvalidResponse,
    /// Error response of the server.
    ServerError(String),
}

impl Failure {
    /// Returns the message that pgpool-II's tools print for this failure.
    pub(super) fn text(&self) -> String {
        match self {
            Failure::Connect(text) => format!("ERROR: {text}\n"),
            Failure::ConnectionLost => "ERROR: unable to read data from socket.\n".to_owned(),
            Failure::InvalidResponse => "ERROR: command failed. invalid response\n".to_owned(),
            Failure::ServerError(text) => text.clone(),
        }
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// Authenticated connection.
pub(super) struct Client {
    stream: Box<dyn Stream>,
    debug: bool,
}

impl Client {
    pub(super) fn connect(options: &Options, typed: &str) -> Result<Client, Failure> {
        let stream: Box<dyn Stream> = match options.host.as_str() {
            "" => connect_unix(DEFAULT_SOCKET_DIR, options.port)?,
            host if host.starts_with('/') => connect_unix(host, options.port)?,
            host => connect_tcp(host, options.port)?,
        };
        let user = options.user.clone().or_else(process::user_name).unwrap_or_default();
        if user.len() >= MAX_USER {
            return Err(Failure::Connect("PCP authorization failed. username too long.".to_owned()));
        }
        let host = if ["", DEFAULT_SOCKET_DIR].contains(&options.host.as_str()) {
            "localhost"
        } else {
            &options.host
        };
        let password = match typed {
            "" => password::from_file(host, options.port, &user),
            typed => typed.to_owned(),
        };
        let mut client = Client { stream, debug: options.debug };
        client.log_in(&user, &password)?;
        Ok(client)
    }

    fn log_in(&mut self, user: &str, password: &str) -> Result<(), Failure> {
        self.send(b'M', b"").map_err(|_| Failure::ConnectionLost)?;
        let salt = match self.receive()? {
            (b'm', body) => body.first_chunk().copied().ok_or(Failure::InvalidResponse)?,
            _ => return Err(Failure::InvalidResponse),
        };
        let password_hash = pcp_conf::response(user.as_bytes(), password.as_bytes(), salt);
        self.send(b'R', format!("{user}\0{}\0", *password_hash).as_bytes())
            .map_err(|_| Failure::ConnectionLost)?;
        match self.receive()? {
            (b'r', _) => Ok(()),
            _ => Err(Failure::InvalidResponse),
        }
    }

    /// Sends a request and returns all rows of the response.
    pub(super) fn execute(&mut self, request: &Request) -> Result<Response, Failure> {
        self.log_packet(&request.debug_text, request.body.len() + 4);
        self.send(request.kind, &request.body).map_err(|_| Failure::ConnectionLost)?;
        let mut rows = Response::new();
        loop {
            let (kind, body) = self.receive()?;
            // The row count of the parameter list is binary and not needed.
            let strings: Vec<String> = body
                .strip_suffix(b"\0")
                .unwrap_or(&body)
                .split(|byte| *byte == 0)
                .map(|text| String::from_utf8_lossy(text).into_owned())
                .collect();
            let is_last = strings.first().is_some_and(|first| first == "CommandComplete");
            // The response to a command is a single packet, whatever it contains.
            let is_command = matches!(kind, b'c' | b'd' | b't' | b'v' | b'g' | b'z');
            rows.push(strings);
            if is_last || is_command {
                return Ok(rows);
            }
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.log_packet("DEBUG: send: tos=\"X\"", 4);
        // The server may have closed the connection.
        let _ = self.send(b'X', b"");
    }

    fn send(&mut self, kind: u8, body: &[u8]) -> io::Result<()> {
        let mut out = Vec::new();
        write::frame(&mut out, kind, |out| out.extend_from_slice(body));
        self.stream.write_all(&out)
    }

    /// Returns the next packet that is not a notice.
    fn receive(&mut self) -> Result<(u8, Vec<u8>), Failure> {
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head).map_err(|_| Failure::ConnectionLost)?;
            let [kind, length @ ..] = head;
            let length = usize::try_from(i32::from_be_bytes(length)).unwrap_or(0);
            self.log_packet(&format!("DEBUG: recv: tos=\"{}\"", char::from(kind)), length);
            let rest = length
                .checked_sub(4)
                .filter(|rest| *rest <= MAX_PACKET_LEN)
                .ok_or(Failure::InvalidResponse)?;
            let mut body = vec![0; rest];
            self.stream.read_exact(&mut body).map_err(|_| Failure::ConnectionLost)?;
            match kind {
                b'E' => return Err(Failure::ServerError(error_text(&body))),
                b'N' => {
                    if self.debug || error_field(&body, b'S').as_deref() == Some("WARNING") {
                        eprint!("{}", error_text(&body));
                    }
                }
                _ => return Ok((kind, body)),
            }
        }
    }

    fn log_packet(&self, what: &str, length: usize) {
        if self.debug {
            // Standard output may be closed.
            let _ = writeln!(io::stdout(), "{what}, len={length}");
        }
    }
}

fn connect_unix(directory: &str, port: u16) -> Result<Box<dyn Stream>, Failure> {
    let path = Path::new(directory).join(format!(".s.PGSQL.{port}"));
    let failed = |error: io::Error| {
        let path = path.display();
        let error = error_message(&error);
        Failure::Connect(format!("connection to socket \"{path}\" failed with error \"{error}\""))
    };
    Ok(Box::new(UnixStream::connect(&path).map_err(failed)?))
}

/// Connects to the first reachable address of the host. pgpool-II's tools try only one.
fn connect_tcp(host: &str, port: u16) -> Result<Box<dyn Stream>, Failure> {
    let addresses = (host, port).to_socket_addrs().map_err(|error| {
        Failure::Connect(format!("could not retrieve hostname. getaddrinfo failed with error \"{error}\""))
    })?;
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for address in addresses {
        match TcpStream::connect(address) {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => last = error,
        }
    }
    let error = error_message(&last);
    Err(Failure::Connect(format!("connection to host \"{host}\" failed with error \"{error}\"")))
}

/// Returns the error text without Rust's suffix "(os error N)".
fn error_message(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

/// Formats an error or a notice as pgpool-II's tools do.
fn error_text(body: &[u8]) -> String {
    let field = |letter| error_field(body, letter);
    let severity = field(b'S').unwrap_or_default();
    let message = field(b'M').unwrap_or_default();
    let detail = field(b'D').map(|detail| format!("DETAIL:  {detail}\n")).unwrap_or_default();
    format!("{severity}:  {message}\n{detail}\n")
}

/// Returns the field of an error or notice that is marked with this letter.
fn error_field(body: &[u8], letter: u8) -> Option<String> {
    let mut fields = body.split(|byte| *byte == 0).filter_map(|field| field.split_first());
    let (_, text) = fields.find(|(first, _)| **first == letter)?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_formatted_as_in_pgpool() {
        for (body, text) in [
            (&b"SERROR\0CXX000\0Mno\0Dwhy\0Fx.c\0L1\0\0"[..], "ERROR:  no\nDETAIL:  why\n\n"),
            (b"SFATAL\0VFATAL\0CXX000\0Mno\0\0", "FATAL:  no\n\n"),
            (b"", ":  \n\n"),
        ] {
            assert_eq!(error_text(body), text);
        }
    }
}
