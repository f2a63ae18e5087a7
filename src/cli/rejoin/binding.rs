//! Tells the server that really is a node from its clones, so that a clone is never rewound, and never
//! streams in the node's place.
//!
//! A clone has all the files of its original, and behind NAT no host has the address that pgbalancer knows.
//! So the proof needs a running server: pgbalancer reports the microsecond at which the server at each node's
//! address has started, and only one server has that start time.
//!
//! But before a start, we need the answer while the server is stopped. So the proof is stored as a
//! [`Binding`], together with what would differ on a clone: the host's name and machine ID, the data
//! directory, and the IP and hardware address towards the other servers. If one of these changes on the real
//! host, the server starts without a source. Once it runs, the watch proves it again.
//!
//! A *node* is a server in pgbalancer's configuration, and the *report* is pgbalancer's list of nodes with their
//! states. A standby's *source* is the server from which it streams. The *watch* is `rejoin --watch`, which runs beside
//! the server.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::decision::{Node, Report};
use super::primary::Primary;
use super::server::LocalServer;
use super::{
    Options, POLL_INTERVAL, Result, failed, is_own_address, others, query_instances, saved, say, usage,
};
use auth::pgclient::same_server::SERVER_START_SQL;
use base::stored;
use base::sys::{host, interfaces};

/// The file beside the saved WAL. Base backups do not contain it.
const FILE: &str = "binding.json";
/// Time in which pgbalancer checks a server that has just started. The default of `sr_check_period` is 10 s.
const CHECK_TIME: Duration = Duration::from_secs(12);

/// A node and its host at the time of the last proof.
#[derive(Serialize, Deserialize)]
pub(super) struct Binding {
    /// The address from which standbys stream.
    node: String,
    /// [`host::identity`].
    host: String,
    data: PathBuf,
    /// An IP address of the host with its hardware address; none if all servers are on this host.
    #[serde(deserialize_with = "Option::deserialize")]
    interface: Option<(IpAddr, [u8; 6])>,
}

impl Binding {
    /// Reads the stored binding. Returns `None` if the server was never bound.
    pub(super) fn load(server: &LocalServer) -> Result<Option<Binding>> {
        let path = server.save_root.join(FILE);
        let Some(bytes) = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))? else {
            return Ok(None);
        };
        stored::from_json(&bytes).map_err(failed("read", &path))
    }

    /// True if we run on the host and data directory for which the binding was made. Otherwise the file may have been
    /// cloned.
    pub(super) fn fits(&self, server: &LocalServer) -> bool {
        self.host == host::identity()
            && self.data == server.data
            && self.interface.is_none_or(|(ip, hardware)| interfaces::hardware_address(ip) == Some(hardware))
    }

    /// True if the binding was made for this node, whichever host we run on now.
    pub(super) fn names(&self, node: &Node) -> bool {
        self.node == others::address_of(node).to_string()
    }
}

/// Which node the server on this host is, and how sure we are of that.
#[derive(Clone, Copy)]
pub(super) enum Identity<'a> {
    /// It is this node, by its binding.
    Bound(&'a Node),
    /// It has the address of this node, and no binding speaks against that.
    Addressed(&'a Node),
    /// It is this node, or a copy of it.
    Presumed(&'a Node),
    Unknown,
}

impl<'a> Identity<'a> {
    /// Identifies the server by its binding, or else by its address or name. A binding that is unreadable or
    /// was made on another host suggests a clone, so the result is then at most `Presumed`.
    pub(super) fn find(options: &Options, server: &LocalServer, report: &'a Report) -> Identity<'a> {
        let loaded = Binding::load(server);
        let binding = loaded.as_ref().ok().and_then(Option::as_ref);
        let is_same_host = loaded.is_ok() && binding.is_none_or(|it| it.fits(server));
        let bound = binding.and_then(|it| report.nodes.iter().find(|node| it.names(node)));
        if is_same_host && let Some(node) = bound {
            return Identity::Bound(node);
        }
        let addressed =
            report.nodes.iter().find(|it| is_own_address(server, &it.replication_host, it.replication_port));
        let named = report.nodes.iter().find(|it| options.name.as_ref() == Some(&it.application_name));
        match addressed {
            Some(node) if is_same_host && !is_alias_of_loopback(node) => Identity::Addressed(node),
            _ => addressed.or(named).or(bound).map_or(Identity::Unknown, Identity::Presumed),
        }
    }

    /// Like `find`, for a stopped server. If the node answers while this server is stopped, this server
    /// cannot be the node. That reveals even a clone with identical hardware addresses.
    pub(super) fn find_stopped(options: &Options, server: &LocalServer, report: &'a Report) -> Identity<'a> {
        match Identity::find(options, server, report) {
            Identity::Bound(node) if runs_elsewhere(options, server, node) => Identity::Presumed(node),
            other => other,
        }
    }

    /// Returns the node that this server is, or is a copy of.
    pub(super) fn presumed(self) -> Option<&'a Node> {
        match self {
            Identity::Bound(node) | Identity::Addressed(node) | Identity::Presumed(node) => Some(node),
            Identity::Unknown => None,
        }
    }

    /// Returns the node only if this server is known not to be a copy of it.
    pub(super) fn proven(self) -> Option<&'a Node> {
        match self {
            Identity::Bound(node) | Identity::Addressed(node) => Some(node),
            Identity::Presumed(_) | Identity::Unknown => None,
        }
    }
}

/// True if the node's host name leads to this host only through `/etc/hosts`, which proves nothing. Debian
/// maps the name of a host to 127.0.1.1 there, and a clone has that line, too.
fn is_alias_of_loopback(node: &Node) -> bool {
    let name = &node.replication_host;
    !host::is_own_address(name) && host::source_address(name).is_none()
}

/// True if a server answers at the address of the node. The server on this host must be stopped.
pub(super) fn runs_elsewhere(options: &Options, server: &LocalServer, node: &Node) -> bool {
    // The report may be from before our server stopped, so we connect ourselves. The report only saves us
    // from trying a node that is known to be down.
    node.started_at.is_some()
        && !is_own_address(server, &node.replication_host, node.replication_port)
        && Primary::connect(server, others::address_of(node), &options.login, true).is_ok()
}

/// Returns the node at whose address pgbalancer has reached the server on this host, by comparing start times. The
/// server must be running. `None` means that it is a clone, or that pgbalancer has not reached it since its start.
pub(super) fn prove<'a>(
    options: &Options,
    server: &LocalServer,
    report: &'a Report,
) -> Result<Option<&'a Node>> {
    let text = usage::query_own(server, options, &format!("SELECT {SERVER_START_SQL}"))
        .map_err(|why| format!("could not log in to the server on this host: {why}"))?;
    let start = text.parse().map_err(|_| format!("the server has an invalid start time: {text}"))?;
    Ok(report.nodes.iter().find(|node| node.started_at == Some(start)))
}

