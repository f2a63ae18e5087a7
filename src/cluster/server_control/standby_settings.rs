//! The settings with which an old primary streams from its successor.

use super::slots::read_slots;
use super::sql_servers::{CONNINFO, Failure, rewrite_conninfo};
use super::{ServerControl, constant, value};
use crate::promotion::Quorum;
use crate::slots::default_name;
use auth::pgclient::client::Client;
use auth::pgclient::conninfo::{self, Fence, Source};
use base::net::ServerAddress;
use base::types::NodeId;

pub(super) struct StandbySettings {
    pub(super) conninfo: String,
    /// The name that `synchronous_standby_names` must have.
    pub(super) name: String,
    /// Empty if it uses no slot.
    pub(super) slot: String,
}

impl ServerControl {
    /// Returns the server's own settings with the new address. Missing ones are derived from those of the successor.
    pub(super) fn standby_settings(
        &self,
        client: &mut Client,
        old: NodeId,
        new: NodeId,
    ) -> Result<StandbySettings, Failure> {
        let backend = self.backend(old)?;
        let ServerAddress { host, port } = self.backend(new)?.replication_address();
        let successor = &mut self.try_connect(new)?;
        let own = value(client, CONNINFO)?;
        let other = value(successor, CONNINFO)?;
        let own = Fence::split(&own).1;
        let other = Fence::split(&other).1;
        let cluster_name = value(client, "SHOW cluster_name")?;
        let name = match conninfo::application_name(own) {
            Some(name) => name,
            None => {
                let quorum = Quorum::parse(&value(successor, "SHOW synchronous_standby_names")?)
                    .map(|it| it.original());
                let others = self.backends.iter().filter(|it| it.id != old);
                let taken: Vec<&str> = others.map(|it| self.record.streaming_name(it)).collect();
                let listed = quorum.as_ref().map(Quorum::listed).unwrap_or_default();
                choose_name(&cluster_name, &backend.application_name, listed, &taken).to_owned()
            }
        };
        let conninfo = match own {
            "" => conninfo::of_other_standby(other, &name, &host, port),
            // With several hosts, the standby finds the primary by itself.
            own => {
                conninfo::with_name(conninfo::with_address(own, &host, port).as_deref().unwrap_or(own), &name)
            }
        };
        let conninfo = conninfo.ok_or_else(|| format!("set primary_conninfo on node {old}"))?;
        let mut slot = read_slots(client)?.own_name;
        if slot.is_empty() && !read_slots(successor)?.own_name.is_empty() {
            slot = default_name(backend);
        }
        Ok(StandbySettings { name: Source::parse(&conninfo, &cluster_name).name, conninfo, slot })
    }

    /// Lets the old primary follow the new one after its next start.
    pub(super) fn point_old_primary(
        &self,
        client: &mut Client,
        old: NodeId,
        new: NodeId,
        fence: Option<Fence>,
    ) -> Result<(), Failure> {
        let StandbySettings { conninfo, slot, .. } = self.standby_settings(client, old, new)?;
        self.prepare_slot(&slot, new)?;
        if read_slots(client)?.own_name != slot {
            value(client, &format!("ALTER SYSTEM SET primary_slot_name = {}", constant(&slot)))?;
        }
        Ok(rewrite_conninfo(client, fence, |_| conninfo)?)
    }
}

/// Chooses the `application_name` of a server that has none; empty leaves it to PostgreSQL.
/// `listed`: the names in `synchronous_standby_names`. `taken`: the names of the other nodes.
pub fn choose_name<'a>(
    cluster_name: &'a str,
    configured: &'a str,
    listed: &'a [String],
    taken: &[&str],
) -> &'a str {
    let is_free = |name: &&String| *name != "*" && !taken.iter().any(|it| it.eq_ignore_ascii_case(name));
    let free: Vec<&String> = listed.iter().filter(is_free).collect();
    let is_listed = |name: &&str| free.iter().any(|it| it.eq_ignore_ascii_case(name));
    match ([configured, cluster_name].into_iter().find(is_listed), free.as_slice()) {
        (Some(name), _) => name,
        (None, [only]) if configured.is_empty() => only,
        (None, _) => configured,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_primary_gets_its_name_in_the_quorum() {
        let listed = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(choose_name("main", "", &listed, &["B", "c"]), "a");
        assert_eq!(choose_name("main", "", &listed, &["c"]), "");
        assert_eq!(choose_name("b", "x", &listed, &["c"]), "b");
        assert_eq!(choose_name("c", "x", &listed, &["b", "c"]), "x");
    }
}
