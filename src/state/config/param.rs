//! Row type of the parameter table, and short constructor functions for its rows.

use super::field::ConfigField;
use super::profile::Recommended;
use super::table::Config;
use super::unit::Unit;
use super::value::{Kind, Word};
use base::types::MAX_NODES;

/// When a changed value takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// At restart only.
    Init,
    /// At reload.
    Reload,
    /// At reload; a session can also override the value.
    Session,
    /// As `Session`, but only for superusers, since the value controls the log or limits the client.
    Superuser,
}

/// Whether a parameter has values per node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nodes {
    /// A single value.
    One,
    /// `name0`, `name1` … below this number; no common value.
    Each(usize),
    /// `name` for all nodes; `name0`, `name1` … below this number override it for one.
    AllOrEach(usize),
}

/// Type of a parameter, and how it is shown.
#[derive(Debug)]
pub struct Spec {
    pub kind: Kind,
    pub nodes: Nodes,
    /// True for a secret, which is shown as `*****`.
    pub hidden: bool,
    /// True for a text that all users may see.
    pub public: bool,
    /// Value for the sample file that is more instructive than the default.
    pub example: Option<&'static str>,
    /// Default with `profile = recommended`, if it differs from pgpool-II's.
    pub recommended: Option<Recommended>,
    /// True for a file without that profile which gets the recommended default, too.
    pub(super) recommended_if: fn(&Config) -> bool,
    /// Names in older versions and in other documents.
    pub old_names: &'static [&'static str],
}

impl Spec {
    /// Gives each node its own value.
    pub const fn each(mut self) -> Spec {
        self.nodes = Nodes::Each(MAX_NODES);
        self
    }

    /// As `each`, for heartbeat destinations, of which a node can have two.
    pub(crate) const fn each_heartbeat(mut self) -> Spec {
        self.nodes = Nodes::Each(2 * MAX_NODES);
        self
    }

    /// Gives each row of the table of databases its own value, with this example in the sample file.
    pub(crate) const fn each_database(mut self, example: &'static str) -> Spec {
        self.nodes = Nodes::Each(super::MAX_DATABASES);
        self.example(example)
    }

    /// Gives all nodes a common value, which each can override.
    pub(crate) const fn all_or_each(mut self) -> Spec {
        self.nodes = Nodes::AllOrEach(MAX_NODES);
        self
    }

    /// Sets the number of a time parameter that means "never"; the default is 0.
    pub const fn never(mut self, number: i64) -> Spec {
        if let Kind::Time { never, .. } = &mut self.kind {
            *never = number;
        }
        self
    }

    /// Marks the value as secret.
    pub const fn hidden(mut self) -> Spec {
        self.hidden = true;
        self
    }

    /// Shows a text to users without privileges, too.
    pub const fn public(mut self) -> Spec {
        self.public = true;
        self
    }

    /// Sets the example in the sample file.
    pub const fn example(mut self, literal: &'static str) -> Spec {
        self.example = Some(literal);
        self
    }

    /// Sets the default of the recommended profile.
    pub const fn recommended(self, value: &'static str) -> Spec {
        self.recommended_as(Recommended::Fixed(value))
    }

    /// As `recommended`, also for a derived value.
    pub(crate) const fn recommended_as(mut self, value: Recommended) -> Spec {
        self.recommended = Some(value);
        self
    }

    /// Applies the recommended default also without the profile, if the other lines of the file meet this condition.
    pub(super) const fn also_if(mut self, condition: fn(&Config) -> bool) -> Spec {
        self.recommended_if = condition;
        self
    }

    /// Sets the old names.
    pub const fn was(mut self, names: &'static [&'static str]) -> Spec {
        self.old_names = names;
        self
    }
}

/// A parameter.
pub struct Param {
    /// Name as in a file, in lower case.
    pub name: &'static str,
    pub group: Group,
    pub change: Change,
    pub spec: Spec,
    /// Description in one line.
    pub description: &'static str,
    /// Returns the field of the parameter.
    pub field: fn(&Config) -> &dyn ConfigField,
    /// Returns the field of the parameter for writing.
    pub field_mut: fn(&mut Config) -> &mut dyn ConfigField,
}

impl Param {
    /// True if pgpool-II does not have the parameter.
    pub fn is_new(&self) -> bool {
        self.description.ends_with("(pgbalancer only).")
    }

    /// True for a boolean parameter that pgpool-II has, too.
    pub(super) fn is_switch_of_pgpool(&self) -> bool {
        matches!(self.spec.kind, Kind::Bool(_)) && !self.is_new()
    }

    /// Returns the name, with the node number if there is one.
    pub fn name_of(&self, id: Option<usize>) -> String {
        id.map_or_else(|| self.name.to_owned(), |id| format!("{}{id}", self.name))
    }
}

