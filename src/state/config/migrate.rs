//! Rewrites a configuration file with current names. Old names are replaced, lines without effect are
//! commented out, everything else stays byte by byte. The configuration stays the same. Rejects files with
//! errors, and files that would change the meaning of their included files.

use std::io;
use std::path::Path;

use super::lexer::{self, Line};
use super::lines::unreadable;
use super::load::{Loaded, parse_text};
use super::names::Meaning;
use super::{ConfigError, FilePosition, InvalidConfig, Note, reload};
use base::sys::{command_user, user_file};

/// A migrated file.
#[derive(Debug)]
pub struct Migrated {
    /// Content of the file; comments may have any encoding.
    pub text: Vec<u8>,
    /// Changes that remain to be made by hand.
    pub notes: Vec<Note>,
}

/// Reads a file and returns its migrated text.
///
/// # Errors
/// The file cannot be read, or the configuration is invalid.
pub fn migrate(path: &Path) -> Result<Migrated, InvalidConfig> {
    let bytes = user_file::read(path).map_err(|error| unreadable(path, &error))?;
    rewrite(&bytes, path, &command_user::read_config)
}

/// Name of the file with the number of this watchdog member.
const NODE_ID_FILE: &str = "pgpool_node_id";

fn rewrite(
    bytes: &[u8],
    path: &Path,
    read: &dyn Fn(&Path) -> io::Result<String>,
) -> Result<Migrated, InvalidConfig> {
    let loaded = parse_text(&String::from_utf8_lossy(bytes), path, read)?;
    let lines: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
    let is_mode = |line: &&[u8]| matches!(classify_line(line, &loaded), LineKind::Mode);
    let last_mode = lines.iter().rposition(is_mode);
    let mut notes = Vec::new();
    let mut new = Vec::with_capacity(lines.len());
    for (number, line) in (0_u32..).zip(&lines) {
        let place = FilePosition { file: path.to_owned(), line: number + 1 };
        let mut remark = |text| notes.push(Note { place: Some(place.clone()), text });
        match classify_line(line, &loaded) {
            LineKind::Renamed(old, today) => new.push(rename_setting(line, &old, &today)),
            LineKind::Obsolete(reason) => {
                new.push(comment_out(line, &format!("no effect any more: {reason}")))
            }
            LineKind::Mode => {
                let why = if loaded.old_mode { "replaced by" } else { "overridden by" };
                new.push(comment_out(line, &format!("{why} backend_clustering_mode")));
                if loaded.old_mode && last_mode == usize::try_from(number).ok() {
                    let mode = loaded.config.backend_clustering_mode.word();
                    let end = if line.ends_with(b"\r") { "\r" } else { "" };
                    new.push(format!("backend_clustering_mode = {}{end}", lexer::quote(mode)).into_bytes());
                }
            }
            LineKind::Unknown(text) => {
                remark(text);
                new.push(line.to_vec());
            }
            LineKind::Include(file) => {
                remark(format!("migrate the included file \"{file}\" separately"));
                new.push(line.to_vec());
            }
            LineKind::Other => new.push(line.to_vec()),
        }
    }
    for line in &loaded.old_defaults {
        let at = new.len() - usize::from(new.last().is_some_and(|last| last.is_empty()));
        new.insert(at, line.clone().into_bytes());
    }
    let text = new.join(&b'\n');
    check_unchanged(&loaded, &text, path, read)?;
    if loaded.needs_node_id {
        let file = loaded.config.path(NODE_ID_FILE);
        let text =
            format!("current names need the number of this member: write 0 into \"{}\"", file.display());
        notes.push(Note { place: None, text });
    }
    Ok(Migrated { text, notes })
}

/// Rejects a file if an included file would get another meaning. The numbers of watchdog members depend on
/// names in all files.
fn check_unchanged(
    before: &Loaded,
    text: &[u8],
    path: &Path,
    read: &dyn Fn(&Path) -> io::Result<String>,
) -> Result<(), InvalidConfig> {
    let number = before.config.path(NODE_ID_FILE);
    // The number that the user is told to write.
    let read =
        |file: &Path| if before.needs_node_id && file == number { Ok("0".to_owned()) } else { read(file) };
    let after = parse_text(&String::from_utf8_lossy(text), path, &read)?;
    if after.config == before.config {
        return Ok(());
    }
    let differing = reload::differing(&before.config, &after.config);
    let names: Vec<String> = differing.into_iter().map(|(param, id)| param.name_of(id)).collect();
    let text = format!(
        "an included file would get another meaning ({}): move its lines into this file first",
        names.join(", ")
    );
    Err(ConfigError { place: None, text }.into())
}

