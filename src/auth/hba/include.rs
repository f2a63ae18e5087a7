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

/// Takes the next line, and the function with which it can read further files.
type Visit<'a> = &'a mut dyn FnMut(Line, Include<'_>);

/// Visits the lines of a file and of the files that it includes, in order.
///
/// The tokens of a line are several times as large as its rule. If all lines were split first, the rules would be scattered over
/// that memory, and the process could never return it.
pub(super) fn visit_lines(text: &str, read: Include<'_>, list: ListFiles<'_>, visit: Visit<'_>) {
    Reader { read, list, too_deep: None }.visit_lines(text, None, 0, visit);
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
    fn visit_lines(&mut self, text: &str, file: Option<&str>, depth: u32, visit: Visit<'_>) {
        let outer = file.unwrap_or_default();
        for token::Line { number, fields } in token::lines(text) {
            let own_fields = fields.and_then(|fields| {
                let fields = fields.into_iter().map(|field| self.expand(field, outer, depth));
                let fields = fields.collect::<Result<Vec<_>, _>>()?;
                let is_directive = self.follow_directive(&fields, outer, depth, visit)?;
                Ok(if is_directive { None } else { Some(fields) })
            });
            if self.too_deep.is_some() && depth > 0 {
                break;
            }
            if let Some(fields) = self.too_deep.take().map_or(own_fields, Err).transpose() {
                visit(Line { file: file.map(str::to_owned), number, fields }, self.read);
            }
        }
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
            let mut lines = Vec::new();
            self.open(&beside(outer, name), false, depth, &mut |line, _| lines.push(line))?;
            for line in lines {
                names.extend(line.fields?.into_iter().flatten());
            }
        }
        Ok(names)
    }

    /// Visits the included lines. Returns false if the fields are no directive.
    fn follow_directive(
        &mut self,
        fields: &[Field],
        outer: &str,
        depth: u32,
        visit: Visit<'_>,
    ) -> Result<bool, String> {
        let [directive, name] = fields else { return Ok(false) };
        let [directive] = &directive[..] else { return Ok(false) };
        let [name] = &name[..] else { return Ok(false) };
        let path = beside(outer, &name.text);
        match directive.text.as_str() {
            "include" => self.open(&path, false, depth, visit)?,
            "include_if_exists" => self.open(&path, true, depth, visit)?,
            "include_dir" if name.text.trim().is_empty() => return Err("empty directory name".to_owned()),
            "include_dir" => self.open_directory(&path, depth, visit)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn open_directory(&mut self, path: &str, depth: u32, visit: Visit<'_>) -> Result<(), String> {
        let mut names =
            (self.list)(path).map_err(|error| format!("could not open directory \"{path}\": {error}"))?;
        names.retain(|name| {
            !name.starts_with('.') && Path::new(name).extension().is_some_and(|it| it == "conf")
        });
        names.sort();
        for name in names {
            self.open(&Path::new(path).join(name).to_string_lossy(), false, depth, visit)?;
        }
        Ok(())
    }

    fn open(&mut self, path: &str, may_be_missing: bool, depth: u32, visit: Visit<'_>) -> Result<(), String> {
        if depth >= MAX_DEPTH || self.too_deep.is_some() {
            return Err(self
                .too_deep
                .get_or_insert(format!("files are nested too deeply at \"{path}\""))
                .clone());
        }
        match (self.read)(path) {
            Ok(text) => self.visit_lines(&text, Some(path), depth + 1, visit),
            Err(error) if may_be_missing && error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(format!("could not open file \"{path}\": {error}")),
        }
        Ok(())
    }
}
