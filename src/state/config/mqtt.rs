//! `mqtt_broker`: a host, or a URL with scheme and port that override `mqtt_port` and `mqtt_tls`.

use super::Config;
use crate::base::net::{join_port, split_port};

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
}

#[cfg(test)]
mod tests {
    use super::*;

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
        for wrong in
            ["", "mqtt://", "http://b", "b:0", "b:70000", "b:x", "a b", "u@b", "mqtt://b/x", "[::1", "b:"]
        {
            assert!(Broker::parse(wrong, 1883, false).is_err(), "{wrong}");
        }
    }
}
