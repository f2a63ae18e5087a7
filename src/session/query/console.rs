//! Console commands (`SHOW POOL_…`, `PGPOOL …`), which pgbalancer answers itself, in both query protocols.
//!
//! In the extended protocol, their statements and portals share the names of those on the servers. Requests
//! sent to a node before are finished first, so that responses stay in order.

use std::rc::Rc;
use std::sync::Arc;

use super::console_set::SessionConfig;
use super::supervisor_command::PendingCommand;
use crate::admin::{self, NodeScore};
use crate::console::{self, ConsoleCommand, ConsoleResult};
use crate::pgclient::superuser::SuperuserCheck;
use crate::route::adaptive::StatementClass;
use crate::route::{self, NodeView, Target};
use crate::session::Session;
use crate::session::client::{ErrorReply, MAX_SHORT_MESSAGE};
use crate::session::context::Ctx;
use crate::session::halt::{Halt, Step};
use crate::session::state::{ConsolePortal, Portal, PrepareSource, Prepared};
use crate::shm::SessionStatus;
use crate::types::NodeId;
use crate::wire::frontend::{self, Bind, Parse};
use crate::wire::{backend, frame};

/// State of the console in a session.
#[derive(Default)]
pub(crate) struct ConsoleState {
    /// Parameters that the session has set, if any.
    pub(crate) config: Option<Box<SessionConfig>>,
    /// The message at the head of the input waits for the result of a PGPOOL command.
    pub(crate) pending_command: Option<PendingCommand>,
    /// Number of the last such command.
    pub(crate) last_command: u64,
    /// The message at the head of the input waits for this answer.
    pub(crate) superuser_check: Option<Arc<SuperuserCheck>>,
}

impl Session {
    /// Answers a console command sent as a simple query.
    pub(crate) fn answer_console_query(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: &ConsoleCommand,
        text: &[u8],
    ) -> Result<(), Halt> {
        let answer = self.run_console_command(ctx, command)?;
        self.log_statement(ctx, text);
        if matches!(answer, ConsoleResult::Error { .. }) {
            self.fail_transaction(ctx);
        }
        let mut out = Vec::new();
        console::encode(&answer, &mut out);
        // pgpool-II always reports the status idle here; a client in a transaction needs the real one.
        backend::put_ready(&mut out, self.status());
        ctx.wire.send(self.client, &out);
        Ok(())
    }

    fn run_console_command(
        &mut self,
        ctx: &mut Ctx<'_>,
        command: &ConsoleCommand,
    ) -> Result<ConsoleResult, Halt> {
        self.confirm_superuser(ctx, command)?;
        Ok(match command {
            ConsoleCommand::Report(request) => self.report(ctx, request.clone()).into(),
            ConsoleCommand::Command(command) => self.run_supervisor_command(ctx, command)?,
            ConsoleCommand::Invalid(message) => {
                ConsoleResult::Error { message: message.clone(), detail: None }
            }
            ConsoleCommand::Help => console::help(),
            ConsoleCommand::Set(name, value) => {
                self.set_session_parameter(ctx, name, value.as_deref()).into()
            }
            ConsoleCommand::ResetAll => {
                self.reset_session_parameters(ctx);
                ConsoleResult::CommandComplete("RESET")
            }
            ConsoleCommand::DeleteCachedQuery(text) => self.delete_cached_query(ctx, text).into(),
            ConsoleCommand::ExplainRoute(text) => self.explain_route(ctx, text.as_bytes())?,
        })
    }

    /// Returns the scores of adaptive load balancing for these nodes; empty if it is off.
    fn scores_text(&self, ctx: &Ctx<'_>, nodes: &[NodeId], class: StatementClass) -> String {
        let shared = &*ctx.shared;
        let Some(model) =
            route::adaptive_model(&shared.segment).filter(|_| ctx.routes.must_measure_statements())
        else {
            return String::new();
        };
        let may = |node: &NodeView| nodes.contains(&node.id);
        let candidates: Vec<_> = route::candidates(&shared.view, &ctx.routes, &may).collect();
        let scores = model.scores(&ctx.routes.adaptive, &candidates, class, shared.micros());
        admin::scores_text(&scores.into_iter().map(NodeScore::from).collect::<Vec<_>>())
    }