/// Sections of the parameter table, the sample file and the reference page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    Profile,
    Connection,
    Backends,
    Pool,
    Databases,
    Authentication,
    Tls,
    Log,
    /// Traces for OpenTelemetry.
    Traces,
    Files,
    Balance,
    Streaming,
    /// Replication by pgbalancer itself.
    Replication,
    HealthCheck,
    Failover,
    /// Online recovery.
    Recovery,
    Watchdog,
    /// Addresses of the watchdog members.
    WatchdogNodes,
    Heartbeat,
    /// Query cache and catalog.
    Cache,
    /// Adaptive load balancing.
    Adaptive,
    Rest,
    Mqtt,
    /// Options for the tests of pgbalancer, which no site should set.
    Developer,
}

impl Group {
    /// Returns the title of the section.
    pub fn title(self) -> &'static str {
        match self {
            Group::Profile => "Profile",
            Group::Connection => "Connections",
            Group::Backends => "Backends",
            Group::Pool => "Processes and connection pooling",
            Group::Databases => "Table of databases",
            Group::Authentication => "Authentication",
            Group::Tls => "TLS",
            Group::Log => "Logging",
            Group::Traces => "Traces",
            Group::Files => "Files",
            Group::Balance => "Load balancing",
            Group::Streaming => "Streaming replication",
            Group::Replication => "Native replication",
            Group::HealthCheck => "Health check",
            Group::Failover => "Failover and failback",
            Group::Recovery => "Online recovery",
            Group::Watchdog => "Watchdog",
            Group::WatchdogNodes => "Watchdog members",
            Group::Heartbeat => "Heartbeat",
            Group::Cache => "Query cache and catalog",
            Group::Adaptive => "Adaptive load balancing",
            Group::Rest => "REST API",
            Group::Mqtt => "MQTT events",
            Group::Developer => "Developer options",
        }
    }

    /// Returns the name of the group in `PGPOOL SHOW`, if it has one.
    pub(crate) fn shown_as(self) -> Option<&'static str> {
        match self {
            Group::Backends => Some("backend"),
            Group::WatchdogNodes => Some("watchdog"),
            Group::Heartbeat => Some("heartbeat"),
            Group::HealthCheck => Some("health_check"),
            _ => None,
        }
    }
}

const fn spec(kind: Kind) -> Spec {
    Spec {
        kind,
        nodes: Nodes::One,
        hidden: false,
        public: false,
        example: None,
        recommended: None,
        recommended_if: |_| false,
        old_names: &[],
    }
}

pub(super) const INT_MAX: i64 = i32::MAX as i64;

const fn number(default: i64, least: i64, most: i64, unit: Unit) -> Spec {
    spec(Kind::Int { default, least, most, unit })
}

pub(super) const fn switch(default: bool) -> Spec {
    spec(Kind::Bool(default))
}

pub(super) const fn int(default: i64, least: i64, most: i64) -> Spec {
    number(default, least, most, Unit::None)
}

pub(super) const fn port(default: i64) -> Spec {
    number(default, 1024, 65535, Unit::None)
}

pub(super) const fn mode(default: i64, most: i64) -> Spec {
    number(default, 0, most, Unit::Octal)
}

pub(super) const fn bytes(default: i64, least: i64, most: i64) -> Spec {
    number(default, least, most, Unit::Bytes)
}

pub(super) const fn kilobytes(default: i64, least: i64, most: i64) -> Spec {
    number(default, least, most, Unit::Kilobytes)
}

const fn time(default: i64, least: i64, most: i64, unit: Unit) -> Spec {
    spec(Kind::Time { default, least, most, unit, never: 0 })
}

pub(super) const fn millis(default: i64, least: i64, most: i64) -> Spec {
    time(default, least, most, Unit::Milliseconds)
}

pub(super) const fn seconds(default: i64, least: i64, most: i64) -> Spec {
    time(default, least, most, Unit::Seconds)
}

pub(super) const fn minutes(default: i64, least: i64, most: i64) -> Spec {
    time(default, least, most, Unit::Minutes)
}

pub(super) const fn float(default: f64, least: f64, most: f64) -> Spec {
    spec(Kind::Float { default, least, most })
}

pub(super) const fn text(default: &'static str) -> Spec {
    checked(default, |text| Ok(text.to_owned()))
}

pub(super) const fn checked(default: &'static str, check: fn(&str) -> Result<String, String>) -> Spec {
    spec(Kind::Text { default, check })
}

pub(super) const fn list(default: &'static str, separator: char) -> Spec {
    spec(Kind::List { default, separator, check: |_| Ok(()) })
}

/// List of regular expressions.
pub(super) const fn patterns(separator: char) -> Spec {
    spec(Kind::List { default: "", separator, check: super::pattern_list::check })
}

pub(super) const fn words(default: &'static str, words: &'static [Word]) -> Spec {
    spec(Kind::Words { default, words })
}
