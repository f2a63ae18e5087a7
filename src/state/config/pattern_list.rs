//! Pattern lists as in pgpool-II. POSIX extended regular expressions are matched against the whole text,
//! ignoring case.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use regex::{RegexSet, RegexSetBuilder};

use super::pattern::regex as pattern_regex;

/// Patterns compiled into one set, so that one pass over a text tries them all. A very long list needs several sets.
#[derive(Clone, Debug, Default)]
pub struct PatternList {
    // `None` for the common, empty list, so that nothing is scanned.
    sets: Option<Arc<[RegexSet]>>,
}

thread_local! {
    /// The lists that were compiled, by their items. Each reload, each endpoint, each `PGPOOL SET` and some reports read the patterns
    /// anew, and compiling takes about 0.1 ms for each. Unused lists are dropped when another one is compiled.
    static COMPILED: RefCell<BTreeMap<Vec<String>, Arc<[RegexSet]>>> = RefCell::default();
}

/// A pattern that cannot be compiled.
#[derive(Debug, thiserror::Error)]
#[error("\"{pattern}\" is not a valid regular expression: {reason}")]
pub struct PatternError {
    pattern: String,
    reason: String,
}

impl PatternList {
    /// Compiles the items of a list; empty items are skipped.
    ///
    /// # Errors
    /// An item is not a valid regular expression.
    pub fn new<S: AsRef<str>>(items: &[S]) -> Result<PatternList, PatternError> {
        let items = items.iter().map(|item| item.as_ref().trim()).filter(|item| !item.is_empty());
        let items: Vec<String> = items.map(str::to_owned).collect();
        if items.is_empty() {
            return Ok(PatternList::default());
        }
        COMPILED.with_borrow_mut(|compiled| {
            if let Some(sets) = compiled.get(&items) {
                return Ok(PatternList { sets: Some(Arc::clone(sets)) });
            }
            let sets = Arc::from(compile(&items)?);
            compiled.retain(|_, sets| Arc::strong_count(sets) > 1);
            compiled.insert(items, Arc::clone(&sets));
            Ok(PatternList { sets: Some(sets) })
        })
    }

    pub fn is_empty(&self) -> bool {
        self.sets.is_none()
    }

    /// True if a pattern matches the whole of `text`.
    pub fn matches(&self, text: &str) -> bool {
        self.sets.as_ref().is_some_and(|sets| sets.iter().any(|set| set.is_match(text)))
    }
}

/// Compiles the items into one set. If that fails, compiles each half, which either names the invalid item or fits the library's
/// limit for the size of a set.
fn compile(items: &[String]) -> Result<Vec<RegexSet>, PatternError> {
    let set = RegexSetBuilder::new(items.iter().map(|item| pattern_regex(item)))
        .case_insensitive(true)
        // As in POSIX, a dot matches a line end.
        .dot_matches_new_line(true)
        .build();
    match (set, items) {
        (Ok(set), _) => Ok(vec![set]),
        (Err(error), [pattern]) => {
            let text = error.to_string();
            let reason = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
            Err(PatternError { pattern: pattern.clone(), reason: reason.to_owned() })
        }
        (Err(_), _) => {
            let (first, second) = items.split_at(items.len() / 2);
            Ok([compile(first)?, compile(second)?].concat())
        }
    }
}

/// Checks a list for the parameter table.
pub(super) fn check<S: AsRef<str>>(items: &[S]) -> Result<(), String> {
    PatternList::new(items).map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_posix_does() {
        let table: &[(&str, &str, bool)] = &[
            ("nextval", "nextval", true),
            ("nextval", "NextVal", true),
            ("nextval", "my_nextval", false),
            ("nextval", "nextval2", false),
            (".*val", "setval", true),
            ("^get_.*$", "get_it", true),
            ("^get_.*", "forget_it", false),
            ("a.b", "a\nb", true),
            ("SELECT .* FROM t", "select 1,\n2 from t", true),
            ("[[:digit:]]+", "123", true),
            ("[^[:digit:]]+", "abc", true),
            (r"[\]+", r"\\", true),
            ("[]a]+", "]a", true),
            ("[[]x", "[x", true),
            ("[a&&b]+", "a&b", true),
            (r"a\.b", "a.b", true),
            (r"a\.b", "axb", false),
            ("(get|list)_.*", "list_all", true),
            ("a{2,3}", "aaa", true),
            ("a|b", "axx", true),
        ];
        for (pattern, text, expected) in table {
            let list = PatternList::new(&[pattern]).unwrap();
            assert_eq!(list.matches(text), *expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn list_is_compiled_once_and_dropped_when_it_is_unused() {
        let compiled = |pattern| PatternList::new(&[pattern]).unwrap().sets.unwrap();
        let kept = compiled("a");
        let unused = Arc::downgrade(&compiled("b"));
        assert!(Arc::ptr_eq(&unused.upgrade().unwrap(), &compiled("b")));
        compiled("c");
        assert!(Arc::ptr_eq(&kept, &compiled("a")) && unused.upgrade().is_none());
    }

    #[test]
    fn all_items_are_tried_and_an_invalid_one_is_named() {
        let list = PatternList::new(&["a", "", " b "]).unwrap();
        assert!(list.matches("a") && list.matches("b") && !list.matches(""));
        let none = PatternList::new::<&str>(&[]).unwrap();
        assert!(none.is_empty() && !none.matches(""));
        let error = PatternList::new(&["good", "b(ad"]).unwrap_err();
        assert_eq!(error.to_string(), "\"b(ad\" is not a valid regular expression: unclosed group");
    }

    #[test]
    fn list_above_the_size_of_one_set_keeps_all_its_items() {
        let list = PatternList::new(&["a.{7000}", "b.{7000}", "c"]).unwrap();
        assert!(list.sets.as_ref().unwrap().len() > 1);
        assert!(list.matches("c") && !list.matches("a"));
        assert!(list.matches(&"a".repeat(7001)) && list.matches(&"b".repeat(7001)));
    }
}
