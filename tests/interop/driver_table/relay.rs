//! A TCP relay that records the requests to a server, and can delay or lose the request with a certain key.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

pub(super) const HELD_KEY: &str = "held-key";
pub(super) const LOST_KEY: &str = "lost-key";

/// State of one or several listening ports.
#[derive(Default)]
pub(super) struct Relay {
    /// A request with `HELD_KEY` waits while this is locked.
    pub(super) gate: Mutex<()>,
    /// True if the next request with `LOST_KEY` breaks its connection.
    pub(super) is_armed: AtomicBool,
    requests: Mutex<Vec<u8>>,
}

impl Relay {
    /// Returns a new port that leads to a server.
    pub(super) fn listen(self: &Arc<Relay>, server_port: u16) -> u16 {
        let relay = Arc::clone(self);
        listen_for(server_port, move |client, server| relay.serve(client, server))
    }

    fn serve(&self, client: &TcpStream, server: &TcpStream) {
        thread::scope(|scope| {
            scope.spawn(|| forward(server, client, |_| true));
            forward(client, server, |bytes| self.admit(bytes));
        });
    }

    /// Records bytes for the server. Returns false if the connection must break.
    fn admit(&self, bytes: &[u8]) -> bool {
        self.requests.lock().unwrap().extend(bytes);
        let text = String::from_utf8_lossy(bytes);
        if text.contains(HELD_KEY) {
            drop(self.gate.lock());
        }
        if text.contains(LOST_KEY) {
            return !self.is_armed.swap(false, Ordering::SeqCst);
        }
        true
    }

    /// Returns the types of the messages during `work`, with an apostrophe if a Parse or Bind names its statement.
    pub(super) fn record(&self, work: impl FnOnce()) -> String {
        self.requests.lock().unwrap().clear();
        work();
        let requests = self.requests.lock().unwrap();
        let mut rest = requests.as_slice();
        let mut types = String::new();
        while let Some(&kind) = rest.first() {
            let end = 1 + u32::from_be_bytes(rest[1..5].try_into().unwrap()) as usize;
            let mut names = rest[5..end].split(|byte| *byte == 0);
            let statement = match kind {
                b'P' => names.next(),
                b'B' => names.nth(1),
                _ => None,
            };
            types.push(char::from(kind));
            if statement.is_some_and(|name| !name.is_empty()) {
                types.push('\'');
            }
            rest = &rest[end..];
        }
        // psycopg sends a Flush after its Sync only if the response has not arrived yet.
        types.trim_start_matches('H').replace("SH", "S")
    }
}

/// Returns a new port. Each connection to it gets a connection to the server, and a thread that runs `serve` with both.
pub(super) fn listen_for(
    server_port: u16,
    serve: impl Fn(&TcpStream, &TcpStream) + Clone + Send + 'static,
) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let serve = serve.clone();
            thread::spawn(move || -> io::Result<()> {
                let server = TcpStream::connect(("127.0.0.1", server_port))?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                serve(&client, &server);
                Ok(())
            });
        }
    });
    port
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, admit: impl Fn(&[u8]) -> bool) {
    let mut buffer = [0; 16 * 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if !admit(&buffer[..count]) || to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    // This also ends the thread of the other direction.
    let _ = to.shutdown(Shutdown::Both);
}
