//! Configuration files that the variables of a container describe.

use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use auth::md5;
use base::sys::file;

/// Paths of the written files. All are in the one directory that is writable in every deployment.
pub(super) struct Places {
    pub(super) config: PathBuf,
    pub(super) hba: PathBuf,
    pub(super) passwords: PathBuf,
    pub(super) pcp: PathBuf,
}

impl Places {
    pub(super) fn new(directory: &Path) -> Self {
        Self {
            config: directory.join("pgpool.conf"),
            hba: directory.join("pool_hba.conf"),
            passwords: directory.join("pool_passwd"),
            pcp: directory.join("pcp.conf"),
        }
    }
}

/// Contents of the files.
#[derive(Default)]
pub(super) struct Files {
    /// Names and values of parameters. A later value replaces an earlier one.
    pub(super) settings: Vec<(String, String)>,
    /// Lines of pool_hba.conf.
    pub(super) rules: Vec<String>,
    /// Names and passwords of PostgreSQL users.
    pub(super) users: Vec<(String, Zeroizing<String>)>,
    /// Name and password of the administrator.
    pub(super) administrator: Option<(String, Zeroizing<String>)>,
    /// Configuration file of the user that is read before the settings.
    pub(super) base: Option<String>,
    /// Configuration file of the user that is read after the settings.
    pub(super) include: Option<String>,
    /// File of the user that replaces pool_hba.conf.
    pub(super) own_rules: Option<String>,
}

impl Files {
    pub(super) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.settings.push((name.to_owned(), value.into()));
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.settings.iter().any(|(known, _)| known == name)
    }

    /// Sets a parameter unless it has a value.
    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        if !self.has(name) {
            self.set(name, value);
        }
    }

    pub(super) fn user(&mut self, name: String, password: String) {
        self.users.push((name, Zeroizing::new(password)));
    }

    /// Returns what no configuration file can express.
    pub(super) fn mistakes(&self) -> Vec<String> {
        let quotes = self.settings.iter().filter(|(_, value)| value.contains('\''));
        let names = self.users.iter().filter(|(name, _)| name.contains(':'));
        let quotes = quotes.map(|(name, _)| format!("{name}: the value must not contain a single quote"));
        quotes
            .chain(names.map(|(name, _)| format!("user \"{name}\": the name must not contain a colon")))
            .collect()
    }

    /// Writes all files, readable for their owner only.
    pub(super) fn write(&self, places: &Places) -> io::Result<()> {
        let include = |file: &Option<String>| {
            file.iter().map(|file| format!("include = '{file}'\n")).collect::<String>()
        };
        let mut config = include(&self.base);
        for (name, value) in &self.settings {
            let _ = writeln!(config, "{name} = '{value}'");
        }
        config.push_str(&include(&self.include));
        let mut passwords = Zeroizing::new(String::new());
        for (name, password) in &self.users {
            let _ = writeln!(passwords, "{name}:TEXT{}", password.as_str());
        }
        let mut pcp = String::new();
        if let Some((name, password)) = &self.administrator {
            let _ = writeln!(pcp, "{name}:{}", md5::hex_digest(password.as_bytes(), b"").as_str());
        }
        let rules = match &self.own_rules {
            Some(file) => std::fs::read(file)?,
            None => (self.rules.join("\n") + "\n").into_bytes(),
        };
        file::replace(&places.config, config.as_bytes(), 0o600)?;
        file::replace(&places.passwords, passwords.as_bytes(), 0o600)?;
        file::replace(&places.pcp, pcp.as_bytes(), 0o600)?;
        file::replace(&places.hba, &rules, 0o600)
    }
}