    /// Explains where a statement would go if the client sent it now.
    fn explain_route(&mut self, ctx: &mut Ctx<'_>, text: &[u8]) -> Result<ConsoleResult, Halt> {
        let query = self.parse(ctx, text, self.state.gucs.encoding)?;
        let explained = self.with_routing_input(ctx, |view, cluster, routes, catalog| {
            route::explain(&query, text, view, cluster, routes, catalog)
        });
        let explanation = explained.map_err(|questions| self.query_first(ctx, questions))?;
        if let Some(question) = self.question_before(ctx, &query).filter(|_| self.failed_on().is_none()) {
            return Err(self.query_catalog(ctx, question));
        }
        let (write_node, class) = (self.write_node(ctx), ctx.shared.class(&query, text));
        let node = match &explanation.route.target {
            Target::LoadBalanceNode => {
                match self.up_to_date_node(ctx, write_node, explanation.route.required_commit, class) {
                    Ok(node) => node,
                    Err(question) => return Err(self.query_catalog(ctx, question)),
                }
            }
            Target::Prepared(name) => {
                self.servers.node_with_statement(ctx, &self.state.gucs.encoding.name(name)).or(write_node)
            }
            Target::Node(node) => Some(*node),
            Target::Standby => self.standby_node(ctx, class),
            Target::Primary | Target::AllSessionNodes => write_node,
        };
        self.forget_placement();
        let number = |node: NodeId| node.to_string();
        let candidates = explanation.candidates.iter().copied().map(number).collect::<Vec<_>>().join(", ");
        let row = vec![
            node.map_or_else(String::new, number),
            explanation.target(),
            explanation.route.reason.to_string(),
            explanation.route.reason.rule().to_owned(),
            candidates,
            explanation.relations_text(),
            explanation.functions_text(),
            explanation.write().to_owned(),
            self.scores_text(ctx, &explanation.candidates, class),
            if explanation.may_be_batched { "yes" } else { "no" }.to_owned(),
            self.describe_left_state(ctx, &query),
            self.pin_cause(ctx).and_then(|(cause, detail)| cause.describe(&detail)).unwrap_or_default(),
        ];
        Ok(ConsoleResult::Table { columns: console::explain_columns(), rows: vec![row] })
    }

    fn report(&self, ctx: &Ctx<'_>, request: admin::Request) -> Result<admin::Reply, admin::AdminError> {
        // The report includes this session and its current status.
        let (segment, worker, slot) = (ctx.shared.segment, ctx.shared.worker, self.slot.index());
        let before = segment.session_status(worker, slot);
        segment.set_session_status(worker, slot, SessionStatus::ExecuteCommand);
        let reply = admin::handle(request, &self.admin_context(ctx));
        segment.set_session_status(worker, slot, before);
        reply
    }

    pub(crate) fn admin_context<'a>(&self, ctx: &'a Ctx<'_>) -> admin::Context<'a> {
        let shared = &*ctx.shared;
        admin::Context {
            segment: &shared.segment,
            config: &ctx.config,
            session: Some(admin::RequestingSession {
                balance_node: self.balance.session_node,
                slot: (shared.worker, self.slot.index()),
                is_superuser: self.is_superuser(ctx) || self.is_console_admin(ctx),
            }),
            now: shared.clock.unix_now,
        }
    }

    /// Handles a Parse message with a console command.
    pub(crate) fn console_parse(
        &mut self,
        ctx: &mut Ctx<'_>,
        parse: &Parse<'_>,
        command: ConsoleCommand,
        length: usize,
    ) -> Step {
        self.drain(ctx, None)?;
        self.prepared.check_name_is_free(parse.name)?;
        let mut empty = Vec::new();
        frontend::put_parse(&mut empty, parse.name, b"", backend::NO_PARAMETERS);
        let (query, source) = (ctx.shared.parsed_queries.get(b""), PrepareSource::Message(empty.into()));
        let empty = self.new_prepared(parse.name, query, Rc::default(), source);
        let _charge = self.memory.charge(size_of::<Prepared>() + 3 * length);
        let prepared =
            Prepared { _charge, text: parse.text.into(), console: Some(Rc::new(command)), ..empty };
        self.prepared.statements.insert(parse.name, Rc::new(prepared));
        self.answer_message(ctx, length, backend::put_parse_complete)
    }

    /// Handles a Bind message for a console command.
    pub(crate) fn console_bind(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        prepared: &Rc<Prepared>,
        command: Rc<ConsoleCommand>,
        length: usize,
        rest: &[u8],
    ) -> Step {
        if length > MAX_SHORT_MESSAGE {
            return Err(Halt::violation("Bind message for a console command is too long"));
        }
        let whole = rest.get(..length).ok_or(Halt::Incomplete)?;
        self.drain(ctx, None)?;
        let refusal = match frontend::bind(frame::body(whole)) {
            Err(error) => ErrorReply::Local("08P01", error.to_string()),
            Ok(Bind { parameter_count: 1.., .. }) => ErrorReply::Local(
                "08P01",
                "bind message supplies parameters, but the prepared statement requires none".to_owned(),
            ),
            Ok(_) if !portal.is_empty() && self.prepared.portals.contains(portal) => {
                let name = String::from_utf8_lossy(portal);
                ErrorReply::Local("42P03", format!("cursor \"{name}\" already exists"))
            }
            Ok(Bind { formats, .. }) => {
                let charges = vec![self.memory.charge(size_of::<ConsolePortal>() + length)];
                let console =
                    Some(Box::new(ConsolePortal { command, formats, remaining_rows: None, charges }));
                let prepared = Some(Rc::clone(prepared));
                self.prepared.portals.insert(portal, Portal { prepared, console, ..Portal::default() });
                return self.answer_message(ctx, whole.len(), backend::put_bind_complete);
            }
        };
        Err(refusal.into())
    }

