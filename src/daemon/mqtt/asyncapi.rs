//! AsyncAPI document, generated from the table of topics.

use serde_json::{Map, Value, json};

use super::topic::{TOPICS, Topic};
use base::identity;
use state::config::mqtt_topics::event_names;

/// Description of `instance`, in addresses and in payloads.
const INSTANCE: &str = "Name of the publishing instance: its host name and port, or its own mqtt_client_id.";

/// Returns the AsyncAPI 3.0 document.
pub fn document() -> Value {
    let mut channels = Map::new();
    let mut operations = Map::new();
    for topic in TOPICS {
        let name = channel_name(topic);
        operations.insert(
            format!("publish_{name}"),
            json!({"action": "send", "channel": {"$ref": format!("#/channels/{name}")}, "summary": topic.about}),
        );
        channels.insert(name, channel(topic));
    }
    json!({
        "asyncapi": "3.0.0",
        "info": {
            "title": "pgbalancer",
            "version": identity::VERSION,
            "description": "MQTT messages of pgbalancer, a load balancer and connection pooler for PostgreSQL. \
                            The parameter mqtt_topics can change the addresses.",
            "license": {"name": "PostgreSQL"},
        },
        "defaultContentType": "application/json",
        "channels": channels,
        "operations": operations,
    })
}

fn channel_name(topic: &Topic) -> String {
    topic.address.replace(['{', '}'], "").replace('/', "_")
}

fn channel(topic: &Topic) -> Value {
    let mut parameters = Map::new();
    let prefix = json!({"description": "mqtt_topic_prefix", "default": "pgbalancer"});
    parameters.insert("prefix".to_owned(), prefix);
    if topic.address.contains("{instance}") {
        parameters.insert("instance".to_owned(), json!({"description": INSTANCE}));
    }
    if topic.address.contains("{id}") {
        parameters.insert("id".to_owned(), json!({"description": "Node number."}));
    }
    if topic.address.contains("{event}") {
        let names: Vec<&str> = event_names().collect();
        parameters.insert("event".to_owned(), json!({"description": "Type of the event.", "enum": names}));
    }
    let mut schema = (topic.schema)();
    let is_text = schema["type"] == "string";
    if !is_text {
        schema["properties"]["instance"] = json!({"description": INSTANCE, "type": "string"});
        if let Some(Value::Array(required)) = schema.get_mut("required") {
            required.push(json!("instance"));
        }
    }
    json!({
        "address": format!("{{prefix}}/{}", topic.address),
        "description": topic.about,
        "parameters": parameters,
        "messages": {
            "message": {
                "contentType": if is_text { "text/plain" } else { "application/json" },
                "payload": schema,
                "bindings": {"mqtt": {"bindingVersion": "0.2.0"}},
            },
        },
        "bindings": {"mqtt": {"bindingVersion": "0.2.0"}},
        "x-retained": topic.retained,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `UPDATE_ASYNCAPI=1 cargo test --lib asyncapi` rewrites the file.
    #[test]
    fn asyncapi_file_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../doc/ref/asyncapi.json");
        let text = serde_json::to_string_pretty(&document()).unwrap() + "\n";
        if std::env::var_os("UPDATE_ASYNCAPI").is_some() {
            std::fs::write(path, &text).unwrap();
        }
        assert!(std::fs::read_to_string(path).unwrap_or_default() == text, "UPDATE_ASYNCAPI=1 rewrites it");
    }
}
