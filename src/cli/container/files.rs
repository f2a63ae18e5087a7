//! Configuration files that the variables of a container describe.

use std::fmt::Write;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use base::sys::user_file;
use base::sys::{file, host};
use base::tls::create_self_signed;
use state::config::{self, Config};

/// In pool_hba.conf, this line separates the rules that were there before the start from those that we add.
const GENERATED_RULES: &str = "# The lines below are written again at each start of the container.\n";

/// Paths of the written files.
pub(super) struct Places {
    /// The one directory that is writable in every deployment. Only pgbalancer puts files there.
    pub(super) directory: PathBuf,
    pub(super) config: PathBuf,
    pub(super) hba: PathBuf,
    pub(super) passwords: PathBuf,
    pub(super) pcp: PathBuf,
    /// Key for the passwords that `pg_enc` has encrypted.
    pub(super) key: PathBuf,
}

impl Places {
    /// Puts pcp.conf into `etc`, and the other files into `conf`.
    pub(super) fn new(directory: &Path, conf: &Path, etc: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            config: conf.join("pgpool.conf"),
            hba: conf.join("pool_hba.conf"),
            passwords: conf.join("pool_passwd"),
            pcp: etc.join("pcp.conf"),
            key: conf.join(".pgpoolkey"),
        }
    }

    /// Returns the variables in which the start scripts of Bitnami's image find these paths.
    pub(super) fn as_variables(&self) -> [(&'static str, &Path); 7] {
        [
            ("PGPOOL_TMP_DIR", &self.directory),
            ("PGPOOL_CONF_DIR", self.config.parent().unwrap_or(&self.directory)),
            ("PGPOOL_ETC_DIR", self.pcp.parent().unwrap_or(&self.directory)),
            ("PGPOOL_CONF_FILE", &self.config),
            ("PGPOOL_PGHBA_FILE", &self.hba),
            ("PGPOOL_PCP_CONF_FILE", &self.pcp),
            ("PGPOOLKEYFILE", &self.key),
        ]
    }

    /// Returns the paths of the self-signed certificate and of its key.
    pub(super) fn certificate(&self) -> [PathBuf; 2] {
        ["self-signed.crt", "self-signed.key"].map(|name| self.directory.join(name))
    }
}

/// The content of the key file.
pub(super) enum Key {
    Given(Zeroizing<String>),
    /// An existing key stays, because existing passwords may be encrypted with it.
    ExistingOrRandom,
}

/// Contents of the files.
///
/// pgpool.conf has four parts: `defaults`, `base`, `settings` and `include`. The last value of a parameter counts, so a
/// default of the image can never replace a setting of the user.
pub(super) struct Files {
    pub(super) places: Places,
    /// Names and values of the parameters that the image sets unless the user does.
    pub(super) defaults: Vec<(String, String)>,
    /// Configuration file of the user that is read before the settings.
    pub(super) base: Option<String>,
    /// Names and values of the parameters that come from variables.
    pub(super) settings: Vec<(String, String)>,
    /// Configuration file of the user that is read after the settings.
    pub(super) include: Option<String>,
    /// Lines of pool_hba.conf.
    pub(super) rules: Vec<String>,
    /// File of the user that replaces `rules`.
    pub(super) own_rules: Option<String>,
    /// Lines of pool_hba.conf that come before those of `own_rules`.
    pub(super) first_rules: String,
    /// Names of PostgreSQL users, and their passwords in a format of pool_passwd.
    pub(super) users: Vec<(String, Zeroizing<String>)>,
    /// Name of the administrator, and the MD5 digest of the password.
    pub(super) administrator: Option<(String, Zeroizing<String>)>,
    /// `None` if no key file is written.
    pub(super) key: Option<Key>,
    /// True if the settings name [`Places::certificate`], which must therefore be created.
    pub(super) needs_certificate: bool,
}