    /// Returns the console command of a statement or portal, with the formats of its result.
    pub(super) fn console_target(
        &mut self,
        target: frontend::Target<'_>,
    ) -> Option<(Rc<ConsoleCommand>, Vec<i16>)> {
        if target.kind == b'S' {
            return Some((self.prepared.statements.get(target.name)?.console.clone()?, Vec::new()));
        }
        self.prepared
            .console_portal(target.name)
            .map(|portal| (Rc::clone(&portal.command), portal.formats.clone()))
    }

    /// Handles a Describe message for a console command or portal.
    pub(super) fn console_describe(
        &mut self,
        ctx: &mut Ctx<'_>,
        target: frontend::Target<'_>,
        command: &ConsoleCommand,
        formats: &[i16],
        length: usize,
    ) -> Step {
        self.drain(ctx, None)?;
        let columns = match command {
            ConsoleCommand::Report(request) => match self.report(ctx, request.clone()) {
                Ok(admin::Reply::Table { columns, .. }) => Some(columns),
                Err(error) => return Err(Halt::reject("XX000", error.to_string())),
            },
            ConsoleCommand::ExplainRoute(_) => Some(console::explain_columns()),
            ConsoleCommand::Help => Some(console::help_columns()),
            ConsoleCommand::Invalid(_)
            | ConsoleCommand::Set(..)
            | ConsoleCommand::ResetAll
            | ConsoleCommand::Command(_)
            | ConsoleCommand::DeleteCachedQuery(_) => None,
        };
        self.answer_message(ctx, length, |out| {
            if target.kind == b'S' {
                backend::put_parameter_description(out, backend::NO_PARAMETERS);
            }
            match columns {
                Some(columns) => console::put_columns(&columns, formats, out),
                None => backend::put_no_data(out),
            }
        })
    }

    /// Handles an Execute message for a console portal.
    pub(crate) fn console_execute(
        &mut self,
        ctx: &mut Ctx<'_>,
        portal: &[u8],
        max_rows: i32,
        length: usize,
    ) -> Step {
        self.drain(ctx, None)?;
        let mut out = Vec::new();
        let unused = self.prepared.console_portal(portal).filter(|known| known.remaining_rows.is_none());
        if let Some(command) = unused.map(|known| Rc::clone(&known.command)) {
            let answer = self.run_console_command(ctx, &command)?;
            if let Some(statement) = self.prepared.portals.get(portal).and_then(|it| it.prepared.clone()) {
                self.log_statement(ctx, &statement.text);
            }
            match answer {
                ConsoleResult::Error { message, .. } => return Err(Halt::reject("XX000", message)),
                ConsoleResult::CommandComplete(tag) => backend::put_command_complete(&mut out, tag),
                ConsoleResult::Table { rows, .. } => {
                    let bytes = rows.iter().flatten().map(|value| size_of::<String>() + value.len()).sum();
                    if let Some(portal) = self.prepared.console_portal(portal) {
                        portal.charges.push(self.memory.charge(bytes));
                        portal.remaining_rows = Some(rows.into());
                    }
                }
            }
        }
        if let Some(rows) = self.prepared.console_portal(portal).and_then(|it| it.remaining_rows.as_mut()) {
            let now =
                usize::try_from(max_rows).ok().filter(|most| *most > 0).unwrap_or(rows.len()).min(rows.len());
            rows.drain(..now).for_each(|row| console::put_row(&row, &mut out));
            if rows.is_empty() {
                backend::put_command_complete(&mut out, &format!("SELECT {now}"));
            } else {
                backend::put_portal_suspended(&mut out);
            }
        }
        ctx.wire.send(self.client, &out);
        Ok(length)
    }

    /// Answers a message of this length.
    fn answer_message(&self, ctx: &mut Ctx<'_>, length: usize, put: impl FnOnce(&mut Vec<u8>)) -> Step {
        self.send_to_client(ctx, put);
        Ok(length)
    }
}
