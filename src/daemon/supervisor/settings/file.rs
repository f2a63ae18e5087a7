//! The file in `work_dir` with the settings that outlast a restart.

use std::io;
use std::time::UNIX_EPOCH;

use super::Settings;
use crate::supervisor::upgrade::Upgrade;
use crate::supervisor::work_dir::{FileUpdate, WorkDir};
use admin::describe_rule;
use admin::operator::Entry;
use base::sys::state_file;
use state::config::{Config, WorkFile};

/// Maximum number of bytes that are read from the file, more than all settings need.
const MAX_FILE_BYTES: u64 = 4 << 20;

/// What the file contains.
#[derive(Default)]
pub(super) struct SettingsFile {
    /// An entry in each line. `None` until the settings are restored.
    saved: Option<String>,
    /// The lines with settings that only a newer version knows. They have no effect, but are written back.
    unknown_lines: String,
}

impl Settings {
    /// Returns the content of the file, and the settings in it. Nothing is saved until [`Settings::finish_restore`] gets that content.
    pub(in crate::supervisor) fn begin_restore(&mut self, config: &Config) -> (String, Vec<Entry>) {
        for backend in config.backends() {
            self.record_node_status(backend.id, UNIX_EPOCH, config);
        }
        let content = read_settings(config);
        let entries = content.lines().filter_map(|line| self.file.parse_line(line)).collect();
        (content, entries)
    }

    pub(in crate::supervisor) fn finish_restore(&mut self, content: String, config: &Config) {
        self.file.saved = Some(content);
        for rule in self.segment.rules.all() {
            base::log!(Log, "restored {}", describe_rule(&rule, &config.server_hashes()));
        }
    }

    /// Writes the file if its content is outdated.
    pub(in crate::supervisor) fn save(&mut self, config: &Config, work_dir: &WorkDir, upgrade: &Upgrade) {
        let Some(saved) = &mut self.file.saved else { return };
        let lines = self.value.to_save().into_iter().filter_map(|entry| serde_json::to_string(&entry).ok());
        let text = lines.map(|line| line + "\n").collect::<String>() + &self.file.unknown_lines;
        if *saved == text {
            return;
        }
        let update = FileUpdate {
            path: config.work_file(WorkFile::Settings),
            content: text.clone().into_bytes(),
            mode: 0o600,
            label: "the settings of operators to",
        };
        let is_written = work_dir.save(update, upgrade);
        if is_written {
            *saved = text;
        }
    }
}

impl SettingsFile {
    /// Returns the setting in a line of the file, if this version knows it.
    fn parse_line(&mut self, line: &str) -> Option<Entry> {
        let json = serde_json::from_str::<serde_json::Value>(line);
        // An object is the line with the version, which the start has checked.
        if json.as_ref().is_ok_and(serde_json::Value::is_object) {
            return None;
        }
        let entry = serde_json::from_str(line).ok();
        if entry.is_none() {
            base::log!(Warning, "ignored a line of the saved settings in work_dir: {line:?}");
            self.unknown_lines.extend(json.is_ok().then(|| format!("{line}\n")));
        }
        entry
    }
}

/// Returns an empty text if the file is missing or unreadable.
fn read_settings(config: &Config) -> String {
    let path = config.work_file(WorkFile::Settings);
    match state_file::read_text(&path, MAX_FILE_BYTES) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => {
            base::log!(Warning, "could not read {}, so its rules are not restored: {error}", path.display());
            String::new()
        }
    }
}
