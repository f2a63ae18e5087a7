//! Maps names in a file to parameters. Handles node numbers and names of older versions, and suggests a
//! parameter for an unknown name.

use super::param::{Nodes, Param};
use super::table::{self, PARAMETERS};

/// What became of an old name that was not simply renamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replacement {
    /// Value of this watchdog member; now set under its number.
    OwnMember(&'static str),
    /// Value of the n-th of the other members; now set under the number of that member.
    OtherMember(&'static str),
    /// Now a part of `backend_clustering_mode`.
    Mode(ModePart),
    /// Has no effect any more, for this reason.
    Obsolete(&'static str),
}

/// Old parameters that together form `backend_clustering_mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ModePart {
    /// `replication_mode`
    Replication,
    /// `master_slave_mode`
    MasterSlave,
    /// `master_slave_sub_mode`
    SubMode,
}

const PARALLEL: &str = "the parallel mode does not exist";

/// Names of older versions of pgpool-II, and of the original pgbalancer. Those that were simply renamed are in the
/// parameter table.
const OLD: &[(&str, Replacement)] = &[
    ("wd_hostname", Replacement::OwnMember("hostname")),
    ("wd_port", Replacement::OwnMember("wd_port")),
    ("wd_heartbeat_port", Replacement::OwnMember("heartbeat_port")),
    ("other_pgpool_hostname", Replacement::OtherMember("hostname")),
    ("other_pgpool_port", Replacement::OtherMember("pgpool_port")),
    ("other_wd_port", Replacement::OtherMember("wd_port")),
    ("heartbeat_destination", Replacement::OtherMember("heartbeat_hostname")),
    ("heartbeat_destination_port", Replacement::OtherMember("heartbeat_port")),
    ("replication_mode", Replacement::Mode(ModePart::Replication)),
    ("master_slave_mode", Replacement::Mode(ModePart::MasterSlave)),
    ("master_slave_sub_mode", Replacement::Mode(ModePart::SubMode)),
    ("allow_inet_domain_socket", Replacement::Obsolete("replaced by listen_addresses")),
    ("backend_socket_dir", Replacement::Obsolete("backend_hostnameN can be the directory of the socket")),
    ("consensus_mode", Replacement::Obsolete("replaced by wd_leader_election")),
    ("debug_level", Replacement::Obsolete("replaced by log_min_messages")),
    ("enable_query_cache", Replacement::Obsolete("replaced by memory_cache_enabled")),
    ("num_reserved_children", Replacement::Obsolete("replaced by reserved_connections")),
    ("parallel_mode", Replacement::Obsolete(PARALLEL)),
    ("pcp_timeout", Replacement::Obsolete("PCP connections have no such limit")),
    ("pgpool2_hostname", Replacement::Obsolete(PARALLEL)),
    ("print_timestamp", Replacement::Obsolete("replaced by log_line_prefix")),
    ("print_user", Replacement::Obsolete("replaced by log_line_prefix")),
    ("replication_strict", Replacement::Obsolete("backends are always written in order")),
    ("replication_timeout", Replacement::Obsolete("the servers detect deadlocks themselves")),
    ("system_db_dbname", Replacement::Obsolete(PARALLEL)),
    ("system_db_hostname", Replacement::Obsolete(PARALLEL)),
    ("system_db_password", Replacement::Obsolete(PARALLEL)),
    ("system_db_port", Replacement::Obsolete(PARALLEL)),
    ("system_db_schema", Replacement::Obsolete(PARALLEL)),
    ("system_db_user", Replacement::Obsolete(PARALLEL)),
];

/// Returns the old names that were not simply renamed, with what became of them.
#[cfg(test)]
pub(super) fn old_names() -> impl Iterator<Item = (&'static str, String)> {
    OLD.iter().map(|(name, replacement)| match replacement {
        Replacement::OwnMember(new) => (*name, format!("`{new}N` of this member")),
        Replacement::OtherMember(new) => {
            (*name, format!("`{new}N` of that member; old numbers do not count this member"))
        }
        Replacement::Mode(_) => (*name, "`backend_clustering_mode`".to_owned()),
        Replacement::Obsolete(reason) => (*name, format!("no effect: {reason}")),
    })
}

/// Meaning of a name in a file.
pub(super) enum Meaning {
    /// A parameter, the node number if any, and a warning about the name.
    Param(&'static Param, Option<usize>, Option<String>),
    /// Part of `backend_clustering_mode`.
    Mode(ModePart),
    /// Has no effect any more, for this reason.
    Obsolete(&'static str),
    /// Name that no version has had.
    Unknown(UnknownName),
    /// Invalid name, with the error.
    Wrong(String),
}

fn find_replacement(base: &str) -> Option<Replacement> {
    OLD.iter().find(|(old, _)| old.eq_ignore_ascii_case(base)).map(|(_, replacement)| *replacement)
}

/// True for an old name of a watchdog member. With such names this member is 0 unless pgpool_node_id says
/// otherwise.
pub(super) fn is_old_member(name: &str) -> bool {
    let (base, id) = split_number(name);
    match find_replacement(base) {
        Some(Replacement::OwnMember(_)) => id.is_none(),
        Some(Replacement::OtherMember(_)) => true,
        Some(Replacement::Mode(_) | Replacement::Obsolete(_)) | None => false,
    }
}

/// True for `hostnameN`, the current name for the host of a member.
pub(super) fn is_numbered_member(name: &str) -> bool {
    let (base, id) = split_number(name);
    id.is_some() && base.eq_ignore_ascii_case("hostname")
}

/// Rules for interpreting the names of one configuration.
#[derive(Debug)]
pub(super) struct Naming {
    /// Number of this watchdog member.
    own: usize,
    /// True if `heartbeat_deviceN` has the number of an old `heartbeat_destinationN`. These do not count this
    /// member.
    old_heartbeat: bool,
}

impl Naming {
    /// Creates the rules from all names in the configuration.
    pub(super) fn new<'a>(mut names: impl Iterator<Item = &'a str>, own: usize) -> Naming {
        Naming { own, old_heartbeat: names.any(|name| starts_with(name, "heartbeat_destination")) }
    }

    /// Returns the meaning of `name`.
    pub(super) fn meaning(&self, name: &str) -> Meaning {
        match name.get(DEVICE.len()..).and_then(|number| number.parse::<usize>().ok()) {
            Some(number) if self.old_heartbeat && starts_with(name, DEVICE) && number >= self.own => {
                old_meaning(name, Replacement::OtherMember(DEVICE), Some(Ok(number)), self.own)
            }
            _ => meaning(name, self.own),
        }
    }
}

const DEVICE: &str = "heartbeat_device";

fn starts_with(name: &str, start: &str) -> bool {
    name.get(..start.len()).is_some_and(|part| part.eq_ignore_ascii_case(start))
}

/// Returns the meaning of `name`. `own` is the number of this watchdog member.
fn meaning(name: &str, own: usize) -> Meaning {
    if let Some(param) = find_renamed(|old| old == name) {
        return renamed_param(name, param, None);
    }
    let (base, id) = split_number(name);
    if let Some(found) = table::find(base).and_then(|param| with_number(name, param, id, own)) {
        return found;
    }
    if let Some(replacement) = find_replacement(base) {
        return old_meaning(name, replacement, id, own);
    }
    match find_renamed(|old| old.eq_ignore_ascii_case(name)) {
        Some(param) => renamed_param(name, param, None),
        None => Meaning::Unknown(UnknownName::new(name)),
    }
}

fn find_renamed(same: impl Fn(&str) -> bool) -> Option<&'static Param> {
    PARAMETERS.iter().find(|param| param.spec.old_names.iter().any(|old| same(old)))
}

/// Splits off the number at the end of a name.
fn split_number(name: &str) -> (&str, Option<Result<usize, ()>>) {
    let base = name.trim_end_matches(|c: char| c.is_ascii_digit());
    match name.strip_prefix(base) {
        None | Some("") => (name, None),
        Some(digits) => (base, Some(digits.parse().map_err(|_| ()))),
    }
}

/// Returns the meaning of a parameter name with or without a number. `None` if the parameter has no such
/// name.
fn with_number(
    name: &str,
    param: &'static Param,
    id: Option<Result<usize, ()>>,
    own: usize,
) -> Option<Meaning> {
    match (param.spec.nodes, id) {
        (Nodes::One | Nodes::AllOrEach(_), None) => Some(Meaning::Param(param, None, None)),
        (Nodes::One, Some(_)) => None,
        (Nodes::Each(_), None) => Some(match find_replacement(param.name) {
            Some(replacement) => old_meaning(name, replacement, None, own),
            None => Meaning::Wrong(format!("{0} needs a number, as in {0}0", param.name)),
        }),
        (Nodes::Each(most) | Nodes::AllOrEach(most), Some(id)) => Some(match id {
            Ok(id) if id < most => Meaning::Param(param, Some(id), None),
            _ => Meaning::Wrong(format!("{name}: the number must lie between 0 and {}", most - 1)),
        }),
    }
}

fn old_meaning(name: &str, replacement: Replacement, id: Option<Result<usize, ()>>, own: usize) -> Meaning {
    let (new, id) = match (replacement, id) {
        (Replacement::Obsolete(reason), _) => return Meaning::Obsolete(reason),
        (Replacement::Mode(part), None) => return Meaning::Mode(part),
        (Replacement::OwnMember(new), None) => (new, own),
        (Replacement::OtherMember(new), Some(Ok(id))) => {
            (new, if id < own { id } else { id.saturating_add(1) })
        }
        (Replacement::OtherMember(_), None) => {
            return Meaning::Wrong(format!("{name} needs a number, as in {name}0"));
        }
        (Replacement::Mode(_) | Replacement::OwnMember(_), Some(_))
        | (Replacement::OtherMember(_), Some(Err(()))) => {
            return Meaning::Unknown(UnknownName::new(name));
        }
    };
    match table::find(new) {
        Some(param) if matches!(param.spec.nodes, Nodes::Each(most) if id < most) => {
            renamed_param(name, param, Some(id))
        }
        _ => Meaning::Wrong(format!("{name}: the number is too large")),
    }
}

/// Returns the warning about a name without effect.
pub(super) fn obsolete_warning(name: &str, reason: &str) -> String {
    format!("{name} has no effect any more: {reason}")
}

fn renamed_param(name: &str, param: &'static Param, id: Option<usize>) -> Meaning {
    let note = format!("{name} is an old name: taken as {}", param.name_of(id));
    Meaning::Param(param, id, Some(note))
}

/// A name that is no parameter.
pub(super) struct UnknownName {
    name: String,
    /// The end of the message, which suggests a similar name. Empty if there is none.
    suggestion: String,
}

impl UnknownName {
    fn new(name: &str) -> UnknownName {
        let (base, id) = split_number(name);
        let suggest = |param: &Param| {
            let id = if matches!(param.spec.nodes, Nodes::One) { None } else { id.and_then(Result::ok) };
            format!(": did you mean {}?", param.name_of(id))
        };
        UnknownName { name: name.to_owned(), suggestion: nearest(base).map(suggest).unwrap_or_default() }
    }

    /// True if the name is a syntax error for pgpool-II, such as `log-statement`.
    pub(super) fn is_malformed(&self) -> bool {
        self.name.contains(['-', '.'])
    }

    /// Returns the message for a file that is used nevertheless.
    pub(super) fn warning(&self) -> String {
        format!("unknown parameter {} is ignored{}", self.name, self.suggestion)
    }

    /// Returns the message for a file that is rejected.
    pub(super) fn error(&self) -> String {
        format!("unknown parameter {}{}", self.name, self.suggestion)
    }
}

/// True if a line that begins with this name may be meant to change the path of the pid file.
pub(super) fn may_move_pid_file(name: &str) -> bool {
    !name.starts_with(|c: char| c.is_ascii_alphabetic())
        || name.eq_ignore_ascii_case("include")
        || nearest(split_number(name).0)
            .is_some_and(|param| ["pid_file_name", "profile"].contains(&param.name))
}

/// Returns the parameter with the most similar name, if the difference is small.
fn nearest(name: &str) -> Option<&'static Param> {
    let name = name.to_ascii_lowercase();
    // Parameter names are short: a longer text is not a typing error.
    if name.len() > 64 {
        return None;
    }
    let most = (name.len() / 4).max(1);
    let distances = PARAMETERS.iter().map(|param| (distance(&name, param.name), param.name));
    distances.filter(|(distance, _)| *distance <= most).min().and_then(|(_, name)| table::find(name))
}

