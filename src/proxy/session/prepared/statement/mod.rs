//! A prepared statement as a value. When the session learns more about a statement, it replaces the value with a new
//! one.
//!
//! A *copy* is the statement as it is prepared on one server connection. A *console command* is a statement that pgbalancer
//! answers itself, such as `SHOW POOL_NODES`. Types are *remembered* if pgbalancer has answered the Describe without a server, by
//! repeating an earlier answer; a server must still confirm them.
//!
//! A statement has up to three IDs:
//!
//! * `id` tells whether a connection has a valid copy under the client's name. It changes when the client learns the
//!   types, because copies from before then were never checked against them.
//! * `plain_id` is the `id` from before that change.
//! * `content_id` is equal for all statements with the same text and types, whatever their names and sessions. It names
//!   the shared copy (`prepared/shared.rs`).

mod definition;
mod literal_settings;

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use crate::session::client::{Charge, Client};
use admin::console::ConsoleCommand;
use base::sys::random::secret_hash;
use base::types::NodeId;
use base::wire::backend::NO_PARAMETERS;
use base::wire::{frame, frontend};
use definition::Definition;
use sql::{
    FinalLimit, Kind, ParsedQuery, final_limit, has_time_keyword, highest_parameter, may_have_returning,
};

pub(crate) use literal_settings::{
    LiteralSettings, may_change_literals, may_change_setting, may_have_literals,
};

pub(crate) use crate::pool::REJECTED_ID;
/// Hash of the columns of a statement that returns no rows.
pub(crate) const NO_COLUMNS: u64 = 0;

/// The number of executions that PostgreSQL plans for their parameter values before it considers a generic plan
/// (`choose_custom_plan`).
pub(crate) const CUSTOM_PLANS: u8 = 5;

/// A prepared statement, from a Parse message or PREPARE.
#[derive(Clone)]
pub(crate) struct Prepared {
    id: u64,
    /// The ID that it had before the client knew its types.
    plain_id: u64,
    name: Box<[u8]>,
    query: Rc<ParsedQuery>,
    definition: Rc<Definition>,
    /// How often the client has executed it since its Parse or PREPARE, up to 255.
    executions: Cell<u8>,
    /// Settings with which its literals are read; `None` if it has none.
    literal_settings: Option<LiteralSettings>,
    /// The console command that it stands for. For SQL commands such as DEALLOCATE, a node gets an empty statement.
    console: Option<Rc<ConsoleCommand>>,

    _charge: Charge,
}

/// How to prepare the statement on another node.
#[derive(Clone)]
pub(crate) enum PrepareSource {
    /// Send its Parse message again, which has these [`frontend::Parse::types_raw`].
    Message(Rc<[u8]>),
    /// Run the text again, which is a PREPARE statement.
    Sql,
    /// Impossible, so only this node has the statement. Its text was too long to keep, or it came from a PREPARE in a
    /// multi-statement query that cannot be repeated alone.
    OnlyOnNode(NodeId),
}

/// Types that the client has received for a prepared statement.
#[derive(Clone)]
pub(crate) struct KnownTypes {
    /// Body of the ParameterDescription; `None` if only a portal was described.
    parameters: Option<Box<[u8]>>,
    /// Hash of names and types of the columns.
    result: u64,
}

impl Prepared {
    pub(crate) fn plain_id(&self) -> u64 {
        self.plain_id
    }

    pub(crate) fn literal_settings(&self) -> Option<&LiteralSettings> {
        self.literal_settings.as_ref()
    }

    pub(crate) fn console(&self) -> Option<&Rc<ConsoleCommand>> {
        self.console.as_ref()
    }

    pub(crate) fn types(&self) -> Option<&KnownTypes> {
        self.definition.types.as_ref()
    }

    pub(crate) fn source(&self) -> &PrepareSource {
        &self.definition.source
    }

