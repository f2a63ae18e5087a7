//! Gives the checks of `pgbalancer URL` a changed password from `DATABASE_URL_FILE` or the password file.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use zeroize::Zeroizing;

use super::login::Login;
use super::{Address, Options, Url, draft, files};
use auth::pool_passwd::stored_text;
use base::sys::file::WatchedFiles;
use base::sys::user_file;
use daemon::supervisor::DerivedFiles;

/// The files that may have the password, and the written files that have a copy of it.
pub(super) struct PasswordFiles {
    options: Options,
    user: String,
    database: String,
    addresses: Vec<Address>,
    config_path: PathBuf,
    state: Mutex<State>,
}

struct State {
    /// They count as changed at first, so that a change during the start is noticed.
    sources: WatchedFiles,
    /// The last update has failed, and is repeated.
    has_failed: bool,
    /// The password as the written files have it.
    stored: Zeroizing<String>,
}

impl std::fmt::Debug for PasswordFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config_path.fmt(f)
    }
}

impl PasswordFiles {
    /// Returns `None` if the login has no password, or no file exists that could change it.
    pub(super) fn watch(
        options: &Options,
        login: &Login,
        addresses: &[Address],
        config_path: &Path,
    ) -> Option<Arc<dyn DerivedFiles>> {
        let sources = options.url_file.iter().chain(&login.password_file).filter(|path| path.exists());
        let sources = WatchedFiles::new(sources.cloned().collect())?;
        let stored = stored_text(login.password.as_ref()?);
        Some(Arc::new(PasswordFiles {
            options: options.clone(),
            user: login.user.clone(),
            database: login.database.clone(),
            addresses: addresses.to_vec(),
            config_path: config_path.to_owned(),
            state: Mutex::new(State { sources, has_failed: false, stored }),
        }))
    }

    /// Returns the password that a start would find now.
    fn read(&self) -> Result<Option<Zeroizing<String>>, String> {
        let mut options = self.options.clone();
        if let Some(path) = &self.options.url_file {
            options.urls = Url::split(read_text(path)?.trim_end_matches(['\r', '\n']));
        }
        let connection = options.connection()?;
        let mut login = Login::new(options.user.as_deref(), &connection)?;
        // The password of one server must not go to another one.
        if login.user != self.user || connection.addresses != self.addresses {
            return Err("another user or server needs a restart".to_owned());
        }
        login.database.clone_from(&self.database);
        for address in &connection.addresses {
            login.read_password_file(address);
        }
        Ok(login.password)
    }

    /// Writes a changed password; returns whether there is one.
    fn replace(&self, old: &mut Zeroizing<String>) -> Result<bool, String> {
        let Some(new) = self.read()?.map(|it| stored_text(&it)).filter(|new| new != old) else {
            return Ok(false);
        };
        let [pool_passwd, ..] = draft::paths(&self.config_path);
        for (path, before, after) in [(&self.config_path, "_password = '", "'"), (&pool_passwd, ":", "\n")] {
            let [from, to] = [&*old, &new].map(|it| Zeroizing::new([before, it.as_str(), after].concat()));
            files::write_private(path, &Zeroizing::new(read_text(path)?.replace(from.as_str(), &to)))?;
        }
        *old = new;
        Ok(true)
    }
}

impl DerivedFiles for PasswordFiles {
    fn update(&self) -> Result<bool, String> {
        let Ok(mut state) = self.state.lock() else { return Ok(false) };
        let has_changed = state.sources.refresh();
        if !has_changed && !state.has_failed {
            return Ok(false);
        }
        let result = self.replace(&mut state.stored);
        state.has_failed = result.is_err();
        match result {
            Err(_) if !has_changed => Ok(false),
            result => result.map_err(|why| format!("the checks keep their old password: {why}")),
        }
    }
}

fn read_text(path: &Path) -> Result<Zeroizing<String>, String> {
    user_file::read_exact_text(path).map_err(|error| format!("could not read {}: {error}", path.display()))
}
