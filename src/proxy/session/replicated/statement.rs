//! Prepares a statement for replication: parses it, replaces values that would differ by node, checks whether
//! it only reads. If the catalog must be queried for that, the statement is processed again afterwards.

use std::borrow::Cow;
use std::collections::HashSet;
use std::rc::Rc;

use super::sequence::{SequenceSource, sequence_sources};
use super::{Replicated, TableCache};
use crate::session::client::Ctx;
use crate::session::halt::{Halt, WaitFor};
use crate::session::node_choice::apply_rule;
use crate::session::transaction::find_rights_query;
use base::wire::backend::TxStatus;
use base::wire::encoding::ClientEncoding;
use base::wire::sqlstate;
use routing::parser::{Answer, Task};
use routing::route::{self, InfoQuery};
use sql::{
    Columns, CopyAdditions, Kind, Name, NotReplicable, ParseOutcome, ParsedQuery, Statement, VolatileCalls,
};

/// Maximum length of a text that is parsed. The limit of other sessions is lower: they only need to know that a
/// long text writes.
const MAX_PARSED_TEXT: usize = 32 << 20;
/// Maximum number of tables with cached columns.
const MAX_TABLES: usize = 1000;

/// A statement of a replicated session, without values that would differ by node.
#[derive(Clone)]
pub(crate) struct ReplicatedStatement {
    pub(super) query: Rc<ParsedQuery>,
    /// The text, in UTF-8 if it was parsed.
    pub(super) text: Rc<[u8]>,
    /// Encoding of the client's text.
    encoding: ClientEncoding,
    /// Calls with node-dependent results. They are additional parameters of a prepared statement.
    pub(super) volatile_calls: Rc<VolatileCalls>,
    /// Where it may take sequence values from.
    pub(super) sequences: Rc<[SequenceSource]>,
    /// The text differs from that of the client.
    pub(super) is_rewritten: bool,
    /// Columns added to a COPY.
    pub(super) copy: Option<Rc<CopyAdditions>>,
    /// Why the nodes may get different values (`pgpool_quirks`).
    pub(super) warning: Option<Rc<str>>,
    /// The statement that a PREPARE creates.
    pub(super) creates: Option<Rc<ReplicatedStatement>>,
}

impl Replicated {
    /// Stores the columns of a table from the catalog.
    pub(super) fn cache_columns(&mut self, table: &Name, epoch: u64, answer: &str) {
        if let Some(tables) = self.table_cache.as_mut().filter(|tables| tables.epoch == epoch) {
            let columns = Columns::parse(answer);
            tables.columns.insert(table.clone(), Rc::new(columns));
        }
    }

    /// True if the statement has the form of a read.
    pub(super) fn looks_like_a_read(&self, statement: &ReplicatedStatement) -> bool {
        let is_read = |kind: &Kind| matches!(kind, Kind::Select | Kind::CopyTo { to_client: true });
        self.status != TxStatus::Failed && statement.query.single().is_some_and(|one| is_read(&one.kind))
    }

