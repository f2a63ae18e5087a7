//! Counts the entries that are looked at in the lists which a client can make long, such as its unanswered messages. Tests use
//! the count to prove that work grows linearly, which a timer cannot do on a busy machine. The program itself counts nothing.

#[cfg(test)]
thread_local! {
    static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Counts one entry.
#[inline(always)]
pub(crate) fn count() {
    #[cfg(test)]
    VISITS.set(VISITS.get() + 1);
}

/// Counts each entry that is taken from an iterator.
#[inline(always)]
pub(crate) fn counted<T>(entries: impl DoubleEndedIterator<Item = T>) -> impl DoubleEndedIterator<Item = T> {
    entries.inspect(|_| count())
}

/// Returns the number of entries that `work` looks at.
#[cfg(test)]
pub(crate) fn during(work: impl FnOnce()) -> usize {
    let before = VISITS.get();
    work();
    VISITS.get() - before
}
