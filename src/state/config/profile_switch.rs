//! Works out the edits that give a pgpool.conf the recommended profile. It writes nothing.
//!
//! Lines are only commented out or appended, so every line keeps its number, and the operator can undo each edit.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::clusters::{MainSettings, find_main_file};
use super::lines::unreadable;
use super::load::{self, Loaded};
use super::migrate::comment_out;
use super::table::{self, PARAMETERS};
use super::value::Value;
use super::{
    Config, ConfigError, FilePosition, InvalidConfig, Note, Profile, profile_conflicts, reload, show,
};
use base::sys::command_user::read_config;
use base::sys::user_file;

/// Parameters that keep their values, although the profile has other defaults, and the reason.
///
/// The switch must admit nobody new. A pool_hba.conf that has never been in force may have any rules, such as the `trust` of a
/// package's sample. `auth_query` would admit each role of the servers. The REST API would show the sessions to all users of the
/// host, and give the users of pcp.conf commands that PCP does not have.
const PRESERVED: [(&str, &str); 5] = [
    ("enable_pool_hba", "the same clients can log in as before"),
    ("auth_query", "roles that are not in pool_passwd stay out"),
    ("rest_api_enabled", "with on, for bctl and the dashboard, all users of this host can read the reports"),
    ("pid_file_name", "stop and reload still find the running program"),
    ("work_dir", "the saved states of the nodes are there"),
];

/// The edits for the recommended profile, and their result.
#[derive(Debug)]
pub struct ProfileSwitch {
    pub before: Config,
    pub after: Config,
    /// The lines that are commented out, each with the reason.
    pub removed: Vec<Note>,
    /// The lines that are appended to the main file.
    pub added: Vec<String>,
    /// The lines that stay, although the profile has another value.
    pub overrides: Vec<Note>,
    /// The new content of each changed file, by its path without symbolic links. Comments may have any encoding.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// The content of each of these files before the edits, without a byte order mark.
    pub originals: BTreeMap<PathBuf, Vec<u8>>,
}

/// A parameter that gets another value. Secrets are masked.
#[derive(Debug)]
pub struct ChangedValue {
    pub name: &'static str,
    pub before: String,
    pub after: String,
}

impl ProfileSwitch {
    /// Reads a file and the files that it includes, and returns the edits.
    ///
    /// # Errors
    /// A file cannot be read, or is invalid with or without the profile; or a further cluster must be switched first.
    pub fn prepare(path: &Path) -> Result<ProfileSwitch, InvalidConfig> {
        let mut editor = Editor::new(path)?;
        let mut loaded = editor.load()?;
        let before = loaded.config.clone();
        check_clusters_have_profiles(&before)?;

        // An earlier line for the same parameter comes into force when the last one is gone, so this takes several rounds.
        let mut removed = Vec::new();
        loop {
            let lines = lines_to_remove(&loaded);
            if lines.is_empty() {
                break;
            }
            for place in lines.iter().filter_map(|note| note.place.as_ref()) {
                editor.comment_out(place)?;
            }
            removed.extend(lines);
            loaded = editor.load()?;
        }
        let mut overrides = find_overrides(&loaded);
        for notes in [&mut removed, &mut overrides] {
            notes.sort_by_key(|note| note.place.clone().map(|place| (place.file, place.line)));
        }

        let mut added = Vec::new();
        if loaded.config.profile != Profile::Recommended {
            added.push("profile = recommended".to_owned());
        }
        // The profile may also have come into force without a new line: from an earlier one, or from the main file.
        if before.profile != Profile::Recommended {
            added.extend(preserving_lines(&before, &loaded));
        }
        if !added.is_empty() {
            editor.append(&added)?;
        }
        let after = editor.load()?.config;
        let Editor { files, originals, .. } = editor;
        Ok(ProfileSwitch { before, after, removed, added, overrides, files, originals })
    }

    /// Returns the parameters whose effective value changes.
    pub fn changed_values(&self) -> Vec<ChangedValue> {
        let mut changed = Vec::new();
        for (param, _) in reload::differing(&self.before, &self.after) {
            let [before, after] = [&self.before, &self.after].map(|config| {
                if param.spec.hidden {
                    show::MASK.to_owned()
                } else {
                    param.spec.kind.literal(&(param.field)(config).get(None))
                }
            });
            changed.push(ChangedValue { name: param.name, before, after });
        }
        changed
    }
}

