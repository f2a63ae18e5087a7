//! A blocking client that builds messages itself, so that a test can send and inspect every message.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use auth::scram::{Binding, ClientExchange, MECHANISM, SaltedKeys};

use super::cluster::ConnectTarget;
use super::message::{Body, Message, Reply, Report};
use super::wait;

pub(crate) const PROTOCOL_3_0: i32 = 0x3_0000;
const CANCEL_REQUEST: i32 = 80_877_102;

/// Checks that an exchange has failed because the peer has closed the connection, not by a timeout.
#[track_caller]
pub(crate) fn assert_closed<T>(result: io::Result<T>) {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let kind = result.err().map(|error| error.kind());
    assert!(matches!(kind, Some(UnexpectedEof | ConnectionReset | BrokenPipe)), "not closed: {kind:?}");
}

pub(crate) struct Client {
    stream: TcpStream,
    out: Vec<u8>,
    port: u16,
    pub(crate) pid: i32,
    pub(crate) key: Vec<u8>,
    pub(crate) parameters: BTreeMap<String, String>,
    /// Messages received during startup, except for authentication, parameters and the key.
    pub(crate) greeting: Vec<Message>,
    /// Password for cleartext or SCRAM authentication.
    pub(crate) password: Option<String>,
}

impl Client {
    /// Runs statements that must succeed.
    #[track_caller]
    pub(crate) fn run(&mut self, statements: &[&str]) {
        for sql in statements {
            assert_eq!(self.query(sql).error(), None, "{sql}");
        }
    }

    /// Checks that the next error is FATAL with this code, and that the connection is closed.
    #[track_caller]
    pub(crate) fn assert_ends(&mut self, code: &str) {
        let error = self.read_until('E').error().unwrap();
        assert_eq!((&*error.severity, &*error.code), ("FATAL", code), "{error:?}");
        assert!(self.is_closed_within(Duration::from_secs(10)));
    }

    /// Sends a query, and checks that it ends the session with this code.
    #[track_caller]
    pub(crate) fn assert_query_ends(&mut self, sql: &str, code: &str) {
        // The connection may be closed already.
        let _ = self.simple(sql).try_send();
        self.assert_ends(code);
    }

    #[track_caller]
    pub(crate) fn connect(target: &ConnectTarget) -> Client {
        Client::try_connect(target, &[]).unwrap_or_else(|error| panic!("connecting: {error:?}"))
    }

    /// Connects and logs in without a password. `options` are further startup parameters.
    pub(crate) fn try_connect(target: &ConnectTarget, options: &[(&str, &str)]) -> Result<Client, Report> {
        Client::start(target, PROTOCOL_3_0, options)
    }

    pub(crate) fn start(
        target: &ConnectTarget,
        version: i32,
        options: &[(&str, &str)],
    ) -> Result<Client, Report> {
        let mut client = Client::open(target);
        client.send_startup(target, version, options)?;
        Ok(client)
    }

    /// Logs in with a password, in cleartext or by SCRAM.
    pub(crate) fn with_password(target: &ConnectTarget, password: &str) -> Result<Client, Report> {
        let mut client = Client::open(target);
        client.password = Some(password.to_owned());
        client.send_startup(target, PROTOCOL_3_0, &[])?;
        Ok(client)
    }

    /// Logs in on an open connection.
    pub(crate) fn send_startup(
        &mut self,
        target: &ConnectTarget,
        version: i32,
        options: &[(&str, &str)],
    ) -> Result<(), Report> {
        let mut packet = Body::default().int32(version).text("user").text(&target.user);
        packet = packet.text("database").text(&target.database);
        for (name, value) in options {
            packet = packet.text(name).text(value);
        }
        self.send_packet(&packet.bytes(&[0]).0);
        self.log_in()
    }

    /// Opens a connection without sending anything.
    pub(crate) fn open(target: &ConnectTarget) -> Client {
        Client::try_open(target).expect("a listening server")
    }