/// Returns the Levenshtein distance between two names.
fn distance(from: &str, to: &str) -> usize {
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (at, a) in from.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], at + 1);
        for (column, b) in to.bytes().enumerate() {
            let change = diagonal + usize::from(a != b);
            diagonal = row[column + 1];
            row[column + 1] = change.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[to.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tell(name: &str, own: usize) -> String {
        match meaning(name, own) {
            Meaning::Param(param, id, None) => param.name_of(id),
            Meaning::Param(_, _, Some(text)) | Meaning::Wrong(text) => text,
            Meaning::Unknown(name) => name.warning(),
            Meaning::Obsolete(reason) => obsolete_warning(name, reason),
            Meaning::Mode(part) => format!("{part:?}"),
        }
    }

    #[test]
    fn meanings() {
        for (name, expected) in [
            ("port", "port"),
            ("PORT", "port"),
            ("backend_port12", "backend_port12"),
            ("backend_port", "backend_port needs a number, as in backend_port0"),
            ("backend_port128", "backend_port128: the number must lie between 0 and 127"),
            ("heartbeat_port255", "heartbeat_port255"),
            ("health_check_period", "health_check_period"),
            ("health_check_period3", "health_check_period3"),
            ("wd_port3", "wd_port3"),
            ("wd_port", "wd_port is an old name: taken as wd_port1"),
            ("wd_hostname", "wd_hostname is an old name: taken as hostname1"),
            ("wd_heartbeat_port", "wd_heartbeat_port is an old name: taken as heartbeat_port1"),
            ("other_pgpool_hostname0", "other_pgpool_hostname0 is an old name: taken as hostname0"),
            ("other_pgpool_hostname1", "other_pgpool_hostname1 is an old name: taken as hostname2"),
            (
                "heartbeat_destination_port1",
                "heartbeat_destination_port1 is an old name: taken as heartbeat_port2",
            ),
            ("other_wd_port", "other_wd_port needs a number, as in other_wd_port0"),
            ("other_wd_port127", "other_wd_port127: the number is too large"),
            ("delegate_IP", "delegate_IP is an old name: taken as delegate_ip"),
            ("delegate_ip", "delegate_ip"),
            ("Logdir", "Logdir is an old name: taken as work_dir"),
            ("socket_dir", "socket_dir is an old name: taken as unix_socket_directories"),
            ("replication_mode", "Replication"),
            ("debug_level", "debug_level has no effect any more: replaced by log_min_messages"),
            ("Parallel_mode", "Parallel_mode has no effect any more: the parallel mode does not exist"),
            (
                "listen_adresses",
                "unknown parameter listen_adresses is ignored: did you mean listen_addresses?",
            ),
            (
                "backend_hostnam0",
                "unknown parameter backend_hostnam0 is ignored: did you mean backend_hostname0?",
            ),
            ("port1", "unknown parameter port1 is ignored: did you mean port?"),
            ("work_mem", "unknown parameter work_mem is ignored"),
        ] {
            assert_eq!(tell(name, 1), expected);
        }
    }

    #[test]
    fn old_names_are_not_current_names() {
        for (old, _) in OLD.iter().filter(|(old, _)| *old != "wd_port") {
            assert!(table::find(old).is_none(), "{old} is both old and new");
        }
    }
}
