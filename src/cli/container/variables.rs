//! Environment variables of a container. Collects all mistakes, so that one start shows them all.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use base::sys::user_file;

/// Names a file whose final line break belongs to its value. An editor adds one to each file, but Kubernetes mounts exactly the bytes
/// of a Secret, and the other readers of that Secret get all of them. Our Helm chart sets this variable.
const VERBATIM_FILE: &str = "PGBALANCER_VERBATIM_FILE";

/// Variables, and what was found out about them so far.
pub(super) struct Variables {
    values: BTreeMap<String, String>,
    /// Names that a function of this type has asked for.
    known: BTreeSet<String>,
    /// Each of these prevents the start.
    pub(super) mistakes: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Variables {
    pub(super) fn new(values: impl IntoIterator<Item = (String, String)>) -> Self {
        Self {
            values: values.into_iter().collect(),
            known: BTreeSet::new(),
            mistakes: Vec::new(),
            warnings: Vec::new(),
        }
    }

    /// Returns the value of a variable, or the content of the file in `NAME_FILE`; `None` if both are empty.
    pub(super) fn get(&mut self, name: &str) -> Option<String> {
        let value = self.lines(name)?;
        if user_file::is_garbled(&value) {
            self.mistakes.push(format!("{name}: the value holds a zero byte or is not UTF-8"));
            return None;
        }
        // A password may have any character. But in a file that a person has written, a second line is a mistake.
        let is_exact =
            self.peek(&format!("{name}_FILE")).is_none_or(|path| self.peek(VERBATIM_FILE) == Some(path));
        if value.contains(['\n', '\r']) && !(is_exact && name.ends_with("_PASSWORD")) {
            self.mistakes.push(format!("{name}: the value must be one line"));
            return None;
        }
        Some(value)
    }

    /// Like [`Self::get`], for a value that may have several lines.
    pub(super) fn lines(&mut self, name: &str) -> Option<String> {
        let in_file = format!("{name}_FILE");
        self.known.extend([name.to_owned(), in_file.clone()]);
        let value = match self.values.get(&in_file).filter(|path| !path.is_empty()) {
            Some(path) => match user_file::read_exact_text(Path::new(path)) {
                Ok(content) if self.peek(VERBATIM_FILE) == Some(path.as_str()) => {
                    if content.ends_with('\n') {
                        self.warnings.push(format!("{in_file}: the final line break is a part of the value"));
                    }
                    content.to_string()
                }
                Ok(content) => content.trim_end_matches(['\r', '\n']).to_owned(),
                Err(error) => {
                    self.mistakes.push(format!("{in_file}: could not read \"{path}\": {error}"));
                    return None;
                }
            },
            None => self.values.get(name)?.clone(),
        };
        (!value.is_empty()).then_some(value)
    }

    /// Returns the value of a variable for which there is no file.
    pub(super) fn plain(&mut self, name: &str) -> Option<String> {
        self.known.insert(name.to_owned());
        self.peek(name).map(str::to_owned)
    }

    /// Like [`Self::plain`], but the variable still counts as unused.
    pub(super) fn peek(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// True if the variable has a value that no function has asked for.
    pub(super) fn is_unused(&self, name: &str) -> bool {
        self.peek(name).is_some() && !self.known.contains(name)
    }

    /// True if the variable is set to an empty text.
    pub(super) fn is_empty(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(String::is_empty)
    }

    /// Returns the value of a variable that must be set.
    pub(super) fn required(&mut self, name: &str) -> String {
        let mistakes = self.mistakes.len();
        self.get(name).unwrap_or_else(|| {
            if self.mistakes.len() == mistakes {
                self.mistakes.push(format!("{name} (or {name}_FILE) must be set"));
            }
            String::new()
        })
    }

    /// Returns a value of yes or no.
    pub(super) fn switch(&mut self, name: &str, default: bool) -> bool {
        let Some(value) = self.get(name) else { return default };
        match value.to_ascii_lowercase().as_str() {
            "yes" | "true" | "on" | "1" => true,
            "no" | "false" | "off" | "0" => false,
            _ => {
                self.mistakes.push(format!("{name}: must be yes or no, not \"{value}\""));
                default
            }
        }
    }

    /// Returns the parts of a value, separated by commas, semicolons or blanks.
    pub(super) fn list(&mut self, name: &str) -> Vec<String> {
        let value = self.get(name).unwrap_or_default();
        value.split([',', ';', ' ']).filter(|part| !part.is_empty()).map(str::to_owned).collect()
    }

    /// Returns the path of an existing file.
    pub(super) fn file(&mut self, name: &str) -> Option<String> {
        let path = self.get(name)?;
        if !Path::new(&path).is_file() {
            self.mistakes.push(format!("{name}: there is no file \"{path}\""));
            return None;
        }
        Some(path)
    }

    /// Returns the names that start with `prefix`.
    pub(super) fn names(&self, prefix: &str) -> Vec<String> {
        self.values.keys().filter(|name| name.starts_with(prefix)).cloned().collect()
    }

    /// Returns the names that end with `suffix`.
    pub(super) fn names_ending(&self, suffix: &str) -> Vec<String> {
        self.values.keys().filter(|name| name.ends_with(suffix)).cloned().collect()
    }

    /// Returns the values of the variables whose names end with `suffix`.
    pub(super) fn values_ending(&self, suffix: &str) -> impl Iterator<Item = &String> {
        self.values.iter().filter(move |(name, _)| name.ends_with(suffix)).map(|(_, value)| value)
    }

    /// Returns the names for the images of pgpool-II that no function has asked for.
    pub(super) fn unknown(&self) -> Vec<String> {
        let names = ["PGPOOL_", "LDAP_"].map(|prefix| self.names(prefix)).concat();
        names.into_iter().filter(|name| !self.known.contains(name)).collect()
    }
}
