//! Names of MQTT topics: `mqtt_topic_prefix`, followed by the default address or its replacement in `mqtt_topics`.

use super::Config;
use super::check::mqtt_prefix;
use crate::shm::EventKind;

/// Default addresses of all topics. `daemon::mqtt::topic` describes their messages.
pub const ADDRESSES: [&str; 16] = [
    "status/{instance}",
    "incidents/{instance}",
    "nodes/status",
    "nodes/{id}/status",
    "nodes/{id}/role",
    "nodes/{id}/events",
    "nodes/{id}/health",
    "health",
    "cluster/failover",
    "events/failover",
    "events/missed",
    "events/{event}",
    "stats/connections",
    "stats/queries",
    "ai/decisions",
    "clusters",
];

/// Returns the value of `{event}` for an event.
pub fn event_name(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Reload => "config_reload",
        kind => kind.name(),
    }
}

/// Returns the event names used in the topic `events/{event}`.
pub fn event_names() -> impl Iterator<Item = &'static str> {
    let elsewhere = [EventKind::Failover, EventKind::HealthCheck, EventKind::Statistics, EventKind::Ai];
    EventKind::ALL.into_iter().filter(move |kind| !elsewhere.contains(kind)).map(event_name)
}

/// Builds the topics of one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicNames {
    /// Name of the instance.
    pub instance: String,
    prefix: String,
    /// Default addresses, each with its replacement.
    replacements: Vec<(String, String)>,
}

impl TopicNames {
    /// Takes the names from the configuration.
    pub fn configured(config: &Config) -> TopicNames {
        TopicNames {
            instance: config.mqtt_instance(),
            prefix: config.mqtt_topic_prefix.clone(),
            // Cannot fail: the value was parsed when the configuration was loaded.
            replacements: parse(&config.mqtt_topics).unwrap_or_default(),
        }
    }

    /// Returns the whole topic for a default address. `{id}` and `{event}` remain in it.
    pub fn pattern(&self, address: &str) -> String {
        let address = self.replacement(address).unwrap_or(address);
        format!("{}/{}", self.prefix, address.replace("{instance}", &self.instance))
    }

    /// Returns the topic of a message. `value` replaces `{id}` or `{event}`.
    pub fn topic(&self, address: &str, value: &str) -> String {
        // An entry for one event has priority over the entry for `events/{event}`.
        let of_event = address.replace("{event}", value);
        let address = if self.replacement(&of_event).is_some() { of_event.as_str() } else { address };
        self.pattern(address).replace("{id}", value).replace("{event}", value)
    }

    /// Returns the whole topics of the single events that `mqtt_topics` names, each after the name of its event.
    pub fn of_single_events(&self) -> Vec<(&'static str, String)> {
        let mut topics = Vec::new();
        for event in event_names() {
            let address = format!("events/{event}");
            if self.replacement(&address).is_some() {
                topics.push((event, self.pattern(&address)));
            }
        }
        topics
    }

    fn replacement(&self, address: &str) -> Option<&str> {
        self.replacements.iter().find(|(old, _)| old == address).map(|(_, new)| new.as_str())
    }
}

/// Checks `mqtt_topics`.
pub(super) fn check_topics(text: &str) -> Result<String, String> {
    parse(text).map(|_| text.to_owned())
}

fn parse(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut replacements: Vec<(String, String)> = Vec::new();
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((old, new)) = entry.split_once(':') else {
            return Err(format!("\"{entry}\" does not have the form default_topic:new_topic"));
        };
        let old = old.trim();
        let new = new.trim();
        check_replacement(old, new)?;
        if replacements.iter().any(|(known, _)| known == old) {
            return Err(format!("topic \"{old}\" is listed twice"));
        }
        replacements.push((old.to_owned(), new.to_owned()));
    }
    Ok(replacements)
}

fn check_replacement(old: &str, new: &str) -> Result<(), String> {
    let is_event = event_names().any(|event| old.strip_prefix("events/") == Some(event));
    if !is_event && !ADDRESSES.contains(&old) {
        return Err(format!("unknown topic \"{old}\": the topics are {}", ADDRESSES.join(", ")));
    }
    // A colon is the sign of a missing comma.
    if mqtt_prefix(new).is_err() || new.contains(':') {
        return Err(format!(
            "\"{new}\" is not a topic: 1 to 256 bytes, no +, # or colon, no / or $ at the start, no / at the end"
        ));
    }
    for level in new.split('/').filter(|level| level.contains(['{', '}'])) {
        if level != "{instance}" && !old.split('/').any(|known| known == level) {
            return Err(format!("\"{level}\" is not a placeholder of topic \"{old}\""));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_event_has_priority_over_all_events() {
        let names = TopicNames::configured(&Config {
            mqtt_client_id: "a".to_owned(),
            mqtt_topics: "events/{event}:log/{event}, events/lag : late, nodes/{id}/role:{instance}/{id}"
                .to_owned(),
            ..Config::default()
        });
        assert_eq!(names.topic("events/{event}", "lag"), "pgbalancer/late");
        assert_eq!(names.topic("events/{event}", "stop"), "pgbalancer/log/stop");
        assert_eq!(names.topic("nodes/{id}/role", "2"), "pgbalancer/a/2");
        assert_eq!(names.topic("health", ""), "pgbalancer/health");
    }

    #[test]
    fn invalid_entries_are_rejected() {
        for (text, expected) in [
            ("health", "does not have the form"),
            ("events/nothing:a", "unknown topic"),
            ("health:", "is not a topic"),
            ("health:a/#", "is not a topic"),
            ("health:a clusters:b", "is not a topic"),
            ("health:a/{id}", "is not a placeholder"),
            ("health:a, health:b", "listed twice"),
        ] {
            let error = check_topics(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
