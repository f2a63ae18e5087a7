//! Resolves `include`, `include_if_exists`, `include_dir` and `@FILE`. The caller provides the I/O.
//!
//! As in PostgreSQL, a name is relative to the file that contains it. The callbacks get it relative to the main file.

use std::io;
use std::path::Path;

use super::rule::Include;
use super::token::{self, Field};

/// Maximum nesting depth of files, as in PostgreSQL.
const MAX_DEPTH: u32 = 10;

/// Returns the names of the files in a directory.
pub(super) type ListFiles<'a> = &'a dyn Fn(&str) -> io::Result<Vec<String>>;

/// A logical line with the contents of its `@` files.
pub(super) struct Line {
    /// Relative to the directory of the main file; `None` for the main file.
    pub(super) file: Option<String>,
    pub(super) number: u32,
    pub(super) fields: Result<Vec<Field>, String>,
}

/// Returns the lines of a file and of the files that it includes, in order.
pub(super) fn lines(text: &str, read: Include<'_>, list: ListFiles<'_>) -> Vec<Line> {
    Reader { read, list, too_deep: None }.lines(text, None, 0)
}

/// The [`ListFiles`] for a text that is in no directory.
pub(super) fn no_directories(_: &str) -> io::Result<Vec<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns the path of a name that `file` contains.
pub(super) fn beside(file: &str, name: &str) -> String {
    Path::new(file).parent().unwrap_or(Path::new("")).join(name).to_string_lossy().into_owned()
}

struct Reader<'a, 'b> {
    read: Include<'a>,
    list: ListFiles<'b>,
    /// Ends the current line of the main file. Files that include each other would take exponential time.
    too_deep: Option<String>,
}

impl Reader<'_, '_> {
    fn lines(&mut self, text: &str, file: Option<&str>, depth: u32) -> Vec<Line> {
        let mut found = Vec::new();
        let outer = file.unwrap_or_default();
        for token::Line { number, fields } in token::lines(text) {
            let line = |fields| Line { file: file.map(str::to_owned), number, fields };
            let resolved = fields.and_then(|fields| {
                let fields = fields.into_iter().map(|field| self.expand(field, outer, depth));
                let fields = fields.collect::<Result<Vec<_>, _>>()?;
                Ok(self.follow_directive(&fields, outer, depth)?.unwrap_or_else(|| vec![line(Ok(fields))]))
            });
            if self.too_deep.is_some() && depth > 0 {
                break;
            }
            found.extend(
                self.too_deep.take().map_or(resolved, Err).unwrap_or_else(|why| vec![line(Err(why))]),
            );
        }
        found
    }

    /// Replaces each `@FILE` by all names in that file.
    fn expand(&mut self, field: Field, outer: &str, depth: u32) -> Result<Field, String> {
        let mut names = Vec::new();
        for token in field {
            let Some(name) = token.text.strip_prefix('@').filter(|name| !token.quoted && !name.is_empty())
            else {
                names.push(token);
                continue;
            };
            for line in self.open(&beside(outer, name), false, depth)? {
                names.extend(line.fields?.into_iter().flatten());
            }
        }
        Ok(names)
    }

    /// Returns the included lines; `None` if the fields are no directive.
    fn follow_directive(
        &mut self,
        fields: &[Field],
        outer: &str,
        depth: u32,
    ) -> Result<Option<Vec<Line>>, String> {
        let [directive, name] = fields else { return Ok(None) };
        let [directive] = &directive[..] else { return Ok(None) };
        let [name] = &name[..] else { return Ok(None) };
        let path = beside(outer, &name.text);
        Ok(Some(match directive.text.as_str() {
            "include" => self.open(&path, false, depth)?,
            "include_if_exists" => self.open(&path, true, depth)?,
            "include_dir" if name.text.trim().is_empty() => return Err("empty directory name".to_owned()),
            "include_dir" => self.open_directory(&path, depth)?,
            _ => return Ok(None),
        }))
    }

    fn open_directory(&mut self, path: &str, depth: u32) -> Result<Vec<Line>, String> {
        let mut names =
            (self.list)(path).map_err(|error| format!("could not open directory \"{path}\": {error}"))?;
        names.retain(|name| {
            !name.starts_with('.') && Path::new(name).extension().is_some_and(|it| it == "conf")
        });
        names.sort();
        let mut lines = Vec::new();
        for name in names {
            lines.extend(self.open(&Path::new(path).join(name).to_string_lossy(), false, depth)?);
        }
        Ok(lines)
    }

    fn open(&mut self, path: &str, may_be_missing: bool, depth: u32) -> Result<Vec<Line>, String> {
        if depth >= MAX_DEPTH || self.too_deep.is_some() {
            return Err(self
                .too_deep
                .get_or_insert(format!("files are nested too deeply at \"{path}\""))
                .clone());
        }
        match (self.read)(path) {
            Ok(text) => Ok(self.lines(&text, Some(path), depth + 1)),
            Err(error) if may_be_missing && error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(format!("could not open file \"{path}\": {error}")),
        }
    }
}
