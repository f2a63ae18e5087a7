//! Finds the files in `work_dir` with which this version must not start, because it would ignore or overwrite what they know.

use super::FileProblem;
use crate::supervisor::launch::Launch;
use base::stored;
use state::config::{Config, WorkFile};
use state::earlier_versions;

/// Returns the problems that prevent a start. Files with statistics are not checked, since the service works without them.
pub(in crate::supervisor) fn find_problems(launch: &Launch, config: &Config) -> Vec<FileProblem> {
    let files = [
        WorkFile::Status,
        WorkFile::StatusAddresses,
        WorkFile::PrimaryRecord,
        WorkFile::Settings,
        WorkFile::Salts,
        WorkFile::Members(config.port),
        WorkFile::DiscoveredNodes,
    ];
    let newer = files.into_iter().filter_map(|file| {
        let path = launch.working_path(config.work_file(file));
        let error = stored::check_file(&path).err()?;
        let fix = "run the newer version, or move the file away to start without its content";
        Some((format!("could not use {}: {error}", path.display()), fix.to_owned()))
    });
    let all = newer.chain(earlier_versions::find_move_problem(config));
    all.map(|(text, fix)| FileProblem { text, fix, is_harmless: false }).collect()
}
