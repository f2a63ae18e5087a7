//! OpenAPI document, generated from the table of endpoints.

use serde_json::{Map, Value, json};

use super::endpoints::{Content, ENDPOINTS, Endpoint, Handler};
use super::error::{ErrorBody, TITLES};
use super::request::Method;
use crate::service::json::schema;
use admin::AccessLevel;
use base::identity;

/// Error statuses of every endpoint.
const COMMON_ERRORS: &[u16] = &[400, 401, 403];

/// Returns the OpenAPI 3.1 document.
pub fn document() -> Value {
    let mut paths: Map<String, Value> = Map::new();
    for endpoint in ENDPOINTS {
        let item = paths.entry(endpoint.path).or_insert_with(|| json!({}));
        item[endpoint.method.name()] = operation(endpoint);
        if endpoint.method == Method::Get {
            let mut head = operation(endpoint);
            head["operationId"] = json!(format!("head_{}", operation_id(endpoint)));
            head["responses"].as_object_mut().into_iter().flatten().for_each(|(_, answer)| {
                answer.as_object_mut().map(|answer| answer.remove("content"));
            });
            item["head"] = head;
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "pgbalancer",
            "version": identity::VERSION,
            "description": "Monitoring and administration of pgbalancer, a load balancer and connection pooler for PostgreSQL.",
            "license": {"name": "PostgreSQL", "identifier": "PostgreSQL"},
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": {"Error": schema::<ErrorBody>()},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        },
    })
}

/// Operation ID: method and path, separated by underscores.
fn operation_id(endpoint: &Endpoint) -> String {
    let path = endpoint.path.strip_prefix("/api/v1").unwrap_or(endpoint.path);
    let words = path.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    std::iter::once(endpoint.method.name()).chain(words).collect::<Vec<_>>().join("_")
}

fn operation(endpoint: &Endpoint) -> Value {
    let mut operation = json!({
        "operationId": operation_id(endpoint),
        "summary": endpoint.about,
        "responses": responses(endpoint),
    });
    let parameters = parameters(endpoint);
    if !parameters.is_empty() {
        operation["parameters"] = Value::Array(parameters);
    }
    if let Some(body) = endpoint.body {
        let schema = body();
        // A login may omit the body: see the description of the endpoint.
        let required = schema["required"].is_array() && !matches!(endpoint.handler, Handler::Login);
        operation["requestBody"] =
            json!({"required": required, "content": {"application/json": {"schema": schema}}});
    }
    // Whether a token is needed depends on the configuration.
    if endpoint.access != AccessLevel::Public {
        operation["security"] = json!([{}, {"token": []}]);
    }
    operation
}

fn parameters(endpoint: &Endpoint) -> Vec<Value> {
    let place = endpoint
        .placeholder
        .map(|(name, schema)| json!({"name": name, "in": "path", "required": true, "schema": schema()}));
    let query = endpoint.query.iter().map(|parameter| {
        json!({
            "name": parameter.name,
            "in": "query",
            "required": false,
            "description": parameter.about,
            "schema": (parameter.schema)(),
        })
    });
    place.into_iter().chain(query).collect()
}

fn responses(endpoint: &Endpoint) -> Value {
    let content = match endpoint.content {
        Content::Json(schema) => json!({"application/json": {"schema": schema()}}),
        Content::Text(kind) => {
            let kind = kind.split(';').next().unwrap_or(kind);
            json!({kind: {"schema": {"type": "string"}}})
        }
        Content::Events => json!({
            "text/event-stream": {"schema": {"type": "string"}},
            "application/json": {"schema": endpoint.content.schema()},
        }),
    };
    let mut responses = Map::new();
    responses.insert(endpoint.status.to_string(), json!({"description": endpoint.about, "content": content}));
    let error = json!({"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}});
    for status in error_statuses(endpoint) {
        let title = TITLES.iter().find(|(known, _)| *known == status).map_or("", |(_, title)| *title);
        responses.insert(status.to_string(), json!({"description": title, "content": error}));
    }
    Value::Object(responses)
}

/// Returns the error statuses of an endpoint.
pub(super) fn error_statuses(endpoint: &Endpoint) -> Vec<u16> {
    let body: &[u16] = if endpoint.method == Method::Post { &[408, 413] } else { &[] };
    let mut all: Vec<u16> = [COMMON_ERRORS, endpoint.error_statuses, body].concat();
    all.sort_unstable();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_has_a_unique_operation_id() {
        let document = document();
        let mut names = Vec::new();
        for endpoint in ENDPOINTS {
            let operation = &document["paths"][endpoint.path][endpoint.method.name()];
            let name = operation["operationId"].as_str().unwrap().to_owned();
            assert!(!names.contains(&name), "{name}");
            names.push(name);
            assert!(operation["responses"][endpoint.status.to_string()].is_object(), "{}", endpoint.path);
        }
        assert!(names.contains(&"post_nodes_id_attach".to_owned()), "{names:?}");
        let head = &document["paths"]["/api/v1/status"]["head"]["responses"]["200"];
        assert!(head["description"].is_string() && head["content"].is_null());
    }
}
