//! Address of the MQTT broker, and the names of this instance there.
//!
//! `mqtt_broker` is a host, or a URL with scheme and port that override `mqtt_port` and `mqtt_tls`.

use std::sync::LazyLock;

use super::Config;
use base::net::{join_port, split_port};
use base::sys::host;

/// Default of `mqtt_client_id`. Copies of a sample file have it too, so it never counts as unique.
pub(super) const DEFAULT_CLIENT_ID: &str = "pgbalancer";

/// Read once, so that `offline` goes to the same topic as `online` if the host is renamed.
static HOST_NAME: LazyLock<String> = LazyLock::new(host::name);

/// Address of an MQTT broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// Host name or address; IPv6 without brackets.
    pub host: String,
    pub port: u16,
    pub tls: bool,
}

/// URL schemes, and whether they use TLS.
const SCHEMES: [(&str, bool); 6] =
    [("mqtt", false), ("tcp", false), ("mqtts", true), ("ssl", true), ("tls", true), ("mqtt+tls", true)];

impl Broker {
    /// Parses `host`, `host:port` or `scheme://host:port`. `port` and `tls` are the defaults.
    ///
    /// # Errors
    /// The text is not a valid address.
    pub fn parse(text: &str, port: u16, tls: bool) -> Result<Broker, String> {
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) => (Some(scheme), rest.trim_end_matches('/')),
            None => (None, text),
        };
        let known = |name: &str| SCHEMES.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        let (tls, standard) = match scheme {
            None => (tls, port),
            Some(name) => {
                let (_, tls) = known(name)
                    .ok_or_else(|| format!("\"{name}\" is not mqtt, tcp, mqtts or ssl: {text}"))?;
                // IANA assigned 1883 to MQTT and 8883 to MQTT over TLS.
                (*tls, if *tls && port == 1883 { 8883 } else { port })
            }
        };
        let (host, port) = split_port(rest);
        let is_wrong = |c: char| c.is_whitespace() || c.is_control() || matches!(c, '/' | '@' | '[' | ']');
        if host.is_empty() || host.len() > 255 || host.contains(is_wrong) {
            return Err(format!("\"{text}\" has no valid host name"));
        }
        let port = match port {
            None => standard,
            Some(digits) => digits
                .parse()
                .ok()
                .filter(|port| *port != 0)
                .ok_or_else(|| format!("\"{digits}\" is not a port (1 to 65535): {text}"))?,
        };
        Ok(Broker { host: host.to_owned(), port, tls })
    }

    /// Returns the URL for log lines, reports and the client library.
    pub fn address(&self) -> String {
        let scheme = if self.tls { "mqtts" } else { "mqtt" };
        format!("{scheme}://{}", join_port(&self.host, self.port))
    }
}

impl Config {
    /// Returns the address of the configured broker.
    pub fn broker(&self) -> Broker {
        let port = u16::try_from(self.mqtt_port).unwrap_or(1883);
        let broker = Broker::parse(&self.mqtt_broker, port, self.mqtt_tls);
        // Cannot fail: the value was parsed when the configuration was loaded.
        broker.unwrap_or_else(|_| Broker { host: self.mqtt_broker.clone(), port, tls: self.mqtt_tls })
    }

    /// Returns the name of this instance in topics and payloads.
    ///
    /// Unlike `instance_id` it survives a reboot, so that `online` replaces the retained `offline`.
    pub(crate) fn mqtt_instance(&self) -> String {
        let name = self.chosen_mqtt_name().map_or_else(|| self.default_mqtt_name(), str::to_owned);
        // The name is one level of a topic.
        name.replace(|c: char| !c.is_alphanumeric() && !matches!(c, '-' | '.' | ':'), "_")
    }

    /// Returns the client ID for the broker. A chosen ID is unchanged, because access rules may depend on it.
    pub fn unique_mqtt_client_id(&self) -> String {
        if self.chosen_mqtt_name().is_some() {
            return self.mqtt_client_id.clone();
        }
        format!("{DEFAULT_CLIENT_ID}-{}{}", self.mqtt_instance(), self.mqtt_cluster_suffix())
    }

    fn chosen_mqtt_name(&self) -> Option<&str> {
        let id = self.mqtt_client_id.as_str();
        let suffix = self.mqtt_cluster_suffix();
        let name = id.strip_suffix(suffix.as_str()).unwrap_or(id);
        (name != DEFAULT_CLIENT_ID).then_some(name)
    }

    fn default_mqtt_name(&self) -> String {
        let name = format!("{}-{}", HOST_NAME.as_str(), self.port);
        match self.listen_addresses.first().map(String::as_str) {
            None | Some("" | "*" | "0.0.0.0" | "::" | "localhost" | "127.0.0.1") => name,
            // Another instance may have the same port on another address of the host.
            Some(address) => format!("{name}-{address}"),
        }
    }

    /// Returns the text that `MainSettings` appends to the client ID of the main file.
    fn mqtt_cluster_suffix(&self) -> String {
        match &self.cluster {
            Some(cluster) if self.is_further_cluster() => format!("-{cluster}"),
            _ => String::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_ids_differ_between_instances_and_clusters() {
        let main = Config::default();
        let id = main.unique_mqtt_client_id();
        assert!(id.starts_with("pgbalancer-") && id.ends_with("-9999"), "{id}");
        let neighbour = Config { listen_addresses: vec!["10.0.0.2".to_owned()], ..Config::default() };
        assert_eq!(neighbour.unique_mqtt_client_id(), format!("{id}-10.0.0.2"));
        let billing = |id: &str| Config {
            cluster: Some("billing".to_owned()),
            mqtt_client_id: id.to_owned(),
            ..Config::default()
        };
        for config in [billing("pgbalancer"), billing("pgbalancer-billing")] {
            assert_eq!(config.unique_mqtt_client_id(), format!("{id}-billing"));
            assert_eq!(config.mqtt_instance(), main.mqtt_instance());
        }
        assert_eq!(billing("a/#-billing").unique_mqtt_client_id(), "a/#-billing");
        assert_eq!(billing("a/#-billing").mqtt_instance(), "a__");
    }

    #[test]
    fn brokers() {
        for (text, expected) in [
            ("localhost", "mqtt://localhost:1883"),
            ("b.example:1999", "mqtt://b.example:1999"),
            ("mqtt://b:1999/", "mqtt://b:1999"),
            ("mqtts://b", "mqtts://b:8883"),
            ("MQTTS://b:8884", "mqtts://b:8884"),
            ("ssl://[::1]:8884", "mqtts://[::1]:8884"),
            ("::1", "mqtt://[::1]:1883"),
            ("tcp://127.0.0.1", "mqtt://127.0.0.1:1883"),
        ] {
            assert_eq!(Broker::parse(text, 1883, false).unwrap().address(), expected, "{text}");
        }
        assert_eq!(Broker::parse("b", 8884, true).unwrap().address(), "mqtts://b:8884");
        for (wrong, why) in [
            ("", "no valid host name"),
            ("mqtt://", "no valid host name"),
            ("http://b", "is not mqtt"),
            ("b:0", "is not a port"),
            ("b:70000", "is not a port"),
            ("b:x", "is not a port"),
            ("a b", "no valid host name"),
            ("u@b", "no valid host name"),
            ("mqtt://b/x", "no valid host name"),
            ("[::1", "no valid host name"),
            ("b:", "is not a port"),
        ] {
            let error = Broker::parse(wrong, 1883, false).err().unwrap();
            assert!(error.contains(why), "{wrong:?}: {error}");
        }
    }
}
