//! The last answers of DNS for the host names, shared by all processes. `base/sys/host_addresses.rs` has the rules.

use std::net::{IpAddr, Ipv6Addr};

use super::encoding::row;
use super::region::{Entries, Row, Table, region};
use super::{seqlock, stable_hash};
use base::sys::host_addresses::AnswerStore;

/// Twice the maximum number of nodes. A further name displaces another one.
const NAMES: usize = 256;

/// Addresses that are kept for a name. Connections try them in order, so the later ones are rarely used.
const ADDRESSES: usize = 16;

row! {
    /// The last answer for a name.
    struct AnswerRow {
        /// Hash of the name.
        pub name: u64,
        pub count: u64,
        /// The halves of each address, as one of IPv6.
        pub high: [u64; ADDRESSES],
        pub low: [u64; ADDRESSES],
    }
}

region! {
    /// The rows are filled from the start. Written by any process.
    pub struct HostNames(_) {
        answers: Table<Row<AnswerRow>> = [NAMES],
    }
}

impl HostNames {
    /// Returns the row of a name, or else the one that it gets.
    fn place_of(&self, name: u64) -> usize {
        let place = self.answers.iter().position(|row| !row.is_written() || row.get().name == name);
        place.unwrap_or(name as usize % NAMES)
    }
}

impl AnswerStore for HostNames {
    fn store(&self, name: &str, addresses: &[IpAddr]) {
        let mut answer = AnswerRow { name: stable_hash(&name), ..AnswerRow::default() };
        for ((high, low), address) in answer.high.iter_mut().zip(&mut answer.low).zip(addresses) {
            let bits = match address {
                IpAddr::V4(v4) => v4.to_ipv6_mapped().to_bits(),
                IpAddr::V6(v6) => v6.to_bits(),
            };
            *high = (bits >> u64::BITS) as u64;
            *low = bits as u64;
            answer.count += 1;
        }
        self.answers.with(self.place_of(answer.name), |row| {
            if row.get() != answer {
                seqlock::try_write(row.cell(), &answer);
            }
        });
    }

    fn find(&self, name: &str) -> Option<Vec<IpAddr>> {
        let name = stable_hash(&name);
        let answer = self.answers.get(self.place_of(name))?.get();
        if answer.name != name {
            return None;
        }
        let halves = answer.high.into_iter().zip(answer.low).take(answer.count as usize);
        let bits = halves.map(|(high, low)| u128::from(high) << u64::BITS | u128::from(low));
        Some(bits.map(|bits| Ipv6Addr::from_bits(bits).to_canonical()).collect())
    }
}

#[test]
fn each_name_has_its_last_answer() {
    let names = super::Segment::create(super::Sizes::default()).unwrap().host_names;
    let addresses: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
    names.store("one", &addresses);
    names.store("two", &addresses);
    names.store("one", &[]);
    assert_eq!(
        ["one", "two", "three"].map(|it| names.find(it)),
        [Some(vec![]), Some(addresses.to_vec()), None]
    );
    (0..NAMES).for_each(|number| names.store(&number.to_string(), &[]));
    names.store("three", &addresses);
    assert_eq!(names.find("three"), Some(addresses.to_vec()));
}