/// A further cluster without a profile follows the main file, and would get the new defaults without the edits that it needs.
fn check_clusters_have_profiles(main: &Config) -> Result<(), InvalidConfig> {
    if !main.has_gateway() || main.profile == Profile::Recommended {
        return Ok(());
    }
    for name in main.further_clusters() {
        if main.load_cluster(name)?.written.place("profile").is_none() {
            let file = main.cluster_file(name);
            let text =
                format!("cluster \"{name}\" has the profile of this file: switch {} first", file.display());
            return Err(ConfigError { place: None, text }.into());
        }
    }
    Ok(())
}

fn lines_to_remove(loaded: &Loaded) -> Vec<Note> {
    let mut lines = profile_conflicts::find(&loaded.written);
    for Note { place, text } in &loaded.unknown_names {
        lines.push(Note { place: place.clone(), text: format!("the profile refuses the {text}") });
    }
    if loaded.config.profile != Profile::Recommended
        && let Some(place) = loaded.written.place("profile")
    {
        lines.push(Note { place: Some(place.clone()), text: "profile = pgpool is replaced".to_owned() });
    }
    lines
}

fn find_overrides(loaded: &Loaded) -> Vec<Note> {
    let config = loaded.written.complete_as_recommended();
    let mut overrides = Vec::new();
    for param in PARAMETERS {
        let own = (param.field)(&config).get(None);
        // The names of users and files differ from site to site anyway.
        if !matches!(own, Value::Text(_))
            && let Some(place) = loaded.written.place(param.name)
            && let Some(recommended) = param.profile_value(&config)
            && recommended != own
        {
            let kind = &param.spec.kind;
            let text =
                format!("{} = {} (the profile has {})", param.name, kind.show(&own), kind.show(&recommended));
            overrides.push(Note { place: Some(place.clone()), text });
        }
    }
    overrides
}

/// Returns a line for each parameter of [`PRESERVED`] that the files leave to the profile.
///
/// That includes those whose value the profile does not change yet: it turns `auth_query` on as soon as there is a `sr_check_user`.
fn preserving_lines(before: &Config, edited: &Loaded) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, reason) in PRESERVED {
        if let Some(param) = table::find(name).filter(|_| !edited.written.is_set(name)) {
            let value = (param.field)(before).get(None);
            lines.push(format!("{name} = {}  # {reason}", param.spec.kind.literal(&value)));
        }
    }
    lines
}

/// The files of a configuration, with edits that exist only in memory.
struct Editor<'a> {
    path: &'a Path,
    /// Set for the file of a further cluster.
    main: Option<MainSettings>,
    files: BTreeMap<PathBuf, Vec<u8>>,
    originals: BTreeMap<PathBuf, Vec<u8>>,
}

