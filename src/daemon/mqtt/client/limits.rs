//! What a broker does not support: retained messages, a high QoS, or large packets.
//!
//! With version 5, a broker names its limits in the CONNACK. Before that, it may reject the connection because the last will
//! exceeds them, and then gives the reason.
//!
//! Version 3.1.1 has no such means. Mosquitto with `retain_available false` just closes the connection if the will or a message is
//! retained. But a proxy in front of a stopped broker closes connections, too, so the conclusion needs two signs:
//!
//! 1. The broker closes the connection during the handshake, and accepts the next one, whose will is not retained.
//! 2. It then closes that connection at once, in which we have published the retained status as usual.

use std::time::Duration;

use crate::mqtt::Message;
use crate::mqtt::backoff::STABLE_AFTER;

/// Whether the broker has retained messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retain {
    Available,
    /// There is only the first sign: the will is not retained, but messages are.
    Doubted,
    Unavailable,
}

/// Why an attempt to connect has failed, as far as that tells something about the limits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Refusal {
    RetainedWill,
    QosOfWill,
    /// A broker has closed a connection of version 3.1.1 during the handshake.
    Unexplained,
    Other,
}

/// The limits of the broker, as far as they are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    /// `mqtt_qos`, or the highest one that the broker supports.
    pub(super) qos: i32,
    pub(super) retain: Retain,
    /// In bytes.
    pub(super) max_packet_size: Option<u32>,
}

impl Limits {
    /// Returns the limits of a broker that supports all that we need for `mqtt_qos`.
    pub(super) fn none(qos: i32) -> Limits {
        Limits { qos, retain: Retain::Available, max_packet_size: None }
    }

    /// Returns the limits for the attempt after a failed one.
    pub(super) fn after_refusal(self, refusal: Refusal, wanted_qos: i32) -> Limits {
        match refusal {
            Refusal::RetainedWill => Limits { retain: Retain::Unavailable, ..self },
            Refusal::QosOfWill => Limits { qos: (self.qos - 1).max(0), ..self },
            Refusal::Unexplained if self.retain == Retain::Available => {
                Limits { retain: Retain::Doubted, ..self }
            }
            Refusal::Unexplained | Refusal::Other => Limits::none(wanted_qos),
        }
    }

    /// Returns the limits for the attempt after a connection that has `lasted` this long.
    pub(super) fn after_loss(self, lasted: Duration, wanted_qos: i32) -> Limits {
        if lasted >= STABLE_AFTER {
            // The broker may come back with another configuration.
            Limits::none(wanted_qos)
        } else if self.retain == Retain::Doubted {
            Limits { retain: Retain::Unavailable, ..self }
        } else {
            self
        }
    }

    /// True if a connection that has `lasted` this long proves that the broker has retained messages after all. It must then be
    /// replaced, because with its will, the retained status would stay "online" after a crash.
    pub(super) fn is_doubt_refuted(&self, lasted: Duration) -> bool {
        self.retain == Retain::Doubted && lasted >= STABLE_AFTER
    }

    /// Checks the size of a message, because the broker would close the connection for one that is too large.
    ///
    /// # Errors
    /// The reason for the log.
    pub(super) fn check_size(&self, message: &Message) -> Result<(), String> {
        // A PUBLISH of version 5 has the topic with its length, an identifier unless the QoS is 0, and the length of its properties.
        let body = 2 + message.topic.len() + if self.qos > 0 { 2 } else { 0 } + 1 + message.payload.len();
        // Before that come its type, and the length of the body with 7 bits in each byte.
        let size = 1 + (body.ilog(128) as usize + 1) + body;
        match self.max_packet_size {
            Some(limit) if size > limit as usize => {
                Err(format!("a message for \"{}\" has {size} bytes, but the limit is {limit}", message.topic))
            }
            _ => Ok(()),
        }
    }

    /// Returns a warning for each feature that subscribers will miss.
    pub(super) fn warnings(&self, wanted_qos: i32) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.retain == Retain::Unavailable {
            warnings
                .push("the MQTT broker has no retained messages, so subscribers get only changes".to_owned());
        }
        if self.qos < wanted_qos {
            warnings.push(format!(
                "the MQTT broker supports only QoS {}, but mqtt_qos is {wanted_qos}",
                self.qos
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_handshake_alone_does_not_end_retained_messages() {
        let doubted = Limits::none(1).after_refusal(Refusal::Unexplained, 1);
        assert_eq!(doubted.retain, Retain::Doubted);
        assert_eq!(doubted.after_refusal(Refusal::Unexplained, 1), Limits::none(1));
        assert!(doubted.is_doubt_refuted(STABLE_AFTER) && !doubted.is_doubt_refuted(Duration::ZERO));
        assert!(!Limits::none(1).is_doubt_refuted(STABLE_AFTER));
        assert_eq!(doubted.after_loss(STABLE_AFTER, 1), Limits::none(1));
        assert_eq!(doubted.after_loss(Duration::ZERO, 1).retain, Retain::Unavailable);
        assert_eq!(Limits::none(1).after_loss(Duration::ZERO, 1), Limits::none(1));
    }

    #[test]
    fn packet_may_have_exactly_the_maximum_size() {
        for (qos, payload, size) in [(0, 123, 129), (0, 124, 131), (1, 124, 133)] {
            let message = Message { topic: "t".to_owned(), payload: vec![0; payload], retained: false };
            let fits = |limit| {
                Limits { max_packet_size: Some(limit), ..Limits::none(qos) }.check_size(&message).is_ok()
            };
            assert!(fits(size) && !fits(size - 1), "{size}");
        }
    }
}
