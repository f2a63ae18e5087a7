//! Archives the WAL that a replaced primary has not archived, before a rewind or a copy removes it.
//!
//! Example: the archiver of node 0 is four files behind at its crash. Node 1 has that WAL, but a standby marks each file as archived,
//! and after its promotion it archives only its own timeline. Without these four files, no earlier backup can be restored past them.
//!
//! Only files are archived that are complete and belong to the history of the new primary. The history file of an abandoned timeline
//! would lead each later recovery astray. Each file is first copied to [`DIRECTORY`], and leaves it only when the archive has it.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::decision::Role;
use super::saved::{self, list, remove};
use super::server::{LocalServer, Segment};
use super::{Result, failed, say};
use base::sys::shell::quote_word;
use cluster::promotion::{Branch, Fork};

/// The directory beside the saved WAL, with one in it for each system identifier. It is never pruned.
const DIRECTORY: &str = "unarchived";

/// Time after which no further command of the archive begins, and time for each one. A broken archive must not keep a standby away,
/// but a working command that is killed may leave a part of a file there.
pub(super) const TIME_LIMIT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the timeline of a history file, such as 3 for `00000003.history`.
pub(super) fn history_timeline(name: &str) -> Option<u32> {
    u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()
}

/// True if a file of a server is complete, and is part of the history of its successor. `size`: bytes of a WAL file.
fn is_inherited(name: &str, size: u64, own: &Branch, successor: &Branch) -> bool {
    // The successor archives its own timeline, and another promotion may have given the same number to this server.
    let end_of =
        |timeline| successor.history.iter().flatten().find(|it| it.timeline == timeline).map(|it| it.end);
    if let Some(timeline) = history_timeline(name) {
        let ancestors = |branch: &Branch| -> Vec<Fork> {
            branch.history.iter().flatten().filter(|it| it.timeline < timeline).copied().collect()
        };
        return end_of(timeline).is_some() && ancestors(own) == ancestors(successor);
    }
    Segment::parse(name, size).is_some_and(|it| {
        Some(it.start.saturating_add(size)) <= end_of(it.timeline).min(successor.shared_with(own))
    })
}

/// Copies the files that wait for the archiver, if the successor needs them there.
pub(super) fn save_waiting(server: &LocalServer, successor: &Branch) -> Result<()> {
    let mode = server.setting("archive_mode")?;
    let has_archiver = mode == "always" && server.postmaster()?.is_some();
    if mode == "off" || has_archiver || server.role == Role::Incomplete {
        return Ok(());
    }
    let wal = server.data.join("pg_wal");
    let control = server.control()?;
    let statuses = list(&wal.join("archive_status"))?;
    let mut names: Vec<String> =
        statuses.iter().filter_map(|it| Some(it.strip_suffix(".ready")?.to_owned())).collect();
    if server.role != Role::Standby {
        // A crash can come between the end of a file and its status.
        let all = server.segments(&control)?.into_iter().map(|it| it.name(control.segment_size));
        names.extend(all.filter(|name| {
            !statuses.iter().any(|file| file.split_once('.').is_some_and(|(stem, _)| stem == name))
        }));
    }
    names.retain(|name| {
        is_inherited(name, control.segment_size, &server.branch, successor) && wal.join(name).exists()
    });
    if names.is_empty() {
        return Ok(());
    }
    let directory = directory(server);
    saved::create_directory(&directory)?;
    saved::copy_entries(&wal, &directory, &names)?;
    saved::sync(&server.save_root)
}

fn directory(server: &LocalServer) -> PathBuf {
    server.save_root.join(DIRECTORY).join(server.system_id.to_string())
}

fn list_saved(directory: &Path) -> Vec<String> {
    let mut names = list(directory).inspect_err(|why| say(&format!("warning: {why}"))).unwrap_or_default();
    names.retain(|name| name != saved::NEW_FILE);
    names.sort();
    names
}

/// Archives the saved files, and warns of those that remain. No failure stops the command.
pub(super) fn archive_saved(server: &LocalServer) {
    let directory = directory(server);
    let until = Instant::now() + TIME_LIMIT;
    let archive = |name: &String| archive_file(server, &directory, name, until).err();
    let problems: Vec<String> = list_saved(&directory).iter().filter_map(archive).collect();
    if let Some(why) = problems.first() {
        report_saved(server, why);
    }
}

/// Warns of the saved files, if there are any. `why`: the reason why they were not archived.
pub(super) fn report_saved(server: &LocalServer, why: &str) {
    let directory = directory(server);
    let names = list_saved(&directory);
    if names.is_empty() {
        return;
    }
    say(&format!(
        "warning: the archive lacks {} WAL files, so no earlier backup can be restored past them: {why}\n\
         they are kept in {}; to archive them, run:",
        names.len(),
        directory.display()
    ));
    for name in &names {
        let path = directory.join(name).display().to_string();
        let line = match archive_command(server) {
            Ok(command) => format!(
                "cd {} && {}",
                quote_word(&server.data.to_string_lossy()),
                expand(&command, name, &path)
            ),
            Err(_) => format!(
                "copy {path} to pg_wal of the primary, and run there: touch pg_wal/archive_status/{name}.ready"
            ),
        };
        say(&format!("  {line}"));
    }
    say(
        "each run of this command tries again, and removes the files that restore_command finds; or remove them yourself",
    );
}

