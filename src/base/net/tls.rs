//! TLS over memory buffers, independent of sockets.
//!
//! Data sent in one loop iteration is encrypted as one record if it fits; data that is forwarded to its end
//! is encrypted without a copy. Received data is decrypted completely at once, so no data stays in OpenSSL
//! while a connection is paused.

use std::collections::VecDeque;
use std::io::{self, Read, Write};

use openssl::ssl::{Error, ErrorCode, Ssl, SslStream};

use super::{BufferOrigin, Chunk, CloseReason, ConnId, Event, Owner};
use crate::tls::{TlsInfo, reasons};

/// Maximum size of a TLS record. Larger data is encrypted at once instead of queued.
const MAX_RECORD: usize = 16 * 1024;

/// Upper bound for the bytes that TLS adds to a record.
const RECORD_OVERHEAD: usize = 64;

/// Size of a buffer for decrypted data: a received chunk and the rest of a record before it.
const BUFFER_SIZE: usize = 96 * 1024;

/// Takes the place of a socket for OpenSSL.
struct MemoryBio {
    input: Option<Chunk>,
    at: usize,
    output: Vec<u8>,
}

impl Read for MemoryBio {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let rest = self.input.as_ref().and_then(|chunk| chunk.bytes().get(self.at..)).unwrap_or_default();
        if rest.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let length = rest.len().min(buffer.len());
        buffer.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
        self.at += length;
        Ok(length)
    }
}

impl Write for MemoryBio {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// TLS state of a connection.
struct TlsStream {
    generation: u32,
    owner: Owner,
    stream: SslStream<MemoryBio>,
    /// True after the handshake.
    is_established: bool,
    /// Data to be encrypted at the end of the loop iteration or of the handshake.
    plaintext: Vec<u8>,
    dirty: bool,
}

/// Connection state after received data was processed.
enum StreamState {
    Open,
    /// The peer will send nothing more (close_notify).
    InputEnded,
    /// The connection has ended, with the reason.
    Closed(String),
}

/// All TLS connections.
#[derive(Default)]
pub(super) struct TlsStreams {
    streams: Vec<Option<Box<TlsStream>>>,
    count: usize,
    dirty: Vec<ConnId>,
    free_buffers: Vec<Box<[u8]>>,
    pub(super) pending: VecDeque<Event>,
    /// Clients that have only ended their input stay connected.
    pub(super) keeps_half_closed: bool,
    /// End address of the data in the last `Received` event.
    last_received_end: usize,
}

impl TlsStreams {
    pub(super) fn contains(&self, id: ConnId) -> bool {
        self.count > 0
            && matches!(self.streams.get(id.index as usize),
                Some(Some(tls)) if tls.generation == id.generation)
    }

    fn get(&mut self, id: ConnId) -> Option<&mut TlsStream> {
        self.streams.get_mut(id.index as usize)?.as_deref_mut().filter(|tls| tls.generation == id.generation)
    }

    pub(super) fn add(&mut self, id: ConnId, owner: Owner, ssl: Ssl) -> Result<(), String> {
        let memory = MemoryBio { input: None, at: 0, output: Vec::new() };
        let stream = SslStream::new(ssl, memory).map_err(|e| reasons(&e))?;
        let index = id.index as usize;
        if self.streams.len() <= index {
            self.streams.resize_with(index + 1, || None);
        }
        let tls = TlsStream {
            generation: id.generation,
            owner,
            stream,
            is_established: false,
            plaintext: Vec::new(),
            dirty: false,
        };
        if let Some(place) = self.streams.get_mut(index)
            && place.replace(Box::new(tls)).is_none()
        {
            self.count += 1;
        }
        Ok(())
    }

    pub(super) fn set_owner(&mut self, id: ConnId, owner: Owner) {
        if let Some(stream) = self.get(id) {
            stream.owner = owner;
        }
    }

    pub(super) fn remove(&mut self, id: ConnId) {
        if self.contains(id)
            && let Some(place) = self.streams.get_mut(id.index as usize)
        {
            *place = None;
            self.count -= 1;
        }
    }

    /// True if there is no TLS connection and no pending event.
    #[inline]
    pub(super) fn is_unused(&self) -> bool {
        self.count == 0 && self.pending.is_empty()
    }

    /// Returns the next event of a TLS connection.
    pub(super) fn next_event(&mut self) -> Option<Event> {
        let event = self.pending.pop_front()?;
        self.on_event(&event);
        Some(event)
    }

    /// Must be called for each event that is returned to the sessions.
    ///
    /// Remembers where its data ends: a session that forwards data up to that end probably has no more to
    /// send.
    pub(super) fn on_event(&mut self, event: &Event) {
        match event {
            Event::Closed(id, ..) => self.remove(*id),
            Event::Received(_, _, chunk) if self.count > 0 => {
                self.last_received_end = chunk.bytes().as_ptr_range().end.addr();
            }
            _ => {}
        }
    }

