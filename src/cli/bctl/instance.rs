//! The REST API as `pgbalancer rejoin` uses it. Its answers decide about a rewind, so each one needs a proof of its sender.
//!
//! | Address | Proof |
//! |---|---|
//! | a port, with HTTPS in the settings of `bctl` | the certificate |
//! | a port, with `rest_api_server_token` | the handshake of [`base::tls::server_token`] |
//! | a Unix socket, also one that a port of this host names | its owner, or its directory |

use serde_json::Value;

use super::api::Api;
use super::client::{Client, ResponseTimeout};
use super::server::ApiAddress;
use super::settings::{self, Settings, Tls};
use super::{args, lists};
use base::net::split_port;
use base::sys::host::leads_to_this_host;

/// One cluster of one pgbalancer. A request fails if the instance does not answer, lacks the proof, or refuses it.
pub(crate) struct Instance(Settings);

impl Instance {
    /// Chooses the proof, and fails if there is none. `address`: `HOST[:PORT]` or `unix:PATH`; the default is as for `bctl`.
    pub(crate) fn verified(
        address: Option<&str>,
        cluster: Option<&str>,
        server_token: Option<&str>,
    ) -> Result<Instance, String> {
        let mut settings = read_settings(address, cluster)?;
        settings.token = server_token.map(str::to_owned).or(settings.token);
        let server = &settings.server;
        let open_to_all = format!(
            "any user of this host could listen on {server}: use HTTPS, or -H unix:PATH with a socket of this user or in a private directory"
        );
        match server {
            _ if settings.tls.is_some() => {}
            ApiAddress::Unix(_) if server.is_open_to_local_users() => return Err(open_to_all),
            ApiAddress::Unix(_) => {}
            ApiAddress::Tcp(host, _) if server_token.is_none() && leads_to_this_host(host) => {
                if server.is_open_to_local_users() {
                    let socket =
                        Client::new(&server.on_loopback(), None, false).and_then(|it| it.find_owned_socket());
                    settings.server = socket.map_err(|failure| failure.text())?.ok_or(open_to_all)?;
                }
            }
            ApiAddress::Tcp(..) => {
                let token = settings.token.clone().filter(|it| !it.is_empty()).ok_or_else(|| {
                    format!("could not verify {server} without a token or HTTPS: run rejoin --install, or use --primary")
                })?;
                settings.tls = Some(Tls::ServerToken(token));
            }
        }
        Ok(Instance(settings))
    }

    /// Needs no proof, and sends no credentials. Only for telling an instance that it cannot be verified.
    pub(crate) fn unverified(address: Option<&str>, cluster: Option<&str>) -> Result<Instance, String> {
        Ok(Instance(Settings {
            token: None,
            password_file: None,
            home: None,
            ..read_settings(address, cluster)?
        }))
    }

    /// Returns the clusters of the instance; none if it has only one.
    pub(crate) fn list_clusters(&self) -> Result<Vec<Value>, String> {
        let answer = Api::new(&self.0).and_then(|mut api| api.get(lists::CLUSTERS.path));
        let answer = answer.map_err(|failure| failure.text())?;
        Ok(answer.value["clusters"].as_array().cloned().unwrap_or_default())
    }

    /// Returns the reports with these paths below `/api/v1`.
    pub(crate) fn get<const N: usize>(&self, paths: [&str; N]) -> Result<[Value; N], String> {
        let mut api = Api::new(&self.0).map_err(|failure| failure.text())?;
        let mut reports = paths.map(|_| Value::Null);
        for (report, path) in reports.iter_mut().zip(paths) {
            *report = api.get(path).map_err(|failure| failure.text())?.value;
        }
        Ok(reports)
    }

    /// Sends a POST request to a path below `/api/v1`.
    pub(crate) fn post(&self, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let answer = Api::new(&self.0).and_then(|mut api| api.post(path, body, ResponseTimeout::Default));
        answer.map(|answer| answer.value).map_err(|failure| failure.text())
    }
}

fn read_settings(address: Option<&str>, cluster: Option<&str>) -> Result<Settings, String> {
    let split = |it| if str::starts_with(it, "unix:") { (it, None) } else { split_port(it) };
    let (host, port) = address.map(split).unzip();
    let port = port
        .flatten()
        .map(|port| port.parse().map_err(|_| format!("invalid port \"{port}\"")))
        .transpose()?;
    let options = args::Options { host: host.map(str::to_owned), port, ..args::Options::default() };
    let settings = settings::read(&options).map_err(|failure| failure.text())?;
    Ok(Settings { cluster: cluster.map(str::to_owned), ..settings })
}
