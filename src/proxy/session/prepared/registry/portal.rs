//! What a session knows about a portal: a statement that the client has bound to parameter values, and can execute.
//!
//! A *console command* is a statement that pgbalancer answers itself, such as `SHOW POOL_NODES`. A statement *signals a process*
//! if it calls a function such as `pg_cancel_backend`. A `Charge` counts bytes towards the session's memory limit until it is
//! dropped.

use std::cell::Cell;
use std::rc::Rc;

use crate::session::client::{Charge, Client};
use crate::session::prepared::statement::Prepared;
use admin::console::{ConsoleCommand, EncodedRows};
use base::types::NodeId;
use base::wire::{backend, frontend};
use routing::route::WriteKind;
use sql::{ParsedQuery, SetConfig};

/// A bound portal.
#[derive(Clone, Default)]
pub(crate) struct Portal {
    /// The node that got the Bind. It is `None` if no server has the portal, because it belongs to a console command or
    /// to a transaction without a server, or because the query cache has answered its read.
    node: Option<NodeId>,
    prepared: Option<Rc<Prepared>>,
    /// What the statement may write, which later reads must see.
    write: WriteKind,
    /// Process ID in the parameters, if the statement signals a process.
    signaled_pid: Option<i32>,
    pub(super) console: Option<Box<ConsolePortal>>,
    has_run: Cell<bool>,
    /// True for the unnamed portal once it has returned all its rows.
    is_exhausted: Cell<bool>,
    /// True if the statement signals a process and the client wants its result in binary format.
    signals_in_binary: bool,
    /// The statement with the parameter values filled in, if they are arguments of `set_config`.
    bound: Option<Rc<ParsedQuery>>,
    cached: Option<Rc<CachedBind>>,
}

/// The parameters of a read that the query cache has answered. If the client uses the portal again, a server must get
/// that Bind after all.
struct CachedBind {
    parameters: Box<[u8]>,
    _charge: Charge,
}

/// The portal of a console command.
#[derive(Clone)]
pub(crate) struct ConsolePortal {
    pub(super) command: Rc<ConsoleCommand>,
    /// Result formats from Bind.
    pub(super) formats: Vec<i16>,
    /// Rows left for the next Execute; `None` before the first one.
    remaining_rows: Option<EncodedRows>,
    charges: Vec<Charge>,
}

impl Portal {
    pub(crate) fn signals_in_binary(&self) -> bool {
        self.signals_in_binary
    }

    /// True if this is the unnamed portal and it has run without a row limit, so that it no longer ties the session to its node.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.is_exhausted.get()
    }

    /// Returns the statement with the Bind's values in its `set_config` calls, from which the session learns what an Execute
    /// sets.
    pub(crate) fn bound(&self) -> Option<&Rc<ParsedQuery>> {
        self.bound.as_ref()
    }

    /// Takes from the body of the Bind message what the session needs later: the arguments of `set_config`, and the
    /// result format of a call that signals a process.
    pub(crate) fn with_values(self, bind: &[u8]) -> Portal {
        let bound =
            self.prepared.as_ref().and_then(|it| Some(it.query().with_calls(bound_calls(it.query(), bind)?)));
        let signals_in_binary =
            self.signaled_pid.is_some() && frontend::bind(bind).is_ok_and(|it| it.formats == [1]);
        Portal { bound: bound.map(Rc::new), signals_in_binary, ..self }
    }

    /// Records an Execute, and returns whether the portal had been executed before. `name` is the name of this portal.
    pub(crate) fn note_execute(&self, name: &[u8], max_rows: i32) -> bool {
        self.is_exhausted.set(name.is_empty() && max_rows == 0);
        self.has_run.replace(true)
    }

    pub(crate) fn signaled_pid(&self) -> Option<i32> {
        self.signaled_pid
    }

    pub(crate) fn prepared(&self) -> Option<&Rc<Prepared>> {
        self.prepared.as_ref()
    }

    pub(crate) fn write(&self) -> WriteKind {
        self.write
    }

    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Creates the portal of a statement that is no console command.
    pub(crate) fn new(
        node: Option<NodeId>,
        prepared: Option<Rc<Prepared>>,
        write: WriteKind,
        signaled_pid: Option<i32>,
    ) -> Portal {
        Portal { node, prepared, write, signaled_pid, ..Portal::default() }
    }

    /// Creates the portal of a read that the query cache has answered. `parameters` is the body of the Bind after its
    /// two names.
    pub(crate) fn of_cached_read(client: &mut Client, prepared: Rc<Prepared>, parameters: &[u8]) -> Portal {
        let bind = CachedBind { parameters: parameters.into(), _charge: client.charge(parameters.len()) };
        Portal { prepared: Some(prepared), cached: Some(Rc::new(bind)), ..Portal::default() }
    }

    /// Returns the statement and the parameters of a portal that was created by `of_cached_read`.
    pub(crate) fn cached_read(&self) -> Option<(&Rc<Prepared>, &[u8])> {
        let bind = self.cached.as_ref()?;
        Some((self.prepared.as_ref()?, &*bind.parameters))
    }

    /// Creates the portal of a console command.
    pub(crate) fn of_console(
        prepared: Rc<Prepared>,
        command: Rc<ConsoleCommand>,
        formats: Vec<i16>,
        charge: Charge,
    ) -> Portal {
        let console =
            Some(Box::new(ConsolePortal { command, formats, remaining_rows: None, charges: vec![charge] }));
        Portal { prepared: Some(prepared), console, ..Portal::default() }
    }
}

impl ConsolePortal {
    /// Returns the command if it has not run yet. Later Execute messages only fetch its remaining rows.
    pub(crate) fn command_to_run(&self) -> Option<Rc<ConsoleCommand>> {
        self.remaining_rows.is_none().then(|| Rc::clone(&self.command))
    }

    /// Keeps the rows that the command has returned, because the client may fetch them with several Execute messages.
    pub(crate) fn keep_rows(&mut self, client: &mut Client, rows: EncodedRows) {
        self.charges.push(client.charge(rows.memory()));
        self.remaining_rows = Some(rows);
    }

    /// Appends up to `max_rows` of the remaining rows, or all of them if it is not positive. CommandComplete follows
    /// after the last row, and PortalSuspended otherwise.
    pub(crate) fn put_rows(&mut self, max_rows: i32, out: &mut Vec<u8>) {
        let Some(rows) = &mut self.remaining_rows else { return };
        let count = rows.fetch(max_rows, out);
        if rows.is_empty() {
            backend::put_command_complete(out, &format!("SELECT {count}"));
        } else {
            backend::put_portal_suspended(out);
        }
    }
}

/// Returns the calls of `set_config` in a statement with the values in the body of a Bind message, if they need any.
pub(crate) fn bound_calls(query: &ParsedQuery, bind: &[u8]) -> Option<Vec<SetConfig>> {
    query.bound_calls(|number| frontend::bound_value(bind, number).map(|value| value.map(|(bytes, _)| bytes)))
}
