//! What a session knows about its settings. This is a part of `ServerState`, so nothing here may use `Core`, which owns that
//! state together with the session's connections.
//!
//! There are two sources. The client's SET commands are kept, so that other connections can run them, too (`guc.rs`).
//! And servers report the values of a few settings with ParameterStatus, also if a function has changed them
//! (`reported.rs`).

mod application_name;
mod delivery;
mod guc;
mod plan_settings;
mod reported;

use std::rc::Rc;

use crate::pool::ServerParameters;
use crate::session::core::requests::Requests;
use crate::session::halt::WaitFor;
use crate::session::on_demand::OnDemand;
use crate::session::prepared::statement::LiteralSettings;
use base::wire::encoding::ClientEncoding;
use reported::ReportedSettings;
use routing::catalog::scope::SessionPath;
use sql::Kind;

pub(crate) use application_name::restored_application_name;
pub(crate) use delivery::{Delivery, put_settings};
pub(crate) use guc::{GucTracker, GucVersion, SavedSettings};
pub(crate) use plan_settings::{PlanSettings, restores_settings};

/// The settings of a session, as far as pgbalancer knows them.
#[derive(Default)]
pub(crate) struct SessionSettings {
    /// What the client has set.
    gucs: GucTracker,
    /// The values that the client has received in ParameterStatus messages.
    parameters: ServerParameters,
    reported: OnDemand<ReportedSettings>,
}

impl SessionSettings {
    pub(crate) fn gucs(&self) -> &GucTracker {
        &self.gucs
    }

    pub(crate) fn gucs_mut(&mut self) -> &mut GucTracker {
        &mut self.gucs
    }

    pub(crate) fn parameters(&self) -> &ServerParameters {
        &self.parameters
    }

    /// Records the parameters that the client has received at its login, and the search path of that login.
    pub(crate) fn start(&mut self, parameters: ServerParameters, path: &Rc<SessionPath>) {
        self.gucs.start(path);
        if let Some(name) = parameters.get("client_encoding") {
            self.gucs.encoding = ClientEncoding::named(name);
        }
        self.parameters = parameters;
    }

    /// True once a server has reported a change. From then on, the end of each request must check whether the client's
    /// statements explain the reports.
    #[inline]
    pub(crate) fn has_reports(&self) -> bool {
        self.reported.used().is_some()
    }

    /// Returns the settings with which the server reads the literals of the next statement. For example, the meaning of a
    /// timestamp depends on `TimeZone` and `DateStyle`.
    pub(crate) fn literal_settings(&self) -> LiteralSettings {
        LiteralSettings::new(&self.parameters)
    }

    /// True if a statement that has been sent but not answered may change the result of `literal_settings`. The server
    /// reports the new values only at the next Sync.
    pub(crate) fn may_literals_change(&self, requests: &Requests) -> bool {
        requests
            .may_change_literals(self.gucs.is_in_transaction() && self.gucs.newest() > self.gucs.at_begin())
    }

    /// Returns the encoding of the next text that the client sends. Earlier statements that are not answered yet may have
    /// changed `client_encoding`, which the server has then not reported yet.
    ///
    /// Only the statements of the open sync group can be foreseen. An earlier request may fail and be rolled back without the
    /// server skipping this text, so the text waits for its result.
    #[inline]
    pub(crate) fn encoding_of_next_text(&self, requests: &Requests) -> Result<ClientEncoding, WaitFor> {
        if requests.has_effects() && requests.outstanding() > 0 {
            return Err(WaitFor::Responses);
        }
        Ok(requests.encoding_after(self.gucs.encodings()))
    }

    /// True if a backslash in a string is an ordinary character.
    pub(crate) fn has_standard_strings(&self) -> bool {
        self.parameters.get("standard_conforming_strings") == Some(b"on")
    }

    /// True if `default_transaction_read_only` is on, as PostgreSQL 14 and later report.
    pub(crate) fn is_read_only_by_default(&self) -> bool {
        self.parameters.get("default_transaction_read_only") == Some(b"on")
    }

    /// For a SET of `DateStyle`, returns a SET with the complete value that the server has reported; otherwise `None`. The
    /// client's command may name only the format or the order of the fields, so it could give another value on another
    /// connection.
    pub(crate) fn complete_datestyle(&self, kind: &Kind) -> Option<String> {
        let Kind::Set { name, local, value: Some(_) } = kind else { return None };
        if &**name != "datestyle" {
            return None;
        }
        let value = self.parameters.get("datestyle")?;
        let value = std::str::from_utf8(value).ok()?;
        Some(format!("SET {}datestyle TO {value}", if *local { "LOCAL " } else { "" }))
    }
}
