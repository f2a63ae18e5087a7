//! Connection to the MQTT broker, through the Eclipse Paho client library.

use std::fs::File;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use paho_mqtt::{
    AsyncClient, ConnectOptions, ConnectOptionsBuilder, ConnectToken, CreateOptions, CreateOptionsBuilder,
    DeliveryToken, Error, PersistenceType, PropertyCode, QoS, ReasonCode, SslOptionsBuilder,
};

use super::limits::{Limits, Refusal, Retain};
use crate::mqtt::Message;
use crate::service;
use state::config::{Broker, Config, MqttVersion};

/// How long the broker keeps the session after a lost connection with `mqtt_qos = 2`, in seconds.
const SESSION_EXPIRY: u32 = 3600;

/// Time limit for connecting to the broker.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle time after which the connection is checked with a ping. One minute is the usual value of MQTT clients, and is
/// shorter than the idle limits of common brokers and NAT gateways.
const KEEP_ALIVE: Duration = Duration::from_secs(60);

/// Settings of the connection.
#[derive(Clone, PartialEq)]
pub struct BrokerSettings {
    pub broker: Broker,
    /// Protocol version.
    pub version: MqttVersion,
    pub client_id: String,
    /// User; may be empty.
    pub username: String,
    /// Password; may be empty.
    pub password: String,
    /// Files for TLS: CA certificates, client certificate and its key.
    pub files: [Option<PathBuf>; 3],
    /// Idle time after which a ping is sent.
    pub keep_alive: Duration,
    /// Time limit for connecting.
    pub limit: Duration,
    /// Quality of service, 0 to 2.
    pub qos: i32,
}

impl BrokerSettings {
    /// Takes the settings from the configuration.
    pub fn configured(config: &Config) -> BrokerSettings {
        let file = |name: &str| (!name.is_empty()).then(|| config.path(name));
        BrokerSettings {
            broker: config.broker(),
            version: config.mqtt_version,
            client_id: config.unique_mqtt_client_id(),
            username: config.mqtt_username.clone(),
            password: config.mqtt_password.clone(),
            files: [
                file(&config.mqtt_tls_ca_file),
                file(&config.mqtt_tls_cert_file),
                file(&config.mqtt_tls_key_file),
            ],
            keep_alive: KEEP_ALIVE,
            limit: CONNECT_TIMEOUT,
            qos: i32::try_from(config.mqtt_qos).unwrap_or(0),
        }
    }

    /// True if the broker continues the session after a lost connection.
    pub(crate) fn has_persistent_session(&self) -> bool {
        self.qos == 2
    }

    /// Options for creating the client.
    pub fn create_options(&self) -> CreateOptions {
        CreateOptionsBuilder::new()
            .server_uri(self.broker.address())
            .client_id(self.client_id.clone())
            .persistence(PersistenceType::None)
            .mqtt_version(self.raw_version())
            .finalize()
    }

    fn raw_version(&self) -> u32 {
        match self.version {
            MqttVersion::V3_1_1 => paho_mqtt::MQTT_VERSION_3_1_1,
            MqttVersion::V5 => paho_mqtt::MQTT_VERSION_5,
        }
    }

