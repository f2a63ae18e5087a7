//! Tests the connections between all servers, with `cluster::server_control::link_check`.
//!
//! Without a superuser or `psql`, the certificate and the rules of the source can still prove a failure, but no success.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Cluster;
use super::survey::{Login, SurveyedServer, in_parallel, value};
use base::sys::host::is_own_address;
use base::types::NodeId;
use cluster::server_control::constant;
use cluster::server_control::link_check::{Link, Options, options_towards, test_link};

/// Time after which a host begins no further test.
const HOST_LIMIT: Duration = Duration::from_secs(20);

/// Tests the connection from each server to the primary and to each possible successor.
pub(super) fn test_all(login: &Login, cluster: &Cluster) -> BTreeMap<(NodeId, NodeId), Link> {
    let until = Instant::now() + HOST_LIMIT;
    let tested = in_parallel(cluster.standbys.iter().copied().chain([cluster.primary]), |follower| {
        let sources = cluster.candidates().chain([cluster.primary]).filter(|it| it.id() != follower.id());
        let mut links = Vec::new();
        for source in sources {
            if Instant::now() >= until {
                break;
            }
            links.push(((follower.id(), source.id()), test(login, cluster, follower, source)));
        }
        links
    });
    tested.into_iter().flatten().flatten().collect()
}

fn test(login: &Login, cluster: &Cluster, follower: &SurveyedServer, source: &SurveyedServer) -> Link {
    if !cluster.config.follow_primary_command.is_empty() {
        return Link::Unknown("follow_primary_command sets the connection".to_owned());
    }
    let Some(options) = next_options(follower, source) else {
        return Link::Unknown("primary_conninfo is missing, or lists only hosts with other names".to_owned());
    };
    let connect =
        || test_link(&mut login.connect(&follower.backend)?, &mut login.connect(&source.backend)?, &options);
    let tried = if follower.setup.is_superuser {
        connect().unwrap_or_else(|error| Link::Unknown(error.to_string()))
    } else {
        Link::Unknown("a test from host to host needs a superuser in recovery_user".to_owned())
    };
    let Link::Unknown(_) = tried else { return tried };
    let refusal = find_tls_problem(source, &options)
        .or_else(|| find_missing_rule(login, cluster, follower, source, &options));
    refusal.map_or(tried, Link::Fails)
}

/// Returns the options with which the follower would connect. A first primary gets those of its successor.
fn next_options(follower: &SurveyedServer, source: &SurveyedServer) -> Option<Options> {
    let inherited = if follower.answer.in_recovery { "" } else { source.conninfo() };
    let old = [follower.conninfo(), inherited].into_iter().find(|text| !text.is_empty())?;
    options_towards(old, &source.backend)
}

fn find_tls_problem(source: &SurveyedServer, options: &Options) -> Option<String> {
    let host = options.get("host").filter(|host| !host.starts_with('/'))?;
    match options.get("sslmode")?.as_str() {
        "require" | "verify-ca" | "verify-full" if !source.is_on("ssl") => {
            Some("the server has ssl = off".to_owned())
        }
        "verify-full" if !source.certified.as_ref()?.covers(host) => {
            Some(format!("the certificate does not match host name \"{host}\""))
        }
        _ => None,
    }
}

/// Tells if no line can accept the follower. Groups, patterns, host names and unknown addresses count as matches.
fn find_missing_rule(
    login: &Login,
    cluster: &Cluster,
    follower: &SurveyedServer,
    source: &SurveyedServer,
    options: &Options,
) -> Option<String> {
    let user = options.get("user")?;
    if !source.setup.may_read_rules {
        return None;
    }
    let senders = cluster.primary.answer.replicas.iter().filter(|it| it.application_name == follower.name());
    let address = match senders.collect::<Vec<_>>()[..] {
        [only] if follower.answer.in_recovery && !is_own_address(&only.address) => constant(&only.address),
        _ => "NULL".to_owned(),
    };
    let sql = format!(
        "SELECT 1 FROM pg_hba_file_rules, CAST({address} AS inet) peer WHERE auth_method <> 'reject' \
         AND 'replication' = ANY (database) AND (type = 'local') = {} \
         AND EXISTS (SELECT FROM unnest(user_name) u WHERE u IN ('all', {}) OR u ~ '^[+/]') \
         AND CASE WHEN netmask IS NULL OR peer IS NULL THEN true WHEN family(peer) = family(netmask::inet) \
         THEN peer & netmask::inet = address::inet & netmask::inet END",
        options.get("host")?.starts_with('/'),
        constant(user)
    );
    let found = value(&mut login.connect(&source.backend).ok()?, &sql).ok()?;
    found.is_none().then(|| format!("no pg_hba.conf entry for replication by user \"{user}\" from that host"))
}
