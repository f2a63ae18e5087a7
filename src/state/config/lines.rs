//! Turns the lines of a configuration file and its included files into settings, and reports those with a wrong form. What the
//! values mean is left to `load.rs`. Files are read only through the function that the caller gives.

use std::io;
use std::path::Path;

use super::lexer::{self, Line, Quoting};
use super::names::{Meaning, Naming};
use super::value::Kind;
use super::{ConfigError, FilePosition, Note};
use base::sys::user_file;

/// Maximum nesting depth of `include`.
const MAX_INCLUDE_DEPTH: usize = 10;

/// Reads the text of a file; the error for a missing file is `NotFound`.
pub(super) type Read<'a> = &'a dyn Fn(&Path) -> io::Result<String>;

/// A setting in a file.
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) quoting: Quoting,
    pub(super) place: FilePosition,
}

/// A line that pgpool-II accepts, although it does not do what its author has meant.
///
/// Files of pgpool-II must keep working, so without the recommended profile it only gets a warning.
pub(super) struct Mistake {
    pub(super) place: FilePosition,
    pub(super) fault: String,
    /// What happens if the file is used nevertheless.
    pub(super) effect: &'static str,
}

pub(super) const TAKEN_AS_ON: &str = "taken as on, as in pgpool-II";

/// Returns the parameter with this name, before the other names in the files are known.
fn meaning_of(name: &str) -> Meaning {
    Naming::new(std::iter::once(name), 0).meaning(name)
}

/// What a file and its included files contain.
#[derive(Default)]
pub(super) struct Lines {
    pub(super) settings: Vec<Setting>,
    pub(super) notes: Vec<Note>,
    pub(super) errors: Vec<ConfigError>,
    pub(super) mistakes: Vec<Mistake>,
    /// The name with which each line begins, even if the rest of it is invalid.
    pub(super) first_words: Vec<(FilePosition, String)>,
}

/// Reads the `text` of `file`, and the files that it includes.
pub(super) fn read_lines(text: &str, file: &Path, read: Read<'_>) -> Lines {
    let mut reader = Reader { read, lines: Lines::default(), has_include_cycle: false };
    reader.read_text(text, file, 0);
    reader.lines
}

struct Reader<'a> {
    read: Read<'a>,
    lines: Lines,
    /// Set if files include each other; following every path would take exponential time.
    has_include_cycle: bool,
}

impl Reader<'_> {
    fn read_text(&mut self, text: &str, file: &Path, depth: usize) {
        for (line, text) in (1..).zip(text.split('\n')) {
            let place = FilePosition { file: file.to_owned(), line };
            let parsed = lexer::parse_line(text);
            if parsed != Ok(Line::Empty) {
                self.lines.first_words.push((place.clone(), lexer::split_name(text).0.to_owned()));
            }
            match parsed {
                Ok(Line::Empty) => {}
                Ok(Line::Set { value, .. } | Line::Include(value)) if user_file::is_garbled(&value) => {
                    self.lines
                        .errors
                        .push(error_at(place, "the value holds a zero byte or is not UTF-8".to_owned()));
                }
                Ok(Line::Set { name, value, quoting, has_more_words }) => {
                    let setting = Setting { name: name.to_owned(), value, quoting, place };
                    self.check_form(&setting, has_more_words);
                    self.lines.settings.push(setting);
                }
                Ok(Line::NoValue(name)) => self.without_value(name, place),
                Ok(Line::Include(name)) => self.include(&name, place, depth),
                Err(text) => self.lines.errors.push(error_at(place, text)),
            }
        }
    }

    /// Reports a value whose quotes are missing or unusual.
    fn check_form(&mut self, setting: &Setting, has_more_words: bool) {
        let Setting { name, value, quoting, place } = setting;
        // Double quotes are a common way to write a value that contains single ones.
        if *quoting == Quoting::Double && !value.contains('\'') {
            let text = format!("{name}: use single quotes around a value");
            self.lines.notes.push(Note { place: Some(place.clone()), text });
        }
        let (fault, effect) = if *quoting == Quoting::None && value.starts_with(user_file::FALSE_QUOTES) {
            (
                "the value has typographic quotes: use straight ones (')",
                "they are a part of it, as in pgpool-II",
            )
        } else if has_more_words {
            (lexer::NEEDS_QUOTES, "the text is ignored, as in pgpool-II")
        } else {
            return;
        };
        let fault = format!("{name}: {fault}");
        // No file of pgpool-II can depend on a mistake in a parameter that only we have.
        if matches!(meaning_of(name), Meaning::Param(param, ..) if param.is_new()) {
            self.lines.errors.push(error_at(place.clone(), fault));
        } else {
            self.lines.mistakes.push(Mistake { place: place.clone(), fault, effect });
        }
    }

    /// Reports a name without a value. pgpool-II takes a bare `enable_pool_hba` or `ssl` as on, and refuses a missing number.
    fn without_value(&mut self, name: &str, place: FilePosition) {
        let fault = format!("{name} has no value");
        let setting = |value: &str| Setting {
            name: name.to_owned(),
            value: value.to_owned(),
            quoting: Quoting::None,
            place: place.clone(),
        };
        let effect = match meaning_of(name) {
            // It may be a misspelt switch, so it is reported like any other unknown name.
            Meaning::Unknown(_) => return self.lines.settings.push(setting("")),
            Meaning::Param(param, ..) if param.is_switch_of_pgpool() => {
                self.lines.settings.push(setting("on"));
                TAKEN_AS_ON
            }
            Meaning::Param(param, ..)
                if !matches!(param.spec.kind, Kind::Text { .. } | Kind::List { .. }) =>
            {
                return self.lines.errors.push(error_at(place, fault));
            }
            _ => "the line is ignored",
        };
        self.lines.mistakes.push(Mistake { place, fault, effect });
    }

    fn include(&mut self, name: &str, place: FilePosition, depth: usize) {
        if self.has_include_cycle {
            return;
        }
        if depth == MAX_INCLUDE_DEPTH {
            self.has_include_cycle = true;
            self.lines.errors.push(error_at(
                place,
                format!("files include each other more than {MAX_INCLUDE_DEPTH} levels"),
            ));
            return;
        }
        let path = place.file.parent().unwrap_or(Path::new("")).join(name);
        match (self.read)(&path) {
            Ok(text) => self.read_text(&text, &path, depth + 1),
            Err(reason) => self.lines.errors.push(error_at(place, unreadable(&path, &reason).text)),
        }
    }
}

pub(super) fn error_at(place: FilePosition, text: String) -> ConfigError {
    ConfigError { place: Some(place), text }
}

pub(super) fn unreadable(path: &Path, error: &io::Error) -> ConfigError {
    ConfigError { place: None, text: format!("cannot read \"{}\": {error}", path.display()) }
}