/// What to do with a line.
enum LineKind {
    /// Setting with an old name, and the current name.
    Renamed(String, String),
    /// Setting without effect, and the reason.
    Obsolete(&'static str),
    /// Setting that is now part of `backend_clustering_mode`.
    Mode,
    /// Unknown parameter, with the warning.
    Unknown(String),
    /// Included file.
    Include(String),
    /// Line that stays unchanged.
    Other,
}

fn classify_line(line: &[u8], loaded: &Loaded) -> LineKind {
    match lexer::parse_line(&String::from_utf8_lossy(line)) {
        Ok(Line::Set { name, .. }) => match loaded.naming.meaning(name) {
            Meaning::Param(param, id, Some(_)) => LineKind::Renamed(name.to_owned(), param.name_of(id)),
            Meaning::Obsolete(reason) => LineKind::Obsolete(reason),
            Meaning::Mode(_) => LineKind::Mode,
            Meaning::Unknown(name) => LineKind::Unknown(name.warning()),
            Meaning::Param(_, _, None) | Meaning::Wrong(_) => LineKind::Other,
        },
        Ok(Line::Include(file)) => LineKind::Include(file),
        Ok(Line::Empty | Line::NoValue(_)) | Err(_) => LineKind::Other,
    }
}

fn rename_setting(line: &[u8], old: &str, today: &str) -> Vec<u8> {
    let (start, rest, end) = split(line);
    let rest = rest.get(old.len()..).unwrap_or_default();
    [start, today.as_bytes(), rest, format!("  # was {old}").as_bytes(), end].concat()
}

pub(super) fn comment_out(line: &[u8], why: &str) -> Vec<u8> {
    let (start, text, end) = split(line);
    [start, b"#", text, format!("  # {why}").as_bytes(), end].concat()
}

/// Splits a line into leading blanks, text and trailing blanks. Blanks are those that the lexer skips.
fn split(line: &[u8]) -> (&[u8], &[u8], &[u8]) {
    let text = String::from_utf8_lossy(line);
    // Blanks are valid UTF-8 and so have the same length in both texts.
    let start = text.len() - text.trim_start().len();
    let end = line.len() - (text.len() - text.trim_end().len());
    let (front, back) = line.split_at_checked(end).unwrap_or((line, &[]));
    let (start, text) = front.split_at_checked(start).unwrap_or((&[], front));
    (start, text, back)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn read_nothing(_: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn migrated(text: &[u8]) -> Migrated {
        rewrite(text, Path::new("/etc/x/p.conf"), &read_nothing).unwrap()
    }

    fn parse(text: &[u8]) -> Result<Loaded, InvalidConfig> {
        parse_text(&String::from_utf8_lossy(text), Path::new("/etc/x/p.conf"), &read_nothing)
    }

    #[test]
    fn only_lines_with_old_names_change() {
        let text = "# caf\u{e9}\r\n\
            \r\n\
            \tsocket_dir '/a b'\t\r\n\
            include_dir = x\r\n\
            logdir='/x' # here\r\n\
            master_slave_mode = on # yes\r\n\
            master_slave_sub_mode = 'logical'\r\n\
            print_timestamp = on\r\n\
            heartbeat_destination0 = 'b'\r\n\
            heartbeat_device0 = 'eth0'\r\n\
            wd_hostname = 'a'";
        let migrated = migrated(text.as_bytes());
        assert_eq!(
            String::from_utf8_lossy(&migrated.text),
            "# caf\u{e9}\r\n\
            \r\n\
            \tunix_socket_directories '/a b'  # was socket_dir\t\r\n\
            include_dir = x\r\n\
            work_dir='/x' # here  # was logdir\r\n\
            #master_slave_mode = on # yes  # replaced by backend_clustering_mode\r\n\
            #master_slave_sub_mode = 'logical'  # replaced by backend_clustering_mode\r\n\
            backend_clustering_mode = 'logical_replication'\r\n\
            #print_timestamp = on  # no effect any more: replaced by log_line_prefix\r\n\
            heartbeat_hostname1 = 'b'  # was heartbeat_destination0\r\n\
            heartbeat_device1 = 'eth0'  # was heartbeat_device0\r\n\
            hostname0 = 'a'  # was wd_hostname"
        );
        let notes: Vec<String> = migrated.notes.iter().map(ToString::to_string).collect();
        assert_eq!(
            notes,
            [
                "/etc/x/p.conf:4: unknown parameter include_dir is ignored",
                "current names need the number of this member: write 0 into \"/etc/x/pgpool_node_id\"",
            ]
        );
    }

    #[test]
    fn comments_in_other_encodings_are_kept() {
        let text = b"# caf\xe9\nlogdir = /x # \xe9\xa0\n\xc2\xa0 socket_dir = /y\xc2\xa0";
        assert_eq!(
            migrated(text).text,
            b"# caf\xe9\nwork_dir = /x # \xe9\xa0  # was logdir\n\xc2\xa0 unix_socket_directories = /y  # was socket_dir\xc2\xa0"
        );
    }

    #[test]
    fn overridden_mode_stays_overridden() {
        let text = b"backend_clustering_mode = raw\nmaster_slave_mode = on\n";
        let expected =
            b"backend_clustering_mode = raw\n#master_slave_mode = on  # overridden by backend_clustering_mode\n";
        assert_eq!(migrated(text).text, expected);
    }

    #[test]
    fn old_watchdog_defaults_are_set_explicitly() {
        let new = migrated(b"use_watchdog = on\nother_pgpool_hostname0 = 'b'\n");
        let expected = "use_watchdog = on\nhostname1 = 'b'  # was other_pgpool_hostname0\n\
            wd_port0 = 9000  # the default of older versions\nheartbeat_port0 = 9694  # the default of older versions\n";
        assert_eq!(String::from_utf8(new.text).unwrap(), expected);
    }

    #[test]
    fn members_without_number_file_are_migrated() {
        let old = b"use_watchdog = on\nwd_hostname = 'a'\nwd_port = 9001\nwd_heartbeat_port = 9694\n\
            other_pgpool_hostname0 = 'b'\nother_wd_port0 = 9002\n";
        let new = migrated(old);
        let text = String::from_utf8(new.text).unwrap();
        assert!(
            text.starts_with("use_watchdog = on\nhostname0 = 'a'  # was wd_hostname\nwd_port0 = 9001"),
            "{text}"
        );
        assert!(text.contains("hostname1 = 'b'  # was") && text.contains("wd_port1 = 9002  # was"), "{text}");
        let said: Vec<String> = new.notes.iter().map(ToString::to_string).collect();
        assert!(said.iter().any(|note| note.contains("write 0 into \"/etc/x/pgpool_node_id\"")), "{said:?}");
    }

    #[test]
    fn file_is_rejected_if_include_changes_meaning() {
        let path = Path::new("/etc/x/p.conf");
        let read = |device: &'static str| {
            move |path: &Path| {
                if path.ends_with("more.conf") {
                    Ok(format!("{device} = 'eth0'\n"))
                } else {
                    Err(io::ErrorKind::NotFound.into())
                }
            }
        };
        let text = b"heartbeat_destination0 = 'b'\ninclude 'more.conf'\n";
        let refused = rewrite(text, path, &read("heartbeat_device0")).unwrap_err();
        let said = refused.errors[0].to_string();
        assert!(said.contains("(heartbeat_device0, heartbeat_device1)"), "{said}");
        assert!(rewrite(text, path, &read("if_cmd_path")).is_ok());
    }

    #[test]
    fn file_with_errors_is_rejected() {
        let refused = rewrite(b"logdir = x\nport = y\n", Path::new("p.conf"), &read_nothing).unwrap_err();
        assert_eq!((refused.errors.len(), refused.notes.len()), (1, 1));
        let errors = migrate(Path::new("/nowhere/p.conf")).err().unwrap().errors;
        assert!(errors[0].text.contains("cannot read \"/nowhere/p.conf\""), "{errors:?}");
    }

    proptest! {
        #[test]
        fn migration_preserves_the_configuration(lines in proptest::collection::vec(
            ("[ \t]{0,2}",
             "socket_dir|LOGDIR|port|other_pgpool_hostname[0-3]|hostname[0-3]|heartbeat_de(stination|vice)[0-3]|wd_hostname\
              |wd_heartbeat_port|print_timestamp|(replication|master_slave)_mode|master_slave_sub_mode|black_function_list\
              |write_function_list|backend_clustering_mode|delegate_(ip|IP)|unheard_of|#port|health_check_period[0-2]?",
             " = |=| ", "on|off|5000|'stream'|'slony'|raw", "[ \t]{0,2}(#.{0,4})?\r?"), 0..12)
        ) {
            let text: Vec<String> = lines.into_iter().map(|(a, b, c, d, e)| a + &b + &c + &d + &e).collect();
            let text = text.join("\n").into_bytes();
            match (parse(&text), rewrite(&text, Path::new("/etc/x/p.conf"), &read_nothing)) {
                (Ok(before), Ok(new)) => {
                    let after = parse(&new.text).unwrap();
                    prop_assert!(before.config == after.config);
                    let about_names = |note: &&Note| !note.text.starts_with("unknown parameter");
                    prop_assert_eq!(after.notes.iter().find(about_names), None);
                    prop_assert_eq!(&migrated(&new.text).text, &new.text);
                }
                (before, after) => prop_assert!(before.is_err() && after.is_err()),
            }
        }
    }
}
