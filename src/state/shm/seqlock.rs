//! Seqlock cells: one writer, any number of readers, and a dead writer blocks no reader for long.
//!
//! A cell is a version word followed by the words of the value. The version is odd during a write, and stays
//! odd if the writer dies in it. A reader gives up after a limited time; the next write, or the
//! process that reaped the writer, repairs the cell. Each word is atomic.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::time::Duration;
use std::{hint, thread};

use super::encoding::{ShmEncode, Source};

/// Words of the largest row.
const MAX_WORDS: usize = 192;

/// Words of the largest compact row, each of which has a bit.
const COMPACT_WORDS: usize = u128::BITS as usize;

/// Words of most rows. `read` copies into a buffer of this size or of one of those above, to avoid clearing more
/// than needed.
const FEW_WORDS: usize = 32;

/// Attempts of a reader. A write takes well under a microsecond unless the writer is preempted. Yielding does not
/// help if the writer waits for another processor, so the reader sleeps at last.
const SPINS: u32 = 64;
const YIELDS: u32 = 64;
const SLEEPS: u32 = 2500;
const SLEEP_TIME: Duration = Duration::from_micros(200);

thread_local! {
    /// Versions that this thread has waited for in vain, by the address of their cell. It waits for each only once.
    static ABANDONED: RefCell<BTreeMap<usize, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Size of a cell of `T` in words.
pub(super) const fn size<T: ShmEncode>() -> usize {
    assert!(T::WORDS <= MAX_WORDS);
    1 + T::WORDS
}

/// Writes a value. Only for the cell's single writer.
pub(super) fn write<T: ShmEncode>(cell: &[AtomicU64], value: &T) {
    write_with(cell, |words| {
        let mut slots = words.iter();
        value.put(&mut |word| {
            if let Some(slot) = slots.next() {
                slot.store(word, Ordering::Relaxed);
            }
        });
    });
}

/// Size of a compact cell of `T` in words, if no word is zero.
pub(super) const fn compact_size<T: ShmEncode>() -> usize {
    assert!(T::WORDS <= COMPACT_WORDS);
    3 + T::WORDS
}

/// Writes a value without its zero words, so that short texts need few. A bitmap tells which words are present.
/// The cell has two parts; most values do not touch the second one.
pub(super) fn write_compact<T: ShmEncode>([cell, rest]: [&[AtomicU64]; 2], value: &T) {
    write_with(cell, |words| {
        let Some(([low, high], words)) = words.split_first_chunk() else { return };
        let mut slots = words.iter().chain(rest);
        let mut bits = 0;
        let mut bit = 1_u128;
        value.put(&mut |word| {
            if word != 0
                && let Some(slot) = slots.next()
            {
                slot.store(word, Ordering::Relaxed);
                bits |= bit;
            }
            bit = bit.rotate_left(1);
        });
        low.store(bits as u64, Ordering::Relaxed);
        high.store((bits >> u64::BITS) as u64, Ordering::Relaxed);
    });
}

/// Writes a row that consists of a text, cut to the size of the cell. This happens for each statement, so the words after
/// the text keep their old content.
pub(super) fn write_text(cell: &[AtomicU64], text: &[u8]) {
    write_with(cell, |words| {
        let Some((length, words)) = words.split_first() else { return };
        let text = text.get(..words.len() * 8).unwrap_or(text);
        length.store(text.len() as u64, Ordering::Relaxed);
        let (full, rest) = text.as_chunks::<8>();
        for (word, bytes) in words.iter().zip(full) {
            word.store(u64::from_le_bytes(*bytes), Ordering::Relaxed);
        }
        if let Some(word) = words.get(full.len()) {
            let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
            word.store(last, Ordering::Relaxed);
        }
    });
}

fn write_with(cell: &[AtomicU64], store: impl FnOnce(&[AtomicU64])) {
    let Some((version, words)) = cell.split_first() else { return };
    // An odd version was left by a writer that died; this write repairs the cell.
    let odd = version.load(Ordering::Relaxed) | 1;
    version.store(odd, Ordering::Relaxed);
    fence(Ordering::Release);
    store(words);
    version.store(odd.wrapping_add(1), Ordering::Release);
}

/// Writes a value into a cell with several writers; does nothing if another one is writing. If a writer dies
/// in it, the cell stays unusable.
pub(super) fn try_write<T: ShmEncode>(cell: &[AtomicU64], value: &T) {
    let Some(version) = cell.first() else { return };
    let even = version.load(Ordering::Relaxed) & !1;
    if version.compare_exchange(even, even | 1, Ordering::Acquire, Ordering::Relaxed).is_ok() {
        write(cell, value);
    }
}

/// Returns a consistent copy; `None` if the writer died during a write.
pub(super) fn read<T: ShmEncode>(cell: &[AtomicU64]) -> Option<T> {
    match T::WORDS {
        ..=2 => read_over::<T, 2>(cell, copy_all),
        3..=FEW_WORDS => read_over::<T, FEW_WORDS>(cell, copy_all),
        words if words <= COMPACT_WORDS => read_over::<T, COMPACT_WORDS>(cell, copy_all),
        _ => read_over::<T, MAX_WORDS>(cell, copy_all),
    }
}

/// As `read`, for a cell of `write_compact`.
pub(super) fn read_compact<T: ShmEncode>([cell, rest]: [&[AtomicU64]; 2]) -> Option<T> {
    read_over::<T, COMPACT_WORDS>(cell, |words, copy| {
        let Some(([low, high], words)) = words.split_first_chunk() else { return };
        let mut slots = words.iter().chain(rest);
        copy.fill(0);
        // Reports read each session, and most words are zero. So this visits only the bits that are set.
        for (half, copy) in [low, high].into_iter().zip(copy.chunks_mut(u64::BITS as usize)) {
            let mut bits = half.load(Ordering::Relaxed);
            while let Some(to) = copy.get_mut(bits.trailing_zeros() as usize)
                && let Some(from) = slots.next()
            {
                *to = from.load(Ordering::Relaxed);
                bits &= bits - 1;
            }
        }
    })
}

fn read_over<T: ShmEncode, const ROOM: usize>(
    cell: &[AtomicU64],
    copy_words: impl Fn(&[AtomicU64], &mut [u64]),
) -> Option<T> {
    let mut copy = [0; ROOM];
    let copy = copy.get_mut(..T::WORDS)?;
    copy_consistently(cell, copy, copy_words).then(|| T::take(&mut Source::new(copy)))
}

/// Returns a text that `write_text` has written; `None` if the writer died during the write.
pub(super) fn read_text(cell: &[AtomicU64]) -> Option<Vec<u8>> {
    let mut copy = vec![0; cell.len().checked_sub(1)?];
    let (length, words) = copy_consistently(cell, &mut copy, copy_all).then(|| copy.split_first())??;
    Some(words.iter().flat_map(|word| word.to_le_bytes()).take(usize::try_from(*length).ok()?).collect())
}

fn copy_all(words: &[AtomicU64], copy: &mut [u64]) {
    copy.iter_mut().zip(words).for_each(|(to, from)| *to = from.load(Ordering::Relaxed));
}

/// Copies the words after the version with `copy_words` until no write has interfered. Returns false if that is not
/// possible.
fn copy_consistently(
    cell: &[AtomicU64],
    copy: &mut [u64],
    copy_words: impl Fn(&[AtomicU64], &mut [u64]),
) -> bool {
    let Some((version, words)) = cell.split_first() else { return false };
    for attempt in 0.. {
        let before = version.load(Ordering::Acquire);
        if before % 2 == 0 {
            copy_words(words, copy);
            fence(Ordering::Acquire);
            if version.load(Ordering::Relaxed) == before {
                return true;
            }
        }
        if !wait_for_writer(cell.as_ptr().addr(), before, attempt) {
            break;
        }
    }
    false
}

/// Waits before the next attempt to read a cell; returns false if its writer counts as dead.
#[cold]
fn wait_for_writer(address: usize, version: u64, attempt: u32) -> bool {
    if attempt < SPINS {
        hint::spin_loop();
    } else if ABANDONED.with_borrow(|all| all.get(&address) == Some(&version)) {
        return false;
    } else if attempt < SPINS + YIELDS {
        thread::yield_now();
    } else if attempt < SPINS + YIELDS + SLEEPS {
        thread::sleep(SLEEP_TIME);
    } else {
        ABANDONED.with_borrow_mut(|all| all.insert(address, version));
        return false;
    }
    true
}

/// True if a write is in progress, or the writer died during it.
pub(super) fn is_torn(cell: &[AtomicU64]) -> bool {
    version(cell) % 2 == 1
}

/// Number that changes with each write; 0 if the cell was never written.
pub(super) fn version(cell: &[AtomicU64]) -> u64 {
    cell.first().map_or(0, |version| version.load(Ordering::Acquire))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shm::segment::Segment;
    use crate::shm::{SessionRow, Sizes};
    use base::sys::process::{fork, kill_with_parent, own_id, send_signal};
    use base::sys::signals::Number;
    use nix::sys::wait::waitpid;
    use nix::unistd::Pid;

    type Row = SessionRow;

    fn cell() -> Vec<AtomicU64> {
        (0..size::<Row>()).map(|_| AtomicU64::new(0)).collect()
    }

    fn row(n: u64) -> Row {
        let text = n.to_string();
        Row { user: text.as_str().into(), database: text.as_str().into(), connected_at: n, ..Row::default() }
    }

    #[test]
    fn reader_waits_for_a_preempted_writer() {
        let cell = cell();
        write(&cell, &row(1));
        thread::scope(|scope| {
            let mut reader = None;
            write_with(&cell, |_| {
                reader = Some(scope.spawn(|| read::<Row>(&cell)));
                thread::sleep(Duration::from_millis(20));
            });
            assert_eq!(reader.unwrap().join().unwrap(), Some(row(1)));
        });
    }

    #[test]
    fn zeroed_memory_reads_as_empty_row() {
        assert_eq!(read::<Row>(&cell()), Some(Row::default()));
    }

    #[test]
    fn compact_row_uses_the_second_part_only_for_long_texts() {
        let words = |count: usize| (0..count).map(|_| AtomicU64::new(0)).collect::<Vec<_>>();
        let head = words(25);
        let rest = words(compact_size::<Row>() - 25);
        assert_eq!(read_compact([&head, &rest]), Some(Row::default()));
        let long = "x".repeat(64);
        let texts = |text: &str| Row {
            user: text.into(),
            database: text.into(),
            application: text.into(),
            client_host: text.into(),
            ..row(7)
        };
        for (row, touches) in [(texts("192.168.100.100"), false), (texts(&long), true), (row(8), true)] {
            write_compact([&head, &rest], &row);
            assert_eq!(read_compact([&head, &rest]), Some(row));
            assert_eq!(rest.iter().any(|word| word.load(Ordering::Relaxed) != 0), touches);
        }
    }

    #[test]
    fn torn_cell_reads_as_none_until_next_write() {
        let cell = cell();
        write(&cell, &row(1));
        cell[0].fetch_add(1, Ordering::Relaxed);
        assert!(is_torn(&cell));
        assert_eq!(read::<Row>(&cell), None);
        write(&cell, &row(2));
        assert!(!is_torn(&cell));
        assert_eq!(read(&cell), Some(row(2)));
    }

    #[test]
    fn concurrent_try_write_is_ignored() {
        let cell = cell();
        try_write(&cell, &row(1));
        assert_eq!(read(&cell), Some(row(1)));
        cell[0].fetch_add(1, Ordering::Relaxed);
        try_write(&cell, &row(2));
        cell[0].fetch_sub(1, Ordering::Relaxed);
        assert_eq!(read(&cell), Some(row(1)), "another writer was active");
    }

    #[test]
    fn readers_never_see_partial_rows_of_other_processes() {
        let sizes =
            Sizes { workers: 1, sessions_per_worker: 1, pools_per_worker: 1, nodes: 1, ..Sizes::default() };
        let segment = Segment::create(sizes).unwrap();
        for round in 0..20 {
            let parent = own_id();
            let child = fork(|| {
                if !kill_with_parent(parent).unwrap_or(false) {
                    return 1;
                }
                for n in 0..u64::MAX {
                    segment.sessions.set(0, 0, &row(n));
                }
                0
            })
            .unwrap();
            let deadline = std::time::Instant::now() + Duration::from_millis(10 + round);
            while std::time::Instant::now() < deadline {
                let seen = segment.sessions.get(0, 0);
                assert_eq!(seen.user.as_str(), seen.database.as_str());
                if !seen.user.is_empty() {
                    assert_eq!(seen.user.as_str(), seen.connected_at.to_string());
                }
            }
            // Killed at any instruction: the other processes must go on.
            send_signal(child, Number::SIGKILL).unwrap();
            waitpid(Pid::from_raw(child), None).unwrap();
            let after = segment.sessions.get(0, 0);
            assert_eq!(after.user.as_str(), after.database.as_str());
            segment.clear_worker(0);
            assert_eq!(segment.sessions.get(0, 0), Row::default());
            segment.sessions.set(0, 0, &row(round));
            assert_eq!(segment.sessions.get(0, 0), row(round));
        }
    }
}
