//! MQTT client: subscribes and publishes.
//!
//! The broker comes from an option, a configuration file, or the server's REST API. The server never sends
//! user, password or TLS files.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use paho_mqtt::{Client, Error};
use serde_json::{Value, json};

use super::api::Api;
use super::args::Broker as Options;
use super::failure::Failure;
use super::output::Output;
use super::settings::{Format, Settings};
use base::escape::escape_control;
use base::sys::{clock, process};
use daemon::mqtt::client::connection::BrokerSettings;
use state::config::{self, Broker, MqttVersion};

/// Timeout for connecting and for responses.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The connection is considered lost if the broker does not answer for this long.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// Maximum delay between attempts to reconnect.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(10);

/// Prints the messages of a topic.
pub(super) fn subscribe(
    settings: &Settings,
    out: Output,
    options: &Options,
    topic: &str,
) -> Result<(), Failure> {
    let (broker_settings, _) = broker_settings(settings, options)?;
    follow(out, &broker_settings, topic)
}

/// Prints all messages of the server.
pub(super) fn monitor(settings: &Settings, out: Output, options: &Options) -> Result<(), Failure> {
    let (broker_settings, prefix) = broker_settings(settings, options)?;
    let usual = config::Config::default().mqtt_topic_prefix;
    let prefix = prefix.unwrap_or_else(|| match settings.cluster.as_deref() {
        None | Some(config::MAIN_CLUSTER) => usual,
        Some(name) => format!("{usual}/clusters/{name}"),
    });
    follow(out, &broker_settings, &format!("{prefix}/#"))
}

pub(super) fn publish(
    settings: &Settings,
    out: Output,
    options: &Options,
    topic: &str,
    message: &str,
    retain: bool,
) -> Result<(), Failure> {
    if topic.is_empty() || topic.contains(['+', '#', '\0']) {
        return Err(Failure::Usage(format!(
            "invalid topic \"{topic}\": it must not be empty or contain + or #"
        )));
    }
    let (broker_settings, _) = broker_settings(settings, options)?;
    let client = connect(&broker_settings)?;
    let made = if retain { paho_mqtt::Message::new_retained } else { paho_mqtt::Message::new };
    client
        .publish(made(topic, message, broker_settings.qos))
        .map_err(|error| connection_error(&broker_settings, &error))?;
    // The broker has the message; an error of the disconnect does not matter.
    let _ = client.disconnect(None);
    let json = json!({ "status": "success", "topic": topic, "message": message, "retained": retain });
    out.print_result(
        &json.to_string(),
        &format!("Published to {}: {}", escape_control(topic), escape_control(message)),
    );
    Ok(())
}

fn follow(out: Output, broker_settings: &BrokerSettings, topic: &str) -> Result<(), Failure> {
    let mut client = connect(broker_settings)?;
    loop {
        let messages = client.start_consuming();
        client
            .subscribe(topic, broker_settings.qos)
            .map_err(|error| Failure::Refused(403, subscription_error(topic, &error)))?;
        // The library returns `None` when the connection is lost.
        while let Ok(Some(message)) = messages.recv() {
            let mut stdout = io::stdout().lock();
            let line = format_message(out.format, &message);
            if stdout.write_all(line.as_bytes()).and_then(|()| stdout.flush()).is_err() {
                return Ok(());
            }
        }
        out.print_hint(&format!("lost the connection to {}; reconnecting", broker_settings.broker.address()));
        client = reconnect(broker_settings)?;
    }
}

fn subscription_error(topic: &str, error: &Error) -> String {
    json!({ "error": "Refused", "message": format!("the broker refused the subscription to {topic}: {error}") })
        .to_string()
}

fn format_message(format: Format, message: &paho_mqtt::Message) -> String {
    let payload = message.payload_str();
    match format {
        Format::Json => {
            let retained = message.retained();
            json!({ "topic": message.topic(), "payload": payload, "retained": retained }).to_string() + "\n"
        }
        _ => format!("{} {}\n", escape_control(message.topic()), escape_control(&payload)),
    }
}

fn reconnect(broker_settings: &BrokerSettings) -> Result<Client, Failure> {
    let mut pause = Duration::from_millis(250);
    loop {
        std::thread::sleep(pause);
        match connect(broker_settings) {
            Err(Failure::Connection(_)) => pause = (pause * 2).min(MAX_RECONNECT_DELAY),
            other => return other,
        }
    }
}

