//! Parameters as shown to clients by `PGPOOL SHOW` and `SHOW pool_status`. Secrets are shown as `*****`.

use base::report::report;
use std::borrow::Cow;

use super::Config;
use super::param::{Change, Group, Nodes, Param};
use super::table::{self, PARAMETERS, of_group};
use super::value::Value;

/// Replaces a value that the user may not see.
pub const MASK: &str = "*****";

/// Result of `PGPOOL SHOW`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Show {
    /// A single value, in a column with the name of the parameter.
    One {
        name: String,
        value: String,
    },
    Rows(Vec<ShowRow>),
}

/// One parameter in the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShowRow {
    /// Name of the parameter, with the node number if any.
    pub item: String,
    pub value: String,
    /// Description in one line.
    pub description: &'static str,
}

impl Config {
    /// Returns the configuration to show to a user. Commands, addresses and other texts may contain secrets, so only
    /// privileged users see those that are neither public nor the default.
    pub fn as_seen_by(&self, is_privileged: bool) -> Cow<'_, Config> {
        let mut seen = Cow::Borrowed(self);
        for param in PARAMETERS.iter().filter(|param| !is_privileged && !param.spec.public) {
            let field = (param.field)(self);
            for id in field.ids().into_iter().map(Some).chain([None]) {
                let mask = match field.get(id) {
                    value if value == param.spec.kind.default_value() => continue,
                    Value::Text(_) => Value::Text(MASK.to_owned()),
                    Value::List(_) => Value::List(vec![MASK.to_owned()]),
                    _ => continue,
                };
                (param.field_mut)(seen.to_mut()).set(id, Some(mask));
            }
        }
        seen
    }
}

/// Answers `PGPOOL SHOW name` for a parameter, a group, or `all`; `None` if the name is unknown.
pub fn show(config: &Config, name: &str) -> Option<Show> {
    if name.eq_ignore_ascii_case("all") {
        return Some(Show::Rows(all(config)));
    }
    let group = PARAMETERS.iter().map(|param| param.group);
    let mut named =
        group.filter(|group| group.shown_as().is_some_and(|shown| shown.eq_ignore_ascii_case(name)));
    if let Some(group) = named.next() {
        return Some(Show::Rows(group_rows(config, group)));
    }
    let (param, id) = find(name)?;
    Some(match (param.spec.nodes, id) {
        (Nodes::Each(_) | Nodes::AllOrEach(_), None) => Show::Rows(param_rows(config, param)),
        (_, id) => Show::One { name: param.name_of(id), value: shown(config, param, id) },
    })
}

/// Finds a parameter by its name, an old name, or its name with a node number.
pub(super) fn find(name: &str) -> Option<(&'static Param, Option<usize>)> {
    let old = |param: &&Param| param.spec.old_names.iter().any(|old| old.eq_ignore_ascii_case(name));
    if let Some(param) = table::find(name).or_else(|| PARAMETERS.iter().find(old)) {
        return Some((param, None));
    }
    let base = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let id: usize = name.strip_prefix(base)?.parse().ok()?;
    let param = table::find(base)?;
    match param.spec.nodes {
        Nodes::Each(most) | Nodes::AllOrEach(most) if id < most => Some((param, Some(id))),
        _ => None,
    }
}

/// Returns all parameters; as in pgpool-II those with values per node come first.
fn all(config: &Config) -> Vec<ShowRow> {
    let groups = [Group::Backends, Group::WatchdogNodes, Group::Heartbeat, Group::HealthCheck];
    let mut rows: Vec<ShowRow> = groups.into_iter().flat_map(|group| group_rows(config, group)).collect();
    for param in PARAMETERS {
        match param.spec.nodes {
            Nodes::One => rows.push(row(config, param, None)),
            _ if groups.contains(&param.group) => {}
            _ => rows.extend(param_rows(config, param)),
        }
    }
    rows
}

