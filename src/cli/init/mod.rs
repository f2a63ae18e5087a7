//! `pgbalancer init`: finds the servers of a cluster, and writes a configuration that works at the first start.

mod address;
mod files;
mod login;
mod names;
mod promotion;
mod server_trust;
mod servers;

use std::io::{self, Write};

use crate::config;
use crate::doctor::{self, LiveReports, Problem};
use crate::pgclient::auth_query::setup_sql;
use crate::server_control::privileges::promotion_grants;
use crate::supervisor::Launch;
use crate::sys::host::is_own_address;
use crate::types::exit;
pub(super) use address::Address;
use files::Plan;
pub(super) use files::write_files;
use login::Login;
use promotion::Promoter;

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
    /// Address of its REST API.
    #[arg(long)]
    pub(super) patroni: Option<String>,
    #[arg(long = "force")]
    pub(super) replaces_files: bool,
    #[arg(long = "print-sql")]
    pub(super) prints_sql: bool,
}

/// Runs the command. All problems are printed with their remedy; then nothing is written.
pub(super) fn run(options: &Options, launch: &Launch) -> u8 {
    if options.prints_sql {
        let user = options.user.as_deref().unwrap_or(login::DEFAULT_USER);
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
    let written = prepare(options, launch);
    let plan = match written {
        Ok(written) => written,
        Err(text) => {
            eprintln!("{text}\nnothing was written");
            return exit::FATAL;
        }
    };
    if let Err(text) = plan.write() {
        eprintln!("{text}");
        return exit::FATAL;
    }
    let code = super::control::test(launch);
    if code == exit::OK {
        print_rehearsal(launch);
        plan.print_next_step();
    }
    code
}

/// Prints what happens if a server fails. Its problems do not prevent a start.
fn print_rehearsal(launch: &Launch) {
    let Ok(loaded) = config::load(&launch.config_path) else { return };
    if doctor::is_rehearsed(&loaded.config) {
        eprintln!("\nRehearsal of a failover (bctl doctor repeats it):\n");
        let found = doctor::rehearse(launch, &loaded.config, LiveReports::default());
        let text = found.problems.iter().map(Problem::describe).collect::<String>() + &found.describe_notes();
        text.lines().for_each(|line| eprintln!("{}", line.replace(char::is_control, " ")));
    }
}

fn prepare(options: &Options, launch: &Launch) -> Result<Plan, String> {
    let Some(primary) = &options.primary else {
        return Err("the primary is missing: pgbalancer init --primary HOST".to_owned());
    };
    files::check_paths(launch, options.replaces_files)?;
    let mut login = Login::new(options.user.clone())?;
    let mut found = servers::find(primary, &options.standbys, &mut login)?;
    found.iter().enumerate().for_each(|(id, server)| {
        let role = if id == 0 { "primary" } else { "standby" };
        eprintln!("node {id}: {role} {}", server.address);
    });
    let promotion = promotion::decide(options, &mut found, &login.user)?;
    print_warnings(&found, &login.user);
    Plan::new(launch, options.replaces_files, &found, &login, &promotion)
}

/// Warns of the risks that the written files leave.
fn print_warnings(servers: &[servers::Server], user: &str) {
    let exposed =
        servers.iter().filter(|server| !server.is_verified() && !is_own_address(&server.address.host));
    let exposed: Vec<String> = exposed.map(|server| server.address.to_string()).collect();
    if !exposed.is_empty() {
        eprintln!(
            "WARNING: no certificate proves the identity of {}\nHINT: Set ssl = on there, and name the CA file in \
             PGSSLROOTCERT.",
            exposed.join(", ")
        );
    }
    if servers.iter().any(|server| server.is_superuser) {
        eprintln!(
            "WARNING: the checks use the superuser \"{user}\", which can also log in as a client\nHINT: Name a role \
             only for pgbalancer with -U."
        );
    }
    eprintln!(
        "WARNING: pgbalancer will listen on all addresses without TLS\nHINT: Set ssl, ssl_cert and ssl_key, or \
         listen_addresses = 'localhost'."
    );
}
