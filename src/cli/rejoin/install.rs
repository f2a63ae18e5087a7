//! `--install`: prepares a server for rejoining without a person, from the file that `init --superuser` has written.
//!
//! The owner of the server changes its files. Root only provides the save directory and turns the drop-in on.
//! The secrets are stored in the save directory, where no base backup finds them.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::fcntl::AtFlags;
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::{Mode, fstatat, mkdirat};
use nix::unistd::{Pid, User, fchownat};
use serde::{Deserialize, Serialize};

use super::binding::{self, Identity};
use super::decision::Report;
use super::server::{AUTO_CONF, LocalServer, default_save_root, find_data_directory, find_save_root, output};
use super::{Options, Result, failed, hold, own_command, saved, say};
use super::{others, primary::Primary};
use crate::bctl::Instance;
use base::stored;
use base::sys::{file, other_process, user_file};
use cluster::server_control::retry_interval;
use state::earlier_versions;

const MAX_SETUP_BYTES: u64 = 64 << 10;
const NO_ANSWER: &str = "could not ask pgbalancer, which must be running";

/// What a server needs to find and to follow the primary. Options of the command override it.
///
/// Without a token, only an instance with HTTPS or on this host is believed.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Setup {
    /// As `-H`.
    pub(crate) instances: Vec<String>,
    /// `rest_api_server_token`.
    pub(crate) token: String,
    /// As `--login`, with the password.
    pub(crate) login: String,
}

impl Setup {
    /// Its name beside `pgbalancer.conf`, and in the save directory of a server.
    pub(crate) const FILE: &str = "rejoin.json";

    /// Returns `None` if the directory has no such file.
    ///
    /// # Errors
    /// The file cannot be read, or is invalid.
    pub(crate) fn load(directory: &Path) -> Result<Option<Setup>> {
        let path = directory.join(Setup::FILE);
        let file = saved::if_exists(fs::File::open(&path)).map_err(failed("read", &path))?;
        file.map(|file| Setup::read(file).map_err(|why| format!("{}: {why}", path.display()))).transpose()
    }

    /// Reads a setup that a person may have edited or mixed up with another file, and so points out what is not understood.
    fn read(source: impl Read) -> Result<Setup> {
        let read = || {
            let mut reader = io::BufReader::new(source.take(MAX_SETUP_BYTES));
            io::BufRead::fill_buf(&mut reader).and_then(user_file::refuse_utf16)?;
            let text = io::read_to_string(reader)?;
            let text = text.trim_start_matches(user_file::BYTE_ORDER_MARK);
            let fields: stored::UnknownFields = stored::from_json(text.as_bytes())?;
            if !fields.contains_key("token") {
                return Err(io::Error::other("it has no field \"token\""));
            }
            let known = serde_json::json!(Setup::default());
            for name in fields.keys().filter(|name| known.get(name).is_none()) {
                say(&format!("warning: ignored the unknown field {name:?} of {}", Setup::FILE));
            }
            stored::from_json(text.as_bytes())
        };
        read()
            .map_err(|error| format!("expected the {} of pgbalancer init --superuser: {error}", Setup::FILE))
    }

    pub(crate) fn to_text(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }

    /// Returns the setup of a server.
    fn load_stored(data: &Path, save_root: &Path) -> Result<Option<Setup>> {
        // A save directory that cannot be searched has never got a setup, and must not keep a sound server from starting.
        // The command that `doctor` prints knows no `--save-dir`.
        let [own, beside, in_data] =
            [save_root, &default_save_root(data), data].map(|it| it.join(Setup::FILE));
        let Some(path) = [&own, &beside, &in_data].into_iter().find(|it| it.exists()) else {
            return Ok(None);
        };
        let setup = user_file::read(path)
            .and_then(|bytes| stored::from_json(&bytes))
            .map_err(failed("read", path))?;
        // If the save directory cannot be written, the file of release 1.2 keeps working in its old place.
        if *path == in_data
            && saved::create_directory(save_root).is_ok()
            && earlier_versions::move_rejoin_setup(&in_data, &own).is_ok()
        {
            say(&format!("moved {} to {}", in_data.display(), own.display()));
        }
        Ok(Some(setup))
    }

    fn store(&self, save_root: &Path) -> Result<()> {
        saved::create_directory(save_root)?;
        let path = save_root.join(Setup::FILE);
        stored::check_file(&path).map_err(failed("replace", &path))?;
        file::replace_durably(&path, self.to_text().as_bytes(), 0o600).map_err(failed("write", &path))?;
        say(&format!("wrote {}", path.display()));
        Ok(())
    }
}

