//! The regular report of `pgbalancer rejoin --watch`, and its file in `work_dir`.
//!
//! The file lets `doctor` judge each cluster of a service, also just after a restart. No failover depends on it.

use std::io;
use std::path::Path;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use base::stored;
use base::sys::shell::quote_if_needed;
use base::sys::{file, state_file};
use base::tls::server_token;
use state::config::{Backend, Config};

/// Time between two reports.
pub const INTERVAL: Duration = Duration::from_secs(10);
/// Seconds for which a report counts. Each silent instance or server delays the next one.
const LIFETIME: u64 = 45;
const MAX_TEXT_CHARACTERS: usize = 500;
const MAX_FILE_BYTES: u64 = 16 << 10;

/// Whether a server could rejoin after a failover.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct WatchReport {
    /// Data directory of the server.
    pub data_directory: String,
    /// Why it could not rejoin; null if it could.
    #[serde(default = "unknown_problem")]
    pub problem: Option<String>,
}

/// A report that lacks the field must not count as good news.
#[expect(clippy::unnecessary_wraps, reason = "serde needs the type of the field")]
fn unknown_problem() -> Option<String> {
    Some("its report is incomplete".to_owned())
}

/// The last report of a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReceivedReport {
    pub report: WatchReport,
    /// Unix time.
    #[serde(default)]
    received_at: u64,
    /// Result of [`describe_link`] at that time.
    #[serde(default)]
    link: String,
}

/// Returns the settings whose change makes an earlier report worthless.
fn describe_link(config: &Config, node: &Backend) -> String {
    let token = server_token::public_name(&config.rest_api_server_token);
    format!("{} {} {} {token}", node.hostname, node.port, config.rest_api_port)
}

/// Shortens a text from another host, and replaces its control characters.
pub fn limit_text(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARACTERS).map(|it| if it.is_control() { ' ' } else { it }).collect()
}

impl ReceivedReport {
    /// Limits the texts, which come from another host.
    pub fn new(mut report: WatchReport, config: &Config, node: &Backend, now: u64) -> ReceivedReport {
        for text in report.problem.iter_mut().chain([&mut report.data_directory]) {
            *text = limit_text(text);
        }
        ReceivedReport { report, received_at: now, link: describe_link(config, node) }
    }

    /// True if the report is recent, and was received with the present token and addresses.
    pub fn is_current(&self, config: &Config, node: &Backend, now: u64) -> bool {
        now.abs_diff(self.received_at) <= LIFETIME && self.link == describe_link(config, node)
    }

    /// Replaces the file with this report.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        stored::check_file(path)?;
        file::replace(path, &serde_json::to_vec(self)?, 0o600)
    }

    /// Returns `None` if the node has never reported.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub fn load(path: &Path) -> io::Result<Option<ReceivedReport>> {
        match state_file::read(path, MAX_FILE_BYTES) {
            Ok(bytes) => stored::from_json(&bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the command that sets a server up, or gives it the present token. `config`: the file of its cluster.
pub fn install_command(config: &Path, host: &str, options: &[&str]) -> String {
    // ssh passes its arguments to the shell of the other host, so they are unquoted twice.
    let options: Vec<String> = options.iter().map(|word| quote_if_needed(quote_if_needed(word))).collect();
    format!(
        "sudo pgbalancer -f {} init --print-rejoin | ssh {} sudo pgbalancer rejoin --install {}",
        quote_if_needed(config.display()),
        quote_if_needed(host),
        options.join(" ")
    )
}

#[test]
fn install_command_is_quoted_for_both_shells() {
    let command = install_command(Path::new("/it's/p.conf"), "db1", &["-D", "/my $data"]);
    let script = format!(r#"sudo() {{ printf '%s|' "$@"; }}; ssh() {{ cat; shift; eval "$*"; }}; {command}"#);
    let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "pgbalancer|-f|/it's/p.conf|init|--print-rejoin|pgbalancer|rejoin|--install|-D|/my $data|"
    );
}