/// Archives a saved file unless the archive has it, and then removes it.
fn archive_file(server: &LocalServer, directory: &Path, name: &str, until: Instant) -> Result<()> {
    let copy = directory.join(name);
    let status = server.data.join("pg_wal/archive_status");
    let ready = status.join(format!("{name}.ready"));
    let original = format!("pg_wal/{name}");
    match restore(server, name, until)? {
        Some(found) if found == fs::read(&copy).map_err(failed("read", &copy))? => {}
        // A command that was interrupted may have left a part.
        Some(_) => {
            return Err(format!(
                "the archive has another file with the name {name}: check it, and remove it there"
            ));
        }
        None => {
            // Some programs accept only files in `pg_wal`.
            let is_in_place = ready.exists() && server.data.join(&original).exists();
            let path = if is_in_place { original } else { copy.display().to_string() };
            if !run(server, &expand(&archive_command(server)?, name, &path), until)? {
                return Err(format!("archive_command has failed for {name}"));
            }
            say(&format!("archived {name}"));
        }
    }
    saved::if_exists(fs::rename(&ready, status.join(format!("{name}.done"))))
        .map_err(failed("rename", &ready))?;
    remove(&copy)
}

fn archive_command(server: &LocalServer) -> Result<String> {
    const FIRST_VERSION_WITH_LIBRARIES: u32 = 15;
    if server.version >= FIRST_VERSION_WITH_LIBRARIES && !server.setting("archive_library")?.is_empty() {
        return Err("only a running server can use archive_library".to_owned());
    }
    let command = server.setting("archive_command")?;
    if ["", "(disabled)"].contains(&command.as_str()) {
        Err("archive_command is not set".to_owned())
    } else {
        Ok(command)
    }
}

/// Returns a file of the archive; `None` if `restore_command` fails or is not set.
pub(super) fn restore(server: &LocalServer, name: &str, until: Instant) -> Result<Option<Vec<u8>>> {
    const TARGET: &str = "pg_wal/rejoin.test";
    let command = server.setting("restore_command")?;
    let path = server.data.join(TARGET);
    remove(&path)?;
    let is_found = run(server, &expand(&command, name, TARGET), until);
    let content = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))?;
    remove(&path)?;
    Ok(if is_found? { content } else { None })
}

/// Replaces the placeholders of an archive or restore command. No file is older than this `%r`, so the command removes none.
fn expand(command: &str, name: &str, path: &str) -> String {
    let expand = |part: &str| part.replace("%f", name).replace("%r", &"0".repeat(24)).replace("%p", path);
    command.split("%%").map(expand).collect::<Vec<_>>().join("%")
}

/// Runs a command line as the server would; returns whether it has succeeded. It does not begin after `until`.
fn run(server: &LocalServer, line: &str, until: Instant) -> Result<bool> {
    let started = Instant::now();
    let seconds = TIME_LIMIT.as_secs();
    if started >= until {
        return Err(format!("the archive has taken over {seconds} s"));
    }
    let shell = Path::new("/bin/sh");
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).current_dir(&server.data).stdin(Stdio::null()).process_group(0);
    // The command would use the login for pg_rewind.
    command.env_remove("PGUSER").env_remove("PGPASSWORD");
    let mut child = command.spawn().map_err(failed("run", shell))?;
    while started.elapsed() < TIME_LIMIT {
        if let Some(status) = child.try_wait().map_err(failed("run", shell))? {
            return Ok(status.success());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    // A process that waits for a dead file server does not end, so this does not wait for it.
    let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
    Err(format!("this command was killed after {seconds} s, and may have left a part of its file: {line}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::promotion::parse_history;

    #[test]
    fn only_complete_files_from_before_the_fork_are_archived() {
        let branch = |timeline, history| Branch { timeline, history: parse_history(history) };
        let successor = branch(4, "1 0/2800000\n2 0/5800000");
        let ancestor = branch(2, "1 0/2800000");
        let abandoned = branch(3, "1 0/2800000\n2 0/4800000");
        let twin = branch(2, "1 0/3800000");
        for (own, name, is_wanted) in [
            (&ancestor, "000000010000000000000001", true),
            (&ancestor, "000000010000000000000002", false),
            (&ancestor, "000000010000000000000002.partial", false),
            (&ancestor, "00000002.history", true),
            (&ancestor, "000000020000000000000004", true),
            (&ancestor, "000000020000000000000004.00000028.backup", false),
            (&ancestor, "000000020000000000000005", false),
            (&abandoned, "000000020000000000000003", true),
            (&abandoned, "00000003.history", false),
            (&abandoned, "000000030000000000000004", false),
            (&twin, "00000002.history", false),
            (&twin, "000000020000000000000003", false),
            (&successor, "000000040000000000000006", false),
        ] {
            assert_eq!(is_inherited(name, 1 << 24, own, &successor), is_wanted, "{name} of {own:?}");
        }
    }
}