    /// Returns the parse result of a text of the client.
    pub(super) fn parse_text(&self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<Rc<ParsedQuery>, WaitFor> {
        if text.len() > MAX_PARSED_TEXT {
            return Ok(Rc::new(ParsedQuery::too_long(text)));
        }
        ctx.parse(text, self.core.state.gucs().encoding())
    }

    /// Parses a statement and writes out column defaults that would differ by node.
    pub(super) fn rewrite_for_replication(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &[u8],
    ) -> Result<ReplicatedStatement, Halt> {
        let plain = |query| ReplicatedStatement::plain(query, text);
        let query = self.parse_text(ctx, text)?;
        if let Some(info_query) = find_rights_query(&self.core, &query, self.status) {
            return Err(self.send_pending_query(ctx, info_query.into()));
        }
        let encoding = self.core.state.gucs().encoding().of_text(text);
        let is_exempt = self.status == TxStatus::Failed || self.has_single_replica(ctx);
        if is_exempt || query.parse != ParseOutcome::Ok {
            return Ok(plain(query));
        }
        let Some(sql_text) = encoding.decode(text) else {
            return Ok(plain(query));
        };
        let mut warning = None;
        let mut copy = None;
        let mut creates = None;
        let (new_text, volatile_calls) = match query.single().map(|one| &one.kind) {
            Some(Kind::Prepare { inner, .. }) => {
                let new_text;
                (new_text, creates) = self.rewrite_prepare(ctx, &sql_text, inner, &mut warning)?;
                (new_text, VolatileCalls::default())
            }
            Some(Kind::Execute(name)) => self.rewrite_execute(ctx, &sql_text, name, &mut warning)?,
            Some(Kind::CopyFrom) => {
                copy = self.copy_additions(ctx, &query, &sql_text)?;
                match &copy {
                    Some(copy) => (copy.text.clone(), VolatileCalls::default()),
                    None => self.rewrite_values(ctx, &sql_text, &insert_targets(&query), &mut warning)?,
                }
            }
            _ => self.rewrite_values(ctx, &sql_text, &insert_targets(&query), &mut warning)?,
        };
        if encoding.encode(&new_text).is_none() {
            let text = "a default has characters that client_encoding lacks, so it cannot be replicated";
            return Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, text));
        }
        Ok(ReplicatedStatement {
            sequences: sequence_sources(&query.statements, new_text.as_bytes()),
            query,
            is_rewritten: new_text != *sql_text,
            text: new_text.as_bytes().into(),
            encoding,
            volatile_calls: Rc::new(volatile_calls),
            copy: copy.map(Rc::new),
            warning,
            creates: creates.map(|created| Rc::new(ReplicatedStatement { encoding, ..created })),
        })
    }

    /// Returns the text with column defaults written out and with equal random values, and its calls that the
    /// main node must evaluate.
    fn rewrite_values(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &str,
        tables: &[Name],
        warning: &mut Option<Rc<str>>,
    ) -> Result<(String, VolatileCalls), Halt> {
        let mut new_text = text.to_owned();
        for table in tables {
            let columns = self.table_columns(ctx, table)?;
            if columns.is_deterministic() {
                continue;
            }
            let Answer::StarSource(source) = ctx.run_parser_task(Task::StarSource, text.as_bytes())? else {
                return Err(parser_failure());
            };
            let star_width = match source {
                Some(source) => self.table_columns(ctx, &source)?.count(),
                None => None,
            };
            let Answer::ExpandDefaults(expanded) =
                ctx.run_parser_task(Task::ExpandDefaults((*columns).clone(), star_width), text.as_bytes())?
            else {
                return Err(parser_failure());
            };
            match expanded {
                Ok(Some(text)) => new_text = text,
                Ok(None) => {}
                Err(unlike) => self.accept_or_reject(ctx, warning, &unlike)?,
            }
        }
        let Answer::ReplaceCalls(replaced) = ctx.run_parser_task(Task::ReplaceCalls, new_text.as_bytes())?
        else {
            return Err(parser_failure());
        };
        match replaced {
            Ok((replaced, calls)) => Ok((replaced.unwrap_or(new_text), calls)),
            Err(unlike) => {
                self.accept_or_reject(ctx, warning, &unlike)?;
                Ok((new_text, VolatileCalls::default()))
            }
        }
    }

    /// Rewrites a PREPARE: the values that the main node must evaluate become parameters of each EXECUTE.
    /// Returns its text, and the statement that it creates.
    fn rewrite_prepare(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &str,
        inner: &Statement,
        warning: &mut Option<Rc<str>>,
    ) -> Result<(String, Option<ReplicatedStatement>), Halt> {
        let Answer::InnerOfPrepare(found) = ctx.run_parser_task(Task::InnerOfPrepare, text.as_bytes())?
        else {
            return Err(parser_failure());
        };
        let parts = found.and_then(|(start, declared)| Some((text.split_at_checked(start)?, declared)));
        let Some(((head, inner_text), declared)) = parts else { return Ok((text.to_owned(), None)) };
        let tables = if inner.kind == Kind::Insert { inner.written.clone() } else { Vec::new() };
        let (inner_text, calls) = self.rewrite_values(ctx, inner_text, &tables, warning)?;
        let new_text = format!("{head}{}", calls.with_parameters(&inner_text, declared));
        let query = Rc::new(ParsedQuery::new(ParseOutcome::Ok, vec![inner.clone()]));
        let plain = ReplicatedStatement::plain(query, inner_text.as_bytes());
        Ok((new_text, Some(ReplicatedStatement { volatile_calls: Rc::new(calls), ..plain })))
    }

    fn rewrite_execute(
        &mut self,
        ctx: &mut Ctx<'_>,
        text: &str,
        name: &str,
        warning: &mut Option<Rc<str>>,
    ) -> Result<(String, VolatileCalls), Halt> {
        let added = self.statement_to_execute(name).map(|it| it.volatile_calls.texts(&it.sql_text()));
        let with_calls =
            added.filter(|added| !added.is_empty()).and_then(|added| sql::with_arguments(text, &added));
        self.rewrite_values(ctx, with_calls.as_deref().unwrap_or(text), &[], warning)
    }

    /// Returns the columns to add to a COPY FROM STDIN, if there are any.
    fn copy_additions(
        &mut self,
        ctx: &mut Ctx<'_>,
        query: &ParsedQuery,
        text: &str,
    ) -> Result<Option<CopyAdditions>, Halt> {
        let Some(table) = insert_targets(query).into_iter().next() else { return Ok(None) };
        let columns = Rc::unwrap_or_clone(self.table_columns(ctx, &table)?);
        let Answer::CopyAdditions(additions) =
            ctx.run_parser_task(Task::CopyAdditions(columns), text.as_bytes())?
        else {
            return Err(parser_failure());
        };
        Ok(additions)
    }

    /// Rejects a statement that cannot be replicated exactly, or lets it run with a warning.
    fn accept_or_reject(
        &self,
        ctx: &Ctx<'_>,
        warning: &mut Option<Rc<str>>,
        reason: &NotReplicable,
    ) -> Result<(), Halt> {
        if self.can_run_unchanged(ctx) {
            *warning = Some(reason.to_string().into());
            return Ok(());
        }
        Err(Halt::reject(sqlstate::FEATURE_NOT_SUPPORTED, reason.to_string()))
    }

    fn table_columns(&mut self, ctx: &mut Ctx<'_>, table: &Name) -> Result<Rc<Columns>, Halt> {
        self.refresh_table_cache(ctx);
        match self.table_cache.as_ref().and_then(|tables| tables.columns.get(table)) {
            Some(columns) => Ok(Rc::clone(columns)),
            None => Err(self.send_pending_query(ctx, InfoQuery::Columns(table.clone()).into())),
        }
    }

    /// Clears the cached table properties if the catalog has changed.
    pub(super) fn refresh_table_cache(&mut self, ctx: &Ctx<'_>) {
        let epoch = ctx.catalog_epoch();
        let is_current = |tables: &TableCache| tables.epoch == epoch && tables.columns.len() <= MAX_TABLES;
        if !self.table_cache.as_ref().is_some_and(|tables| is_current(tables)) {
            self.table_cache = Some(Box::new(TableCache { epoch, ..TableCache::default() }));
        }
    }

    /// True if the statement only reads, according to the catalog entries of its functions and views.
    pub(super) fn only_reads(
        &mut self,
        ctx: &mut Ctx<'_>,
        statement: &ReplicatedStatement,
    ) -> Result<bool, Halt> {
        self.core.state.await_facts(ctx, &self.core.requests, &statement.query)?;
        Ok(apply_rule(ctx, &self.core, None, (&statement.query, &statement.text), route::only_reads))
    }
}

