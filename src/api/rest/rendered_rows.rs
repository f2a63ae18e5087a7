//! Cache of long JSON lists: only changed rows are written again.
//!
//! Between two requests of a monitor most of 1,000 connections stay the same. Writing all of them takes so
//! long that the scheduler of a busy host interrupts the process, which delays the answer.

use std::cell::RefCell;
use std::iter;
use std::marker::PhantomData;
use std::rc::Rc;

use serde_json::Value;

use super::schema::Schema;
use crate::admin::RowSource;
use crate::api::json::Json;

/// Cached lists.
#[derive(Default)]
pub struct ListCache {
    pub(super) pools: CachedList,
    pub(super) parameters: CachedList,
    pub(super) viewer_parameters: CachedList,
}

impl ListCache {
    /// Discards the parameters after a change of the configuration.
    pub fn discard_parameters(&self) {
        self.parameters.0.take();
        self.viewer_parameters.0.take();
    }
}

/// Cached list.
#[derive(Default)]
pub(super) struct CachedList(RefCell<CachedRows>);

#[derive(Default)]
struct CachedRows {
    /// JSON of the rows, each followed by a comma.
    text: Rc<String>,
    /// Source of each row, and its end in `text`.
    rows: Vec<(RowSource, usize)>,
    /// Previous list; its memory is reused for the next one.
    previous: (Rc<String>, Vec<(RowSource, usize)>),
}

/// JSON list of `T`.
pub(super) struct Rows<T>(Rc<String>, PhantomData<T>);

impl CachedList {
    /// Returns the current list in the order of its slots. `read` creates a row, or `None` if it no longer
    /// exists.
    pub(super) fn render<T: Json>(
        &self,
        sources: impl IntoIterator<Item = RowSource>,
        read: impl Fn(&RowSource) -> Option<T>,
    ) -> Rows<T> {
        let last = self.0.take();
        let (text, mut rows) = last.previous;
        let mut text = Rc::try_unwrap(text).unwrap_or_default();
        text.clear();
        rows.clear();
        let begins = iter::once(0).chain(last.rows.iter().map(|(_, end)| *end));
        let mut cached = begins.zip(&last.rows).peekable();
        // Adjacent unchanged rows are copied at once.
        let mut unchanged = 0..0;
        for source in sources {
            while cached.next_if(|(_, (other, _))| other.place() < source.place()).is_some() {}
            if let Some((begin, (_, end))) = cached.next_if(|(_, (other, _))| *other == source) {
                if unchanged.end != begin {
                    text.push_str(last.text.get(unchanged).unwrap_or_default());
                    unchanged = begin..begin;
                }
                unchanged.end = *end;
            } else {
                text.push_str(last.text.get(std::mem::take(&mut unchanged)).unwrap_or_default());
                let Some(row) = read(&source) else { continue };
                row.put(&mut text);
                text.push(',');
            }
            rows.push((source, text.len() + unchanged.len()));
        }
        text.push_str(last.text.get(unchanged).unwrap_or_default());
        let text = Rc::new(text);
        self.0.replace(CachedRows { text: Rc::clone(&text), rows, previous: (last.text, last.rows) });
        Rows(text, PhantomData)
    }

    /// Returns a list that is written only once.
    pub(super) fn render_once<T: Json, I: IntoIterator<Item = T>>(
        &self,
        rows: impl FnOnce() -> I,
    ) -> Rows<T> {
        let mut cached = self.0.borrow_mut();
        if cached.text.is_empty() {
            let text = Rc::make_mut(&mut cached.text);
            for row in rows() {
                row.put(text);
                text.push(',');
            }
        }
        Rows(Rc::clone(&cached.text), PhantomData)
    }
}

impl<T> Json for Rows<T> {
    fn put(&self, out: &mut String) {
        // Reserves space for the end of the surrounding object: reallocation would cost as much as writing
        // the list.
        out.reserve(self.0.len() + 64);
        out.push('[');
        out.push_str(self.0.strip_suffix(',').unwrap_or_default());
        out.push(']');
    }
}

impl<T: Schema> Schema for Rows<T> {
    fn schema() -> Value {
        Vec::<T>::schema()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::admin;
    use crate::admin::tests::{config, context, segment};
    use crate::api::json;
    use crate::shm::{PoolRow, SessionRow, SessionStatus, WorkerRow};

    #[test]
    fn parameters_are_cached_until_reload() {
        let lists = ListCache::default();
        let write =
            |word: &str| json::text(&lists.parameters.render_once(|| [word.to_owned(), "b".to_owned()]));
        assert_eq!([write("old"), write("new")], [r#"["old","b"]"#; 2]);
        lists.discard_parameters();
        assert_eq!(write("new"), r#"["new","b"]"#);
    }

    #[test]
    fn cached_list_is_current_and_reads_only_changed_rows() {
        let (segment, config, list) = (segment(3), config(""), CachedList::default());
        let context = context(&segment, &config);
        let connection = |backend_pid| PoolRow { backend_pid, session_plus_1: 1, ..PoolRow::default() };
        // Only these rows are read, and the list equals one that is written from scratch.
        let expect = |count: usize, what: &str| {
            let reads = Cell::new(0);
            let read = |source: &RowSource| {
                reads.set(reads.get() + 1);
                let report = admin::pool(&context, source)?;
                Some(format!("{} {}", report.row.backend_pid, report.status.name()))
            };
            let write = |list: &CachedList| json::text(&list.render(admin::pool_sources(&context), read));
            let text = write(&list);
            assert_eq!(
                (reads.take(), text.as_str()),
                (count, write(&CachedList::default()).as_str()),
                "{what}"
            );
            text
        };
        assert_eq!(expect(0, "nothing"), "[]");
        for worker in 0..2 {
            segment.set_worker(worker, &WorkerRow { pid: 10, ..WorkerRow::default() });
            (0..2).for_each(|pool| segment.set_pool(worker, pool, 1, &connection(7)));
        }
        expect(4, "new rows");
        expect(0, "the same");
        segment.set_pool(0, 1, 1, &connection(8));
        expect(1, "one in the middle");
        segment.set_session(1, 0, &SessionRow { status: SessionStatus::Idle, ..SessionRow::default() });
        expect(2, "status of the client of two connections");
        segment.set_pool(0, 0, 0, &connection(9));
        expect(1, "one more before all others");
        segment.set_pool(0, 1, 1, &PoolRow::default());
        expect(0, "one less");
        segment.set_pool(1, 1, 1, &PoolRow::default());
        expect(0, "the last one has gone");
        segment.set_worker(1, &WorkerRow { pid: 11, ..WorkerRow::default() });
        let text = expect(1, "of another process");
        assert_eq!(text, r#"["9 Wait for connection","7 Wait for connection","7 Idle"]"#);
    }
}
