//! Checks configuration files on this host, and compares them with a server's parameters.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

use serde_json::json;

use super::api::Api;
use super::failure::Failure;
use super::format::{ValueIn, plain};
use super::output::{Output, print};
use super::report::parameters_of;
use super::settings::{Format, Settings};
use super::{lists, table};
use base::escape::escape_control;
use state::config::{self, Config};

/// Placeholder for secrets.
const SECRET: &str = "*****";

/// Returns the file of the selected cluster if `path` is a main file, and otherwise `path`.
pub(super) fn of_cluster(settings: &Settings, path: &Path) -> Result<PathBuf, Failure> {
    if let Some(name) = &settings.cluster
        && name != config::MAIN_CLUSTER
        && let Ok(main) = config::load(path)
        && main.config.has_gateway()
    {
        if !main.config.further_clusters().contains(name.as_str()) {
            return Err(Failure::Usage(format!("{} has no cluster \"{name}\"", path.display())));
        }
        return Ok(main.config.cluster_file(name));
    }
    Ok(path.to_owned())
}

/// Checks a file and prints all notes and errors. False if the file cannot be used.
pub(super) fn check(out: Output, path: &Path) -> Result<bool, Failure> {
    let (notes, errors): (Vec<String>, Vec<String>) = match load(path)? {
        Ok(loaded) => (loaded.notes.iter().map(ToString::to_string).collect(), Vec::new()),
        Err(rejected) => (
            rejected.notes.iter().map(ToString::to_string).collect(),
            rejected.errors.iter().map(ToString::to_string).collect(),
        ),
    };
    let valid = errors.is_empty();
    let file = path.display().to_string();
    if out.format == Format::Json {
        let result = json!({ "file": file, "valid": valid, "notes": notes, "errors": errors });
        out.print_json(&result.to_string());
    } else {
        for line in notes.iter().chain(&errors) {
            print(&format!("{}\n", escape_control(line)));
        }
        if !out.quiet {
            let verdict = if valid { "is valid" } else { "contains errors" };
            print(&format!("configuration file {file} {verdict}\n"));
        }
    }
    Ok(valid)
}

fn load(path: &Path) -> Result<Result<config::Loaded, config::InvalidConfig>, Failure> {
    let unreadable = |error| Failure::Local(format!("cannot read {}: {error}", path.display()));
    // The loader treats a missing file as an empty one.
    File::open(path).map_err(unreadable)?;
    Ok(config::load_with_main_file(path))
}

/// Compares a file with the server's parameters. False if there are differences.
pub(super) fn diff(api: &mut Api<'_>, out: Output, path: &Path) -> Result<bool, Failure> {
    let loaded = load(path)?.map_err(|rejected| {
        let lines: Vec<String> = rejected.lines().collect();
        Failure::Local(format!("{} cannot be used: {}", path.display(), lines.join("; ")))
    })?;
    if let (None, Some(name)) = (&api.settings.cluster, &loaded.config.cluster)
        && loaded.config.is_further_cluster()
    {
        api.select_cluster(name);
    }
    let answer = api.get(lists::PARAMETERS.path)?;
    let [name, value] = [plain("", "name"), plain("", "value")];
    let parameters = parameters_of(&answer);
    let server =
        parameters.iter().filter_map(|one| Some((name.value_in(one)?, value.value_in(one)?))).collect();
    let found = differences(&parameter_values(&loaded.config), &server);
    let rows =
        found.iter().map(|one| vec![one.name.clone(), one.file_value.clone(), one.server_value.clone()]);
    match out.format {
        Format::Json => {
            let listed: Vec<_> = found
                .iter()
                .map(|one| json!({ "name": one.name, "file": one.file_value, "server": one.server_value }))
                .collect();
            let file = path.display().to_string();
            let result = json!({ "file": file, "same": found.is_empty(), "differences": listed });
            out.print_json(&result.to_string());
        }
        Format::Table => print(&table::of_rows(&["Name", "File", "Server"], rows.collect())),
        Format::Default => {
            for row in rows {
                if let [name, here, there] = row.as_slice() {
                    print(&format!("{name}\n  file:   {here}\n  server: {there}\n"));
                }
            }
        }
    }
    if found.is_empty() && !out.quiet && out.format == Format::Default {
        print("no differences\n");
    }
    Ok(found.is_empty())
}

/// Returns all parameters of a file in the format of the server.
fn parameter_values(config: &Config) -> BTreeMap<String, String> {
    config::describe_all(config).into_iter().map(|it| (it.name, escape_control(&it.value))).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct Difference {
    name: String,
    file_value: String,
    server_value: String,
}

/// Returns the differing parameters. Secrets are skipped, because the server does not send them.
fn differences(file: &BTreeMap<String, String>, server: &BTreeMap<String, String>) -> Vec<Difference> {
    let none = || "(none)".to_owned();
    let names: std::collections::BTreeSet<&String> = file.keys().chain(server.keys()).collect();
    let differs = |name: &&String| {
        let here = file.get(*name);
        let there = server.get(*name);
        here != there && here.is_none_or(|value| value != SECRET) && there.is_none_or(|value| value != SECRET)
    };
    names
        .into_iter()
        .filter(differs)
        .map(|name| Difference {
            name: name.clone(),
            file_value: file.get(name).cloned().unwrap_or_else(none),
            server_value: server.get(name).cloned().unwrap_or_else(none),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn differences_skip_secrets() {
        let file = map(&[("a", "1"), ("b", "2"), ("secret", "*****"), ("only_file", "x")]);
        let server = map(&[("a", "1"), ("b", "3"), ("secret", "*****"), ("only_server", "y")]);
        let found = differences(&file, &server);
        let short: Vec<_> = found
            .iter()
            .map(|one| (one.name.as_str(), one.file_value.as_str(), one.server_value.as_str()))
            .collect();
        assert_eq!(short, [("b", "2", "3"), ("only_file", "x", "(none)"), ("only_server", "(none)", "y")]);
    }

    #[test]
    fn file_parameters_match_the_server_format() {
        let config = config::parse_text("child_life_time = 300\n", Path::new("p.conf"), &|_| {
            Err(std::io::ErrorKind::NotFound.into())
        });
        assert_eq!(parameter_values(&config.unwrap().config)["child_life_time"], "5min");
    }
}
