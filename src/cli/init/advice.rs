//! Describes the servers that were found, the remaining risks, and the features that need more privileges.

use super::login::Login;
use super::plan::Plan;
use super::servers::Server;
use crate::sys::host::is_own_address;

/// Returns a line for each server. The first one is the primary.
pub(super) fn list_nodes(servers: &[Server]) -> String {
    let line = |(id, server): (usize, &Server)| {
        format!("node {id}: {} {}\n", if id == 0 { "primary" } else { "standby" }, server.address)
    };
    servers.iter().enumerate().map(line).collect()
}

/// Returns warnings about the servers.
pub(super) fn warnings(servers: &[Server], login: &Login, plan: &Plan) -> String {
    let mut text = String::new();
    let exposed =
        servers.iter().filter(|server| !server.is_verified() && !is_own_address(&server.address.host));
    let exposed: Vec<String> = exposed.map(|server| server.address.to_string()).collect();
    if !exposed.is_empty() {
        text += &format!(
            "WARNING: no certificate proves the identity of {}\nHINT: Set ssl = on there, and name the CA file in \
             PGSSLROOTCERT.\n",
            exposed.join(", ")
        );
    }
    if plan.config.auth_query.is_empty()
        && !plan.config.allow_server_trust
        && servers.first().is_some_and(|it| login.is_trusted_by(&it.address))
    {
        text += &format!(
            "WARNING: the server asks \"{}\" for no password, so pgbalancer cannot check such clients, and refuses them\n\
             HINT: Use scram-sha-256 in pg_hba.conf of the server, or admit them with --set allow_server_trust=on.\n",
            login.user
        );
    }
    text
}

/// Returns the features that the role lacks privileges for, or a warning that it has too many.
pub(super) fn privileges(primary: &Server, login: &Login, plan: &Plan) -> String {
    let Login { user, database, .. } = login;
    if primary.is_superuser {
        return format!(
            "WARNING: the checks use the superuser \"{user}\", which can also log in as a client\nHINT: Name a role \
             only for pgbalancer with -U.\n"
        );
    }
    let mut text = String::new();
    if primary.auth_query.is_none() {
        text += &format!(
            "NOTICE: \"{user}\" cannot read password hashes: clients send their passwords, from other hosts only over TLS, \
             and the server checks them\nHINT: For SCRAM between clients and pgbalancer, a superuser prepares a role of its \
             own in the database {database}: pgbalancer init --print-sql\n"
        );
    }
    if !primary.is_monitor {
        text += &format!(
            "NOTICE: \"{user}\" lacks pg_monitor: standbys must be named, and reports omit the replication state and the \
             statements of other users\nHINT: GRANT pg_monitor TO \"{user}\";\n"
        );
    }
    if plan.config.operator_users.is_empty() {
        text += "NOTICE: commands such as PGPOOL PAUSE need a superuser, or bctl\nHINT: Name other roles with --operator.\n";
    }
    text
}
