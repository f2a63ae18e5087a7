//! Method `peer`: the kernel names the user ID of a client on a Unix socket. Another thread looks up its name.

use std::sync::Arc;

use super::Login;
use super::authentication::ExternalCheck;
use crate::session::client::Ctx;
use auth::external::LookupRequest;
use auth::hba::Map;
use base::wire::sqlstate;

impl Login {
    pub(super) fn check_peer(&mut self, ctx: &mut Ctx<'_>, map: Option<Arc<Map>>) {
        match self.peer_uid {
            Some(uid) => {
                self.start_external_check(ctx, ExternalCheck::Peer(map), LookupRequest::SystemUser(uid))
            }
            None => self.on_peer_name(ctx, None, Err("could not get peer credentials".to_owned())),
        }
    }

    pub(super) fn on_peer_name(
        &mut self,
        ctx: &mut Ctx<'_>,
        map: Option<&Map>,
        name: Result<String, String>,
    ) {
        let user = &ctx.client.key().user;
        let why = match name {
            Ok(name) if map.map_or(name == *user, |map| map.allows(&name, user)) => {
                ctx.set_system_user("peer", &name);
                return self.accept(ctx);
            }
            Ok(name) => format!("system user \"{name}\" may not use this role"),
            Err(why) => why,
        };
        let text = format!("Peer authentication failed for user \"{user}\"");
        self.reject_authentication(ctx, sqlstate::INVALID_AUTHORIZATION_SPECIFICATION, &text, &why);
    }
}
