//! Replaces one line of pool_passwd. The other lines stay unchanged, byte by byte.

use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;

use zeroize::Zeroizing;

use super::Failure;
use base::sys::user_file;

/// Sets the secret of a user in the file.
pub(super) fn write(path: &Path, user: &str, secret: &str) -> Result<(), Failure> {
    if user.contains([':', '\n', '\r', '#']) {
        // Such a line would define another user.
        return Err(Failure::new(format!(
            "Error: invalid user name \"{}\": names in pool_passwd must not contain a colon, \"#\" or line break\n",
            user.escape_debug()
        )));
    }
    replace_secret(path, user, secret)
        .map_err(|error| Failure::new(format!("could not write \"{}\": {error}\n", path.display())))
}

fn replace_secret(path: &Path, user: &str, secret: &str) -> io::Result<()> {
    // Replaces the target of a symbolic link, not the link.
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let (old, like) = match user_file::read(path) {
        Ok(content) => (content, fs::metadata(path)?),
        // Readable by others, because the server may run as another user.
        Err(error) if error.kind() == ErrorKind::NotFound => return create(path, &line(user, secret)),
        Err(error) => return Err(error),
    };
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    let _ = fs::remove_file(&new);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    file.write_all(&replace_line(&old, user, secret))?;
    // Only root can change the owner. That clears mode bits, so the mode is set afterwards.
    let _ = chown(&new, Some(like.uid()), Some(like.gid()));
    fs::set_permissions(&new, Permissions::from_mode(like.mode() & 0o7777))?;
    file.sync_all()?;
    fs::rename(new, path)
}

fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    OpenOptions::new().write(true).create_new(true).mode(0o644).open(path)?.write_all(content)
}

fn line(user: &str, secret: &str) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(format!("{user}:{secret}\n").into_bytes())
}

/// Replaces the first line of the user, which is the effective one, or appends a line.
fn replace_line(old: &[u8], user: &str, secret: &str) -> Zeroizing<Vec<u8>> {
    let mut out = Zeroizing::new(Vec::with_capacity(old.len() + user.len() + secret.len() + 3));
    let is_user_line = |of: &[u8]| {
        of.trim_ascii_start().strip_prefix(user.as_bytes()).is_some_and(|rest| rest.starts_with(b":"))
    };
    let mut written = false;
    for of in old.split_inclusive(|byte| *byte == b'\n') {
        if !written && is_user_line(of) {
            out.extend_from_slice(&line(user, secret));
        } else {
            out.extend_from_slice(of);
        }
        written |= is_user_line(of);
    }
    if !written {
        if out.last().is_some_and(|byte| *byte != b'\n') {
            out.push(b'\n');
        }
        out.extend_from_slice(&line(user, secret));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_line_of_the_user_changes() {
        for (old, new) in [
            ("", "ann:new\n"),
            ("bob:x\nann:y\nann:z\ncy:w", "bob:x\nann:new\nann:z\ncy:w"),
            ("anna:x\n#ann:x\n", "anna:x\n#ann:x\nann:new\n"),
            // An incomplete last line is preserved.
            ("bob:x", "bob:x\nann:new\n"),
        ] {
            assert_eq!(String::from_utf8_lossy(&replace_line(old.as_bytes(), "ann", "new")), new);
        }
    }

    #[test]
    fn mode_and_symbolic_link_are_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pp");
        let link = dir.path().join("link");
        fs::write(&path, "bob:x\n").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(write(&link, "ann", "s").is_ok());
        assert_eq!(fs::read_to_string(&path).unwrap(), "bob:x\nann:s\n");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        for user in ["a:b", "a\nb", "#a"] {
            let error = write(&path, user, "s").unwrap_err().text;
            assert!(error.contains("invalid user name"), "{error}");
        }
    }
}