    /// Options for connecting.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn connect_options(&self, will: Option<paho_mqtt::Message>) -> Result<ConnectOptions, String> {
        let mut options = ConnectOptionsBuilder::with_mqtt_version(self.raw_version());
        options.keep_alive_interval(self.keep_alive).connect_timeout(self.limit).max_inflight(100);
        match self.version {
            MqttVersion::V3_1_1 => options.clean_session(!self.has_persistent_session()),
            MqttVersion::V5 if self.has_persistent_session() => options
                .clean_start(false)
                .properties(paho_mqtt::properties![PropertyCode::SessionExpiryInterval => SESSION_EXPIRY]),
            MqttVersion::V5 => options.clean_start(true),
        };
        if let Some(will) = will {
            options.will_message(will);
        }
        if !self.username.is_empty() {
            options.user_name(self.username.clone());
        }
        if !self.password.is_empty() {
            options.password(self.password.clone());
        }
        if self.broker.tls {
            options.ssl_options(self.tls()?.finalize());
        }
        Ok(options.finalize())
    }

    fn tls(&self) -> Result<SslOptionsBuilder, String> {
        let mut options = SslOptionsBuilder::new();
        options.enable_server_cert_auth(true).verify(true).ssl_version(paho_mqtt::SslVersion::Tls_1_2);
        // The library would only report a failed connection.
        for file in self.files.iter().flatten() {
            File::open(file).map_err(|error| format!("could not open \"{}\": {error}", file.display()))?;
        }
        let [authorities, cert, key] = &self.files;
        let wrong = |error: Error| error.to_string();
        if let Some(file) = authorities {
            options.trust_store(file).map_err(wrong)?.disable_default_trust_store(true);
        }
        if let Some(file) = cert {
            options.key_store(file).map_err(wrong)?;
        }
        if let Some(file) = key {
            options.private_key(file).map_err(wrong)?;
        }
        Ok(options)
    }

    /// Describes why the connection failed.
    pub fn describe_error(&self, error: &Error) -> String {
        match error {
            Error::ConnectReturn(code) => format!("the broker rejected the connection: {code}"),
            Error::ReasonCode(code, _) => format!("the broker rejected the connection: {code}"),
            Error::TcpTlsConnectFailure if self.broker.tls => {
                "connection refused or TLS handshake failed: the broker may not support TLS, its certificate may not match the \
                 host or mqtt_tls_ca_file, or it rejected the client certificate"
                    .to_owned()
            }
            Error::TcpTlsConnectFailure => "connection refused".to_owned(),
            Error::TcpConnectTimeout => "connection timed out".to_owned(),
            // The library reports nothing else if the broker closes the connection during the handshake.
            Error::Failure | Error::TcpConnectCompletionFailure if self.broker.tls => {
                "the broker closed the connection during the handshake, or TLS failed".to_owned()
            }
            Error::Failure | Error::TcpConnectCompletionFailure => "the broker closed the connection during the handshake".to_owned(),
            other => other.to_string(),
        }
    }
}

fn to_paho_message(message: &Message, qos: i32, may_retain: bool) -> paho_mqtt::Message {
    let qos = match qos {
        0 => QoS::AtMostOnce,
        1 => QoS::AtLeastOnce,
        _ => QoS::ExactlyOnce,
    };
    if message.retained && may_retain {
        paho_mqtt::Message::new_retained(message.topic.as_str(), message.payload.as_slice(), qos)
    } else {
        paho_mqtt::Message::new(message.topic.as_str(), message.payload.as_slice(), qos)
    }
}

/// Wakes the service when a thread of the Paho library has a result.
struct ServiceWaker;

impl Wake for ServiceWaker {
    fn wake(self: Arc<Self>) {
        service::wake();
    }
}

/// MQTT client; may be disconnected.
pub(super) struct BrokerConnection {
    client: AsyncClient,
    settings: BrokerSettings,
    connecting: Option<ConnectToken>,
    /// True if the connection was lost since the last attempt.
    is_lost: Arc<AtomicBool>,
}

/// Result of publishing a message.
pub(super) enum DeliveryResult {
    /// Accepted by the broker.
    Accepted,
    /// Rejected by the broker, with the reason.
    Refused(String),
    /// Unknown, because the connection is lost or about to be.
    Unknown,
}

impl BrokerConnection {
    pub(super) fn new(settings: BrokerSettings) -> Result<BrokerConnection, String> {
        let client = AsyncClient::new(settings.create_options()).map_err(|error| error.to_string())?;
        let is_lost = Arc::new(AtomicBool::new(false));
        let lost = Arc::clone(&is_lost);
        client.set_connection_lost_callback(move |_| {
            lost.store(true, Ordering::Release);
            service::wake();
        });
        let lost = Arc::clone(&is_lost);
        client.set_disconnected_callback(move |_, _, _| {
            lost.store(true, Ordering::Release);
            service::wake();
        });
        Ok(BrokerConnection { client, settings, connecting: None, is_lost })
    }