/// Returns a report to [`prove`] the server with. After a restart, pgbalancer reports the old start time until its next
/// check, so the server would look like a clone. We therefore wait for a report with the running server's start time,
/// but at most for [`CHECK_TIME`].
pub(super) fn query_after_check(options: &Options, server: &LocalServer) -> Result<Report> {
    let until = Instant::now() + CHECK_TIME;
    let mut has_waited = false;
    loop {
        let report = query_instances(options, server)?;
        let is_missing =
            server.postmaster()?.is_some() && matches!(prove(options, server, &report), Ok(None));
        if !is_missing || Instant::now() >= until {
            return Ok(report);
        }
        if !std::mem::replace(&mut has_waited, true) {
            say("waiting: pgbalancer has not reached this server since its start");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Stores that this server is the node, so that a later run can identify the server while it is stopped.
pub(super) fn bind(server: &LocalServer, report: &Report, node: &Node) -> Result<()> {
    // The address of the node itself comes last, because it may move between hosts.
    let mut peers = report.nodes.iter().filter(|it| it.id != node.id).chain([node]);
    let source = peers.find_map(|it| host::source_address(&it.replication_host));
    let binding = Binding {
        node: others::address_of(node).to_string(),
        host: host::identity(),
        data: server.data.clone(),
        interface: source.and_then(|ip| Some((ip, interfaces::hardware_address(ip)?))),
    };
    let text =
        serde_json::to_vec(&binding).map_err(|error| format!("could not store the binding: {error}"))?;
    saved::create_directory(&server.save_root)?;
    let path = server.save_root.join(FILE);
    stored::check_file(&path).map_err(failed("replace", &path))?;
    saved::write(&server.save_root, FILE, &text)?;
    say(&format!("this server is bound to node {} ({})", node.id, binding.node));
    Ok(())
}

/// Returns the node that an operator declares this server to be with `--as-node`. Fails if another server answers at
/// the address of that node, because two servers would then act as one node.
pub(super) fn find_declared<'a>(
    options: &Options,
    server: &LocalServer,
    report: &'a Report,
) -> Result<&'a Node> {
    let proof = if server.postmaster()?.is_some() { Some(prove(options, server, report)) } else { None };
    if let Some(Ok(Some(node))) = proof {
        return Ok(node);
    }
    let node = Identity::find(options, server, report)
        .presumed()
        .ok_or("no node has the address of this server: correct its backend_hostname, or add --name")?;
    // If the start times were compared without a match, whatever pgbalancer has reached there is another server. A
    // loopback alias would lead our own connection back to this host, so only pgbalancer's view counts then, too.
    let is_taken = match proof {
        Some(Ok(_)) => node.started_at.is_some(),
        _ if is_alias_of_loopback(node) => node.started_at.is_some(),
        _ => runs_elsewhere(options, server, node),
    };
    if is_taken {
        return Err(format!(
            "another server answers as node {} at {}: if this one replaces it, change backend_hostname{0} first",
            node.id,
            others::address_of(node)
        ));
    }
    Ok(node)
}

#[test]
fn binding_of_each_release_keeps_each_value() {
    for sample in [
        include_str!("../../../tests/data/stored/1.3.0/binding.json"),
        include_str!("../../../tests/data/stored/1.4.0/binding.json"),
        include_str!("../../../tests/data/stored/1.5.0/binding.json"),
    ] {
        let binding: Binding = stored::from_json(sample.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&binding).unwrap(), sample);
        // Without its interface, the binding would fit a clone.
        assert!(stored::from_json::<Binding>(sample.replace("interface", "other").as_bytes()).is_err());
    }
}
