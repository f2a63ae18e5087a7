//! A DNS server for tests in their own network namespace.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex};

use super::namespace::capture_dns_queries;

const ADDRESS: u16 = 1;
const SERVICE: u16 = 33;

/// Records by name and type, as data.
type Records = BTreeMap<(String, u16), Vec<Vec<u8>>>;

/// How the server fails.
#[derive(Clone, Copy)]
pub(crate) enum Outage {
    /// It answers with SERVFAIL.
    Failure,
    Silence,
}

/// Answers all DNS queries of the test. The records may be cached for no time.
pub(crate) struct NameServer {
    records: Arc<Mutex<Records>>,
    outage: Arc<Mutex<Option<Outage>>>,
    resolver_settings: tempfile::TempDir,
}

impl NameServer {
    pub(crate) fn start() -> NameServer {
        let (settings, socket) = capture_dns_queries();
        let records = Arc::<Mutex<Records>>::default();
        let outage = Arc::<Mutex<Option<Outage>>>::default();
        std::thread::spawn({
            let outage = Arc::clone(&outage);
            let records = Arc::clone(&records);
            move || serve(&socket, &records, &outage)
        });
        NameServer { records, outage, resolver_settings: settings }
    }

    /// Sets the addresses of a host.
    pub(crate) fn set_addresses(&self, name: &str, addresses: &[&str]) {
        let address = |text: &&str| text.parse::<Ipv4Addr>().unwrap().octets().to_vec();
        self.set(name, ADDRESS, addresses.iter().map(address).collect());
    }

    /// Makes this domain the search list of the resolver.
    pub(crate) fn set_search_domain(&self, domain: &str) {
        let file = self.resolver_settings.path().join("resolv.conf");
        std::fs::write(file, format!("nameserver 127.0.0.1\nsearch {domain}\n")).unwrap();
    }

    /// Begins or ends an outage.
    pub(crate) fn set_outage(&self, outage: Option<Outage>) {
        *self.outage.lock().unwrap() = outage;
    }

    /// Removes all records of a name.
    pub(crate) fn remove(&self, name: &str) {
        self.records.lock().unwrap().retain(|(known, _), _| known != name);
    }

    /// Sets the ports of a service on a host.
    pub(crate) fn set_service(&self, name: &str, host: &str, ports: &[u16]) {
        let record = |port: &u16| {
            let labels = host.split('.').flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat());
            [0, 0, 0, 0].into_iter().chain(port.to_be_bytes()).chain(labels).chain([0]).collect()
        };
        self.set(name, SERVICE, ports.iter().map(record).collect());
    }

    fn set(&self, name: &str, kind: u16, data: Vec<Vec<u8>>) {
        self.records.lock().unwrap().insert((name.to_owned(), kind), data);
    }
}

fn serve(socket: &UdpSocket, records: &Mutex<Records>, outage: &Mutex<Option<Outage>>) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        let answer = match *outage.lock().unwrap() {
            None => answer(&query[..length], &records.lock().unwrap()),
            // The question with the flags of an answer, and the code 2.
            Some(Outage::Failure) => Some([&query[..2], &[0x81, 0x82], &query[4..length]].concat()),
            Some(Outage::Silence) => None,
        };
        if let Some(answer) = answer {
            let _ = socket.send_to(&answer, client);
        }
    }
}

fn answer(query: &[u8], records: &Records) -> Option<Vec<u8>> {
    let (mut labels, mut at) = (Vec::new(), 12);
    while *query.get(at)? != 0 {
        let end = at + 1 + usize::from(query[at]);
        labels.push(std::str::from_utf8(query.get(at + 1..end)?).ok()?);
        at = end;
    }
    let (name, question) = (labels.join("."), query.get(12..at + 5)?);
    let kind = u16::from_be_bytes([query[at + 1], query[at + 2]]);
    let found = records.get(&(name.clone(), kind)).cloned().unwrap_or_default();
    let is_known = records.keys().any(|(known, _)| *known == name);
    // Flags: an answer with recursion; or the name does not exist.
    let flags = [0x81, if is_known { 0x80 } else { 0x83 }];
    let mut answer = [&query[..2], &flags, &[0, 1, 0, found.len() as u8, 0, 0, 0, 0], question].concat();
    for data in found {
        // The name of the question, class IN, lifetime 0.
        answer.extend([0xC0, 12, 0, kind as u8, 0, 1, 0, 0, 0, 0, 0, data.len() as u8]);
        answer.extend(data);
    }
    Some(answer)
}