    pub(crate) fn text(&self) -> &Rc<[u8]> {
        &self.definition.text
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(crate) fn query(&self) -> &Rc<ParsedQuery> {
        &self.query
    }

    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// True if the statement has this id, or had it before the client knew its types.
    pub(crate) fn had_id(&self, id: u64) -> bool {
        self.id == id || self.plain_id == id
    }

    /// True if a node can get a copy for an SQL command. `is_executed` is false for PREPARE and DEALLOCATE, which need
    /// only the name. EXECUTE cannot run a console command, so the node must not know its name in that case.
    pub(crate) fn can_be_copied(&self, is_executed: bool) -> bool {
        !matches!(self.definition.source, PrepareSource::OnlyOnNode(_))
            && (self.console.is_none() || !is_executed)
    }

    /// Returns the body of the ParameterDescription of a statement that returns no rows. `None`: it may return rows, or
    /// its parameters are unknown.
    ///
    /// PostgreSQL answers a Describe of a statement without rows even in a failed transaction, or after its table was
    /// dropped (`exec_describe_statement_message`). Preparing the statement on another connection would fail in both
    /// cases. So the callers use these parameters to answer the Describe themselves, or let the server describe an
    /// empty statement instead (`can_describe_empty`).
    pub(crate) fn parameters_without_result(&self) -> Option<&[u8]> {
        // The description of a portal tells only the columns.
        if let Some(types) =
            self.definition.types.as_ref().filter(|it| it.has_columns() || it.parameters().is_some())
        {
            return if types.has_columns() { None } else { types.parameters() };
        }
        let has_neither = match &self.query.single()?.kind {
            Kind::Insert | Kind::Update | Kind::Delete | Kind::Merge | Kind::Declare { .. } | Kind::Ddl => {
                self.parsed_parameter_count()? == 0
                    && !may_have_returning(std::str::from_utf8(&self.definition.text).ok()?)
            }
            kind => kind.has_neither_parameters_nor_rows(),
        };
        has_neither.then_some(NO_PARAMETERS)
    }

    /// Returns the number of parameters as far as the Parse message shows it, or `None` if only a server can tell.
    pub(crate) fn parsed_parameter_count(&self) -> Option<u16> {
        let parse = self.parse()?;
        let declared = u16::from_be_bytes(*parse.types_raw.first_chunk()?);
        let used = highest_parameter(std::str::from_utf8(parse.text).ok()?)?;
        // In PREPARE or CREATE FUNCTION, `$1` belongs to the new object.
        (self.query.single()?.kind.has_plan() || used == 0).then_some(declared.max(used))
    }

    /// Creates a statement, and charges its memory to the client. `unique` is a number that no other statement of any
    /// session has.
    pub(crate) fn new(
        client: &mut Client,
        unique: u64,
        name: &[u8],
        query: Rc<ParsedQuery>,
        text: Rc<[u8]>,
        source: PrepareSource,
        literal_settings: Option<LiteralSettings>,
    ) -> Prepared {
        let (meaning, types_length) = match &source {
            PrepareSource::Message(types) => (secret_hash(&(&text, types, &literal_settings)), types.len()),
            PrepareSource::Sql => (secret_hash(&(&text, &literal_settings)), 0),
            PrepareSource::OnlyOnNode(_) => (unique, 0),
        };
        // The unnamed statement is parsed again and again, and keeps its ID as long as it means the same. A named one
        // gets an ID of its own, because a copy of the same text may date from before a change of its table.
        let id = if name.is_empty() { meaning } else { unique }.max(1);
        let fixed = size_of::<Prepared>() + size_of::<Definition>();
        let _charge = client.charge(fixed + 3 * name.len() + text.len() + types_length + query.memory());
        let definition = Definition {
            meaning,
            content_id: None,
            text,
            source,
            types: None,
            description_key: None,
            final_limit: OnceCell::new(),
        };
        Prepared {
            _charge,
            id,
            plain_id: id,
            name: name.into(),
            query,
            definition: definition.share(name),
            executions: Cell::new(0),
            literal_settings,
            console: None,
        }
    }

    /// Turns an empty statement into one that stands for the console command with this text.
    pub(crate) fn for_console(self, text: &[u8], command: ConsoleCommand, _charge: Charge) -> Prepared {
        let definition = Rc::new(Definition { text: text.into(), ..Definition::clone(&self.definition) });
        Prepared { _charge, definition, console: Some(Rc::new(command)), ..self }
    }

    /// Returns a hash that is equal in all sessions that give this name to this statement.
    fn common_origin(&self) -> u64 {
        secret_hash(&(self.definition.meaning, &self.name))
    }

    /// Returns the statement with the types that the client has just received, and a new ID that includes them.
    ///
    /// Other sessions arrive at the same ID, and so can use the same copy, unless the statement has both a name and a plan. For
    /// such a statement, the copy of another session might already use a generic plan (`prepared::own_plans`).
    pub(crate) fn with_types(&self, types: KnownTypes) -> Prepared {
        let is_known =
            !self.name.is_empty() && (types.parameters.is_some() || !self.definition.text.contains(&b'$'));
        let has_plan = self.query.single().is_some_and(|it| it.kind.has_plan());
        let origin = if has_plan { self.plain_id } else { self.common_origin() };
        let content = match self.parse() {
            Some(parse) if is_known && !self.may_keep_time() => {
                Some((parse.text, parse.types_raw, &self.literal_settings, types.parameters(), types.result))
            }
            _ => None,
        };
        let content_id = content.map(|content| secret_hash(&content).max(1));
        let id = types.id_with(origin);
        let definition = Definition { content_id, types: Some(types), ..Definition::clone(&self.definition) };
        Prepared { id, definition: definition.share(&self.name), ..self.clone() }
    }

    /// Returns the statement with the ID that other sessions give to the same name, text and types, so that an EXECUTE can use
    /// their copies. Returns `None` if it has that ID already, if its types are unknown, or if its copies must not be shared.
    pub(crate) fn with_common_id(&self) -> Option<Prepared> {
        let id = self.types()?.id_with(self.common_origin());
        (id != self.id && !self.may_keep_time()).then(|| Prepared { id, ..self.clone() })
    }

    /// True if it may have a literal such as `'today'`, which PostgreSQL evaluates at Parse. A shared copy would have
    /// an older time.
    fn may_keep_time(&self) -> bool {
        may_have_literals(&self.definition.text) && has_time_keyword(&self.definition.text)
    }

    /// True for a SELECT whose text neither changes nor locks rows.
    #[inline]
    pub(crate) fn is_read(&self) -> bool {
        self.query.single().is_some_and(|it| it.kind == Kind::Select && !it.modifies && !it.row_locks)
    }

    /// Returns the limit at the end of its text, unless that has an offset. Even `OFFSET 0` counts, because it marks
    /// the first of several pages.
    pub(crate) fn limit_without_offset(&self) -> Option<FinalLimit> {
        if self.query.single()?.choices.iter().any(|it| it.has_offset) {
            return None;
        }
        *self.definition.final_limit.get_or_init(|| final_limit(std::str::from_utf8(self.text()).ok()?))
    }

    /// True during the first five executions, which PostgreSQL would certainly plan for their parameter values on a direct
    /// connection.
    #[inline]
    pub(crate) fn is_new(&self) -> bool {
        self.executions.get() < CUSTOM_PLANS
    }

    pub(crate) fn content_id(&self) -> Option<u64> {
        self.definition.content_id
    }

    /// Marks the types as coming from the worker's remembered answer with this key, and not from a server.
    pub(crate) fn remembered_as(self, key: u64) -> Prepared {
        let definition =
            Rc::new(Definition { description_key: Some(key), ..Definition::clone(&self.definition) });
        Prepared { definition, ..self }
    }

    /// Returns the key of the remembered answer from which the types come, or `None` if they are not remembered ones.
    pub(crate) fn description_key(&self) -> Option<u64> {
        self.definition.description_key
    }

    /// Records that the client has sent a Bind or an EXECUTE for it.
    #[inline(always)]
    pub(crate) fn note_execution(&self) {
        self.executions.set(self.executions.get().saturating_add(1));
    }

    /// True if the client has received remembered types for this text, and has not used them yet.
    pub(crate) fn has_unused_description(&self, text: &[u8]) -> bool {
        self.definition.description_key.is_some()
            && self.executions.get() == 0
            && *self.definition.text == *text
    }

    /// Returns its Parse if the types are remembered ones, which a server must infer again.
    pub(crate) fn unconfirmed_parse(&self) -> Option<frontend::Parse<'_>> {
        self.definition.description_key?;
        self.parse()
    }

