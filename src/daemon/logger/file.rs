//! The current log file: opened, rotated when due, and reopened after it was removed. Lines that cannot be
//! written go to standard error; nothing here fails or blocks for long.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Stderr, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::fallback::Fallback;
use super::rotation::{Cause, Settings, due, truncates};
use base::log;

/// Current log file with its fallback.
pub(super) struct LogFile {
    settings: Settings,
    open: Option<OpenFile>,
    /// Time of the next rotation by age.
    rotates_at: Option<SystemTime>,
    /// Time before which opening is not retried after a failure.
    retry_at: SystemTime,
    fallback: Fallback<Stderr>,
    /// Current error, which is logged once.
    trouble: Option<String>,
    /// True if the file ends within a line.
    has_partial_line: bool,
}

struct OpenFile {
    file: File,
    path: PathBuf,
    size: u64,
}

impl LogFile {
    pub(super) fn new(settings: Settings, now: SystemTime) -> LogFile {
        let until = settings.next_rotation(now);
        let fallback = Fallback::new(io::stderr());
        LogFile {
            settings,
            open: None,
            rotates_at: until,
            retry_at: UNIX_EPOCH,
            fallback,
            trouble: None,
            has_partial_line: false,
        }
    }

    /// Time at which `write` must be called even if there is nothing to write.
    pub(super) fn next_rotation(&self) -> Option<SystemTime> {
        self.rotates_at
    }

    pub(super) fn is_in_trouble(&self) -> bool {
        self.trouble.is_some()
    }

    /// Writes whole lines, after a rotation if one is due.
    pub(super) fn write(&mut self, lines: &[u8], now: SystemTime) {
        let size = self.open.as_ref().map_or(0, |open| open.size);
        if let Some(cause) = due(&self.settings, self.rotates_at, size, now) {
            self.switch_file(Some(cause), now);
        }
        if lines.is_empty() {
            self.retry_after_error(now);
            return;
        }
        self.ensure_open(now);
        let written = self.append(lines);
        if let Some(rest) = lines.get(written..).filter(|rest| !rest.is_empty()) {
            self.fallback.write(rest, now);
        }
    }

    /// Reopens the log file after a signal, even if its name is unchanged.
    pub(super) fn rotate(&mut self, now: SystemTime) {
        self.switch_file(None, now);
    }

    /// Applies changed parameters; another directory or name takes effect at once.
    pub(super) fn reload(&mut self, settings: Settings, now: SystemTime) {
        let renamed =
            (&settings.directory, &settings.pattern) != (&self.settings.directory, &self.settings.pattern);
        let aged = settings.age != self.settings.age;
        self.settings = settings;
        if aged {
            self.rotates_at = self.settings.next_rotation(now);
        }
        if renamed {
            self.switch_file(None, now);
        }
    }

    fn switch_file(&mut self, cause: Option<Cause>, now: SystemTime) {
        // Rotation by age names the file after the time it was due, even if that is noticed late.
        let moment = if cause == Some(Cause::Age) { self.rotates_at.unwrap_or(now) } else { now };
        if cause == Some(Cause::Age) {
            self.rotates_at = self.settings.next_rotation(now);
        }
        let path = self.settings.path(moment);
        let is_same = self.open.as_ref().is_some_and(|open| open.path == path);
        if cause.is_some() && (is_same || now < self.retry_at) {
            return;
        }
        let truncate = cause.is_some_and(|cause| truncates(&self.settings, cause, is_same));
        self.open(path, truncate, now);
    }

    /// Opens the file if none is open or if it was removed.
    fn ensure_open(&mut self, now: SystemTime) {
        match &self.open {
            Some(open) if open.is_removed() => self.open(open.path.clone(), false, now),
            None if now >= self.retry_at => self.open(self.settings.path(now), false, now),
            _ => {}
        }
    }

    /// Opens a file. On failure the old file, if any, stays in use.
    fn open(&mut self, path: PathBuf, truncate: bool, now: SystemTime) {
        match OpenFile::new(path.clone(), &self.settings, truncate) {
            Ok(open) => {
                self.has_partial_line = open.has_partial_line();
                self.open = Some(open);
            }
            Err(error) => {
                self.retry_at = now + Duration::from_secs(1);
                let text = format!("could not open log file \"{}\": {error}", path.display());
                self.fail(text, if self.open.is_some() { PREVIOUS_FILE_HINT } else { STDERR_HINT });
            }
        }
    }

