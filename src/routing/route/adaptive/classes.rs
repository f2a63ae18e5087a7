//! Bounded table of statement classes.
//!
//! Frequent classes have their own slot; rare ones share a slot with others of similar text length.

use std::sync::atomic::Ordering;

use super::StatementClass;
use super::decaying_mean::Mean;
use super::layout::{ClassSlot, Model, SLOTS};

/// Number of slots that a class can use.
const WAYS: usize = 4;
/// A class with a weight below this many samples may be replaced by another.
const RARE: f32 = 0.9;

impl<'a> Model<'a> {
    /// Returns the class's own slot, if it has one.
    #[inline]
    pub(super) fn own_slot(&self, class: StatementClass) -> Option<ClassSlot<'a>> {
        (class.key != 0).then_some(())?;
        ways(class.key)
            .filter_map(|slot| self.slot(slot))
            .find(|slot| slot.key.load(Ordering::Relaxed) == class.key)
    }

    /// Returns the slot shared by rare classes of this text length.
    pub(super) fn group_slot(&self, class: StatementClass) -> Option<ClassSlot<'a>> {
        self.slot(SLOTS + usize::from(class.size.min(StatementClass::SIZES - 1)))
    }

    /// Returns the class's own slot, and takes one from a class not seen for long if necessary.
    pub(super) fn claim_slot(
        &self,
        class: StatementClass,
        now: u64,
        time_constant: f32,
    ) -> Option<ClassSlot<'a>> {
        if class.key == 0 {
            return None;
        }
        if let Some(slot) = self.own_slot(class) {
            return Some(slot);
        }
        let weight = |slot: &ClassSlot<'a>| match slot.key.load(Ordering::Relaxed) {
            0 => -1.0,
            _ => Mean::load(slot.overall).weight_at(now, time_constant),
        };
        let (weight, slot) = ways(class.key)
            .filter_map(|slot| self.slot(slot))
            .map(|slot| (weight(&slot), slot))
            .min_by(|(a, _), (b, _)| a.total_cmp(b))?;
        let old = slot.key.load(Ordering::Relaxed);
        let is_free = weight < RARE;
        let taken = is_free
            && slot.key.compare_exchange(old, class.key, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if !taken {
            return None;
        }
        // A worker that reads before this is done uses the figures of the replaced class, once.
        [slot.overall, slot.outliers]
            .into_iter()
            .chain(slot.on)
            .for_each(|word| word.store(0, Ordering::Relaxed));
        Some(slot)
    }
}

fn ways(key: u64) -> impl Iterator<Item = usize> {
    let first = (key >> 32) as usize % SLOTS;
    (0..WAYS).map(move |way| (first + way) % SLOTS)
}
