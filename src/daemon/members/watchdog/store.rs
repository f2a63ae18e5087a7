//! The record of the members as a key in etcd, or as a Lease in Kubernetes. Blocks: only for threads.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::service::etcd_client::EtcdClient;
use base::http_client::{HttpClient, HttpError};
use base::net::join_port;
use cluster::discovery::address::Url;
use cluster::watchdog::lease::{LOCK_TIME, Roster, Update};
use state::config::{Config, WdLeaderElection};

const ETCD_PORT: u16 = 2379;

/// Time limit for an HTTP request, and for the attempts after conflicts.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

/// Revisions of etcd that a compaction keeps: those of about an hour with three members.
const KEPT_REVISIONS: u64 = 10_000;

/// Annotation of the Lease that has the record.
const ANNOTATION: &str = "pgbalancer/members";

/// A value with compare-and-swap.
pub(crate) trait Store: Send {
    /// Returns the value, which is empty if there is none, and its version.
    fn read(&self) -> Result<(Vec<u8>, Value), String>;

    /// Replaces this version; returns false if there is another one.
    fn replace(&self, version: Value, roster: &Roster) -> Result<bool, String>;

    /// True if the renewals pile up, and the members may not remove them.
    fn lacks_compaction(&self) -> Result<bool, String> {
        Ok(false)
    }

    /// Applies an update atomically, and returns the result.
    fn update(&self, update: &Update) -> Result<Roster, String> {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            let (text, version) = self.read()?;
            let stored = (!text.is_empty()).then(|| base::stored::from_json(&text)).transpose();
            let roster = update
                .apply(stored.map_err(|error| format!("could not read the record of the members: {error}"))?);
            if self.replace(version, &roster)? {
                return Ok(roster);
            }
        }
        Err("other members have changed the record at each attempt".to_owned())
    }
}

/// Returns the configured store. After each failure, the next of its addresses is used.
pub(crate) fn open(config: &Config, failures: usize) -> Result<Box<dyn Store>, String> {
    if config.wd_leader_election == WdLeaderElection::Kubernetes {
        return Ok(Box::new(Kubernetes::open(config)?));
    }
    let urls: Vec<Url> =
        config.wd_etcd_addresses.iter().map(|address| Url::parse(address, ETCD_PORT)).collect();
    let with_path = urls.iter().find(|url| !url.path.is_empty()).ok_or("wd_etcd_addresses has no path")?;
    let base = urls.get(failures % urls.len()).unwrap_or(with_path).base.clone();
    let key = BASE64.encode(format!("/{}", with_path.path));
    Ok(Box::new(Etcd { client: EtcdClient::configured(config, TIMEOUT), base, key }))
}

struct Etcd {
    client: EtcdClient,
    base: String,
    /// In base64.
    key: String,
}

impl Etcd {
    /// Returns the key at a revision; 0 is the latest.
    fn get(&self, revision: u64) -> Result<Value, String> {
        let request = json!({ "key": self.key, "revision": revision });
        Ok(self.client.post::<Value>(&self.base, "kv/range", &request)?["kvs"][0].clone())
    }

    /// True if etcd has no other key. A login that may not count the keys cannot know that.
    fn is_exclusive(&self) -> bool {
        // The range from a zero byte to a zero byte means all keys.
        let request = json!({ "key": "AA==", "range_end": "AA==", "count_only": true });
        self.client
            .post::<Value>(&self.base, "kv/range", &request)
            .is_ok_and(|all| number(&all, "count") == 1)
    }

    /// By default, etcd keeps each renewal until it is full. A compaction drops the history of all keys, so there must be no others.
    fn compact(&self, latest: &Value) {
        let version = number(latest, "version");
        let revision = number(latest, "mod_revision").saturating_sub(KEPT_REVISIONS);
        let is_own = |old: Value| version > number(&old, "version") + KEPT_REVISIONS / 2;
        // The request fails if that revision is compacted already.
        if revision > 0
            && version.is_multiple_of(KEPT_REVISIONS / 10)
            && self.get(revision - 1).is_ok_and(is_own)
            && self.is_exclusive()
            && let Err(error) =
                self.client.post::<Value>(&self.base, "kv/compaction", &json!({ "revision": revision }))
        {
            base::log!(Warning, "could not compact etcd, which needs --auto-compaction-retention: {error}");
        }
    }
}