impl Options {
    /// Returns the options with the present setup of the server, which `--install` can replace at any time.
    pub(super) fn with_stored_setup(&self, server: &LocalServer) -> Result<Options> {
        let stored = Setup::load_stored(&server.data, &server.save_root)?;
        Ok(stored.map_or_else(|| self.clone(), |setup| self.with_setup(setup)))
    }

    /// Sets the values that are missing, or that come from an earlier setup.
    fn with_setup(&self, setup: Setup) -> Options {
        let mut options = self.clone();
        let earlier = self.setup.as_ref();
        if self.instances.is_empty() || earlier.is_some_and(|it| it.instances == self.instances) {
            options.instances.clone_from(&setup.instances);
        }
        if self.login.is_empty() || earlier.is_some_and(|it| it.login == self.login) {
            options.login.clone_from(&setup.login);
        }
        Options { setup: Some(setup), ..options }
    }

    /// Returns the addresses of the instances; `None` is the default of `bctl`.
    pub(super) fn addresses(&self) -> Vec<Option<&str>> {
        if self.instances.is_empty() {
            vec![None]
        } else {
            self.instances.iter().map(|it| Some(it.as_str())).collect()
        }
    }

    /// Returns the REST API at one of these addresses.
    pub(super) fn instance(&self, address: Option<&str>, cluster: Option<&str>) -> Result<Instance> {
        Instance::verified(address, cluster, self.setup.as_ref().map(|it| it.token.as_str()))
    }
}

/// Returns the data directory and the save directory, without locking the server.
fn find_directories(options: &Options) -> Result<(PathBuf, PathBuf)> {
    let data =
        find_data_directory(&options.directory.canonicalize().map_err(failed("open", &options.directory))?)?;
    let save_root = find_save_root(options, &data)?;
    Ok((data, save_root))
}

/// Installs the setup from standard input, as the owner of the server.
pub(super) fn run(options: &Options) -> Result<()> {
    let given = Setup::read(io::stdin())?;
    let options = &options.with_setup(given.clone());
    let setup = Setup { instances: options.instances.clone(), login: options.login.clone(), ..given };
    let why = match LocalServer::open(options) {
        Ok(server) if server.postmaster()?.is_some() => return prepare_server(options, &server, &setup),
        Ok(_) => "the server must be running".to_owned(),
        Err(why) => why,
    };
    // A replaced primary with an outdated token cannot start, and its waiting start holds the lock.
    let (data, save_root) = find_directories(options)?;
    if Setup::load_stored(&data, &save_root)?.is_none() {
        return Err(why);
    }
    let answers = options.addresses().into_iter().map(|it| options.instance(it, None)?.list_clusters());
    answers.reduce(Result::or).transpose().map_err(|why| format!("{NO_ANSWER}: {why}"))?;
    setup.store(&save_root)?;
    say(&format!("a start uses that file from now on; the other steps were skipped: {why}"));
    Ok(())
}

/// Binds the server to the node that it proves to be. Returns the report, and the number of that node.
fn bind_running(options: &Options, server: &LocalServer) -> Result<(Report, usize)> {
    if hold::is_copy(server) {
        return Err("this server is a declared copy; to make it a node again, use --as-node".to_owned());
    }
    let report = binding::query_after_check(options, server).map_err(|why| format!("{NO_ANSWER}: {why}"))?;
    let node = match binding::prove(options, server, &report) {
        Ok(node) => node.ok_or("pgbalancer reaches this server at the address of no node: see bctl nodes")?,
        Err(why) => Identity::find(options, server, &report).proven().ok_or(why)?,
    };
    binding::bind(server, &report, node)?;
    let id = node.id;
    Ok((report, id))
}

/// Tests and stores the setup, and sets the parameters. Prints the name of the service, if there is one.
fn prepare_server(options: &Options, server: &LocalServer, setup: &Setup) -> Result<()> {
    let (report, own) = bind_running(options, server)?;
    for node in report.nodes.iter().filter(|node| node.id != own) {
        if let Err(why) = Primary::connect(server, others::address_of(node), &options.login, true) {
            say(&format!("still missing: the login for pg_rewind on node {}: {why}", node.id));
        }
    }
    others::remember(server, &report);
    setup.store(&server.save_root)?;
    if options.save_dir.is_some() {
        say(&format!(
            "still missing: --save-dir={} in REJOIN_OPTIONS (doc/rejoin.md)",
            server.save_root.display()
        ));
    }
    if let Some(name) = &options.cluster {
        say(&format!("still missing: --cluster={name} in REJOIN_OPTIONS (doc/rejoin.md)"));
    }
    set_parameters(server)?;
    match find_unit(server)? {
        Some(unit) => writeln!(io::stdout(), "{unit}")
            .map_err(|error| format!("could not print the service: {error}"))?,
        None => {
            say("still missing: this is no service of systemd; start it from now on as doc/rejoin.md shows")
        }
    }
    Ok(())
}

