//! State that the new program continues: settings of operators, events, history, and keys of OAuth providers.
//!
//! It is JSON in files in memory, because the layout of the shared memory differs between versions. Each version
//! skips what it does not know. The state is that at the start of the new program.

use std::fs::File;
use std::io;

use serde::{Deserialize, Serialize};

use super::{ServiceOwner, Upgrade};
use crate::supervisor::children::Children;
use admin::incident::SavedEvents;
use admin::operator::{Entry, OperatorSettings, Setting};
use auth::oauth;
use base::stored::{self, known_items};
use base::sys::inherited_fds::{self, create_memory_file, read_memory_file};
use state::config::Config;
use state::shm::{NodeAddresses, Renumbering, Ring, UpgradeStage};

/// Environment variable with the descriptor of a [`Handover`].
const STATE: &str = "PGBALANCER_STATE";

/// Environment variable with the descriptor of the keys, with which logins continue while a provider is down.
const OAUTH_KEYS: &str = "PGBALANCER_OAUTH_KEYS";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::supervisor) struct Handover {
    #[serde(deserialize_with = "known_items")]
    pub(in crate::supervisor) settings: Vec<Entry>,
    #[serde(deserialize_with = "known_items")]
    pub(in crate::supervisor) overrides: Vec<(Setting, String)>,
    #[serde(flatten)]
    pub(in crate::supervisor) events: SavedEvents,
    pub(in crate::supervisor) history: String,
    pub(in crate::supervisor) node_addresses: NodeAddresses,
    /// The old program reads `UpgradeMessage::Addressed`, and wants to be asked before the takeover.
    #[serde(skip_serializing_if = "stored::is_unset")]
    pub(in crate::supervisor) grants_takeover: bool,
}

impl Upgrade {
    /// Returns the files for the new program, each with its environment variable.
    pub(super) fn export_state(
        &self,
        settings: &OperatorSettings,
        config: &Config,
        children: &Children,
    ) -> io::Result<[(&'static str, File); 2]> {
        let history = children.read_history()?;
        let state = Handover {
            settings: settings.versions().all(),
            overrides: settings.overrides(config),
            events: SavedEvents::of(&self.segment.events, &Ring::ALL),
            history: String::from_utf8_lossy(&history).into_owned(),
            node_addresses: config.node_addresses(),
            grants_takeover: true,
        };
        Ok([
            (STATE, create_memory_file(&serde_json::to_vec(&state)?)?),
            (OAUTH_KEYS, create_memory_file(&oauth::export_keys(self.segment))?),
        ])
    }

    /// Returns the state of the old program, which owns the service until this one takes over; `None` if this is no upgrade.
    pub(in crate::supervisor) fn import_state(
        &mut self,
        is_upgrade: bool,
        config: &Config,
    ) -> io::Result<Option<Handover>> {
        let mut state = None;
        if is_upgrade {
            let json =
                take_file(STATE)?.ok_or_else(|| io::Error::other("the old program has passed no state"))?;
            let handover: Handover = stored::from_json(&json)?;
            // The settings and events name the nodes by their numbers.
            let addresses = config.node_addresses();
            if let Some(changes) = Renumbering::between(&handover.node_addresses, &addresses) {
                let text = format!(
                    "the configuration file renumbers the nodes ({changes}): reload it before the upgrade"
                );
                return Err(io::Error::other(text));
            }
            state = Some(handover);
            self.service_owner = ServiceOwner::Old;
            self.segment.upgrade.set_awaits_takeover(true);
            self.segment.lease.set_upgrade_stage(UpgradeStage::Waiting);
            self.set_other_program(true, config);
        }
        if let Some(Err(error)) = take_file(OAUTH_KEYS)?.map(|json| oauth::import_keys(self.segment, &json)) {
            base::log!(Warning, "upgrade: could not pass the keys of OAuth providers: {error}");
        }
        Ok(state)
    }
}

fn take_file(variable: &str) -> io::Result<Option<Vec<u8>>> {
    let Some(number) = inherited_fds::take_variable(variable) else { return Ok(None) };
    let fd = inherited_fds::take_inherited_fd(number.to_string_lossy().parse().map_err(io::Error::other)?)?;
    read_memory_file(&fd.into()).map(Some)
}

#[test]
fn state_of_1_5_0_keeps_each_value() {
    let sample = include_bytes!("../../../../tests/data/stored/1.5.0/messages/handover.json");
    let read: Handover = base::stored::from_json(sample).unwrap();
    assert_eq!(serde_json::json!(read), serde_json::from_slice::<serde_json::Value>(sample).unwrap());
}