/// Returns a field of a key. etcd sends numbers as strings, and omits 0.
fn number(key: &Value, field: &str) -> u64 {
    key[field].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl Store for Etcd {
    fn lacks_compaction(&self) -> Result<bool, String> {
        let key = self.get(0)?;
        let oldest = number(&key, "create_revision")
            .max(number(&key, "mod_revision").saturating_sub(100 * KEPT_REVISIONS));
        Ok(number(&key, "version") > KEPT_REVISIONS && !self.is_exclusive() && self.get(oldest).is_ok())
    }

    fn read(&self) -> Result<(Vec<u8>, Value), String> {
        let key = self.get(0)?;
        let field = |name: &str| key[name].as_str();
        self.compact(&key);
        let text = BASE64.decode(field("value").unwrap_or_default()).map_err(|error| error.to_string())?;
        Ok((text, field("mod_revision").unwrap_or("0").into()))
    }

    fn replace(&self, version: Value, roster: &Roster) -> Result<bool, String> {
        let key = &self.key;
        let value = BASE64.encode(json!(roster).to_string());
        let request = json!({
            "compare": [{ "key": key, "target": "MOD", "result": "EQUAL", "mod_revision": version }],
            "success": [{ "request_put": { "key": key, "value": value } }],
        });
        Ok(self.client.post::<Value>(&self.base, "kv/txn", &request)?["succeeded"] == true)
    }
}

struct Kubernetes {
    client: HttpClient,
    url: String,
    token: String,
}

impl Kubernetes {
    /// Reads the files of the service account, which Kubernetes renews.
    fn open(config: &Config) -> Result<Kubernetes, String> {
        let file = |name| config.path(&config.wd_kubernetes_account_dir).join(name);
        let read = |path: PathBuf| match std::fs::read_to_string(&path) {
            Ok(text) => Ok(text.trim().to_owned()),
            Err(error) => Err(format!("could not read {}: {error}", path.display())),
        };
        let of_pod = || {
            let [host, port] =
                ["HOST", "PORT"].map(|part| std::env::var(format!("KUBERNETES_SERVICE_{part}")).ok());
            Some(join_port(&host?, port?))
        };
        let address = match config.wd_kubernetes_address.as_str() {
            "" => of_pod(),
            configured => Some(configured.to_owned()),
        };
        let address = address.ok_or("outside a pod, wd_kubernetes_address must be set")?;
        let namespace = read(file("namespace"))?;
        let name = &config.wd_kubernetes_lease;
        Ok(Kubernetes {
            client: HttpClient::new(TIMEOUT, Some(&file("ca.crt")), None)?,
            url: format!(
                "https://{address}/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}"
            ),
            token: format!("Bearer {}", read(file("token"))?),
        })
    }
}

/// The version is the metadata of the Lease, so that labels and other annotations remain.
impl Store for Kubernetes {
    fn read(&self) -> Result<(Vec<u8>, Value), String> {
        let metadata = match self.client.get_as::<Value>(&self.url, &self.token) {
            Err(HttpError::Refused(404, _)) => json!({ "name": self.url.rsplit('/').next() }),
            lease => lease?["metadata"].clone(),
        };
        Ok((metadata["annotations"][ANNOTATION].as_str().unwrap_or_default().into(), metadata))
    }

    /// PUT also creates a Lease. Unlike POST, a role can allow that for a single name.
    fn replace(&self, version: Value, roster: &Roster) -> Result<bool, String> {
        let [mut metadata, mut annotations] =
            [&version, &version["annotations"]].map(|it| it.as_object().cloned().unwrap_or_default());
        annotations.insert(ANNOTATION.to_owned(), json!(roster).to_string().into());
        metadata.insert("annotations".to_owned(), annotations.into());
        let spec = json!({ "holderIdentity": roster.leader, "leaseDurationSeconds": LOCK_TIME.as_secs() });
        match self.client.put::<Value>(&self.url, &self.token, &json!({ "metadata": metadata, "spec": spec }))
        {
            Ok(_) => Ok(true),
            Err(HttpError::Refused(409, _)) => Ok(false),
            // Another member has created it meanwhile.
            Err(HttpError::Refused(422, text)) if is_about_resource_version(&text) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// True if Kubernetes has rejected an object for its `resourceVersion`. The status 422 alone could mean any invalid field.
fn is_about_resource_version(response: &str) -> bool {
    response.contains("resourceVersion")
}
