//! Checks the files that the configured commands run, before they are needed.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use super::permissions::ServiceUser;
use crate::supervisor::launch::Launch;
use state::config::Config;

/// Programs that read a script from the file in their first argument.
const INTERPRETERS: [&str; 5] = ["sh", "bash", "dash", "python3", "perl"];

/// A configured command that cannot run.
#[derive(Debug, thiserror::Error)]
#[error("{parameter}: {fault}")]
pub struct ScriptProblem {
    /// The parameter that contains the command.
    pub parameter: &'static str,
    pub fault: ScriptFault,
}

/// What is wrong with the file that a command runs. Each variant begins with the path of that file.
#[derive(Debug, thiserror::Error)]
pub enum ScriptFault {
    #[error("could not access file {0}: {1}")]
    Inaccessible(String, io::Error),
    #[error("{0} is not a file")]
    NotAFile(String),
    #[error("{0} is not executable by the user of the service")]
    NotExecutable(String),
    #[error("could not read file {0}: {1}")]
    Unreadable(String, io::Error),
}

/// Returns a problem for each command whose file is missing or cannot be run by the service user.
pub fn check_script_files(launch: &Launch, config: &Config) -> Vec<ScriptProblem> {
    let commands = [
        ("failover_command", &config.failover_command),
        ("server_restart_command", &config.server_restart_command),
        ("failback_command", &config.failback_command),
        ("follow_primary_command", &config.follow_primary_command),
        ("replication_delay_source_cmd", &config.replication_delay_source_cmd),
        ("wd_escalation_command", &config.wd_escalation_command),
        ("wd_de_escalation_command", &config.wd_de_escalation_command),
    ];
    let service = Some(ServiceUser::find(launch, config).id());
    let problem = |(parameter, line): (&'static str, &String)| {
        Some(ScriptProblem { parameter, fault: find_problem(line, service)? })
    };
    commands.into_iter().filter_map(problem).collect()
}

/// Returns why the command cannot run. Checks only absolute paths in a simple command.
fn find_problem(line: &str, service: Option<u32>) -> Option<ScriptFault> {
    let words = line.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
    let mut words = words.skip_while(|word| *word == "exec" || word.contains('='));
    let program = words.next()?;
    let is_interpreter = INTERPRETERS.contains(&program.rsplit('/').next().unwrap_or_default());
    let script = words.next().filter(|word| is_interpreter && is_plain_path(word));
    [Some((program, true)), script.map(|script| (script, false))]
        .into_iter()
        .flatten()
        .filter(|(path, _)| is_plain_path(path))
        .find_map(|(path, must_execute)| file_problem(path, must_execute, service))
}

/// True for an absolute path without characters that the shell or pgbalancer replaces.
fn is_plain_path(word: &str) -> bool {
    word.starts_with('/')
        && !word.contains(['$', '%', '*', '?', '`', '\\', ';', '|', '&', '<', '>', '(', '{'])
}

fn file_problem(path: &str, must_execute: bool, service: Option<u32>) -> Option<ScriptFault> {
    let file = match fs::metadata(path) {
        Ok(file) => file,
        Err(error) => return Some(ScriptFault::Inaccessible(path.to_owned(), error)),
    };
    if !file.is_file() {
        return Some(ScriptFault::NotAFile(path.to_owned()));
    }
    if must_execute && !may_execute(&file, service) {
        return Some(ScriptFault::NotExecutable(path.to_owned()));
    }
    if !must_execute && let Err(error) = File::open(path) {
        return Some(ScriptFault::Unreadable(path.to_owned(), error));
    }
    None
}

/// True if the owner of the service's files may execute the file, possibly as a member of its group.
fn may_execute(file: &Metadata, service: Option<u32>) -> bool {
    let is_owner = service.is_none_or(|user| user == 0 || user == file.uid());
    let bits = if is_owner { 0o111 } else { 0o011 };
    file.permissions().mode() & bits != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_unusable_scripts_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let script = |name: &str, mode: u32| {
            let path = dir.path().join(name);
            fs::write(&path, "exit 0\n").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path.display().to_string()
        };
        let good = script("good", 0o755);
        let plain = script("plain", 0o644);
        let private = script("private", 0o744);
        let own = fs::metadata(&good).unwrap().uid();
        let other = Some(12_345);
        for (line, service, part) in [
            (String::new(), None, None),
            (format!("{good} %d %h"), Some(own), None),
            (format!("A=1 exec '{good}' %d"), other, None),
            (format!("sh {plain} %d"), Some(own), None),
            ("test %d = 0 && /nowhere/promote.sh".to_owned(), None, None),
            ("/nowhere/%h.sh".to_owned(), None, None),
            ("/nowhere/failover.sh %d".to_owned(), None, Some("could not access file /nowhere/failover.sh")),
            ("/bin/sh /nowhere/failover.sh".to_owned(), None, Some("/nowhere/failover.sh")),
            (format!("{plain} %d"), Some(own), Some("is not executable")),
            (format!("{private} %d"), Some(own), None),
            (format!("{private} %d"), other, Some("is not executable")),
            (format!("{} %d", dir.path().display()), None, Some("is not a file")),
        ] {
            let problem = find_problem(&line, service).map(|fault| fault.to_string());
            assert_eq!(problem.is_some(), part.is_some(), "{line}: {problem:?}");
            assert!(problem.unwrap_or_default().contains(part.unwrap_or_default()), "{line}");
        }
    }
}
