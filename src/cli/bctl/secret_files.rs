//! Reads secret files, which only their owner may read.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use zeroize::Zeroizing;

use super::failure::Failure;
use base::sys::shell::quote_if_needed;
use base::sys::user_file::{BYTE_ORDER_MARK, refuse_utf16};

/// Maximum length of a password that servers accept.
const MAX_PASSWORD_LEN: u64 = 1024;

/// Refuses a file that other users can read.
pub(super) fn check(path: &Path) -> Result<(), Failure> {
    let shown = path.display();
    let data = fs::metadata(path).map_err(|error| Failure::Local(format!("cannot read {shown}: {error}")))?;
    if data.is_file() && data.permissions().mode() & 0o077 != 0 {
        let text = format!("{shown} is readable by other users: run chmod 600 {}", quote_if_needed(&shown));
        return Err(Failure::Local(text));
    }
    let own_uid = nix::unistd::geteuid().as_raw();
    if data.uid() != own_uid && own_uid != 0 {
        return Err(Failure::Local(format!("{shown} belongs to another user")));
    }
    Ok(())
}

/// Reads the password in the first line of a secret file.
pub(super) fn password(path: &Path) -> Result<Zeroizing<String>, Failure> {
    check(path)?;
    let shown = path.display();
    let unreadable = |error| Failure::Local(format!("cannot read the password in {shown}: {error}"));
    let file = File::open(path).map_err(unreadable)?;
    // The file may be a pipe that stays open, so we read no more than the line.
    let mut line = Zeroizing::new(String::new());
    let mut reader = BufReader::new(file.take(2 * MAX_PASSWORD_LEN));
    reader.fill_buf().and_then(refuse_utf16).map_err(unreadable)?;
    reader.read_line(&mut line).map_err(unreadable)?;
    let line =
        Zeroizing::new(line.trim_start_matches(BYTE_ORDER_MARK).trim_end_matches(['\n', '\r']).to_owned());
    match line.len() as u64 {
        0 => Err(Failure::Local(format!("the first line of {shown} contains no password"))),
        length if length > MAX_PASSWORD_LEN => {
            Err(Failure::Local(format!("the password in {shown} is longer than {MAX_PASSWORD_LEN} bytes")))
        }
        _ => Ok(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str, mode: u32) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
        file
    }

    #[test]
    fn first_line_is_the_password() {
        for text in ["secret", "secret\n", "secret\r\nsecond\n"] {
            assert_eq!(*password(file(text, 0o600).path()).unwrap(), "secret");
        }
        for (wrong, why) in [
            ("", "contains no password"),
            ("\nsecret", "contains no password"),
            ("x".repeat(2000).as_str(), "is longer than"),
        ] {
            let error = password(file(wrong, 0o600).path()).unwrap_err().text();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }

    #[test]
    fn file_readable_by_others_is_refused() {
        for mode in [0o640, 0o604, 0o644] {
            let file = file("secret", mode);
            let text = password(file.path()).unwrap_err().text();
            assert!(text.contains("chmod 600"), "{text}");
        }
    }
}