    /// Encrypts bytes to `queue`, or keeps them for `seal`.
    pub(super) fn send(&mut self, id: ConnId, bytes: &[u8], queue: &mut Vec<u8>) {
        let is_end = bytes.as_ptr_range().end.addr() == self.last_received_end;
        let Some(tls) = self.get(id) else { return };
        if !tls.is_established {
            tls.plaintext.extend_from_slice(bytes);
            return;
        }
        tls.with_output(queue, |tls| {
            if tls.plaintext.len() + bytes.len() > MAX_RECORD {
                tls.encrypt_pending();
            }
            if bytes.len() > MAX_RECORD || (is_end && tls.plaintext.is_empty()) {
                tls.encrypt(bytes);
            } else {
                tls.plaintext.extend_from_slice(bytes);
            }
        });
        if !tls.plaintext.is_empty() && !tls.dirty {
            tls.dirty = true;
            self.dirty.push(id);
        }
    }

    /// Returns the next connection with data to encrypt.
    pub(super) fn next_dirty(&mut self) -> Option<ConnId> {
        self.dirty.pop()
    }

    /// Encrypts the data kept by `send`.
    pub(super) fn encrypt_pending(&mut self, id: ConnId, queue: &mut Vec<u8>) {
        if let Some(tls) = self.get(id).filter(|tls| tls.is_established) {
            tls.dirty = false;
            tls.with_output(queue, TlsStream::encrypt_pending);
        }
    }

    /// Encrypts the remaining data and a close_notify alert, and removes the TLS state.
    pub(super) fn finish(&mut self, id: ConnId, queue: &mut Vec<u8>) {
        if let Some(tls) = self.get(id).filter(|tls| tls.is_established) {
            tls.with_output(queue, |tls| {
                tls.encrypt_pending();
                // A missing close_notify of the peer does not matter any more.
                let _ = tls.stream.shutdown();
            });
        }
        self.remove(id);
    }

    /// Decrypts received data or continues the handshake.
    ///
    /// Returns the chunk for reuse, and the owner and the reason if the connection has ended.
    pub(super) fn receive(
        &mut self,
        id: ConnId,
        chunk: Option<Chunk>,
        queue: &mut Vec<u8>,
    ) -> (Option<Chunk>, Option<(Owner, CloseReason)>) {
        let mut spare = std::mem::take(&mut self.free_buffers);
        let mut events = std::mem::take(&mut self.pending);
        let Some(tls) = self.get(id) else { return (chunk, None) };
        tls.stream.get_mut().input = chunk;
        tls.stream.get_mut().at = 0;
        let end = tls.with_output(queue, |tls| {
            let end = if tls.is_established { StreamState::Open } else { tls.handshake(id, &mut events) };
            if tls.is_established { tls.decrypt(id, &mut spare, &mut events) } else { end }
        });
        let chunk = tls.stream.get_mut().input.take();
        let owner = tls.owner;
        self.free_buffers = spare;
        self.pending = events;
        match end {
            StreamState::Open => (chunk, None),
            StreamState::InputEnded if self.keeps_half_closed && matches!(owner, Owner::Client(_)) => {
                self.pending.push_back(Event::InputEnded(id, owner));
                (chunk, None)
            }
            StreamState::InputEnded => (chunk, Some((owner, CloseReason::ByPeer))),
            StreamState::Closed(reason) => (chunk, Some((owner, CloseReason::Tls(reason)))),
        }
    }

    pub(super) fn recycle(&mut self, data: Box<[u8]>) {
        if self.free_buffers.len() < 2 {
            self.free_buffers.push(data);
        }
    }
}

impl TlsStream {
    /// Lets OpenSSL write to the output queue of the socket while `act` runs.
    fn with_output<R>(&mut self, queue: &mut Vec<u8>, act: impl FnOnce(&mut Self) -> R) -> R {
        std::mem::swap(&mut self.stream.get_mut().output, queue);
        let done = act(self);
        std::mem::swap(&mut self.stream.get_mut().output, queue);
        done
    }

    fn handshake(&mut self, id: ConnId, events: &mut VecDeque<Event>) -> StreamState {
        match self.stream.do_handshake() {
            Ok(()) => {
                self.is_established = true;
                let secured = Box::new(TlsInfo::of(self.stream.ssl()));
                events.push_back(Event::Secured(id, self.owner, secured));
                self.encrypt_pending();
                StreamState::Open
            }
            Err(error) if error.code() == ErrorCode::WANT_READ => StreamState::Open,
            Err(error) => StreamState::Closed(self.error_text(&error)),
        }
    }

    /// Decrypts all received data.
    fn decrypt(
        &mut self,
        id: ConnId,
        spare: &mut Vec<Box<[u8]>>,
        events: &mut VecDeque<Event>,
    ) -> StreamState {
        loop {
            let mut data = spare.pop().unwrap_or_else(|| vec![0; BUFFER_SIZE].into_boxed_slice());
            let (length, end) = self.decrypt_into(&mut data);
            if length > 0 {
                events.push_back(Event::Received(
                    id,
                    self.owner,
                    Chunk { data, length, origin: BufferOrigin::Tls },
                ));
            } else {
                spare.push(data);
            }
            if let Some(end) = end {
                return end;
            }
        }
    }

