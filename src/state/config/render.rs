//! Renders the sample file and the reference page from the parameter table. A test compares the files of the
//! repository with them, or writes the files if UPDATE_SAMPLE=1 is set in the environment.

use std::fmt::Write;

use super::param::{Change, Group, Nodes, Param};
use super::profile::Recommended;
use super::table::{self, PARAMETERS};
use super::unit;
use super::value::Kind;

const HEAD: &str = "\
# Configuration file of pgbalancer, generated from the parameter table.
#
# Each line has the form `name = value`. Values with blanks or special characters need single quotes.
# Commented-out lines show the defaults, or examples for parameters with one value per node: name0 is
# for the first node, name1 for the second, and so on.
# Units: B kB MB GB TB for memory; us ms s min h d for time.
# Changes take effect at a reload; parameters marked \"restart\" need a restart.
# The defaults shown are those of the recommended profile. A file without a profile has those of pgpool-II.
";

/// Parameters that most sites need; the reference starts with them.
const COMMON: [&str; 25] = [
    "profile",
    "listen_addresses",
    "port",
    "backend_hostname",
    "backend_port",
    "backend_weight",
    "backend_sslmode",
    "backend_discovery",
    "backend_discovery_addresses",
    "sr_check_user",
    "auth_query",
    "ssl",
    "ssl_cert",
    "ssl_key",
    "pool_mode",
    "default_pool_size",
    "query_timeout",
    "idle_transaction_timeout",
    "read_after_write",
    "delay_threshold_by_time",
    "failover_by_sql",
    "failover_wait_timeout",
    "log_min_duration_statement",
    "rest_api_listen_addresses",
    "rest_api_port",
];

const TABLE_HEAD: &str =
    "| name | default | recommended | values | change | description |\n|---|---|---|---|---|---|\n";

/// Renders `conf-samples/pgbalancer.conf.sample`: all parameters, commented out except for the profile.
pub(crate) fn sample() -> String {
    let mut out = HEAD.to_owned();
    let mut last = None;
    for param in PARAMETERS {
        if last.replace(param.group) != Some(param.group) {
            let title = param.group.title();
            let _ = write!(out, "\n#{:-<98}\n# {title}\n#{:-<98}\n", "", "");
        }
        let _ = write!(out, "\n# {}\n", param.description);
        let hints = value_hints(param);
        if !hints.is_empty() {
            let _ = writeln!(out, "# {}", hints.join("; "));
        }
        let _ = match param.group {
            Group::Profile => writeln!(out, "profile = recommended"),
            _ => writeln!(out, "#{} = {}", sample_name(param), sample_value(param)),
        };
    }
    out
}

fn sample_name(param: &Param) -> String {
    param.name_of(matches!(param.spec.nodes, Nodes::Each(_)).then_some(0))
}

fn sample_value(param: &Param) -> String {
    let fixed = || recommended(param).unwrap_or_else(|| default(param));
    param.spec.example.map_or_else(fixed, str::to_owned)
}

/// Returns the default of the recommended profile, if it is a fixed value of its own.
fn recommended(param: &Param) -> Option<String> {
    let Some(Recommended::Fixed(text)) = param.spec.recommended else { return None };
    param.spec.kind.parse(text).ok().map(|value| param.spec.kind.literal(&value))
}

fn default(param: &Param) -> String {
    param.spec.kind.literal(&param.spec.kind.default_value())
}

/// Returns the line about valid values for the sample file.
fn value_hints(param: &Param) -> Vec<String> {
    let mut parts = Vec::new();
    parts.extend(values(param));
    if let Some(Recommended::Derived(description, _)) = param.spec.recommended {
        parts.push(format!("if not set: {description}"));
    }
    if let Nodes::AllOrEach(_) = param.spec.nodes {
        parts.push(format!("{}0 … for one node", param.name));
    }
    match param.change {
        Change::Init => parts.push("restart".to_owned()),
        Change::Reload | Change::Session | Change::Superuser => {}
    }
    parts
}

/// Returns the range or the enum values.
fn values(param: &Param) -> Option<String> {
    match &param.spec.kind {
        Kind::Int { least, most, unit, .. } | Kind::Time { least, most, unit, .. } => {
            let counted =
                if unit.suffix().is_empty() { String::new() } else { format!("in {}, ", unit.suffix()) };
            let least = unit::show(*least, *unit);
            Some(match *most {
                i64::MAX | super::param::INT_MAX => format!("{counted}from {least}"),
                most => format!("{counted}{least} to {}", unit::show(most, *unit)),
            })
        }
        Kind::Float { least, most, .. } => Some(format!("{least} to {most}")),
        Kind::Words { words, .. } => Some(words.iter().map(|word| word.word).collect::<Vec<_>>().join(", ")),
        Kind::Bool(_) | Kind::Text { .. } | Kind::List { .. } => None,
    }
}

