//! `pgbalancer init`: finds the servers of a cluster, and writes a configuration that works at the first start.
//! `pgbalancer URL` starts with such a configuration at once.

mod address;
mod advice;
mod draft;
mod files;
mod greeting;
mod login;
mod names;
mod password_files;
mod promotion;
mod roles;
pub(super) mod serve;
mod server_trust;
mod servers;
mod service;
mod url;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::rejoin::Setup;
pub(super) use address::Address;
use auth::pgclient::auth_query::setup_sql;
use base::types::exit;
use cluster::server_control::privileges::promotion_grants;
use daemon::doctor::{self, LiveReports, Problem, Unverified};
use daemon::supervisor::Launch;
pub(super) use draft::random_password;
use draft::{Draft, Purpose};
pub(super) use files::write_files;
pub(super) use login::DEFAULT_USER;
use login::Login;
use promotion::Promoter;
use roles::Superuser;
use state::config;
use url::Connection;
pub(super) use url::Url;

/// Options of the command.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub(super) struct Options {
    #[arg(long)]
    pub(super) primary: Option<Address>,
    /// Standbys that are not found.
    #[arg(long = "standby")]
    pub(super) standbys: Vec<Address>,
    #[arg(short = 'U', long = "username")]
    pub(super) user: Option<String>,
    #[arg(long = "promote")]
    pub(super) promoter: Option<Promoter>,
    /// Login with which the roles are created.
    #[arg(long, conflicts_with = "prints_sql")]
    pub(super) superuser: Option<String>,
    #[arg(long = "only-instance")]
    pub(super) is_only_instance: bool,
    /// Address of its REST API.
    #[arg(long)]
    pub(super) patroni: Option<String>,
    #[arg(long = "force")]
    pub(super) replaces_files: bool,
    #[arg(long = "print-sql")]
    pub(super) prints_sql: bool,
    #[arg(long = "print-rejoin", conflicts_with_all = ["prints_sql", "superuser"])]
    pub(super) prints_rejoin: bool,
    #[arg(skip)]
    pub(super) urls: Vec<Url>,
    /// File from which `urls` were read.
    #[arg(skip)]
    pub(super) url_file: Option<PathBuf>,
    /// pool_hba.conf that is mounted in a container.
    #[arg(skip)]
    pub(super) own_rules: Option<std::path::PathBuf>,
    /// Name and password for the dashboard, from the variables of a container.
    #[arg(skip)]
    pub(super) administrator: Option<(String, auth::password::Password)>,
    /// Clients on other hosts may send their passwords without TLS. Only a variable of a container sets this.
    #[arg(skip)]
    pub(super) allows_plaintext: bool,
    /// Values for libpq's variables that are not set, from other variables of a container.
    #[arg(skip)]
    pub(super) libpq_defaults: Vec<(&'static str, String)>,
    /// Name of a variable with further URLs.
    #[arg(long)]
    pub(super) url_from_env: Option<String>,
    #[arg(long)]
    pub(super) listen: Option<String>,
    #[arg(long)]
    pub(super) port: Option<u16>,
    #[arg(long = "operator")]
    pub(super) operators: Vec<String>,
    /// Parameters as `NAME=VALUE`.
    #[arg(long = "set")]
    pub(super) settings: Vec<String>,
}

impl Options {
    pub(super) fn has_urls(&self) -> bool {
        !self.urls.is_empty() || self.url_from_env.is_some()
    }

    /// True if an option makes no sense for `pgbalancer URL`.
    pub(super) fn needs_init(&self) -> bool {
        let names_servers = self.primary.is_some() || !self.standbys.is_empty();
        names_servers
            || self.promoter.is_some()
            || self.patroni.is_some()
            || self.superuser.is_some()
            || self.is_only_instance
            || self.replaces_files
            || self.prints_sql
            || self.prints_rejoin
    }

    /// Reads the URLs and libpq's variables.
    fn connection(&self) -> Result<Connection, String> {
        let variable = |name: &str| {
            let default = self.libpq_defaults.iter().find(|(known, _)| *known == name);
            let set = std::env::var(name).ok().filter(|value| !value.is_empty());
            set.or_else(|| default.map(|(_, value)| value.clone()))
        };
        let mut urls = self.urls.clone();
        if let Some(name) = &self.url_from_env {
            let text = variable(name).filter(|text| !text.trim().is_empty()).ok_or_else(|| {
                format!("the variable {name} is empty\nSet it to postgres://USER:PASSWORD@HOST/DATABASE.")
            })?;
            urls.extend(Url::split(&text));
        }
        Connection::new(&urls, variable)
    }
}

/// Returns the start with this configuration file and the files beside it, instead of those that a search has found.
pub(super) fn with_own_files(launch: &Launch, config_path: PathBuf) -> Launch {
    let [_, hba, pcp, ..] = draft::paths(&config_path);
    Launch { config_path, hba: hba.into(), pcp: pcp.into(), ..launch.clone() }
}

