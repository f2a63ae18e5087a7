//! Converts the files of releases 1.0 to 1.3, where the defaults of missing fields (`base/stored.rs`) are not enough.
//!
//! Each conversion runs once, because it leaves the file in today's form and place. It works on plain JSON, so that it does not
//! change with the types that read the result.

use std::path::Path;
use std::{fs, io};

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::config::{self, Config, WorkFile};
use base::stored;
use base::sys::{file, state_file, twin_file};
use base::types::NodeId;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Converts the files in `work_dir`. No other program may use them. After a failure, the next start tries again.
pub fn convert_work_dir(directory: &Path) {
    let record = directory.join(WorkFile::PrimaryRecord.name());
    let rules = directory.join("pgbalancer_blocked_statements");
    for (result, path) in [(convert_record(&record), &record), (convert_rules(&rules), &rules)] {
        match result {
            Ok(true) => base::log!(Log, "converted {}, which version 1.0 has written", path.display()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                base::log!(Warning, "could not convert {}: {error}", path.display());
            }
            _ => {}
        }
    }
}

/// Release 1.0 wrote the record of the primary as plain JSON, without checksums. Returns true if the file had that form.
fn convert_record(path: &Path) -> io::Result<bool> {
    // The replication check reports a file that cannot be read.
    let content = state_file::read(path, MAX_FILE_BYTES);
    let Ok(mut record) = content.and_then(|bytes| stored::from_json::<Map<String, Value>>(&bytes)) else {
        return Ok(false);
    };
    // That release relied on each record that it could read, and never changed the list of synchronous standbys.
    record.entry("trust").or_insert(json!("Restored"));
    if let Some(Value::Object(synchronous)) =
        record.get_mut("primary").and_then(|it| it.get_mut("synchronous"))
    {
        synchronous.entry("transitions").or_insert(json!({}));
    }
    twin_file::write(path, &serde_json::to_vec(&record)?).map(|()| true)
}

/// Release 1.0 had a file with one rule in each line. If the file of the settings exists, it has the later rules.
fn convert_rules(path: &Path) -> io::Result<bool> {
    let settings = path.with_file_name(WorkFile::Settings.name());
    if settings.try_exists()? {
        return Ok(false);
    }
    let mut text = String::new();
    for line in state_file::read_text(path, MAX_FILE_BYTES)?.lines() {
        let Ok(rule) = serde_json::from_str::<Value>(line) else {
            base::log!(Warning, "ignored a line of {}: {line:?}", path.display());
            continue;
        };
        let time = rule["created_at"].as_u64().unwrap_or(0).saturating_mul(1000);
        text += &format!("{}\n", json!([{ "Rule": rule["name"] }, { "time": time, "value": line }]));
    }
    file::replace_durably(&settings, text.as_bytes(), 0o600)?;
    fs::rename(path, path.with_extension("converted")).map(|()| true)
}

/// Moves `rejoin.json` from the data directory, where release 1.2 stored it, to a place where base backups do not find its secrets.
///
/// # Errors
/// The file cannot be copied or removed.
pub fn move_rejoin_setup(old: &Path, new: &Path) -> io::Result<()> {
    file::replace_durably(new, &fs::read(old)?, 0o600)?;
    fs::remove_file(old)
}

/// The parts of `pgbalancer_move.json` that tell which servers have the current data.
#[derive(Deserialize)]
struct ClusterMove {
    stage: String,
    old: Vec<MovedNode>,
    new: Vec<MovedNode>,
    /// Servers that earlier moves have left.
    earlier_nodes: Vec<MovedNode>,
}

#[derive(Deserialize)]
struct MovedNode {
    id: NodeId,
    host: String,
    port: u16,
}

/// Returns a problem and its solution if the configuration depends on `bctl cluster move`, which releases 1.0 to 1.3 had.
///
/// After a move, those releases used the servers in `pgbalancer_move.json` instead of the configured ones. If we ignored that
/// file, clients would silently return to the old cluster and its outdated data.
pub fn find_move_problem(config: &Config) -> Option<(String, String)> {
    let path = config.path(&config.work_dir).join("pgbalancer_move.json");
    let last: ClusterMove = stored::from_json(&state_file::read(&path, MAX_FILE_BYTES).ok()?).ok()?;
    let path = path.display();
    let (current, left) = match last.stage.as_str() {
        "Done" => (&last.new, last.old.as_slice()),
        "Planned" | "Undone" => (&last.old, [].as_slice()),
        _ => {
            let fix =
                "finish it with the earlier version, or configure the right servers and remove that file";
            return Some((format!("{path} shows an unfinished bctl cluster move"), fix.to_owned()));
        }
    };
    let backends = config.backends();
    let is_configured =
        |node: &MovedNode| backends.iter().any(|it| (&it.hostname, it.port) == (&node.host, node.port));
    let is_outdated = left.iter().chain(&last.earlier_nodes).any(is_configured)
        && !current.iter().any(is_configured)
        && !config.has_external_manager();
    let lines = current.iter().map(|MovedNode { id, host, port }| {
        format!("backend_hostname{id} = {}, backend_port{id} = {port}", config::quote(host))
    });
    is_outdated.then(|| {
        (
            format!("according to {path}, bctl cluster move has left the configured servers"),
            format!("set {}, or remove that file", lines.collect::<Vec<_>>().join(", ")),
        )
    })
}