impl<'a> Editor<'a> {
    fn new(path: &'a Path) -> Result<Editor<'a>, InvalidConfig> {
        let mut main = None;
        if let Some((file, cluster)) = find_main_file(path) {
            let config = load::load(&file)?.config;
            main = Some(MainSettings::new(&config, &cluster, &config.inbox_directory()));
        }
        Ok(Editor { path, main, files: BTreeMap::new(), originals: BTreeMap::new() })
    }

    fn read(&self, path: &Path) -> io::Result<String> {
        match self.files.get(&path.canonicalize()?) {
            Some(content) => Ok(String::from_utf8_lossy(content).into_owned()),
            None => read_config(path),
        }
    }

    fn load(&self) -> Result<Loaded, InvalidConfig> {
        let text = self.read(self.path).map_err(|error| unreadable(self.path, &error))?;
        load::parse(&text, self.path, &|path| self.read(path), self.main.as_ref())
    }

    /// Returns the content of a file, for an edit.
    fn content(&mut self, path: &Path) -> Result<&mut Vec<u8>, ConfigError> {
        let real = path.canonicalize().map_err(|error| unreadable(path, &error))?;
        let original = user_file::read(&real).map_err(|error| unreadable(path, &error))?;
        let original = self.originals.entry(real.clone()).or_insert_with(|| original.to_vec());
        Ok(self.files.entry(real).or_insert_with(|| original.clone()))
    }

    fn comment_out(&mut self, place: &FilePosition) -> Result<(), ConfigError> {
        let content = self.content(&place.file)?;
        let mut lines = Vec::new();
        for (number, line) in (1..).zip(content.split(|byte| *byte == b'\n')) {
            if number == place.line {
                lines.push(comment_out(line, "removed for profile = recommended"));
            } else {
                lines.push(line.to_vec());
            }
        }
        *content = lines.join(&b'\n');
        Ok(())
    }

    /// Appends lines to the main file, where they override those of all included files.
    fn append(&mut self, lines: &[String]) -> Result<(), ConfigError> {
        let content = self.content(self.path)?;
        let line_end: &[u8] = if content.windows(2).any(|pair| pair == b"\r\n") { b"\r\n" } else { b"\n" };
        if !content.is_empty() && !content.ends_with(b"\n") {
            content.extend(line_end);
        }
        for line in lines {
            content.extend(line.as_bytes());
            content.extend(line_end);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn edits_keep_the_other_bytes_of_all_files() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().canonicalize().unwrap();
        let main = directory.join("p.conf");
        let more = directory.join("more.conf");
        let text = b"# caf\xe9\r\nnum_init_children = 32\r\nprofile = pgpool\r\npid_file_name = p\r\ninclude 'more.conf'";
        fs::write(&main, text).unwrap();
        fs::write(&more, " num_init_children = 100 # peak\nmax_pol = 3\nconnect_timeout = 9000\n").unwrap();

        let switch = ProfileSwitch::prepare(&main).unwrap();
        let expected = b"# caf\xe9\r\n#num_init_children = 32  # removed for profile = recommended\r\n\
            #profile = pgpool  # removed for profile = recommended\r\npid_file_name = p\r\ninclude 'more.conf'\r\n\
            profile = recommended\r\nenable_pool_hba = off  # the same clients can log in as before\r\n\
            auth_query = ''  # roles that are not in pool_passwd stay out\r\n\
            rest_api_enabled = off  # with on, for bctl and the dashboard, all users of this host can read the reports\r\n\
            work_dir = '/tmp'  # the saved states of the nodes are there\r\n";
        assert_eq!(switch.files[&main], expected);
        let expected = b" #num_init_children = 100 # peak  # removed for profile = recommended\n\
            #max_pol = 3  # removed for profile = recommended\nconnect_timeout = 9000\n";
        assert_eq!(switch.files[&more], expected);
        let overrides: Vec<_> = switch.overrides.iter().map(ToString::to_string).collect();
        assert_eq!(overrides, [format!("{}:3: connect_timeout = 9s (the profile has 3s)", more.display())]);

        for (path, content) in &switch.files {
            fs::write(path, content).unwrap();
        }
        assert_eq!(load::load(&main).unwrap().config, switch.after);
        assert!(ProfileSwitch::prepare(&main).unwrap().files.is_empty());
    }

    /// Fails when the profile gets a further default for logins, TLS or the REST API. It may then belong in [`PRESERVED`].
    #[test]
    fn other_defaults_for_access_are_stricter() {
        use crate::config::param::Group;
        let directory = tempfile::tempdir().unwrap();
        let main = directory.path().join("p.conf");
        for profile in ["", "profile = recommended\nprofile = pgpool\n"] {
            fs::write(&main, format!("sr_check_user = checker\n{profile}")).unwrap();
            let switch = ProfileSwitch::prepare(&main).unwrap();
            let changed =
                reload::differing(&switch.before, &switch.after).into_iter().map(|(param, _)| param);
            let names: Vec<_> = changed
                .filter(|param| matches!(param.group, Group::Authentication | Group::Tls | Group::Rest))
                .map(|param| param.name)
                .collect();
            assert_eq!(names, ["auth_user", "auth_query_cache_expiry", "rest_api_trust_local"], "{profile}");
        }
    }

    #[test]
    fn further_clusters_are_switched_before_their_main_file() {
        let directory = tempfile::tempdir().unwrap();
        let main = directory.path().join("pgbalancer.conf");
        let own = directory.path().join("clusters/rest/pgbalancer.conf");
        fs::create_dir_all(own.parent().unwrap()).unwrap();
        fs::write(&main, "database_name0 = a\ndatabase_cluster0 = rest\n").unwrap();
        fs::write(&own, "num_init_children = 100\n").unwrap();
        let refusal = ProfileSwitch::prepare(&main).unwrap_err().summary();
        assert!(refusal.ends_with("clusters/rest/pgbalancer.conf first"), "{refusal}");

        let switch = ProfileSwitch::prepare(&own).unwrap();
        assert_eq!(switch.added.len(), 4, "the main file has the directories: {:?}", switch.added);
        fs::write(&own, switch.files.values().next().unwrap()).unwrap();
        assert_eq!(ProfileSwitch::prepare(&main).unwrap().after.profile, Profile::Recommended);
    }
}