/// Sets the parameters for a rewind, which needs the WAL since the last common checkpoint on both servers, and lets the server
/// return quickly to a primary that has restarted.
fn set_parameters(server: &LocalServer) -> Result<()> {
    let mut lines = Vec::new();
    if server.setting("wal_log_hints")? != "on" {
        lines.push("wal_log_hints = 'on'".to_owned());
    }
    // `retry_interval` explains why a server with an archive keeps its interval.
    if server.setting("wal_retrieve_retry_interval")? == retry_interval::DEFAULT
        && server.setting("restore_command")?.is_empty()
    {
        lines.push(retry_interval::SETTING.to_owned());
    }
    if server.setting("wal_keep_size")? == "0" {
        let wanted: u64 = server
            .setting("max_wal_size")?
            .parse()
            .map_err(|error| format!("invalid max_wal_size: {error}"))?;
        // The kept WAL can come on top of `max_wal_size`. Half of the remaining space is left for other files.
        let room = megabytes_for_wal(server)?;
        let size = wanted.min(room.saturating_sub(wanted) / 2);
        if size > 0 {
            lines.push(format!("wal_keep_size = '{size}MB'"));
        }
        if size < wanted {
            say(&format!(
                "still missing: space for wal_keep_size = '{wanted}MB', since pg_wal can grow to only {room} MB; \
                 a rejoin may then need a WAL archive or a full copy"
            ));
        }
    }
    let path = server.data.join(AUTO_CONF);
    let mut text = saved::if_exists(fs::read(&path)).map_err(failed("read", &path))?.unwrap_or_default();
    for line in lines {
        say(&format!("setting {line}"));
        text.extend(format!("\n{line}\n").bytes());
    }
    saved::write(&server.data, AUTO_CONF, &text)
}

/// Returns the service of PostgreSQL's packages in which the server runs.
pub(super) fn find_unit(server: &LocalServer) -> Result<Option<String>> {
    Ok(server.postmaster()?.and_then(other_process::service).filter(|name| is_server_unit(name)))
}