/// Returns the common values, then those of each node.
fn group_rows(config: &Config, group: Group) -> Vec<ShowRow> {
    let common = of_group(group).filter(|param| matches!(param.spec.nodes, Nodes::AllOrEach(_)));
    // Scripts for pgpool-II expect the first backend in the first row.
    let mut rows: Vec<ShowRow> = if group == Group::Backends {
        Vec::new()
    } else {
        common.map(|param| row(config, param, None)).collect()
    };
    for id in ids_of_group(config, group) {
        let each = of_group(group).filter(|param| param.spec.nodes != Nodes::One);
        rows.extend(each.map(|param| row(config, param, Some(id))));
    }
    rows
}

fn param_rows(config: &Config, param: &Param) -> Vec<ShowRow> {
    let common = matches!(param.spec.nodes, Nodes::AllOrEach(_)).then(|| row(config, param, None));
    let each = ids_of_group(config, param.group).into_iter().map(|id| row(config, param, Some(id)));
    common.into_iter().chain(each).collect()
}

/// Returns the nodes to show: for backend parameters those in use, otherwise those with a value.
fn ids_of_group(config: &Config, group: Group) -> Vec<usize> {
    if matches!(group, Group::Backends | Group::HealthCheck) {
        return config.backends().iter().map(|backend| backend.id).collect();
    }
    let mut ids: Vec<usize> = of_group(group).flat_map(|param| (param.field)(config).ids()).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn row(config: &Config, param: &Param, id: Option<usize>) -> ShowRow {
    ShowRow { item: param.name_of(id), value: shown(config, param, id), description: param.description }
}

pub(super) fn shown(config: &Config, param: &Param, id: Option<usize>) -> String {
    let value = (param.field)(config).get(id);
    match param.spec.nodes {
        _ if param.spec.hidden => MASK.to_owned(),
        // The common parameter applies.
        _ if param.group == Group::Databases && !id.is_some_and(|id| (param.field)(config).has_own(id)) => {
            String::new()
        }
        Nodes::One => param.spec.kind.show(&value),
        // As in pgpool-II, values per node have no unit.
        Nodes::Each(_) | Nodes::AllOrEach(_) => param.spec.kind.format_plain(&value),
    }
}

report! {
    /// Configuration parameter.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct ParamDescription {
        /// Parameter name.
        name: String => bctl(1, "Name"),
        /// Current value; secrets are shown as `*****`.
        value: String => bctl(2, "Value"),
        /// Short description.
        description: &'static str => bctl(4, "Description"),
        /// Default value.
        default: String => bctl(3, "Default"),
    }
}

/// Returns all parameters in the order of the sample file; values per node only for nodes in use.
pub fn describe_all(config: &Config) -> Vec<ParamDescription> {
    let mut all = Vec::new();
    for param in PARAMETERS {
        if !matches!(param.spec.nodes, Nodes::Each(_)) {
            all.push(describe(config, param, None));
        }
        if param.spec.nodes != Nodes::One {
            let ids = ids_of_group(config, param.group).into_iter();
            all.extend(ids.map(|id| describe(config, param, Some(id))));
        }
    }
    all
}

/// Finds a parameter by its name or an old one; `None` if it is unknown or needs a node number.
pub fn describe_one(config: &Config, name: &str) -> Option<ParamDescription> {
    let (param, id) = find(name)?;
    let has_value = id.is_some() || !matches!(param.spec.nodes, Nodes::Each(_));
    has_value.then(|| describe(config, param, id))
}

fn describe(config: &Config, param: &Param, id: Option<usize>) -> ParamDescription {
    let default = param.default_in(config);
    let kind = &param.spec.kind;
    ParamDescription {
        name: param.name_of(id),
        value: shown(config, param, id),
        description: param.description,
        default: if param.spec.nodes == Nodes::One {
            kind.show(&default)
        } else {
            kind.format_plain(&default)
        },
    }
}

/// A value and its default without unit; 1 and 0 for on and off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlainSetting {
    pub value: String,
    pub default: String,
    /// A reload applies changes.
    pub is_reloadable: bool,
}

