//! Saves what load balancing has learned outside the model: whether reads are placed, and which reads are long.
//!
//! | Line | Fact | As release 1.5.0 has stored it |
//! |---|---|---|
//! | `placement active` | reads are being placed | `class 706c6163656d6e74 all 0 0` |
//! | `long_read <fingerprint> <milliseconds> repeatable` | a long read that can be repeated on another node | `class <fingerprint> all <milliseconds> 0` |
//! | `long_read <fingerprint> <milliseconds> unrepeatable` | any other long read | `class <fingerprint> 0 <milliseconds> 0` |

use std::time::Duration;

use state::shm::{LongRead, PlacementState, Segment};

const PLACEMENT_LINE: &str = "placement active";
const PLACEMENT_LINE_OF_1_5: &str = "class 706c6163656d6e74 all 0 0";

/// Returns the lines to append to the text of `Model::export`.
pub fn export_other_facts(segment: &Segment) -> String {
    let placement =
        (segment.placement.state() == PlacementState::Active).then(|| format!("{PLACEMENT_LINE}\n"));
    let long_reads = segment.long_reads.all().map(|(fingerprint, read)| {
        let kind = if read.is_repeatable { "repeatable" } else { "unrepeatable" };
        format!("long_read {fingerprint:016x} {} {kind}\n", read.duration.as_millis())
    });
    placement.into_iter().chain(long_reads).collect()
}

/// Restores the facts of a saved state. Without them, a restart would scatter the reads until the misses had been measured again,
/// and the first execution of each report could run on the primary.
pub fn import_other_facts(segment: &Segment, text: &str) {
    for line in text.lines() {
        if line == PLACEMENT_LINE || line == PLACEMENT_LINE_OF_1_5 {
            segment.placement.set_state(PlacementState::Active);
        } else if let Some((fingerprint, read)) = parse_long_read(line) {
            segment.long_reads.note(fingerprint, read);
        }
    }
}

fn parse_long_read(line: &str) -> Option<(u64, LongRead)> {
    let (fingerprint, millis, is_repeatable) = match line.split(' ').collect::<Vec<_>>()[..] {
        ["long_read", fingerprint, millis, kind] => (fingerprint, millis, kind == "repeatable"),
        // In a file of release 1.5.0, the same form without a duration names a server (`servers.rs`).
        ["class", fingerprint, kind, millis, "0"] if millis != "0" => (fingerprint, millis, kind == "all"),
        _ => return None,
    };
    let duration = Duration::from_millis(millis.parse().ok()?);
    Some((u64::from_str_radix(fingerprint, 16).ok()?, LongRead { duration, is_repeatable }))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::route::adaptive::{AdaptiveSettings, Model};
    use state::shm::Sizes;

    #[test]
    fn placement_and_long_reads_are_restored() {
        let [before, after] =
            [(); 2].map(|()| Segment::create(Sizes { nodes: 2, ..Sizes::default() }).unwrap());
        let reads = [(0xfedc_ba98_7654_3210, 3000, true), (0x0123_4567_89ab_cdef, 250, false)].map(
            |(key, millis, is_repeatable)| {
                (key, LongRead { duration: Duration::from_millis(millis), is_repeatable })
            },
        );
        reads.iter().for_each(|(key, read)| before.long_reads.note(*key, *read));
        before.placement.set_state(PlacementState::Active);

        let text = export_other_facts(&before);
        import_other_facts(&after, &text);
        assert_eq!(after.placement.state(), PlacementState::Active);
        reads.iter().for_each(|(key, read)| assert_eq!(after.long_reads.get(*key), Some(*read)));

        let words: Vec<_> = (0..Model::words_needed(1, 2)).map(|_| AtomicU64::new(0)).collect();
        let (model, settings) = (Model::new(&words, 1, 2).unwrap(), AdaptiveSettings::default());
        assert_eq!(model.import(&settings, &(model.export(&settings, 0) + &text), 0), Ok(()));
    }
}
