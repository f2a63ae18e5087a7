//! `pgbalancer init`: finds the servers of a cluster, and writes a configuration that works at the first start.

mod address;
mod files;
mod login;
mod servers;

use crate::supervisor::Launch;
use crate::types::exit;
pub(super) use address::Address;
use files::Plan;
pub(super) use files::write_files;
use login::Login;

/// Options of the command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    /// `--primary`.
    pub(super) primary: Option<Address>,
    /// `--standby`, for standbys that are not found.
    pub(super) standbys: Vec<Address>,
    /// `-U`.
    pub(super) user: Option<String>,
    /// `--force`: replaces existing files.
    pub(super) replaces_files: bool,
}

/// Runs the command. All problems are printed with their remedy; then nothing is written.
pub(super) fn run(options: &Options, launch: &Launch) -> u8 {
    let written = prepare(options, launch);
    let (plan, login) = match written {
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
        plan.print_next_step(&login.user);
    }
    code
}

fn prepare(options: &Options, launch: &Launch) -> Result<(Plan, Login), String> {
    let Some(primary) = &options.primary else {
        return Err("the primary is missing: pgbalancer init --primary HOST".to_owned());
    };
    files::check_paths(launch, options.replaces_files)?;
    let mut login = Login::new(options.user.clone())?;
    let found = servers::find(primary, &options.standbys, &mut login)?;
    found.iter().enumerate().for_each(|(id, server)| {
        let role = if id == 0 { "primary" } else { "standby" };
        eprintln!("node {id}: {role} {}", server.address);
    });
    Ok((Plan::new(launch, options.replaces_files, &found, &login)?, login))
}