/// Returns the value of a parameter without values per node.
pub fn setting_value(config: &Config, name: &str) -> Option<PlainSetting> {
    let param = table::find(name).filter(|param| !param.spec.hidden)?;
    let format = |value: Value| match value {
        Value::Bool(on) => u8::from(on).to_string(),
        value => param.spec.kind.format_plain(&value),
    };
    Some(PlainSetting {
        value: format((param.field)(config).get(None)),
        default: format(param.default_in(config)),
        is_reloadable: param.change != Change::Init,
    })
}

/// Answers `SHOW pool_status`. As in pgpool-II: numbers without unit, 1 and 0 for on and off, weights as
/// fractions of the sum, backends last.
pub fn status(config: &Config) -> Vec<ShowRow> {
    let one = PARAMETERS.iter().filter(|param| !matches!(param.spec.nodes, Nodes::Each(_)));
    let mut rows: Vec<ShowRow> = one.map(|param| status_row(config, param, None)).collect();
    for group in [Group::HealthCheck, Group::WatchdogNodes, Group::Heartbeat, Group::Backends] {
        for id in ids_of_group(config, group) {
            // Common values were listed above; here only those that a node overrides.
            let own = of_group(group).filter(|param| match param.spec.nodes {
                Nodes::One => false,
                Nodes::Each(_) => true,
                Nodes::AllOrEach(_) => (param.field)(config).ids().contains(&id),
            });
            rows.extend(own.map(|param| status_row(config, param, Some(id))));
        }
    }
    rows
}

fn status_row(config: &Config, param: &Param, id: Option<usize>) -> ShowRow {
    let value = match (param.field)(config).get(id) {
        _ if param.spec.hidden => MASK.to_owned(),
        Value::Bool(on) => u8::from(on).to_string(),
        Value::Float(weight) if param.name == "backend_weight" => share(config, weight),
        value => param.spec.kind.format_plain(&value),
    };
    ShowRow { item: param.name_of(id), value, description: param.description }
}

fn share(config: &Config, weight: f64) -> String {
    let sum: f64 = config.backends().iter().map(|backend| backend.weight).sum();
    format!("{:.6}", if sum > 0.0 { weight / sum } else { 0.0 })
}

