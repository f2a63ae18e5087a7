//! Cache of SCRAM keys, shared by all processes. `auth::scram` derives the keys and masks them.

use super::region::{Entries, Row, Table, Word, region};
use super::rows::KeyRow;
use super::seqlock;

/// Slots for some thousand users. Colliding keys are only derived more often.
const KEYS: usize = 4096;

region! {
    /// Derived SCRAM keys. Written by any process.
    pub struct ScramKeyCache(_) {
        /// `scram_iterations` of the server that answers about passwords; 0: unknown.
        server_iterations: &'static Word,
        keys: Table<Row<KeyRow>> = [KEYS],
    }
}

impl ScramKeyCache {
    /// Returns the iteration count that the server gives new passwords. PostgreSQL reports it from version 16 on.
    pub fn server_iterations(&self) -> Option<u32> {
        u32::try_from(self.server_iterations.get()).ok().filter(|count| *count > 0)
    }

    /// Records that count. It must come from a login of pgbalancer itself, because each role can set its own.
    pub fn set_server_iterations(&self, count: u32) {
        self.server_iterations.set(u64::from(count));
    }

    /// Stores a key under a name, replacing the key in that slot.
    pub fn store(&self, name: &[u8; 32], key: &[u8; 32]) {
        let row = KeyRow { name: words(name), key: words(key) };
        self.keys.with(row.name[0] as usize % KEYS, |slot| seqlock::try_write(slot.cell(), &row));
    }

    /// Returns the key stored under a name.
    pub fn find(&self, name: &[u8; 32]) -> Option<[u8; 32]> {
        let name = words(name);
        let row: KeyRow = seqlock::read(self.keys.get(name[0] as usize % KEYS)?.cell())?;
        let mut key = [0; 32];
        key.as_chunks_mut().0.iter_mut().zip(row.key).for_each(|(to, word)| *to = word.to_ne_bytes());
        (row.name == name).then_some(key)
    }
}

fn words(bytes: &[u8; 32]) -> [u64; 4] {
    let mut words = [0; 4];
    words.iter_mut().zip(bytes.as_chunks().0).for_each(|(to, chunk)| *to = u64::from_ne_bytes(*chunk));
    words
}

#[cfg(test)]
mod tests {
    use crate::shm::{Segment, Sizes};

    #[test]
    fn key_is_found_until_another_one_takes_its_slot() {
        let segment = Segment::create(Sizes::default()).unwrap();
        assert_eq!(segment.scram_keys.find(&[1; 32]), None);
        segment.scram_keys.store(&[1; 32], &[2; 32]);
        assert_eq!(segment.scram_keys.find(&[1; 32]), Some([2; 32]));
        let mut same_place = [1; 32];
        same_place[31] = 3;
        assert_eq!(segment.scram_keys.find(&same_place), None);
        segment.scram_keys.store(&same_place, &[4; 32]);
        assert_eq!(
            (segment.scram_keys.find(&[1; 32]), segment.scram_keys.find(&same_place)),
            (None, Some([4; 32]))
        );
    }
}
