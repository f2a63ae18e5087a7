//! Pattern lists as in pgpool-II. POSIX extended regular expressions are matched against the whole text,
//! ignoring case.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use regex::{RegexSet, RegexSetBuilder};

use super::pattern::regex as pattern_regex;

/// Patterns compiled into one set, so that one pass over a text tries them all.
#[derive(Clone, Debug, Default)]
pub struct PatternList {
    // `None` for the common, empty list, so that nothing is scanned.
    set: Option<Arc<RegexSet>>,
}

thread_local! {
    /// The lists that were compiled, by their items. Each endpoint, each `PGPOOL SET` and some reports derive their settings from the
    /// configuration anew, and compiling takes about 0.1 ms for each pattern. Unused lists are dropped when another one is compiled.
    static COMPILED: RefCell<BTreeMap<Vec<String>, Arc<RegexSet>>> = RefCell::default();
}

/// A pattern that cannot be compiled.
#[derive(Debug, thiserror::Error)]
#[error("invalid pattern \"{pattern}\": {reason}")]
pub struct PatternError {
    pattern: String,
    reason: String,
}

impl PatternList {
    /// Compiles the items of a list; empty items are skipped.
    ///
    /// # Errors
    /// An item is not a valid regular expression, or all together are too large.
    pub fn new<S: AsRef<str>>(items: &[S]) -> Result<PatternList, PatternError> {
        let items = items.iter().map(|item| item.as_ref().trim()).filter(|item| !item.is_empty());
        let items: Vec<String> = items.map(str::to_owned).collect();
        if items.is_empty() {
            return Ok(PatternList::default());
        }
        COMPILED.with_borrow_mut(|compiled| {
            if let Some(set) = compiled.get(&items) {
                return Ok(PatternList { set: Some(Arc::clone(set)) });
            }
            let set = Arc::new(compile(&items).map_err(|error| find_culprit(&items, &error))?);
            compiled.retain(|_, set| Arc::strong_count(set) > 1);
            compiled.insert(items, Arc::clone(&set));
            Ok(PatternList { set: Some(set) })
        })
    }

    pub fn is_empty(&self) -> bool {
        self.set.is_none()
    }

    /// True if a pattern matches the whole of `text`.
    pub fn matches(&self, text: &str) -> bool {
        self.set.as_ref().is_some_and(|set| set.is_match(text))
    }
}

/// Names the item that does not compile, or else all of them, which are then too large together.
fn find_culprit(items: &[String], of_all: &regex::Error) -> PatternError {
    let culprit = items.iter().find_map(|item| Some((item, compile(std::slice::from_ref(item)).err()?)));
    match culprit {
        Some((item, error)) => PatternError {
            pattern: item.clone(),
            reason: error.to_string().lines().last().unwrap_or_default().trim().to_owned(),
        },
        None => PatternError { pattern: items.join(","), reason: of_all.to_string() },
    }
}

fn compile(items: &[String]) -> Result<RegexSet, regex::Error> {
    RegexSetBuilder::new(items.iter().map(|item| pattern_regex(item)))
        .case_insensitive(true)
        // As in POSIX, a dot matches a line end.
        .dot_matches_new_line(true)
        .build()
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
        let compiled = |pattern| PatternList::new(&[pattern]).unwrap().set.unwrap();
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
        assert!(error.to_string().starts_with("invalid pattern \"b(ad\": "), "{error}");
    }
}