#[cfg(test)]
thread_local! {
    /// Number of calls of [`ReplicatedStatement::has_kind`].
    pub(crate) static INSPECTIONS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

impl ReplicatedStatement {
    /// True if the text has a statement of such a kind.
    pub(super) fn has_kind(&self, is_wanted: fn(&Kind) -> bool) -> bool {
        #[cfg(test)]
        INSPECTIONS.set(INSPECTIONS.get() + 1);
        self.query.statements.iter().any(|statement| is_wanted(&statement.kind))
    }

    pub(super) fn begins_transaction(&self) -> bool {
        self.has_kind(|kind| matches!(kind, Kind::Begin(_)))
    }

    /// True if both are the same text of a client, and were rewritten in the same way.
    pub(super) fn is_same_as(&self, other: &ReplicatedStatement) -> bool {
        Rc::ptr_eq(&self.query, &other.query)
            && self.text == other.text
            && self.encoding == other.encoding
            && self.volatile_calls == other.volatile_calls
            && self.copy == other.copy
            && self.warning == other.warning
            && self.creates.is_none()
            && other.creates.is_none()
    }

    /// Returns the text in UTF-8.
    pub(super) fn sql_text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.text)
    }

    /// Converts the rewritten text to the encoding of the client.
    pub(super) fn encode(&self, rewritten: &str) -> Vec<u8> {
        self.encoding.encode(rewritten).map_or_else(|| rewritten.as_bytes().to_vec(), Cow::into_owned)
    }

    /// Returns a statement that the nodes get as it is.
    pub(super) fn plain(query: Rc<ParsedQuery>, text: &[u8]) -> ReplicatedStatement {
        ReplicatedStatement {
            sequences: sequence_sources(&query.statements, text),
            query,
            text: text.into(),
            encoding: ClientEncoding::default(),
            volatile_calls: Rc::default(),
            is_rewritten: false,
            copy: None,
            warning: None,
            creates: None,
        }
    }
}

/// Rejects a statement for which the parser process has no answer.
fn parser_failure() -> Halt {
    Halt::reject(sqlstate::STATEMENT_TOO_COMPLEX, "could not parse the statement for replication")
}

/// Returns the tables into which rows are inserted.
fn insert_targets(query: &ParsedQuery) -> Vec<Name> {
    let fills = |kind: &Kind| matches!(kind, Kind::Insert | Kind::CopyFrom);
    let statements = query.statements.iter().filter(|statement| fills(&statement.kind));
    let mut seen = HashSet::new();
    statements.flat_map(|statement| &statement.written).filter(|name| seen.insert(*name)).cloned().collect()
}