    /// Returns the statement with another text that has the same types, such as one with a saved value in place of `lastval()`.
    /// It has another ID, so a connection that has got this version prepares the original again when that is needed.
    pub(crate) fn with_text(&self, text: &[u8]) -> Prepared {
        let source = match self.parameter_types() {
            Some(types) if self.parse().is_some() => PrepareSource::Message(types.into()),
            _ => self.source().clone(),
        };
        let id = secret_hash(&(self.id, text)).max(1);
        let definition =
            Definition { content_id: None, text: text.into(), source, ..Definition::clone(&self.definition) };
        Prepared { id, definition: Rc::new(definition), ..self.clone() }
    }

    /// Returns the parameter types that the client has received, or else sent, in the format of a Parse message.
    pub(crate) fn parameter_types(&self) -> Option<&[u8]> {
        let sent = || Some(self.parse()?.types_raw);
        self.types().and_then(KnownTypes::parameters).or_else(sent)
    }

    /// Returns its Parse message, if it has one. For a console command, the text is empty.
    pub(crate) fn parse(&self) -> Option<frontend::Parse<'_>> {
        let PrepareSource::Message(types_raw) = self.source() else { return None };
        let text = if self.console.is_some() { &b""[..] } else { &self.text()[..] };
        Some(frontend::Parse { name: &self.name, text, types_raw })
    }

    /// If `input` begins with the Parse message of this statement, returns what follows that message. Callers also use it to
    /// recognize that a Parse repeats this statement.
    pub(crate) fn strip_parse<'a>(&self, input: &'a [u8]) -> Option<&'a [u8]> {
        let own = self.parse()?;
        let (header, message) = frame::messages(input).next()?;
        let mut body = frame::body(message);
        for string in [own.name, own.text] {
            body = body.strip_prefix(string)?.strip_prefix(b"\0")?;
        }
        if header.kind == frontend::PARSE && body == own.types_raw {
            input.get(header.length..)
        } else {
            None
        }
    }
}

impl KnownTypes {
    /// Returns the ID of a statement with these types. `origin` identifies the statement without them.
    fn id_with(&self, origin: u64) -> u64 {
        secret_hash(&(origin, self.parameters(), self.result)).max(1)
    }

    /// Returns the hash of names and types of the columns.
    pub(crate) fn result(&self) -> u64 {
        self.result
    }

    /// False if the statement returns no rows.
    pub(crate) fn has_columns(&self) -> bool {
        self.result != NO_COLUMNS
    }

    /// Returns the number of parameters; `None` if there are none, or if it is unknown.
    pub(crate) fn parameter_count(&self) -> Option<u16> {
        let count = self.parameters()?.first_chunk().map(|bytes| u16::from_be_bytes(*bytes));
        count.filter(|count| *count > 0)
    }

    /// Returns the parameter types in the format of a Parse message.
    pub(crate) fn parameters(&self) -> Option<&[u8]> {
        self.parameters.as_deref()
    }

    pub(crate) fn new(parameters: Option<Box<[u8]>>, result: u64) -> KnownTypes {
        KnownTypes { parameters, result }
    }
}