fn connect(broker_settings: &BrokerSettings) -> Result<Client, Failure> {
    let mut client =
        Client::new(broker_settings.create_options()).map_err(|error| Failure::Local(error.to_string()))?;
    client.set_timeout(TIMEOUT);
    let options = broker_settings.connect_options(None).map_err(Failure::Usage)?;
    match client.connect(options) {
        Ok(_) => Ok(client),
        Err(error) => Err(connection_error(broker_settings, &error)),
    }
}

fn connection_error(broker_settings: &BrokerSettings, error: &Error) -> Failure {
    let text =
        format!("broker {}: {}", broker_settings.broker.address(), broker_settings.describe_error(error));
    match error {
        Error::ConnectReturn(_) | Error::ReasonCode(..) => {
            Failure::Refused(403, json!({ "error": "Refused", "message": text }).to_string())
        }
        _ => Failure::Connection(text),
    }
}

/// Returns the connection settings and, if known, the prefix of the server's topics.
fn broker_settings(
    settings: &Settings,
    options: &Options,
) -> Result<(BrokerSettings, Option<String>), Failure> {
    let (mut broker_settings, prefix) = match (&options.broker, &options.file) {
        (Some(text), _) => (default_settings(parse_broker(text)?, MqttVersion::V3_1_1), None),
        (None, Some(file)) => settings_from_file(&super::files::of_cluster(settings, file)?)?,
        (None, None) => settings_from_server(settings)?,
    };
    if options.mqtt5 {
        broker_settings.version = MqttVersion::V5;
    }
    if let Some(user) = &options.mqtt_user {
        broker_settings.username = user.clone();
        broker_settings.password = String::new();
    }
    if let Some(path) = &options.mqtt_password_file {
        broker_settings.password = super::secret_files::password(path)?.to_string();
    }
    let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
    for (file, option) in broker_settings.files.iter_mut().zip([&options.cafile, &options.cert, &options.key])
    {
        if let Some(path) = option {
            *file = Some(absolute(path));
        }
    }
    broker_settings.qos = options.qos.map_or(1, i32::from);
    Ok((broker_settings, prefix))
}

fn parse_broker(text: &str) -> Result<Broker, Failure> {
    Broker::parse(text, 1883, false).map_err(Failure::Usage)
}

fn default_settings(broker: Broker, version: MqttVersion) -> BrokerSettings {
    BrokerSettings {
        broker,
        version,
        // Client IDs must be unique.
        client_id: format!("bctl-{}-{}", process::own_id(), clock::monotonic_micros()),
        username: String::new(),
        password: String::new(),
        files: [None, None, None],
        keep_alive: KEEP_ALIVE,
        limit: TIMEOUT,
        qos: 1,
    }
}

fn settings_from_file(file: &Path) -> Result<(BrokerSettings, Option<String>), Failure> {
    let loaded = config::load_with_main_file(file).map_err(|rejected| {
        Failure::Local(
            rejected
                .errors
                .first()
                .map(ToString::to_string)
                .unwrap_or_else(|| format!("cannot read {}", file.display())),
        )
    })?;
    let config = loaded.config;
    let own = default_settings(config.broker(), config.mqtt_version);
    let broker_settings = BrokerSettings {
        client_id: own.client_id,
        keep_alive: KEEP_ALIVE,
        limit: TIMEOUT,
        ..BrokerSettings::configured(&config)
    };
    Ok((broker_settings, Some(config.mqtt_topic_prefix)))
}

fn settings_from_server(settings: &Settings) -> Result<(BrokerSettings, Option<String>), Failure> {
    let answer = Api::new(settings)?.get("/mqtt")?;
    let word = |key| answer.value.get(key).and_then(Value::as_str).unwrap_or_default();
    if answer.value.get("enabled") != Some(&Value::Bool(true)) {
        return Err(Failure::Local("the server has mqtt_enabled = off; use --broker".to_owned()));
    }
    let version = if word("version") == "5" { MqttVersion::V5 } else { MqttVersion::V3_1_1 };
    Ok((default_settings(parse_broker(word("broker"))?, version), Some(word("topic_prefix").to_owned())))
}
