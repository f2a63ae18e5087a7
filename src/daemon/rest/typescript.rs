//! Generates the dashboard's types of the responses (`web/src/responses.ts`) from the table of endpoints, and copies
//! the remedies of the routing rules there.

use serde_json::Value;

use super::endpoints::{ENDPOINTS, Handler};

const HEAD: &str = "\
// Generated from the reports by `UPDATE_REST_PAGE=1 cargo test --lib rest`. doc/ref/rest.md describes the fields.

/** Body of the response for each path. */
export interface Responses {
";

fn type_of(schema: &Value, indent: &str) -> String {
    if let Some(variants) = schema["anyOf"].as_array().or(schema["oneOf"].as_array()) {
        return variants.iter().map(|it| type_of(it, indent)).collect::<Vec<_>>().join(" | ");
    }
    let field = |(name, field): (&String, &Value)| {
        let is_required = schema["required"].as_array().is_some_and(|all| all.iter().any(|it| it == name));
        let inner = format!("{indent}  ");
        format!("{inner}{name}{}: {}\n", if is_required { "" } else { "?" }, type_of(field, &inner))
    };
    let named = |kind: &Value| match (kind.as_str().unwrap_or("unknown"), schema["properties"].as_object()) {
        ("integer", _) => "number".to_owned(),
        ("array", _) => format!("Array<{}>", type_of(&schema["items"], indent)),
        ("object", Some(fields)) => format!("{{\n{}{indent}}}", fields.iter().map(field).collect::<String>()),
        (other, _) => other.to_owned(),
    };
    match &schema["type"] {
        Value::Array(kinds) => kinds.iter().map(named).collect::<Vec<_>>().join(" | "),
        kind => named(kind),
    }
}

#[test]
fn dashboard_types_are_up_to_date() {
    let mut text = HEAD.to_owned();
    for endpoint in ENDPOINTS.iter().filter(|endpoint| endpoint.placeholder.is_none()) {
        let path = endpoint.path.trim_start_matches("/api/v1/");
        // All other commands answer like these, and some share their path with a report.
        let is_listed = !matches!(endpoint.handler, Handler::Command(_)) || path.starts_with("control/");
        if is_listed && let Some(schema) = endpoint.content.schema() {
            text += &format!("  '{path}': {}\n", type_of(&schema, "  "));
        }
    }
    text += "}\n\n/** What to change about a routing rule. */\nexport const REMEDIES: Record<string, string> = {\n";
    for (rule, remedy) in routing::route::REMEDIES {
        text += &format!("  {rule}: {},\n", Value::from(*remedy));
    }
    text += "}\n";
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../web/src/responses.ts");
    if std::env::var_os("UPDATE_REST_PAGE").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let there = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(there == text, "UPDATE_REST_PAGE=1 cargo test --lib rest rewrites it");
}
