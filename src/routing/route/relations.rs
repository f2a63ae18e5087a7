//! Finds the effects of a statement that forbid running it on a standby.

use super::config::CheckTemp;
use super::input::RoutingInput;
use super::{InfoQuery, OnWrite, ReadAfterWrite, Reason, SessionRule, WriteKind};
use crate::catalog::effects::{Call, UsedRelation, Via};
use crate::catalog::node_functions::{
    fails_on_standby, is_administrative, is_node_specific, shows_server_state,
};
use crate::catalog::schema_cache::{RelationKind, Volatility};
use sql::{Kind, Name, Statement};

impl RoutingInput<'_> {
    /// Returns why a read that writes nothing needs the primary.
    ///
    /// # Errors
    /// Returns the catalog query to run if no other reason applies and the session's temporary relations are
    /// unknown.
    pub(super) fn primary_reason_of_read(&self, statement: &Statement) -> Result<Option<Reason>, InfoQuery> {
        let quirks = self.config.quirks;
        if self.is_unchecked(statement) {
            return Ok(None);
        }
        if statement.reads_role_setting && !quirks {
            return Ok(Some(Reason::RoleSetting));
        }
        // With `pgpool_quirks`, only relations in the text count, not the relations behind views and functions.
        let mut relations = self.effects.relations.iter().filter(|it| it.via == Via::Text || !quirks);
        let reason = relations
            .find_map(|it| self.relation_reason(it))
            .or_else(|| if quirks { None } else { self.code_reason() });
        if reason.is_some() || self.config.check_temp != CheckTemp::Catalog {
            return Ok(reason);
        }
        // A temporary table can hide a permanent table of the same name, or be named in a literal such as
        // `'t'::regclass`.
        match self.mentions_temp() {
            None if !quirks || !statement.relations.is_empty() => Err(InfoQuery::Temporary),
            Some(true) if !quirks => Ok(Some(Reason::MentionsTemp)),
            _ => Ok(None),
        }
    }

    /// True for COPY with `pgpool_quirks`: pgpool-II does not look into its query.
    pub(super) fn is_unchecked(&self, statement: &Statement) -> bool {
        self.config.quirks && matches!(statement.kind, Kind::CopyTo { .. })
    }

    /// Returns why reading this relation requires the primary.
    fn relation_reason(&self, relation: &UsedRelation) -> Option<Reason> {
        let config = self.config;
        let name = &relation.name;
        let reason = match relation.kind {
            // Code such as a function may read the catalog of a standby, which is correct once the standby has all
            // commits. A client that names a system relation may want the state of the primary itself.
            RelationKind::Catalog if relation.via == Via::Code => return None,
            RelationKind::Catalog
                if config.quirks && name.schema.as_deref() == Some("information_schema") =>
            {
                return None;
            }
            RelationKind::Catalog => Reason::SystemCatalog,
            RelationKind::Temporary if name.in_temp_schema() || config.check_temp != CheckTemp::None => {
                Reason::TempTable
            }
            _ if self.tracks_transaction() && self.written().contains(&relation.table) => {
                return Some(Reason::TableWritten(name.clone()));
            }
            _ if config.on_write == OnWrite::DmlAdaptiveGlobal
                && self.session().recent_writes.written_recently(Some(relation.table)) =>
            {
                return Some(Reason::TableWrittenLately(name.clone()));
            }
            _ if relation.is_unlogged && config.check_unlogged => Reason::UnloggedTable,
            RelationKind::Sequence if !config.quirks => Reason::Sequence,
            _ => return None,
        };
        Some(with_view(&relation.via, reason(name.clone())))
    }

    /// Returns the reason in the views, policies and functions of a read.
    fn code_reason(&self) -> Option<Reason> {
        let effects = self.effects;
        let may_read_temp = self.has_any_temp() && self.config.check_temp == CheckTemp::Catalog;
        let (via, reason) = if let Some(via) = &effects.row_locks {
            (via, Reason::RowLocks)
        } else if let Some(via) = &effects.role_setting {
            (via, Reason::RoleSetting)
        } else if let Some(call) = self.named_calls().find(|call| is_node_specific(&call.name)) {
            (&call.via, Reason::NodeFunction(call.name.clone()))
        } else if self.writing_function().is_some() {
            // `route_read` reports the writing function, which is a more exact reason than the reasons below.
            return None;
        } else if let Some(reason) = self.hidden_node_reason() {
            return Some(reason);
        } else if let Some((via, name)) = effects.time_reader.as_ref()
            && self.needs_time_from_write_node()
        {
            (via, if *via == Via::Code { Reason::MayReadTime(name.clone()) } else { Reason::TransactionTime })
        } else if let Some(call) = effects.user_function()
            && may_read_temp
        {
            (&call.via, Reason::MayReadTemp(call.name.clone()))
        } else if effects.reads_any && self.tracks_transaction() && !self.written().is_empty() {
            // The tables of the read are unknown, so they may include a table that the transaction has written.
            (&Via::Text, Reason::Session(SessionRule::TransactionWrote))
        } else {
            return None;
        };
        Some(with_view(via, reason))
    }

    /// Returns the reason if a function or a policy asks for the state of its node.
    fn hidden_node_reason(&self) -> Option<Reason> {
        let effects = self.effects;
        let is_call = |it: &&Call| {
            it.via == Via::Code && it.volatility == Volatility::VolatileBuiltin && is_administrative(&it.name)
        };
        let is_view = |it: &&UsedRelation| it.kind == RelationKind::Catalog && shows_server_state(&it.name);
        let function =
            effects.hidden_node_function.as_ref().or_else(|| Some(&effects.calls.iter().find(is_call)?.name));
        function
            .cloned()
            .map(Reason::NodeFunction)
            .or_else(|| Some(Reason::SystemCatalog(effects.relations.iter().find(is_view)?.name.clone())))
    }

    /// True if the read calls a function that reports on its node, in any way.
    fn calls_node_function(&self) -> bool {
        self.effects.hidden_node_function.is_some()
            || self.named_calls().any(|call| is_node_specific(&call.name))
    }

    /// Returns the reason if the read guarantees are on, and cannot be kept on a standby because of a foreign table.
    ///
    /// A write to a foreign table leaves nothing in the primary's WAL. And each server resolves the foreign address by itself, so
    /// that `localhost` leads a standby to another standby, whose lag is unknown.
    pub(super) fn foreign_reason(&self) -> Option<Reason> {
        let config = self.config;
        let source = self.effects.foreign_source.as_ref()?;
        let has_guarantees = config.read_after_write != ReadAfterWrite::Off || config.monotonic_reads;
        (has_guarantees && !config.quirks).then(|| Reason::ForeignData(source.clone()))
    }

    /// True if the writes of a transaction keep only the reads of the same tables on the primary.
    fn tracks_transaction(&self) -> bool {
        matches!(self.config.on_write, OnWrite::DmlAdaptive | OnWrite::DmlAdaptiveGlobal)
    }

    /// Returns the calls in the text and in its views. With `pgpool_quirks` views are not checked.
    fn named_calls(&self) -> impl Iterator<Item = &Call> {
        self.effects
            .calls
            .iter()
            .filter(|call| call.via == Via::Text || (call.via != Via::Code && !self.config.quirks))
    }

    /// Returns why the functions of the text count as a write, and as which kind of write.
    pub(super) fn find_writing_function(&self) -> Option<(Reason, WriteKind)> {
        let effects = self.effects;
        let lists = &self.config.functions;
        if effects.lacks_facts {
            return Some((Reason::NoFacts, WriteKind::AnyTable));
        }
        let named = self.named_calls().find_map(|call| Some(with_view(&call.via, self.call_reason(call)?)));
        // Function lists override what the catalog says about writes inside functions, until a standby refuses the
        // read. No standby can refuse one that needs the primary for its data, so its writes must count at once.
        let avoids_standbys = || {
            self.calls_node_function()
                || self.hidden_node_reason().or_else(|| self.foreign_reason()).is_some()
        };
        let trusts_catalog =
            || (!self.config.quirks && (lists.is_empty() || avoids_standbys())) || self.is_refused();
        let hidden =
            || effects.writing_function.clone().filter(|_| trusts_catalog()).map(Reason::PrimaryFunction);
        // A function list may mark a function in which the catalog shows no write. Its tables are unknown then.
        let is_listed_only = || {
            let is_of_user = |call: &Call| !call.volatility.is_builtin() && self.call_reason(call).is_some();
            !lists.is_empty() && effects.written.is_empty() && self.named_calls().any(is_of_user)
        };
        let reason = named.or_else(hidden)?;
        Some((
            reason,
            if effects.writes_any || is_listed_only() { WriteKind::AnyTable } else { WriteKind::NamedTables },
        ))
    }

    /// Returns why a call counts as a write: by the function lists if one is set, or else by volatility.
    fn call_reason(&self, Call { name, volatility, .. }: &Call) -> Option<Reason> {
        let lists = &self.config.functions;
        if fails_on_standby(name) && !self.config.quirks {
            Some(Reason::PrimaryFunction(name.clone()))
        } else if is_node_specific(name) && !self.config.quirks {
            // Such a function writes nothing. `code_reason` sends it to the primary.
            None
        } else if !lists.read_only.is_empty() {
            (!is_listed(&lists.read_only, name)).then(|| Reason::NotReadOnlyFunction(name.clone()))
        } else if !lists.write.is_empty() {
            is_listed(&lists.write, name).then(|| Reason::WriteFunction(name.clone()))
        } else if self.effects.missing_functions.contains(name) {
            Some(Reason::UnknownFunction(name.clone()))
        } else {
            volatility.may_write().then(|| Reason::VolatileFunction(name.clone()))
        }
    }

    /// Returns the newest commit that a standby must have replayed for a read.
    pub(super) fn required_commit(&self, statement: &Statement) -> u64 {
        if !self.config.read_after_write.follows_tables() || matches!(statement.kind, Kind::Show(_)) {
            return 0;
        }
        self.commits().required_commit(self.effects)
    }

    /// True if a read fails on a standby, or concerns the state of the session or of the primary.
    ///
    /// Other reads can follow the snapshot of a READ ONLY transaction to a standby: they cannot write anyway. If
    /// the standby rejects such a read, the primary repeats it, unless the read needs the snapshot for a table.
    pub(super) fn needs_primary(&self, statement: &Statement) -> bool {
        let is_session_function = |name: &Name| {
            name.name.contains("advisory")
                || (statement.relations.iter().all(|relation| relation.name.starts_with("pg_"))
                    && (fails_on_standby(name) || &*name.name == "pg_is_in_recovery"))
        };
        statement.modifies
            || statement.row_locks
            || statement.reads_role_setting
            || !statement.set_config.is_empty()
            || self.session().history.unknown_setting
            || statement.functions.iter().any(is_session_function)
            || self.calls_node_function()
            || self.foreign_reason().is_some()
            || self.state_reason().is_some()
    }

    /// Returns the reason if the text runs code that leaves session state.
    pub(super) fn state_reason(&self) -> Option<Reason> {
        if !self.config.follows_state {
            return None;
        }
        let state = self.effects.expected_state()?;
        Some(Reason::LeavesState(state.source.clone()))
    }
}

/// Adds the view, if any, in which the reason was found.
fn with_view(via: &Via, reason: Reason) -> Reason {
    match via {
        Via::View(view) => Reason::View(view.clone(), Box::new(reason)),
        Via::Text | Via::Code => reason,
    }
}

/// True if a pattern matches the name, alone or with the schema given in the query.
fn is_listed(list: &super::PatternList, name: &Name) -> bool {
    list.matches(&name.name) || (name.schema.is_some() && list.matches(&name.to_string()))
}