    /// Decrypts into a buffer. Without an `End`, there may be more data than fits.
    fn decrypt_into(&mut self, data: &mut [u8]) -> (usize, Option<StreamState>) {
        let mut length = 0;
        while let Some(room) = data.get_mut(length..).filter(|room| !room.is_empty()) {
            match self.stream.ssl_read(room) {
                Ok(read) => length += read,
                Err(error) => {
                    let end = match error.code() {
                        ErrorCode::WANT_READ => StreamState::Open,
                        ErrorCode::ZERO_RETURN => StreamState::InputEnded,
                        _ => StreamState::Closed(self.error_text(&error)),
                    };
                    return (length, Some(end));
                }
            }
        }
        (length, None)
    }

    /// Encrypts the queued data.
    fn encrypt_pending(&mut self) {
        let plain = std::mem::take(&mut self.plaintext);
        self.encrypt(&plain);
        if plain.capacity() <= MAX_RECORD {
            self.plaintext = plain;
            self.plaintext.clear();
        }
    }

    /// Encrypts bytes. Errors are ignored here, since the next read reports them.
    fn encrypt(&mut self, mut bytes: &[u8]) {
        let records = bytes.len().div_ceil(MAX_RECORD);
        self.stream.get_mut().output.reserve(bytes.len() + records * RECORD_OVERHEAD);
        while !bytes.is_empty() {
            match self.stream.ssl_write(bytes) {
                Ok(written) => bytes = bytes.get(written..).unwrap_or_default(),
                Err(_) => return,
            }
        }
    }

    fn error_text(&self, error: &Error) -> String {
        let verify_result = self.stream.ssl().verify_result();
        match error.ssl_error() {
            Some(errors) if verify_result.as_raw() != 0 => {
                format!("TLS: {}: {}", reasons(errors), verify_result.error_string())
            }
            Some(errors) => format!("TLS: {}", reasons(errors)),
            None => format!("TLS: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{accepting, contexts};
    use super::*;
    use crate::types::SessionSlot;

    const ID: ConnId = ConnId { index: 0, generation: 0 };

    fn chunk(bytes: &[u8]) -> Chunk {
        Chunk { data: bytes.into(), length: bytes.len(), origin: BufferOrigin::Unpooled }
    }

    /// Both ends of a connection after the handshake.
    fn ends() -> (TlsStreams, TlsStreams) {
        let (server, client) = contexts();
        let mut ours = TlsStreams::default();
        let mut theirs = TlsStreams::default();
        ours.add(ID, Owner::Client(SessionSlot(0)), accepting(&server)).unwrap();
        let mut hello = client.configure().unwrap().into_ssl("localhost").unwrap();
        hello.set_connect_state();
        theirs.add(ID, Owner::Client(SessionSlot(0)), hello).unwrap();
        let mut sent = Vec::new();
        let mut answer = Vec::new();
        theirs.receive(ID, None, &mut sent);
        while !sent.is_empty() {
            ours.receive(ID, Some(chunk(&sent)), &mut answer);
            sent.clear();
            theirs.receive(ID, Some(chunk(&answer)), &mut sent);
            answer.clear();
        }
        assert!(ours.get(ID).unwrap().is_established && theirs.get(ID).unwrap().is_established);
        (ours, theirs)
    }

    /// Decrypts records one by one and returns their lengths.
    fn records(theirs: &mut TlsStreams, mut sealed: &[u8]) -> Vec<usize> {
        theirs.pending.clear();
        while let Some((head, rest)) = sealed.split_at_checked(5) {
            let length = usize::from(u16::from_be_bytes([head[3], head[4]]));
            theirs.receive(ID, Some(chunk(&[head, &rest[..length]].concat())), &mut Vec::new());
            sealed = &rest[length..];
        }
        let length = |event| if let Event::Received(_, _, chunk) = event { chunk.length } else { 0 };
        theirs.pending.drain(..).map(length).collect()
    }

    #[test]
    fn data_forwarded_to_its_end_is_encrypted_without_copy() {
        let (mut ours, mut theirs) = ends();
        let given = Event::Received(ID, Owner::Client(SessionSlot(1)), chunk(&[7; 3000]));
        ours.on_event(&given);
        let Event::Received(_, _, given) = given else { unreachable!() };
        let mut queue = Vec::new();
        ours.send(ID, &given.bytes()[1000..], &mut queue);
        assert_eq!(ours.get(ID).unwrap().plaintext.capacity(), 0, "the data was copied");
        assert_eq!(records(&mut theirs, &queue), [2000]);
        assert_eq!(ours.next_dirty(), None);
    }

    #[test]
    fn data_of_one_loop_iteration_is_sent_as_one_record() {
        let (mut ours, mut theirs) = ends();
        let mut queue = Vec::new();
        ours.send(ID, &[1; 10], &mut queue);
        ours.send(ID, &[2; 20], &mut queue);
        assert!(queue.is_empty());
        assert_eq!(ours.next_dirty(), Some(ID));
        ours.encrypt_pending(ID, &mut queue);
        assert_eq!(records(&mut theirs, &queue), [30]);
    }
}