    pub(super) fn try_open(target: &ConnectTarget) -> io::Result<Client> {
        let stream = TcpStream::connect((target.host.as_str(), target.port))?;
        stream.set_read_timeout(Some(wait::LIMIT)).unwrap();
        stream.set_write_timeout(Some(wait::LIMIT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Ok(Client {
            stream,
            out: Vec::new(),
            port: target.port,
            pid: 0,
            key: Vec::new(),
            parameters: BTreeMap::new(),
            greeting: Vec::new(),
            password: None,
        })
    }

    fn log_in(&mut self) -> Result<(), Report> {
        loop {
            let message = self.read().map_err(|error| Report {
                severity: "CLOSED".to_owned(),
                code: String::new(),
                message: error.to_string(),
            })?;
            match message.kind {
                'R' if message.body == 0i32.to_be_bytes() => {}
                'R' if message.body == 3i32.to_be_bytes()
                    && let Some(password) = self.password.take() =>
                {
                    self.message('p', Body::default().text(&password)).send();
                }
                'R' if message.body.starts_with(&10i32.to_be_bytes())
                    && let Some(password) = self.password.take() =>
                {
                    self.send_scram_proof(&password)?;
                }
                'R' if message.body.starts_with(&12i32.to_be_bytes()) => {}
                'R' => panic!("the server asks for a password: {:?}", message.body),
                'E' => return Err(message.report()),
                'K' => {
                    self.pid = i32::from_be_bytes(message.body[..4].try_into().unwrap());
                    self.key = message.body[4..].to_vec();
                }
                'S' => self.note_parameter(&message),
                'Z' => return Ok(()),
                _ => self.greeting.push(message),
            }
        }
    }

    fn send_scram_proof(&mut self, password: &str) -> Result<(), Report> {
        let (exchange, first) = ClientExchange::start(password, Binding::NoTls, "nonce".to_owned());
        self.message('p', Body::default().text(MECHANISM).int32(first.len() as i32).bytes(&first)).send();
        let answer = self.read().unwrap();
        if answer.kind == 'E' {
            return Err(answer.report());
        }
        let (_, proof) = exchange.server_first(&answer.body[4..], &mut SaltedKeys::new()).unwrap();
        self.message('p', Body::default().bytes(&proof)).send();
        Ok(())
    }

    fn note_parameter(&mut self, message: &Message) {
        let text = message.text();
        let (name, value) = text.split_once('\0').unwrap();
        self.parameters.insert(name.to_owned(), value.to_owned());
    }

    pub(crate) fn local_port(&self) -> u16 {
        self.stream.local_addr().unwrap().port()
    }

    // Sending. Messages are collected until `send`.

    pub(crate) fn message(&mut self, kind: char, body: Body) -> &mut Client {
        self.out.push(kind as u8);
        self.out.extend((body.0.len() as i32 + 4).to_be_bytes());
        self.out.extend(body.0);
        self
    }

    pub(crate) fn parse(&mut self, name: &str, sql: &str) -> &mut Client {
        self.message('P', Body::default().text(name).text(sql).int16(0))
    }

    pub(crate) fn bind(&mut self, portal: &str, statement: &str, values: &[&str]) -> &mut Client {
        let mut body = Body::default().text(portal).text(statement).int16(0).int16(values.len() as i16);
        for value in values {
            body = body.int32(value.len() as i32).bytes(value.as_bytes());
        }
        self.message('B', body.int16(0))
    }

    /// `kind` is `S` for a statement, `P` for a portal.
    pub(crate) fn describe(&mut self, kind: char, name: &str) -> &mut Client {
        self.message('D', Body(vec![kind as u8]).text(name))
    }

    pub(crate) fn close(&mut self, kind: char, name: &str) -> &mut Client {
        self.message('C', Body(vec![kind as u8]).text(name))
    }

    pub(crate) fn execute(&mut self, portal: &str, max_rows: i32) -> &mut Client {
        self.message('E', Body::default().text(portal).int32(max_rows))
    }

    pub(crate) fn sync(&mut self) -> &mut Client {
        self.message('S', Body::default())
    }

    pub(crate) fn flush(&mut self) -> &mut Client {
        self.message('H', Body::default())
    }

    pub(crate) fn simple(&mut self, sql: &str) -> &mut Client {
        self.message('Q', Body::default().text(sql))
    }

    pub(crate) fn send(&mut self) -> &mut Client {
        let out = std::mem::take(&mut self.out);
        self.stream.write_all(&out).expect("sending");
        self
    }

    pub(crate) fn try_send(&mut self) -> io::Result<()> {
        let out = std::mem::take(&mut self.out);
        self.stream.write_all(&out)
    }

    /// Ends the input of the server; responses can still be read.
    pub(crate) fn end_input(&mut self) {
        self.stream.shutdown(std::net::Shutdown::Write).expect("ending the input");
    }

    /// Sends a packet without a message type, as during startup.
    pub(crate) fn send_packet(&mut self, body: &[u8]) {
        self.out.extend((body.len() as i32 + 4).to_be_bytes());
        self.out.extend(body);
        self.send();
    }

    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        self.try_send_raw(bytes).expect("sending");
    }

    pub(crate) fn try_send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    // Receiving.

    pub(crate) fn read(&mut self) -> io::Result<Message> {
        let mut head = [0; 5];
        self.stream.read_exact(&mut head)?;
        let length = i32::from_be_bytes(head[1..].try_into().unwrap()) as usize;
        let mut body = vec![0; length - 4];
        self.stream.read_exact(&mut body)?;
        Ok(Message { kind: head[0] as char, body })
    }

    pub(crate) fn read_bytes(&mut self, count: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.stream.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Reads up to the first message of this kind and returns all messages, except for changed parameters.
    #[track_caller]
    pub(crate) fn read_until(&mut self, kind: char) -> Reply {
        let mut reply = Reply::default();
        loop {
            let message = self.read().unwrap_or_else(|error| panic!("{error} after {:?}", reply.kinds()));
            if message.kind == 'S' {
                self.note_parameter(&message);
                continue;
            }
            let last = message.kind == kind;
            reply.messages.push(message);
            if last {
                return reply;
            }
        }
    }

    /// As `query`, for a server that may go away: returns errors of the connection.
    pub(crate) fn try_query(&mut self, sql: &str) -> io::Result<Reply> {
        self.simple(sql).try_send()?;
        let mut reply = Reply::default();
        self.try_read_until_ready(&mut reply).map(|()| reply)
    }

    /// Adds messages to `reply`, which keeps them if the connection ends first.
    pub(crate) fn try_read_until_ready(&mut self, reply: &mut Reply) -> io::Result<()> {
        while reply.messages.last().is_none_or(|message| message.kind != 'Z') {
            match self.read()? {
                message if message.kind == 'S' => self.note_parameter(&message),
                message => reply.messages.push(message),
            }
        }
        Ok(())
    }

    #[track_caller]
    pub(crate) fn read_until_ready(&mut self) -> Reply {
        self.read_until('Z')
    }

    /// True if data has arrived that was not read yet.
    pub(crate) fn has_unread_data(&self) -> bool {
        self.stream.set_nonblocking(true).unwrap();
        let there = matches!(self.stream.peek(&mut [0]), Ok(1..));
        self.stream.set_nonblocking(false).unwrap();
        there
    }

    /// True if the server closes the connection within `limit`. Discards everything received before.
    pub(crate) fn is_closed_within(&mut self, limit: Duration) -> bool {
        self.stream.set_read_timeout(Some(limit)).unwrap();
        let end = Instant::now() + limit;
        let mut scrap = [0; 65536];
        let closed = loop {
            match self.stream.read(&mut scrap) {
                Ok(0) => break true,
                Ok(_) if Instant::now() > end => break false,
                Ok(_) => {}
                Err(error) => {
                    break !matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
                }
            }
        };
        self.stream.set_read_timeout(Some(wait::LIMIT)).unwrap();
        closed
    }

    // Complete exchanges.

    #[track_caller]
    pub(crate) fn query(&mut self, sql: &str) -> Reply {
        self.simple(sql).send().read_until_ready()
    }

    /// Returns the first value of a query that must succeed.
    #[track_caller]
    pub(crate) fn query_value(&mut self, sql: &str) -> String {
        self.query(sql).succeeded().value().unwrap_or_default()
    }

    /// Sends Parse, Bind, Describe, Execute and Sync with unnamed statement and portal.
    #[track_caller]
    pub(crate) fn extended(&mut self, sql: &str, values: &[&str]) -> Reply {
        self.parse("", sql)
            .bind("", "", values)
            .describe('P', "")
            .execute("", 0)
            .sync()
            .send()
            .read_until_ready()
    }

    /// Sends a cancel request for this client over a separate connection.
    pub(crate) fn cancel(&self) {
        let key = self.key.clone();
        self.cancel_with(&key);
    }

    pub(crate) fn cancel_with(&self, key: &[u8]) {
        let host = self.stream.peer_addr().unwrap().ip();
        self.send_cancel(TcpStream::connect((host, self.port)).unwrap(), key);
    }

    /// Sends the cancel request to another instance on this host.
    pub(crate) fn cancel_through(&self, port: u16, key: &[u8]) {
        self.send_cancel(TcpStream::connect(("127.0.0.1", port)).unwrap(), key);
    }

    fn send_cancel(&self, mut stream: TcpStream, key: &[u8]) {
        let body = Body::default().int32(CANCEL_REQUEST).int32(self.pid).bytes(key).0;
        let mut packet = (body.len() as i32 + 4).to_be_bytes().to_vec();
        packet.extend(body);
        stream.write_all(&packet).unwrap();
        stream.set_read_timeout(Some(wait::LIMIT)).unwrap();
        let _ = stream.read(&mut [0]);
    }

    /// Ends the connection with Terminate. If the client is only dropped, the connection just breaks.
    pub(crate) fn terminate(mut self) {
        self.message('X', Body::default());
        let _ = self.try_send();
        self.is_closed_within(Duration::from_secs(5));
    }
}