/// Creates `DATADIR.rejoin` for the owner if only root can, as beside a mount point. Needs root.
///
/// The owner's files name the data directory. So root gives away only a new directory, beside one that the owner has already,
/// in a parent where no other user can exchange entries.
pub(super) fn provide_save_directory(options: &Options, owner: &User) -> Result<()> {
    // The run as the owner reports such errors.
    let Ok((data, save_root)) = find_directories(options) else { return Ok(()) };
    let (Some(parent), Some(data_name), Some(name)) =
        (data.parent(), data.file_name(), save_root.file_name())
    else {
        return Err(format!("{} has no parent", data.display()));
    };
    if options.save_dir.is_some() || save_root.exists() {
        return Ok(());
    }
    let create = || -> io::Result<()> {
        let parent = fs::File::open(parent)?;
        let found = parent.metadata()?;
        let others_write = if found.gid() == 0 { 0o002 } else { 0o022 };
        let has_data =
            fstatat(&parent, data_name, AtFlags::AT_SYMLINK_NOFOLLOW)?.st_uid == owner.uid.as_raw();
        if has_data && found.uid() == 0 && found.mode() & others_write == 0 {
            mkdirat(&parent, name, Mode::S_IRWXU)?;
            fchownat(&parent, name, Some(owner.uid), Some(owner.gid), AtFlags::AT_SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    };
    create().map_err(failed("create", &save_root))
}

/// Returns the size of `pg_wal` plus the free space of its volume, which need not be the volume of the data.
fn megabytes_for_wal(server: &LocalServer) -> Result<u64> {
    let directory = server.data.join("pg_wal");
    let volume = nix::sys::statvfs::statvfs(&directory)
        .map_err(io::Error::from)
        .map_err(failed("measure", &directory))?;
    let mut bytes = u128::from(volume.blocks_available()) * u128::from(volume.fragment_size());
    for name in saved::list(&directory)? {
        let path = directory.join(name);
        // The running server may have removed the file.
        let metadata = saved::if_exists(path.metadata()).map_err(failed("measure", &path))?;
        bytes += u128::from(metadata.map_or(0, |it| it.len()));
    }
    Ok(u64::try_from(bytes >> 20).unwrap_or(u64::MAX))
}

fn is_server_unit(name: &str) -> bool {
    name.starts_with("postgresql")
        && name.ends_with(".service")
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "@-_.".contains(it))
}

/// Lets the owner call [`run`], and links the drop-in. Needs root.
pub(super) fn prepare_service(options: &Options, owner: &User) -> Result<()> {
    let mut command = own_command(owner)?;
    command.uid(owner.uid.as_raw()).gid(owner.gid.as_raw()).stdin(Stdio::inherit()).stderr(Stdio::inherit());
    let unit = output(&mut command)?;
    if !is_server_unit(&unit) {
        return Ok(());
    }
    let name = if unit.contains('@') { "rejoin-debian.conf" } else { "rejoin-rpm.conf" };
    let source = Path::new("/usr/share/pgbalancer").join(name);
    source.metadata().map_err(failed("find", &source))?;
    let directory = Path::new("/etc/systemd/system").join(format!("{unit}.d"));
    let link = directory.join(name);
    if !link.exists() {
        fs::create_dir_all(&directory)
            .and_then(|()| symlink(&source, &link))
            .map_err(failed("create", &link))?;
    }
    output(Command::new("systemctl").arg("daemon-reload"))?;
    // With a pattern, it is no error that there is no watch yet.
    let watch = format!("pgbalancer-watch-{}*", unit.replace('@', ""));
    if options.restart {
        output(Command::new("systemctl").args(["stop", &watch]))?;
        output(Command::new("systemctl").args(["restart", &unit]))?;
        say(&format!("{unit} has restarted with the drop-in"));
    } else if !update_watch(&watch)? {
        say(&format!("still missing: systemctl restart {unit}"));
    }
    Ok(())
}

/// Ends a watch that runs an older program, so that the loop of its unit starts the present one. False if there is no such unit.
///
/// A restart of the unit would fail: systemd 252 garbles the command of a transient unit at `daemon-reload`.
fn update_watch(unit: &str) -> Result<bool> {
    let shell = output(Command::new("systemctl").args(["show", "--property=MainPID", "--value", unit]))?;
    let Ok(shell @ 1..) = shell.parse::<i32>() else { return Ok(false) };
    for watch in other_process::outdated_children(shell) {
        kill(Pid::from_raw(watch), Signal::SIGTERM)
            .map_err(|error| format!("could not end the old watch: {error}"))?;
        say("the watch starts again with the new program in 10 s");
    }
    Ok(true)
}

/// The tests of the packages run only Debian's drop-in under systemd.
#[test]
fn drop_ins_differ_only_in_directory_and_parent_unit() {
    let commands =
        |text: &str| text.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>().join("\n");
    let debian = commands(include_str!("../../../packaging/rejoin/rejoin-debian.conf"))
        .replace("/etc/postgresql/%I", "${PGDATA}")
        .replace(" --property=PartOf=postgresql.service", "");
    assert_eq!(commands(include_str!("../../../packaging/rejoin/rejoin-rpm.conf")), debian);
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = include_str!("../../../tests/data/stored/1.5.0/rejoin.json");

    #[test]
    fn setup_of_each_release_keeps_each_value() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let save_root = default_save_root(&data);
        let path = save_root.join(Setup::FILE);
        let load = || Setup::load_stored(&data, &save_root).map(|setup| setup.unwrap().to_text());
        fs::create_dir(&data).unwrap();
        let in_data = include_str!("../../../tests/data/stored/1.2.0/rejoin.json");
        fs::write(data.join(Setup::FILE), in_data).unwrap();
        assert_eq!(load().unwrap(), in_data);
        assert!(path.exists() && !data.join(Setup::FILE).exists());
        for text in [
            include_str!("../../../tests/data/stored/1.3.0/rejoin.json"),
            include_str!("../../../tests/data/stored/1.4.0/rejoin.json"),
            SAMPLE,
            &SAMPLE.replace('{', r#"{"added": [1],"#),
            &format!("{}{SAMPLE}", user_file::BYTE_ORDER_MARK),
        ] {
            fs::write(&path, text).unwrap();
            assert_eq!(load().unwrap(), SAMPLE);
            assert_eq!(Setup::read(text.as_bytes()).unwrap().to_text(), SAMPLE);
        }
        assert!(Setup::read(b"{}".as_slice()).is_err());

        fs::write(&path, SAMPLE.replace('{', r#"{"format_version": 2,"#)).unwrap();
        assert!(load().unwrap_err().contains("a newer pgbalancer has written it"));
        assert!(Setup::default().store(&save_root).is_err());
    }
}