/// Returns names and values of the parameters that differ from their defaults, for `Debug`.
pub(super) fn changed_from_default(config: &Config) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for param in PARAMETERS {
        let field = (param.field)(config);
        if field.get(None) != param.spec.kind.default_value() {
            found.push((param.name_of(None), shown(config, param, None)));
        }
        found.extend(
            field.ids().into_iter().map(|id| (param.name_of(Some(id)), shown(config, param, Some(id)))),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse_text;
    use std::path::Path;

    fn config() -> Config {
        let text = "backend_hostname0 = 'a'\nbackend_port0 = 5432\nbackend_weight0 = 1.5\n\
            backend_flag0 = ALWAYS_PRIMARY\nbackend_hostname2 = 'c'\nbackend_port2 = 5432\nbackend_weight2 = 0.5\n\
            health_check_period2 = 7\nconnect_timeout = 1500\nwd_port1 = 9000\nhealth_check_password = 'x'\n";
        parse_text(text, Path::new("p.conf"), &|_| Err(std::io::ErrorKind::NotFound.into())).unwrap().config
    }

    fn pairs(rows: Vec<ShowRow>) -> Vec<String> {
        rows.into_iter().map(|row| format!("{}={}", row.item, row.value)).collect()
    }

    fn rows(name: &str) -> Vec<String> {
        match show(&config(), name) {
            Some(Show::Rows(rows)) => pairs(rows),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn one_parameter() {
        for (asked, name, value) in [
            ("port", "port", "9999"),
            ("CHILD_LIFE_TIME", "child_life_time", "5min"),
            ("memqcache_total_size", "memqcache_total_size", "64MB"),
            ("client_idle_limit", "client_idle_limit", "0"),
            ("load_balance_mode", "load_balance_mode", "on"),
            ("reset_query_list", "reset_query_list", "ABORT;DISCARD ALL"),
            ("check_temp_table", "check_temp_table", "catalog"),
            ("log_file_mode", "log_file_mode", "0600"),
            ("pool_passwd", "pool_passwd", "*****"),
            ("logdir", "work_dir", "/tmp"),
            ("backend_hostname0", "backend_hostname0", "a"),
            ("backend_hostname7", "backend_hostname7", ""),
            ("connect_timeout9", "connect_timeout9", "1500"),
            ("health_check_period2", "health_check_period2", "7"),
        ] {
            let expected = Show::One { name: name.to_owned(), value: value.to_owned() };
            assert_eq!(show(&config(), asked), Some(expected));
        }
        for unknown in ["", "5", "port1", "other_pgpool", "backend_hostname200", "work_mem"] {
            assert_eq!(show(&config(), unknown), None, "{unknown}");
        }
    }

    #[test]
    fn groups_and_lists_of_nodes() {
        let backend = rows("BACKEND");
        assert_eq!(backend.len(), 22);
        assert_eq!(backend[5], "backend_flag0=ALLOW_TO_FAILOVER|ALWAYS_PRIMARY");
        assert_eq!(backend[10..12], ["backend_sslmode0=auto", "backend_hostname2=c"]);
        assert_eq!(rows("backend_hostname"), ["backend_hostname0=a", "backend_hostname2=c"]);
        assert_eq!(
            rows("connect_timeout"),
            ["connect_timeout=1500", "connect_timeout0=1500", "connect_timeout2=1500"]
        );
        let health = rows("health_check");
        assert_eq!(health.len(), 24);
        assert_eq!(
            (health[0].as_str(), health[3].as_str()),
            ("health_check_period=0", "health_check_password=*****")
        );
        assert_eq!(rows("watchdog"), ["hostname1=localhost", "pgpool_port1=0", "wd_port1=9000"]);
        assert!(rows("heartbeat").is_empty());
        let all = rows("all");
        let one = PARAMETERS.iter().filter(|param| param.spec.nodes == Nodes::One).count();
        // backend_max_connections, backend_password_command and wd_channel_port have only a common value here.
        assert_eq!(all.len(), 22 + 24 + 3 + 3 + one);
    }

    #[test]
    fn parameters_with_their_defaults() {
        let all = describe_all(&config());
        let one = |name: &str| all.iter().find(|param| param.name == name).cloned();
        let port = one("port").unwrap();
        assert_eq!((port.value.as_str(), port.default.as_str()), ("9999", "9999"));
        assert_eq!(one("backend_weight2").map(|param| (param.value, param.default)).unwrap().0, "0.5");
        assert_eq!(one("connect_timeout").map(|param| param.default), Some("10000".to_owned()));
        assert_eq!(one("sr_check_password").map(|param| param.value), Some("*****".to_owned()));
        assert_eq!(describe_one(&config(), "logdir").map(|param| param.name), Some("work_dir".to_owned()));
        assert_eq!(
            describe_one(&config(), "backend_port2").map(|param| param.value),
            Some("5432".to_owned())
        );
        assert_eq!(describe_one(&config(), "backend_port"), None);
        assert_eq!(describe_one(&config(), "nosuch"), None);
    }

    #[test]
    fn pool_status() {
        let rows = pairs(status(&config()));
        for expected in [
            "port=9999",
            "child_life_time=300",
            "load_balance_mode=1",
            "sr_check_password=*****",
            "wd_port1=9000",
        ] {
            assert!(rows.iter().any(|row| row == expected), "{expected}");
        }
        assert_eq!(rows[rows.len() - 8], "backend_weight2=0.250000");
        assert_eq!(rows.iter().filter(|row| row.starts_with("health_check_period")).count(), 2);
    }
}