    /// Appends lines; returns the number of bytes written.
    fn append(&mut self, lines: &[u8]) -> usize {
        let Some(open) = &mut self.open else { return 0 };
        let torn = if self.has_partial_line { open.write(b"\n") } else { Ok(()) };
        let (written, result) = match torn.map_err(|(error, _)| (error, 0)).and_then(|()| open.write(lines)) {
            Ok(()) => (lines.len(), Ok(())),
            Err((error, written)) => (written, Err(error)),
        };
        if let Some(last) = written.checked_sub(1) {
            self.has_partial_line = lines.get(last) != Some(&b'\n');
        }
        match result {
            Ok(()) => self.recover(),
            Err(error) => {
                let text = format!("could not write to log file \"{}\": {error}", open.path.display());
                self.fail(text, STDERR_HINT);
            }
        }
        written
    }

    /// After an error, tests whether the file is writable again by logging the number of missing lines.
    ///
    /// Called when there is nothing to write.
    fn retry_after_error(&mut self, now: SystemTime) {
        if self.trouble.is_none() {
            return;
        }
        self.ensure_open(now);
        let Some(open) = &mut self.open else { return };
        log_missed_lines(self.fallback.missed());
        match open.write(&log::take_buffered_records()) {
            Ok(()) => {
                self.fallback.recovered();
                self.trouble = None;
            }
            Err((_, written)) => self.has_partial_line |= written > 0,
        }
    }

    fn recover(&mut self) {
        if self.trouble.take().is_some() {
            log_missed_lines(self.fallback.recovered());
        }
    }

    fn fail(&mut self, text: String, hint: &str) {
        if self.trouble.as_ref() != Some(&text) {
            log::Line::new(log::Level::Log, text.as_str()).hint(hint).emit();
            self.trouble = Some(text);
        }
    }
}

// Hints about where the log goes until the error is gone.
const STDERR_HINT: &str =
    "Until this is fixed, the log goes to standard error, limited to a few lines per second.";
const PREVIOUS_FILE_HINT: &str = "Until this is fixed, the log continues in the previous file.";

fn log_missed_lines(lines: u64) {
    if lines > 0 {
        base::log!(Warning, "{lines} log lines were not written to the log file");
    }
}

