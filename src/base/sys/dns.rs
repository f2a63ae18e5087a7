//! Queries of the system's resolver for what getaddrinfo does not report: SRV records (RFC 2782), and how long the
//! address of a host is valid.

use std::ffi::{CString, c_char, c_int, c_uchar};
use std::io;
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::RData;

const INTERNET: u16 = 1;
const ADDRESS: u16 = 1;
const SRV: u16 = 33;

/// Longest answer in bytes, enough for far more hosts than any domain has.
const MAX_ANSWER: usize = 16 * 1024;

/// A host that offers the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SrvRecord {
    /// Hosts with the lowest value are tried first.
    pub priority: u16,
    /// How often a host is tried first, relative to others with the same priority.
    pub weight: u16,
    pub port: u16,
    pub host: String,
}

#[link(name = "resolv")]
unsafe extern "C" {
    /// Sends a query, and tries the domains of the search list as `getaddrinfo` does.
    #[cfg_attr(target_os = "macos", link_name = "res_9_search")]
    fn res_search(
        name: *const c_char,
        class: c_int,
        kind: c_int,
        answer: *mut c_uchar,
        length: c_int,
    ) -> c_int;
}

/// Returns how long the addresses of a host are valid; `None` if DNS has no IPv4 address for it.
///
/// Blocks on name servers: never call it in an event loop.
pub fn lookup_ttl(host: &str) -> Option<Duration> {
    let name = CString::new(host).ok()?;
    let mut answer = vec![0; MAX_ANSWER];
    // SAFETY: as in `lookup_srv`.
    let length = unsafe {
        res_search(name.as_ptr(), INTERNET.into(), ADDRESS.into(), answer.as_mut_ptr(), MAX_ANSWER as c_int)
    };
    answer.truncate(usize::try_from(length).ok()?);
    shortest_lifetime(&answer).map(|seconds| Duration::from_secs(seconds.into()))
}

/// Looks up the hosts of a service such as `_ldap._tcp.example.com`. The result is not ordered. The search list of
/// the resolver applies, unless the name ends with a dot.
///
/// Blocks on name servers: never call it in an event loop.
///
/// # Errors
/// The name servers do not answer, or have no records.
pub fn lookup_srv(name: &str) -> io::Result<Vec<SrvRecord>> {
    let name = CString::new(name)?;
    let mut answer = vec![0; MAX_ANSWER];
    // SAFETY: the name ends with NUL, and the buffer has the given length; both live until the call returns.
    // The resolver keeps its state per thread.
    let length = unsafe {
        res_search(name.as_ptr(), INTERNET.into(), SRV.into(), answer.as_mut_ptr(), MAX_ANSWER as c_int)
    };
    let length = usize::try_from(length).map_err(|_| io::Error::other("DNS has no SRV records for it"))?;
    answer.truncate(length);
    read(&answer).ok_or_else(|| io::Error::other("could not parse the DNS response"))
}

/// Returns the hosts in the order in which to try them. `draw` returns random numbers between 0 and 1.
pub fn order_records(mut records: Vec<SrvRecord>, draw: &mut dyn FnMut() -> f64) -> Vec<SrvRecord> {
    // With exponentially distributed times, each host comes first in proportion to its weight, as RFC 2782
    // wants.
    records.sort_by_cached_key(|offer| {
        let moment = -draw().max(f64::MIN_POSITIVE).ln() / f64::from(offer.weight).max(0.001);
        // Floating-point numbers that are not negative sort like their bits.
        (offer.priority, moment.abs().to_bits())
    });
    records
}

/// Parses the SRV records of an answer.
fn read(answer: &[u8]) -> Option<Vec<SrvRecord>> {
    let mut records = Vec::new();
    for record in Message::from_vec(answer).ok()?.answers {
        // The root as a host means that the service does not exist.
        if let RData::SRV(srv) = record.data
            && !srv.target.is_root()
        {
            let host = srv.target.iter().map(host_part).collect::<Option<Vec<_>>>()?.join(".");
            records.push(SrvRecord { priority: srv.priority, weight: srv.weight, port: srv.port, host });
        }
    }
    Some(records)
}

/// Returns the seconds for which all records of an answer are valid.
fn shortest_lifetime(answer: &[u8]) -> Option<u32> {
    Message::from_vec(answer).ok()?.answers.iter().map(|record| record.ttl).min()
}

/// Accepts only characters of host names, because the label becomes part of an address.
fn host_part(label: &[u8]) -> Option<&str> {
    let is_fine = label.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte));
    if is_fine { std::str::from_utf8(label).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two hosts of `_ldap._tcp.test`; their domain is a pointer into the question.
    const ANSWER: &[u8] = b"\x12\x34\x81\x80\0\x01\0\x03\0\0\0\0\
        \x05_ldap\x04_tcp\x04test\0\0\x21\0\x01\
        \xC0\x0C\0\x21\0\x01\0\0\0\x3C\0\x0A\0\x0A\0\x05\x01\x85\x01a\xC0\x17\
        \xC0\x0C\0\x05\0\x01\0\0\0\x3C\0\x02\xC0\x0C\
        \xC0\x0C\0\x21\0\x01\0\0\0\x3C\0\x0A\0\x01\0\0\x02\x7C\x01b\xC0\x17";

    fn offer(priority: u16, weight: u16, port: u16, host: &str) -> SrvRecord {
        SrvRecord { priority, weight, port, host: host.to_owned() }
    }

    #[test]
    fn srv_records_are_parsed() {
        assert_eq!(read(ANSWER).unwrap(), [offer(10, 5, 389, "a.test"), offer(1, 0, 636, "b.test")]);
    }

    #[test]
    fn shortest_lifetime_of_a_record_counts() {
        assert_eq!(shortest_lifetime(ANSWER), Some(60));
        let mut changed = ANSWER.to_vec();
        // Last byte of the lifetime of the last record.
        changed[ANSWER.len() - 13] = 5;
        assert_eq!(shortest_lifetime(&changed), Some(5));
    }

    #[test]
    fn damaged_answers_do_not_panic() {
        for length in 0..ANSWER.len() {
            assert_eq!(read(&ANSWER[..length]), None, "{length}");
        }
        for at in 0..ANSWER.len() {
            for byte in [0, 1, 0x3F, 0xC0, 0xFF] {
                let mut answer = ANSWER.to_vec();
                answer[at] = byte;
                let _ = read(&answer);
            }
        }
    }

    #[test]
    fn hosts_are_ordered_by_priority_and_weight() {
        let offers = vec![offer(2, 0, 1, "last"), offer(1, 10, 1, "light"), offer(1, 90, 1, "heavy")];
        let mut random = 1_u64;
        let mut draw = || {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            crate::sys::random::fraction(random)
        };
        let mut heavy = 0;
        for _ in 0..1000 {
            let order = order_records(offers.clone(), &mut draw);
            assert_eq!(order[2].host, "last");
            heavy += u32::from(order[0].host == "heavy");
        }
        assert!((850..950).contains(&heavy), "{heavy}");
    }
}
