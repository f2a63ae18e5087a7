//! `--migrate FILE --profile=recommended`: previews what the profile changes for a file, and with `--write` edits it.
//!
//! The files are edited in their places, because included files change, too, and pool_hba.conf and others are found beside them.

use std::fmt::{Display, Write as _};
use std::io::{self, Write};
use std::path::Path;

use super::{edited_files, profile_effects};
use crate::init::DEFAULT_USER;
use auth::pgclient::auth_query::{RECOMMENDED_QUERY, setup_sql};
use base::escape::escape_control;
use base::sys::shell::quote_if_needed;
use base::types::exit;
use daemon::supervisor::{self, Launch};
use sql::quote_ident;
use state::config::{Config, ProfileSwitch};

/// What to do with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Preview,
    Write,
}

/// Switches the configuration file of `launch` to the recommended profile.
pub(super) fn run(launch: &Launch, mode: Mode) -> u8 {
    match switch(launch, mode) {
        Ok(()) => exit::OK,
        Err(text) => {
            eprintln!("{text}");
            exit::FATAL
        }
    }
}

fn switch(launch: &Launch, mode: Mode) -> Result<(), String> {
    let path = &launch.config_path;
    let refusal = |cause: String| {
        format!("{cause}\nnothing was written: {} cannot be used with profile = recommended", path.display())
    };
    let switch = ProfileSwitch::prepare(path).map_err(|rejected| {
        refusal(rejected.errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))
    })?;
    io::stdout()
        .write_all(report(&switch, path).as_bytes())
        .map_err(|error| format!("nothing was written: could not print the changes: {error}"))?;
    // With the profile, pool_hba.conf and pcp.conf are not searched for in other directories.
    for warning in supervisor::check(launch, &switch.after).map_err(|error| refusal(error.to_string()))? {
        eprintln!("warning: {warning}");
    }
    if switch.files.is_empty() {
        eprintln!("{} has the profile, and no line works against it", path.display());
    } else if mode == Mode::Preview {
        eprintln!("nothing was written: add --write to make these changes");
    } else {
        edited_files::write(&switch, path)?;
        let path = quote_if_needed(path.display());
        eprintln!("check the logins with: pgbalancer -f {path} -t --connect");
        eprintln!("then restart pgbalancer; a reload does not change the profile");
    }
    Ok(())
}

fn report(switch: &ProfileSwitch, path: &Path) -> String {
    let mut out = profile_effects::describe(switch);
    if !out.is_empty() {
        out.push('\n');
    }
    list(&mut out, "Lines to remove", &switch.removed);
    list(&mut out, &format!("Lines to add to {}", path.display()), &switch.added);
    list(&mut out, "Lines that stay, and override the profile", &switch.overrides);
    out + &role_setup(&switch.after, path)
}

fn list(out: &mut String, title: &str, lines: &[impl Display]) {
    if lines.is_empty() {
        return;
    }
    let _ = writeln!(out, "{}:", escape_control(title));
    for line in lines {
        let _ = writeln!(out, "  {}", escape_control(&line.to_string()));
    }
    out.push('\n');
}

/// Returns the steps that prepare the role for the checks. It may read password hashes only if the file asks for our `auth_query`.
fn role_setup(config: &Config, path: &Path) -> String {
    let mut out = String::new();
    if config.is_only_gateway() {
        return out;
    }
    let mut user = config.sr_check_user.as_str();
    if user.is_empty() {
        user = DEFAULT_USER;
        let steps = [
            format!("on the primary: CREATE ROLE {user} LOGIN PASSWORD '...';"),
            format!("in {}: sr_check_user = '{user}'", path.display()),
            format!("store its password: pg_enc -m -p -f {} -u {user}", quote_if_needed(path.display())),
        ];
        list(&mut out, "The checks need a role", &steps);
    }
    let title =
        format!("SQL to run as a superuser on the primary, in the database {}:", config.auth_user_database());
    let _ = writeln!(out, "{}\nGRANT pg_monitor TO {};", escape_control(&title), quote_ident(user));
    if config.auth_query == RECOMMENDED_QUERY {
        out += &setup_sql(&config.auth_user);
    }
    out
}