impl OpenFile {
    fn new(path: PathBuf, settings: &Settings, truncate: bool) -> io::Result<OpenFile> {
        let directory = path.parent().unwrap_or(Path::new("."));
        if !directory.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        let mut options = OpenOptions::new();
        // Readable too, for `is_torn`.
        options.append(true).read(true).mode(settings.mode);
        let file = match options.clone().create_new(true).open(&path) {
            Ok(file) => {
                // log_file_mode applies regardless of the umask.
                file.set_permissions(Permissions::from_mode(settings.mode))?;
                file
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => options.create(true).open(&path)?,
            Err(error) => return Err(error),
        };
        if truncate {
            file.set_len(0)?;
        }
        let meta = file.metadata()?;
        Ok(OpenFile { file, path, size: meta.len() })
    }

    /// True if the file ends within a line, because an earlier process was killed while writing.
    fn has_partial_line(&self) -> bool {
        let mut last = [0];
        let found = self.size.checked_sub(1).map(|at| self.file.read_at(&mut last, at));
        matches!(found, Some(Ok(1))) && last != *b"\n"
    }

    fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|meta| meta.nlink() == 0)
    }

    /// Writes all bytes; an error includes the number of bytes written before it.
    fn write(&mut self, bytes: &[u8]) -> Result<(), (io::Error, usize)> {
        let mut written = 0;
        while let Some(rest) = bytes.get(written..).filter(|rest| !rest.is_empty()) {
            match self.file.write(rest) {
                Ok(0) => return Err((io::ErrorKind::WriteZero.into(), written)),
                Ok(length) => {
                    written += length;
                    self.size += length as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err((error, written)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::rotation::tests::settings;
    use super::*;
    use base::sys::clock;

    /// A full hour in local time.
    fn hour() -> SystemTime {
        let now = 1_700_000_000_u64;
        clock::from_unix_seconds(now - now.checked_add_signed(clock::local_offset(now)).unwrap() % 3600)
    }

    fn in_dir(age: u64, size: u64) -> (tempfile::TempDir, Settings) {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings { directory: dir.path().join("a/b"), ..settings(age, size) };
        (dir, settings)
    }

    fn read(settings: &Settings, now: SystemTime) -> String {
        std::fs::read_to_string(settings.path(now)).unwrap_or_default()
    }

    #[test]
    fn rotation_by_age_truncates_reused_names() {
        let (_dir, settings) = in_dir(60, 0);
        let settings = Settings { pattern: "%M".into(), ..settings };
        let start = hour();
        std::fs::create_dir_all(&settings.directory).unwrap();
        for minute in [0, 1] {
            std::fs::write(settings.path(start + Duration::from_secs(minute * 60)), "before\n").unwrap();
        }
        let mut file = LogFile::new(settings.clone(), start + Duration::from_secs(5));
        file.write(b"one\n", start + Duration::from_secs(5));
        assert_eq!(file.next_rotation(), Some(start + Duration::from_secs(60)));
        file.write(b"", start + Duration::from_secs(60));
        file.write(b"two\n", start + Duration::from_secs(61));
        assert_eq!(read(&settings, start), "before\none\n", "the first file is not truncated");
        assert_eq!(
            read(&settings, start + Duration::from_secs(60)),
            "two\n",
            "a file opened by age is truncated"
        );
        // Late rotation: named after the time it was due; the next one counts from now.
        file.write(b"late\n", start + Duration::from_secs(200));
        assert_eq!(read(&settings, start + Duration::from_secs(120)), "late\n");
        assert_eq!(file.next_rotation(), Some(start + Duration::from_secs(240)));
    }

    #[test]
    fn rotation_by_size_does_not_truncate_an_unchanged_name() {
        let (_dir, settings) = in_dir(0, 8);
        let start = hour();
        let mut file = LogFile::new(settings.clone(), start);
        for (text, now) in [("12345678\n", 0), ("same\n", 1), ("next\n", 60)] {
            file.write(text.as_bytes(), start + Duration::from_secs(now));
        }
        assert_eq!(read(&settings, start), "12345678\nsame\n");
        assert_eq!(read(&settings, start + Duration::from_secs(60)), "next\n");
    }

    #[test]
    fn removed_directory_and_file_are_created_again() {
        let (_dir, settings) = in_dir(0, 0);
        let start = hour();
        let mut file = LogFile::new(settings.clone(), start);
        file.write(b"gone\n", start);
        std::fs::remove_dir_all(&settings.directory).unwrap();
        file.write(b"here\n", start);
        assert_eq!(read(&settings, start), "here\n");
        let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&settings.directory), 0o700);
        assert_eq!(mode(&settings.path(start)), 0o600);
    }

    #[test]
    fn signal_reopens_the_file_and_reload_renames_it() {
        let (dir, settings) = in_dir(0, 0);
        let start = hour();
        let mut file = LogFile::new(settings.clone(), start);
        file.write(b"old\n", start);
        let moved = dir.path().join("moved");
        std::fs::rename(settings.path(start), &moved).unwrap();
        file.write(b"still there\n", start);
        file.rotate(start);
        file.write(b"new\n", start);
        assert_eq!(std::fs::read_to_string(moved).unwrap(), "old\nstill there\n");
        assert_eq!(read(&settings, start), "new\n");
        let other =
            Settings { pattern: "other".into(), mode: 0o644, age: Duration::from_secs(60), ..settings };
        file.reload(other.clone(), start);
        file.write(b"else\n", start);
        assert_eq!(read(&other, start), "else\n");
        assert_eq!(file.next_rotation(), Some(start + Duration::from_secs(60)));
    }

    #[test]
    fn unwritten_lines_are_counted_and_torn_line_is_ended() {
        let (_dir, settings) = in_dir(0, 0);
        let start = hour();
        let full = Settings { directory: "/dev".into(), pattern: "full".into(), ..settings.clone() };
        let mut file = LogFile::new(full, start);
        file.write(b"a\nb\n", start);
        assert!(file.is_in_trouble());
        std::fs::create_dir_all(&settings.directory).unwrap();
        std::fs::write(settings.path(start), "half a li").unwrap();
        file.reload(settings.clone(), start);
        file.write(b"c\n", start);
        assert!(!file.is_in_trouble());
        assert_eq!(read(&settings, start), "half a li\nc\n");
        assert_eq!(file.fallback.recovered(), 0, "the count was logged");
    }

    #[test]
    fn opening_is_retried_after_a_second() {
        let (dir, settings) = in_dir(0, 0);
        let start = hour();
        std::fs::write(dir.path().join("a"), "in the way").unwrap();
        let mut file = LogFile::new(settings.clone(), start);
        file.write(b"lost\n", start);
        std::fs::remove_file(dir.path().join("a")).unwrap();
        file.write(b"lost\n", start);
        assert!(file.is_in_trouble());
        file.write(b"kept\n", start + Duration::from_secs(1));
        assert_eq!(read(&settings, start + Duration::from_secs(1)), "kept\n");
    }
}
