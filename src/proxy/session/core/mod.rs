//! The three parts that every session with server connections has. A part uses only those above it.

pub(super) mod requests;

pub(super) mod state;

pub(super) mod servers;

/// What a session has asked for, what it has on its servers, and its connections to them.
///
/// This is plain data: each part guards its own fields, and features stay in their modules. A function that needs only one
/// part takes only that. What every query reads comes first, to keep it in few cache lines.
#[repr(C)]
#[derive(Default)]
pub(crate) struct Core {
    pub(super) requests: requests::Requests,
    pub(super) servers: servers::Servers,
    pub(super) state: state::ServerState,
}
