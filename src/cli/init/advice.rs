//! Describes the servers that were found, the remaining risks, and the features that need more privileges.

use std::collections::BTreeMap;
use std::path::Path;

use super::draft::Draft;
use super::login::Login;
use super::server_trust::verifies;
use super::servers::{Absent, FoundServer, numbered};
use admin::incident::FEEDBACK_ADVICE;
use admin::watch_report::install_command;
use base::sys::host::{is_own_address, is_wildcard};
use cluster::server_control::retry_interval;
use state::config::{BackendSslmode, Config};

/// Returns a line for each server.
pub(super) fn list_nodes(servers: &[FoundServer], absent: &[Absent]) -> String {
    let answering = numbered(servers, absent).map(|(id, it)| (id, format!("{} {}", it.role(), it.address)));
    let awaited = absent
        .iter()
        .map(|it| (it.id, format!("is used when it answers: {}", it.reason.replace('\n', ". "))));
    let lines: BTreeMap<_, _> = answering.chain(awaited).collect();
    lines.iter().map(|(id, line)| format!("node {id}: {line}\n")).collect()
}

/// Returns warnings about the servers.
pub(super) fn warnings(servers: &[FoundServer], absent: &[Absent], login: &Login, draft: &Draft) -> String {
    let mut text = String::new();
    let answering = servers.iter().map(|it| (&it.address, it.sslmode, true));
    let mut exposed = BTreeMap::<_, Vec<String>>::new();
    for (address, mode, has_answered) in
        answering.chain(absent.iter().map(|it| (&it.address, it.sslmode, false)))
    {
        if !verifies(mode) && !is_own_address(&address.host) {
            exposed.entry(tls_hint(mode, has_answered)).or_default().push(address.to_string());
        }
    }
    for (hint, addresses) in exposed {
        text += &format!(
            "WARNING: no certificate proves the identity of {}\nHINT: {hint}\n",
            addresses.join(", ")
        );
    }
    let listener = draft.service.as_ref().map_or(&draft.config, |service| &service.main);
    if draft.requires_tls
        && !listener.offers_tls()
        && listener.listen_addresses.iter().any(|it| is_wildcard(it) || !is_own_address(it))
    {
        text += "WARNING: clients on other hosts cannot connect, because pool_hba.conf requires TLS and pgbalancer offers none\n\
                 HINT: Set ssl = on with a certificate. On a trusted network, change hostssl to host in pool_hba.conf.\n";
    }
    if login.needs_binding && draft.config.auth_query.is_empty() {
        text += &format!(
            "WARNING: clients cannot use channel binding with pgbalancer\nHINT: {}\n",
            auth::client_login::NO_CHANNEL_BINDING
        );
    }
    if draft.config.auth_query.is_empty()
        && !draft.config.allow_server_trust
        && servers.first().is_some_and(|it| login.is_trusted_by(&it.address))
    {
        let has_password = login.password.as_ref().is_some_and(|it| !it.is_empty());
        let exception =
            if has_password { ", except this user with the password that you have given" } else { "" };
        text += &format!(
            "WARNING: the server asks \"{}\" for no password, so pgbalancer cannot check such clients, and refuses them{exception}\n\
             HINT: Use scram-sha-256 in pg_hba.conf of the server, or admit them with --set allow_server_trust=on.\n",
            login.user
        );
    }
    let without_feedback: Vec<String> =
        servers.iter().filter(|it| it.lacks_feedback).map(|it| it.address.to_string()).collect();
    if !without_feedback.is_empty() {
        text += &format!(
            "NOTICE: hot_standby_feedback is off on {}: long reads can be cancelled there, and pgbalancer repeats them on the \
             primary if it can\nHINT: {FEEDBACK_ADVICE}\n",
            without_feedback.join(", ")
        );
    }
    text
}

/// Returns a notice about the servers that would be slow to return to a restarted primary.
pub(super) fn slow_retries(servers: &mut [FoundServer], config: &Config) -> String {
    // With a token, the next step is `rejoin --install`, which sets the interval.
    let query = retry_interval::is_too_long_sql(config).filter(|_| config.rest_api_server_token.is_empty());
    let Some(query) = query else { return String::new() };
    let slow: Vec<String> =
        servers.iter_mut().filter_map(|it| it.value(&query).map(|_| it.address.to_string())).collect();
    if slow.is_empty() {
        return String::new();
    }
    format!(
        "NOTICE: standbys would be slow to reconnect to a restarted primary\nHINT: {}\n",
        retry_interval::advise(&slow.join(", "))
    )
}

/// Returns the steps after which failures and reboots need no person. `path`: the configuration file.
pub(super) fn still_missing(config: &Config, path: &Path) -> String {
    if !config.failover_by_sql {
        return String::new();
    }
    let mut text = "\nStill missing:\n".to_owned();
    if config.recovery_user.is_empty() {
        text += "* Switchovers need a superuser: add --superuser=postgres.\n";
    }
    if config.rest_api_server_token.is_empty() {
        text += "* A replaced primary does not rejoin by itself: add --superuser=postgres, or see doc/rejoin.md.\n";
    } else {
        text += &format!(
            "* Once pgbalancer runs, prepare and restart each server. It needs the package, and must reach port {}:\n",
            config.rest_api_port
        );
        for backend in config.backends() {
            text += &format!(
                "    {}\n",
                install_command(path, &backend.hostname, &["--restart", "-D", "DATADIR"])
            );
        }
    }
    if config.only_instance.is_empty() {
        text += "* After a power failure, the primary is used only once a standby is back: see --only-instance.\n";
    }
    text
}

/// Returns the next step towards a verified server. `mode` is the strictest mode that works, or that the user allows.
fn tls_hint(mode: BackendSslmode, has_answered: bool) -> &'static str {
    match mode {
        BackendSslmode::Disable | BackendSslmode::Allow => {
            "Your sslmode avoids TLS. Use sslmode=verify-full, unless you trust the network."
        }
        _ if !has_answered => {
            "Use sslmode=verify-full, and name the CA file with sslrootcert or PGSSLROOTCERT."
        }
        BackendSslmode::Require => {
            "The connection is encrypted. To verify the server, name its CA file with sslrootcert or PGSSLROOTCERT."
        }
        _ => "No login with TLS was possible. The server needs ssl = on, and pg_hba.conf must admit TLS.",
    }
}

/// Returns the features that the role lacks privileges for, or a warning that it has too many.
pub(super) fn privileges(primary: &FoundServer, login: &Login, draft: &Draft) -> String {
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
            "NOTICE: pgbalancer cannot read password hashes as \"{user}\": clients send their passwords, from other hosts only over TLS, \
             and the server checks them\nHINT: For SCRAM between clients and pgbalancer, a superuser prepares a role of its \
             own in the database {database}: pgbalancer init --print-sql\n"
        );
    }
    if draft.rejects_own_role {
        text += &format!(
            "NOTICE: \"{user}\" has special privileges for pgbalancer, so pool_hba.conf rejects it as a client\nHINT: Give \
             applications other roles.\n"
        );
    }
    if !primary.is_monitor {
        text += &format!(
            "NOTICE: \"{user}\" lacks pg_monitor: standbys must be named, and reports omit the replication state and the \
             statements of other users\nHINT: GRANT pg_monitor TO {};\n",
            sql::quote_ident(user)
        );
    }
    if draft.config.operator_users.is_empty() {
        text += "NOTICE: commands such as PGPOOL PAUSE need a superuser, or bctl\nHINT: Name other roles with --operator.\n";
    }
    text
}