    pub(super) fn settings(&self) -> &BrokerSettings {
        &self.settings
    }

    /// Starts to connect.
    pub(super) fn connect(&mut self, will: &Message, limits: &Limits) -> Result<(), String> {
        let will = to_paho_message(will, limits.qos, limits.retain == Retain::Available);
        let options = self.settings.connect_options(Some(will))?;
        self.is_lost.store(false, Ordering::Release);
        self.connecting = Some(self.client.connect(options));
        Ok(())
    }

    /// Result of connecting; `None` while in progress, `Ok(true)` if the previous session continues. Updates `limits` with what the
    /// answer tells about them.
    pub(super) fn poll_connect(&mut self, limits: &mut Limits) -> Option<Result<bool, String>> {
        let token = self.connecting.as_mut()?;
        let waker = Arc::new(ServiceWaker).into();
        let Poll::Ready(result) = Pin::new(token).poll(&mut Context::from_waker(&waker)) else { return None };
        self.connecting = None;
        Some(match result {
            Ok(response) => {
                // Paho itself obeys the other two limits, Receive Maximum and Server Keep Alive.
                let property = |code| response.properties().get_int(code);
                limits.qos = limits.qos.min(property(PropertyCode::MaximumQos).unwrap_or(2));
                limits.max_packet_size = property(PropertyCode::MaximumPacketSize).map(i32::cast_unsigned);
                if property(PropertyCode::RetainAvailable) == Some(0) {
                    limits.retain = Retain::Unavailable;
                }
                Ok(response.connect_response().is_some_and(|response| response.session_present))
            }
            Err(error) => {
                *limits = limits.after_refusal(self.classify(&error), self.settings.qos);
                Err(self.settings.describe_error(&error))
            }
        })
    }

    fn classify(&self, error: &Error) -> Refusal {
        match error {
            Error::ReasonCode(ReasonCode::RetainNotSupported, _) => Refusal::RetainedWill,
            Error::ReasonCode(ReasonCode::QosNotSupported, _) => Refusal::QosOfWill,
            Error::TcpConnectCompletionFailure if self.settings.version == MqttVersion::V3_1_1 => {
                Refusal::Unexplained
            }
            _ => Refusal::Other,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Acquire) || !self.client.is_connected()
    }

    /// Sends a message; `None` if there is no connection.
    pub(super) fn publish(&self, message: &Message, limits: &Limits) -> Option<DeliveryToken> {
        let may_retain = limits.retain != Retain::Unavailable;
        self.client.try_publish(to_paho_message(message, limits.qos, may_retain)).ok()
    }

    /// Result of a message; `None` if it is still pending.
    pub(super) fn poll_delivery(&self, token: &mut DeliveryToken) -> Option<DeliveryResult> {
        let waker = Arc::new(ServiceWaker).into();
        match Pin::new(token).poll(&mut Context::from_waker(&waker)) {
            Poll::Pending => None,
            Poll::Ready(Ok(())) => Some(DeliveryResult::Accepted),
            Poll::Ready(Err(Error::ReasonCode(code, _))) => Some(DeliveryResult::Refused(code.to_string())),
            Poll::Ready(Err(_)) => Some(DeliveryResult::Unknown),
        }
    }

    /// Disconnects before the process exits. The broker then does not publish the last will.
    pub(super) fn disconnect(self, limit: Duration) {
        if self.client.is_connected() {
            // The process exits anyway, so errors are ignored.
            let _ = self.client.disconnect_after(limit).wait_for(limit);
        }
        // Dropping the client would wait up to a second for its threads.
        std::mem::forget(self.client);
    }
}