impl Files {
    /// Starts with the settings that keep all files and sockets in `directory`.
    pub(super) fn new(directory: &Path) -> Files {
        let mut files = Files {
            places: Places::new(directory, directory, directory),
            defaults: Vec::new(),
            base: None,
            settings: Vec::new(),
            include: None,
            rules: Vec::new(),
            own_rules: None,
            first_rules: String::new(),
            users: Vec::new(),
            administrator: None,
            key: None,
            needs_certificate: false,
        };
        for name in ["unix_socket_directories", "pcp_socket_dir", "work_dir"] {
            files.set_default(name, &directory.to_string_lossy());
        }
        files.set_default("pid_file_name", &directory.join("pgpool.pid").to_string_lossy());
        files.set_default("rest_api_trust_local", "off");
        files
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<String>) {
        self.settings.push((name.to_owned(), value.into()));
    }

    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        self.defaults.push((name.to_owned(), value.to_owned()));
    }

    /// Adds a user with a plain password.
    pub(super) fn user(&mut self, name: String, password: String) {
        self.users.push((name, auth::pool_passwd::stored_text(&Zeroizing::new(password))));
    }

    /// Returns what no configuration file can express.
    pub(super) fn mistakes(&self) -> Vec<String> {
        let names = self.users.iter().filter(|(name, _)| name.contains(':'));
        let mut mistakes: Vec<String> =
            names.map(|(name, _)| format!("user \"{name}\": the name must not contain a colon")).collect();
        // Plain passwords are encoded, so this concerns only those that are written as they are given.
        for (name, secret) in self.users.iter().chain(&self.administrator) {
            if secret.contains(['\n', '\r']) {
                mistakes.push(format!("user \"{name}\": an encrypted password must be one line"));
            }
        }
        if self.rules.iter().any(|rule| rule.contains(['\n', '\r'])) {
            mistakes.push("LDAP_BIND_PASSWORD: the value must be one line".to_owned());
        }
        mistakes
    }

    /// Returns the configuration that the server would load from these files, or its errors.
    pub(super) fn effective_config(&self) -> Result<Config, Vec<String>> {
        match config::parse_text(&self.config_text(), &self.places.config, &user_file::read_text) {
            Ok(loaded) => Ok(loaded.config),
            Err(invalid) => Err(invalid.lines().collect()),
        }
    }

    fn config_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::new());
        for (settings, file) in [(&self.defaults, &self.base), (&self.settings, &self.include)] {
            for (name, value) in settings {
                let _ = writeln!(text, "{name} = {}", config::quote(value));
            }
            if let Some(file) = file {
                let _ = writeln!(text, "include = {}", config::quote(file));
            }
        }
        text
    }

    /// Returns the generated lines of the three files that can contain a password: pool_passwd, pcp.conf and
    /// pool_hba.conf.
    pub(super) fn lines_with_passwords(&self) -> [(&Path, Zeroizing<String>); 3] {
        let rules = match self.own_rules {
            Some(_) => String::new(),
            None => self.rules.iter().map(|rule| format!("{rule}\n")).collect(),
        };
        [
            (&self.places.passwords, account_lines(&self.users)),
            (&self.places.pcp, account_lines(self.administrator.as_slice())),
            (&self.places.hba, rules.into()),
        ]
    }

    /// Writes all files, readable for their owner only. Problems that need not prevent the start go to `warnings`.
    pub(super) fn write(&self, warnings: &mut Vec<String>) -> Result<(), String> {
        let [(_, passwords), (pcp_path, pcp), (_, rules)] = self.lines_with_passwords();
        write_private(&self.places.config, self.config_text().as_bytes())?;
        write_private(pcp_path, pcp.as_bytes())?;
        self.write_rules(&rules)?;
        self.write_key()?;
        if self.needs_certificate {
            self.write_certificate()?;
        }
        if self.places.passwords.starts_with(&self.places.directory) {
            return write_private(&self.places.passwords, passwords.as_bytes());
        }
        // A pool_passwd of the user is often a read-only mount, and may have all users already.
        if let Err(error) = self.add_users(passwords) {
            warnings.push(format!("the users of the variables are not added to pool_passwd: {error}"));
        }
        Ok(())
    }

    /// Writes the lines of our users to a pool_passwd that may have further users, and keeps those.
    fn add_users(&self, mut text: Zeroizing<String>) -> Result<(), String> {
        if self.users.is_empty() {
            return Ok(());
        }
        for line in read_existing(&self.places.passwords)?.lines() {
            if !self.users.iter().any(|(name, _)| line.split(':').next() == Some(name)) {
                let _ = writeln!(text, "{line}");
            }
        }
        write_private(&self.places.passwords, text.as_bytes())
    }

    fn write_rules(&self, rules: &str) -> Result<(), String> {
        let path = &self.places.hba;
        if let Some(file) = &self.own_rules {
            let own = user_file::read(Path::new(file))
                .map_err(|error| format!("could not read \"{file}\": {error}"))?;
            return write_private(path, &[self.first_rules.as_bytes(), &own].concat());
        }
        if path.starts_with(&self.places.directory) {
            return write_private(path, rules.as_bytes());
        }
        // Bitnami's image appends its rules, so those that a volume or a derived image has put there stay in force.
        let existing = read_existing(path)?;
        let mut text = existing.split(GENERATED_RULES).next().unwrap_or_default().to_owned();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        write_private(path, (text + GENERATED_RULES + rules).as_bytes())
    }

    fn write_key(&self) -> Result<(), String> {
        let path = &self.places.key;
        match &self.key {
            Some(Key::Given(key)) => write_private(path, key.as_bytes()),
            Some(Key::ExistingOrRandom) if !path.exists() => {
                write_private(path, crate::init::random_password().as_bytes())
            }
            _ => Ok(()),
        }
    }

    fn write_certificate(&self) -> Result<(), String> {
        let own_name = host::name();
        let mut hosts = vec!["localhost"];
        if !own_name.is_empty() && own_name.is_ascii() {
            hosts.push(&own_name);
        }
        let texts =
            create_self_signed(&hosts).map_err(|error| format!("could not create a certificate: {error}"))?;
        for (path, text) in self.places.certificate().iter().zip(texts) {
            write_private(path, text.as_bytes())?;
        }
        Ok(())
    }
}

/// Returns a line `name:secret` for each account.
fn account_lines(accounts: &[(String, Zeroizing<String>)]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::new());
    for (name, secret) in accounts {
        let _ = writeln!(text, "{name}:{}", secret.as_str());
    }
    text
}

/// Returns the text of a file, which is empty if the file does not exist.
pub(super) fn read_existing(path: &Path) -> Result<Zeroizing<String>, String> {
    match user_file::read_exact_text(path) {
        Ok(text) => Ok(text),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Zeroizing::default()),
        Err(error) => Err(format!("could not read \"{}\": {error}", path.display())),
    }
}

pub(super) fn write_private(path: &Path, content: &[u8]) -> Result<(), String> {
    file::replace(path, content, 0o600)
        .map_err(|error| format!("could not write \"{}\": {error}", path.display()))
}