/// Renders `doc/ref/configuration.md`: all parameters, in tables.
pub(crate) fn reference() -> String {
    let mut out = "\
# Parameters

Generated from the parameter table (`src/state/config/table.rs`). `N` is the number of a node; a name with `[N]` can
be written without a number, for all nodes. *Change* tells when a new value takes effect: after a `restart` or
a `reload`. Parameters marked `session` change at a reload, and a client can override them for its session with
`PGPOOL SET`. Old names are accepted with a warning.

*Default* applies to a file without `profile`, as in pgpool-II. *Recommended* is the default with
`profile = recommended`, where that differs. A line in the file overrides both.
Without the profile, `read_after_write` and `monotonic_reads` get their recommended values if reads are balanced by load or latency
(`load_balance_algorithm`, `ai_load_balancing`), and `tcp_keepalives_*` get theirs with `sr_check_period = 0`.

An unknown name is an error with `profile = recommended`, as in PostgreSQL. Without that profile, the line is ignored with
a warning, as in pgpool-II.

## How to write values

| value | written as |
|---|---|
| one word or number | `on`, `5min`, `db1` |
| with blanks or punctuation | `'5 min'`, `'ABORT; DISCARD ALL'`; backslashes stay in the value, also before a quote |
| with a quote | `'SET search_path = ''sales'''`; this needs `profile = recommended`, because pgpool-II refuses it |
| any text, with any profile | `E'it''s'`, with `\\\\` for a backslash, and `\\n` and `\\r` for line breaks |

With `profile = recommended`, a mistyped value is an error: `log_statement = none`, `child_life_time = 5 min`, typographic quotes,
or a missing value. pgpool-II accepts these lines, and takes every invalid boolean value as `on`. Without the profile, they have that
meaning and get a warning, except for parameters that only pgbalancer has. `memory_cache_enabled = off;` and `memory_cache_enabled: off` are errors in every file.

## Parameters that most sites need

"
    .to_owned();
    out.push_str(TABLE_HEAD);
    for param in COMMON.into_iter().filter_map(table::find) {
        let _ = writeln!(out, "{}", reference_row(param));
    }
    let mut last: Option<Group> = None;
    for param in PARAMETERS {
        if last.replace(param.group) != Some(param.group) {
            let title = param.group.title();
            let _ = write!(out, "\n## {title}\n\n{TABLE_HEAD}");
        }
        let _ = writeln!(out, "{}", reference_row(param));
    }
    out.push_str("\n## Names of older versions\n\n| name | replacement |\n|---|---|\n");
    for (name, becomes) in super::names::old_names() {
        let _ = writeln!(out, "| `{name}` | {becomes} |");
    }
    out
}

fn reference_row(param: &Param) -> String {
    let name = match param.spec.nodes {
        Nodes::One => param.name.to_owned(),
        Nodes::Each(_) => format!("{}N", param.name),
        Nodes::AllOrEach(_) => format!("{}[N]", param.name),
    };
    let values = values(param).unwrap_or_else(|| kind_name(&param.spec.kind).to_owned());
    let change = match param.change {
        Change::Init => "restart",
        Change::Reload => "reload",
        Change::Session => "session",
        Change::Superuser => "session (superuser)",
    };
    let mut about = param.description.to_owned();
    if !param.spec.old_names.is_empty() {
        let _ = write!(about, " Old names: `{}`.", param.spec.old_names.join("`, `"));
    }
    if param.spec.hidden {
        about.push_str(" Never shown.");
    }
    let recommended = match param.spec.recommended {
        Some(Recommended::Derived(description, _)) => description.to_owned(),
        _ => recommended(param).map(|value| format!("`{value}`")).unwrap_or_default(),
    };
    format!(
        "| `{name}` | {} | {recommended} | {values} | {change} | {} |",
        if param.group == Group::Databases { "not set".to_owned() } else { format!("`{}`", default(param)) },
        about.replace('|', "\\|")
    )
}

fn kind_name(kind: &Kind) -> &'static str {
    match kind {
        Kind::Bool(_) => "on, off",
        Kind::Int { .. } | Kind::Time { .. } | Kind::Float { .. } => "number",
        Kind::Text { .. } => "text",
        Kind::List { separator: ';', .. } => "list with `;`",
        Kind::List { .. } => "list with `,`",
        Kind::Words { .. } => "word",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Loaded, parse_text};
    use std::io;
    use std::path::Path;

    /// Compares a file of the repository with the rendered text, or writes it.
    fn compare(name: &str, rendered: &str) {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
        if std::env::var_os("UPDATE_SAMPLE").is_some() {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, rendered).unwrap();
        }
        let found = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(found == rendered, "{name} differs from the table: run the tests with UPDATE_SAMPLE=1");
    }

    #[test]
    fn repository_files_match_the_parameter_table() {
        compare("conf-samples/pgbalancer.conf.sample", &sample());
        compare("doc/ref/configuration.md", &reference());
        assert!(COMMON.iter().all(|name| table::find(name).is_some()));
    }

    fn read(text: &str) -> Loaded {
        parse_text(text, Path::new("sample"), &|_| Err(io::ErrorKind::NotFound.into())).unwrap()
    }

    #[test]
    fn sample_file_shows_the_recommended_profile() {
        let mut text = sample();
        let expected = read("profile = recommended").config;
        assert_eq!(read(&text).config, expected);
        for param in
            PARAMETERS.iter().filter(|it| !matches!(it.spec.recommended, Some(Recommended::Derived(..))))
        {
            assert!(text.contains(&format!("{} = ", sample_name(param))));
            text = text.replace(&format!("\n#{} = ", param.name), &format!("\n{} = ", param.name));
        }
        let loaded = read(&text);
        let expected =
            crate::config::Config { names_clear_text_auth: true, follows_instances: false, ..expected };
        assert_eq!((loaded.config, loaded.notes), (expected, vec![]));
    }

    #[test]
    fn sample_file_examples_are_valid() {
        let text = sample().replace("\n#", "\n").replace("\n ", "\n# ").replace("\n-", "\n#-");
        let loaded = read(&text);
        assert_eq!(loaded.notes, vec![]);
        assert_eq!(loaded.config.backends().len(), 1);
        assert_eq!(loaded.config.hostname.get(0), "balancer1");
    }
}