/// Runs the command. All problems are printed with their remedy; then nothing is written.
pub(super) fn run(options: &Options, launch: &Launch) -> u8 {
    if options.prints_rejoin {
        let Err(text) = print_setup(&launch.config_path) else { return exit::OK };
        eprintln!("{text}");
        return exit::FATAL;
    }
    if options.prints_sql {
        let user = options.user.as_deref().unwrap_or(DEFAULT_USER);
        let mut sql = setup_sql(user);
        if options.promoter == Some(Promoter::Pgbalancer) {
            sql.push_str(&promotion_grants(user));
        }
        if let Err(error) = io::stdout().write_all(sql.as_bytes()) {
            eprintln!("could not print the statements: {error}");
            return exit::FATAL;
        }
        return exit::OK;
    }
    let (draft, superuser) = match prepare(options, launch) {
        Ok(prepared) => prepared,
        Err(text) => {
            eprintln!("{text}\nnothing was written");
            return exit::FATAL;
        }
    };
    let texts = draft.files.iter().map(|(path, text)| (path.clone(), text.as_str()));
    if let Err(text) = files::write_all(&launch.config_path, texts) {
        eprintln!("{text}");
        return exit::FATAL;
    }
    if let Some(superuser) = superuser {
        superuser.keep_passwords();
    }
    let code = super::control::test(launch);
    if code == exit::OK {
        print_rehearsal(launch);
        draft.print_next_step(&launch.config_path);
        eprint!("{}", advice::still_missing(&draft.config, &launch.config_path));
    }
    code
}

/// Prints the input of `rejoin --install`: `rejoin.json`, with the token that the configuration has now.
fn print_setup(path: &Path) -> Result<(), String> {
    let token = roles::read_token(path)?;
    let setup = Setup { token, ..Setup::load(path.parent().unwrap_or(path))?.unwrap_or_default() };
    if setup.instances.is_empty() {
        eprintln!("no {} names the instances: give rejoin --install the options -H and --login", Setup::FILE);
    }
    io::stdout()
        .write_all(setup.to_text().as_bytes())
        .map_err(|error| format!("could not print the setup: {error}"))
}

/// Prints what happens if a server fails. Its problems do not prevent a start.
fn print_rehearsal(launch: &Launch) {
    let Ok(loaded) = config::load_with_main_file(&launch.config_path) else { return };
    if doctor::is_rehearsed(&loaded.config) {
        eprintln!("\nRehearsal of a failover (bctl doctor repeats it):\n");
        let found = doctor::rehearse(launch, &loaded.config, LiveReports::default());
        let text = found.problems.iter().map(Problem::describe).collect::<String>()
            + &found.describe_notes(Unverified::Listed);
        for line in text.lines() {
            eprintln!("{}", line.replace(char::is_control, " "));
        }
    }
}

fn prepare(options: &Options, launch: &Launch) -> Result<(Draft, Option<Superuser>), String> {
    let connection = options.connection()?;
    let path = &launch.config_path;
    if !options.replaces_files {
        files::check_absent(draft::paths(path).iter())?;
    }
    // A role that is created must not get the name of an application's role from the URL.
    let user = match options.user.as_deref() {
        None if options.superuser.is_some() => Some(DEFAULT_USER),
        user => user,
    };
    let mut login = Login::new(user, &connection)?;
    let named = [options.primary.as_slice(), &connection.addresses, &options.standbys].concat();
    let mut superuser = None;
    if let Some(name) = &options.superuser {
        let mut own = Login::new(Some(name), &connection)?;
        let superuser =
            superuser.insert(Superuser::new(servers::open_all(&named, &mut own, None)?.swap_remove(0)));
        login.password = Some(roles::create_check_role(superuser, &login.user, path)?.password);
        login.database = own.database;
    }
    let mut found = servers::find(&named, &mut login)?;
    eprint!("{}", advice::list_nodes(&found, &[]));
    let mut promotion = promotion::decide(options, &mut found, &login)?;
    if let (Some(superuser), Promoter::Pgbalancer) = (&mut superuser, promotion.promoter) {
        promotion.grant(roles::FailoverAccess::create(superuser, &login.user, path)?);
    }
    let draft = Draft::new(Purpose::Init, path, options, &found, &login, &promotion)?;
    servers::refuse_poolers(&mut found, &mut login, &draft.config)?;
    if !options.replaces_files {
        let replaced = draft.files.iter().filter(|(path, text)| files::is_replaced_by(path, text));
        files::check_absent(replaced.map(|(path, _)| path))?;
    }
    eprint!(
        "{}{}{}",
        advice::warnings(&found, &[], &login, &draft),
        advice::slow_retries(&mut found, &draft.config),
        advice::privileges(&found[0], &login, &draft)
    );
    if options.has_urls() && !draft.rejects_own_role && draft.service.is_none() {
        eprint!("{}", draft.describe_clients(&login));
    }
    Ok((draft, superuser))
}
