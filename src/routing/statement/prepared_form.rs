//! The prepared form of a read: its text with parameters in place of literals. Pure.
//!
//! For example, `SELECT * FROM t WHERE id = 7` becomes `SELECT * FROM t WHERE id = $1`. Making a form requires all tokens of
//! the text, which is too slow for each execution. So a route cache entry keeps its last forms. The next text is only
//! compared with their templates, which also yields the values for its Bind.

use std::fmt::Write;
use std::hash::BuildHasher;

use foldhash::fast::FixedState;

use crate::catalog::Effects;
use crate::catalog::row_choice::RowChoice;
use base::sys::random::secret_hash;
use base::wire::frontend::TextParameters;
use sql::{FinalLimit, Literal, Template, final_limit, has_object_type, replaceable_literals};

/// Literals above which a text is left alone: the length of such lists rarely repeats.
const MAX_PARAMETERS: usize = 200;

/// A statement that a server can keep.
#[derive(Debug)]
pub struct PreparedForm {
    template: Template,
    /// For a simple query: the type of each value, and whether it exceeds `oid`. `None`: the client sends the parameters.
    values: Option<Box<[(u32, bool)]>>,
    /// Text and parameter types of the Parse message.
    pub text: Box<[u8]>,
    pub types: Box<[u8]>,
    /// Secret hash of both.
    pub hash: u64,
    /// The number of rows below which all plans return the same rows; `None` if that is unknown.
    pub limit: Option<FinalLimit>,
    /// See [`Effects::may_skip_error`].
    pub may_skip_error: bool,
}

impl PreparedForm {
    /// Returns the form of a text that keeps the client's parameters; `None` if it must not be prepared.
    pub fn of_parse(text: &[u8], types: &[u8], effects: &Effects) -> Option<PreparedForm> {
        // Strings and comments are only checked for things that prevent preparation, such as `'now'` or a hint.
        let checked = std::str::from_utf8(text).ok()?;
        preparable_literals(checked, effects)?;
        Some(PreparedForm {
            template: Template::new(text, std::iter::empty()),
            values: None,
            text: text.into(),
            types: types.into(),
            hash: secret_hash(&(text, types)),
            limit: safe_limit(checked, types, effects),
            may_skip_error: effects.may_skip_error(checked, types),
        })
    }

    /// Returns the form of a simple query, and writes the values for its Bind; `None` if it must not be prepared.
    ///
    /// `varies` gets the index and the hash of each literal. Only literals that have varied become parameters: a constant helps the
    /// planner, for example to match a partial index.
    pub fn of_query(
        text: &[u8],
        effects: &Effects,
        mut varies: impl FnMut(usize, u64) -> bool,
        parameters: &mut Vec<u8>,
    ) -> Option<PreparedForm> {
        let text = std::str::from_utf8(text).ok()?;
        let all = preparable_literals(text, effects).filter(|all| all.len() <= MAX_PARAMETERS)?;
        let mut literals = Vec::new();
        for (index, literal) in all.into_iter().enumerate() {
            if varies(index, FixedState::default().hash_one(literal.value(text))) {
                literals.push(literal);
            }
        }

        let mut replaced = String::with_capacity(text.len() + 8);
        let mut types = u16::try_from(literals.len()).ok()?.to_be_bytes().to_vec();
        let mut bound = TextParameters::new(parameters, literals.len());
        let mut end = 0;
        for (number, literal) in (1..).zip(&literals) {
            write!(replaced, "{}${number}", text.get(end..literal.place.start)?).ok()?;
            types.extend(literal.type_oid.to_be_bytes());
            bound.push(&literal.value(text));
            end = literal.place.end;
        }
        bound.finish();
        replaced.push_str(text.get(end..)?);
        if literals.iter().any(|it| it.exceeds_oid(text)) {
            // The trailing space gives values beyond the range of `oid` a separate prepared statement. If their cast fails,
            // it fails in the first plan of that statement, as it would for the original text.
            replaced.push(' ');
        }
        Some(PreparedForm {
            template: Template::new(text.as_bytes(), literals.iter().map(|it| it.place.clone())),
            values: Some(literals.iter().map(|it| (it.type_oid, it.exceeds_oid(text))).collect()),
            hash: secret_hash(&(replaced.as_bytes(), &types)),
            text: replaced.into_bytes().into(),
            types: types.into(),
            limit: safe_limit(text, &[], effects),
            may_skip_error: false,
        })
    }

    /// True if it is the form of this Parse.
    #[inline]
    pub fn fits_parse(&self, text: &[u8], types: &[u8]) -> bool {
        self.values.is_none() && *self.text == *text && *self.types == *types
    }

    /// True if it is a form of this simple query. `parameters` then has the values for its Bind.
    #[inline]
    pub fn fits_query(&self, text: &[u8], parameters: &mut Vec<u8>) -> bool {
        // The template has a gap only for literals with a plain spelling. If one has none, the template cannot yield all
        // values.
        let Some(values) = self.values.as_ref().filter(|all| all.len() == self.template.gap_count()) else {
            return false;
        };
        let mut bound = TextParameters::new(parameters, values.len());
        let mut expected = values.iter();
        let fits = self.template.matches(text, |value| {
            let Ok(value) = std::str::from_utf8(value) else { return false };
            let Some(literal) = Literal::of_value(value) else { return false };
            bound.push(&literal.value(value));
            expected.next() == Some(&(literal.type_oid, literal.exceeds_oid(value)))
        });
        bound.finish();
        fits
    }

    /// Estimates its memory in bytes.
    pub fn memory(&self) -> usize {
        size_of::<PreparedForm>() + self.template.memory() + self.text.len() + 3 * self.types.len()
    }
}

/// Returns the literals that may become parameters; `None` if the text must not be prepared.
fn preparable_literals(text: &str, effects: &Effects) -> Option<Vec<Literal>> {
    // The server turns a literal such as `'orders'::regclass` into an OID when it parses the statement. A kept statement
    // could go on using that OID after the name has come to mean another object.
    if effects.reads_catalog() && has_object_type(text) {
        return None;
    }
    replaceable_literals(text)
}

/// Returns [`PreparedForm::limit`].
fn safe_limit(text: &str, types: &[u8], effects: &Effects) -> Option<FinalLimit> {
    match effects.row_choice_with(text.as_bytes(), types) {
        RowChoice::None | RowChoice::ByKey | RowChoice::ByPositions => Some(FinalLimit::Rows(u64::MAX)),
        RowChoice::AtLimit => final_limit(text),
        RowChoice::ByPlan | RowChoice::ByExtension => None,
    }
}
