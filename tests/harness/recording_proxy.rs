//! A proxy that records what a server sends to its clients, and can deliver bytes in small pieces.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::cluster::ConnectTarget;
use super::message::Message;

const BUFFER: usize = 16 * 1024;

/// Forwards connections to a server and records the responses.
pub(crate) struct RecordingProxy {
    target: ConnectTarget,
    /// Bytes sent by the server, by connection in the order of arrival.
    responses: Arc<Mutex<Vec<Vec<u8>>>>,
    first_packets: Arc<Mutex<Vec<[u8; 8]>>>,
}

impl RecordingProxy {
    pub(crate) fn start(target: &ConnectTarget) -> RecordingProxy {
        RecordingProxy::in_pieces(target, BUFFER)
    }

    /// Starts a proxy that sends at most this number of bytes at once, in both directions.
    pub(crate) fn in_pieces(target: &ConnectTarget, piece: usize) -> RecordingProxy {
        RecordingProxy::with(target, piece, Duration::ZERO)
    }

    /// Starts a proxy that holds the bytes for the server back, like a slow network.
    pub(crate) fn delayed(target: &ConnectTarget, delay: Duration) -> RecordingProxy {
        RecordingProxy::with(target, BUFFER, delay)
    }

    fn with(target: &ConnectTarget, piece: usize, delay: Duration) -> RecordingProxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let heard = Arc::new(Mutex::new(Vec::new()));
        let begun = Arc::new(Mutex::new(Vec::new()));
        let (to, all, first) = ((target.host.clone(), target.port), Arc::clone(&heard), Arc::clone(&begun));
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(server) = TcpStream::connect((to.0.as_str(), to.1)) else { return };
                let number = {
                    let mut all = all.lock().unwrap();
                    all.push(Vec::new());
                    all.len() - 1
                };
                let (mut from_client, mut to_server) =
                    (client.try_clone().unwrap(), server.try_clone().unwrap());
                let first = Arc::clone(&first);
                std::thread::spawn(move || {
                    let mut bytes = [0; 8];
                    if from_client.read_exact(&mut bytes).is_ok() {
                        first.lock().unwrap().push(bytes);
                        let _ = to_server.write_all(&bytes);
                    }
                    forward(from_client, to_server, piece, |_| std::thread::sleep(delay));
                });
                let all = Arc::clone(&all);
                std::thread::spawn(move || {
                    forward(server, client, piece, |bytes| all.lock().unwrap()[number].extend(bytes))
                });
            }
        });
        RecordingProxy {
            target: ConnectTarget { host: "127.0.0.1".to_owned(), port, ..target.clone() },
            responses: heard,
            first_packets: begun,
        }
    }

    /// Returns the first bytes that each client has sent: length and code of its first packet.
    pub(crate) fn first_packets(&self) -> Vec<[u8; 8]> {
        self.first_packets.lock().unwrap().clone()
    }

    pub(crate) fn target(&self) -> &ConnectTarget {
        &self.target
    }

    /// Returns the messages sent to each connection, one per line. Omits the differences between any two
    /// connections: keys, PIDs, OIDs, and the order of parameters.
    pub(crate) fn messages(&self) -> Vec<Vec<String>> {
        self.responses
            .lock()
            .unwrap()
            .iter()
            .map(|bytes| describe_messages(bytes, &self.target.database))
            .collect()
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, piece: usize, mut note: impl FnMut(&[u8])) {
    let mut buffer = vec![0; piece];
    let _ = to.set_nodelay(true);
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        note(&buffer[..count]);
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
        if piece < BUFFER {
            // Otherwise the receiver reads several pieces at once.
            std::thread::sleep(Duration::from_micros(200));
        }
    }
    let _ = to.shutdown(Shutdown::Write);
}

fn describe_messages(bytes: &[u8], database: &str) -> Vec<String> {
    let (mut words, mut parameters) = (Vec::new(), BTreeMap::new());
    let mut rest = bytes;
    // The response to an encryption request is a single letter, not a message.
    while let [b'N' | b'S', after @ ..] = rest {
        if after.first().is_some_and(|next| *next == 0) {
            break;
        }
        words.push("no encryption".to_owned());
        rest = after;
    }
    while rest.len() >= 5 {
        let length = u32::from_be_bytes(rest[1..5].try_into().unwrap()) as usize;
        let Some(body) = rest.get(5..length + 1) else { break };
        let message = Message { kind: rest[0] as char, body: body.to_vec() };
        rest = &rest[length + 1..];
        if message.kind == 'S' {
            let text = message.text();
            let (name, value) = text.split_once('\0').unwrap();
            parameters.insert(name.to_owned(), value.to_owned());
            continue;
        }
        if message.kind == 'Z' {
            words.push(format!("{parameters:?}"));
        }
        words.push(describe_message(&message, database));
    }
    words
}

/// Returns `#` for the binary OID of a user-defined object.
fn mask_user_oid(bytes: &[u8]) -> Option<String> {
    let number = u32::from_be_bytes(bytes.try_into().ok()?);
    (16_384..1_000_000).contains(&number).then(|| "#".to_owned())
}

/// Masks the OIDs of user-defined types in a RowDescription that has no table OIDs.
fn without_own_types(columns: &[u8]) -> Vec<u8> {
    let mut out = columns.to_vec();
    for at in 0..out.len().saturating_sub(3) {
        if mask_user_oid(&out[at..at + 4]).is_some() {
            out[at..at + 4].copy_from_slice(b"####");
        }
    }
    out
}

fn value_text(value: &[u8]) -> String {
    // A binary array contains the OID of its element type; 26 is `oid`.
    let is_array = value.get(8..12) == Some(&[0, 0, 0, 26]);
    match mask_user_oid(value) {
        Some(number) => number,
        None if is_array => "#".to_owned(),
        None => without_object_numbers(&String::from_utf8_lossy(value)),
    }
}

/// Masks five-digit OIDs of user-defined objects in a text.
fn without_object_numbers(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(|letter: char| letter.is_ascii_digit()) {
        let digits = rest[at..].find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len() - at);
        let number = &rest[at..at + digits];
        out.push_str(&rest[..at]);
        out.push_str(if digits == 5 && number >= "16384" { "#" } else { number });
        rest = &rest[at + digits..];
    }
    out + rest
}

fn describe_message(message: &Message, database: &str) -> String {
    let body = &message.body;
    let text = match message.kind {
        'K' => String::new(),
        'A' => String::from_utf8_lossy(&body[4..]).into_owned(),
        'T' => String::from_utf8_lossy(&without_own_types(&message.without_tables())).into_owned(),
        't' => body[2..]
            .chunks(4)
            .map(|number| mask_user_oid(number).unwrap_or_else(|| format!("{number:?}")))
            .collect(),
        'E' | 'N' => {
            // The line in PostgreSQL's source differs between versions, so errors that pgbalancer imitates have none.
            let fields = String::from_utf8_lossy(body).replace(database, "database");
            fields.split_inclusive('\0').filter(|field| !field.starts_with('L')).collect()
        }
        'D' => message
            .raw_values()
            .iter()
            .map(|value| value.as_deref().map_or("NULL".to_owned(), value_text))
            .collect::<Vec<_>>()
            .join("|"),
        _ => String::from_utf8_lossy(body).into_owned(),
    };
    format!("{} {}", message.kind, text.escape_debug())
}
