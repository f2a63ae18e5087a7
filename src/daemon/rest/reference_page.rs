//! Generates the reference page (`doc/ref/rest.md`) from the table of endpoints.

use std::fmt::Write;

use serde_json::Value;

use super::endpoints::{Content, ENDPOINTS, Endpoint};
use super::openapi::error_statuses;
use super::request::Method;
use admin::AccessLevel;

const HEAD: &str = "\
# REST API

Enabled by `rest_api_enabled = on`. It listens on `rest_api_listen_addresses`, port `rest_api_port`, and on the Unix socket
`.s.PGREST.<port>` in the first `pcp_socket_dir`. This page is generated from the table in `src/daemon/rest/endpoints.rs`
(`UPDATE_REST_PAGE=1 cargo test --lib rest`), as is the OpenAPI document at `/api/v1/openapi.json`.

    curl http://localhost:8080/api/v1/status
    curl -X POST http://localhost:8080/api/v1/nodes/1/detach
    curl --unix-socket /tmp/.s.PGREST.8080 http://localhost/api/v1/nodes

Access:

* Clients on this host may read. Other hosts need a token, except for `/metrics`. The probes, the login and the files of the
  dashboard need no token, and ignore one.
* Changes, statements and texts in the configuration need the role operator: a token
  (`Authorization: Bearer …`), or the Unix socket as root or as the user of the service.
* The API is open if the file has none of `rest_api_trust_local = off`, a valid `rest_api_jwt_secret` and `rest_api_auth_file`.
  Then all clients on this host may change things, and no others. The statements of sessions and locks have literals, so they
  still need a login with a password, or the Unix socket as above.
* With `rest_api_jwt_enabled = on` all requests need a token.
* `POST /api/v1/auth/login` returns a token for the users of pcp.conf, which are operators, or for those of
  `rest_api_auth_file`. Its lines are `name:role:verifier`; a verifier is a SCRAM-SHA-256 secret as PostgreSQL stores it, or
  an argon2 hash in PHC format. Each address may fail ten times a minute. `rest_api_jwt_secret` needs at least 32 bytes;
  changing it invalidates all tokens. Removing or changing a user invalidates that user's tokens, and
  `POST /api/v1/auth/logout` ends one token.
* `rest_api_metrics_token` is a fixed token for `/metrics` only. It does not expire.
* `rest_api_server_token` is a fixed token of a viewer, for `pgbalancer rejoin`. If it is set, other hosts need a token for `/metrics`, too.
* With `rest_api_ssl`, plain HTTP from this host gets status 426. `bctl` then uses the Unix socket, if its user is root or owns that.
* All other endpoints check a token even if they need none. `Host` must be localhost, an IP address, or a name in
  `rest_api_listen_addresses` or `rest_api_allowed_hosts`; requests of pages from other origins are refused.
  `/healthz` and `/readyz` answer under any name.

Errors are `{\"error\": \"<title>\", \"message\": \"<cause and remedy>\", \"status\": <status>}`. Times are unix seconds.
A trailing slash in a path is ignored; HEAD is GET without the body; the body of a POST is optional, and a query string in a POST is an error (400).
Each action is logged with user and address. Limits: 32 KiB and 100 fields per request head, 1 MiB per body, 512 connections, 64 event streams, and
16 MB for all unfinished requests and unread responses. At one of the last three limits, the address that holds the most loses the
connection that has waited longest for its client. A new event stream gets 503 unless another address has more streams.
If a head is too long (431) or not HTTP (400), the error has no body.
";

/// Returns the page in Markdown.
pub fn page() -> String {
    let mut text = HEAD.to_owned();
    for (title, method) in [("Reports", Method::Get), ("Actions", Method::Post)] {
        let _ = write!(text, "\n## {title}\n");
        for endpoint in ENDPOINTS.iter().filter(|endpoint| endpoint.method == method) {
            describe(&mut text, endpoint);
        }
    }
    text
}

fn describe(text: &mut String, endpoint: &Endpoint) {
    let method = endpoint.method.name().to_ascii_uppercase();
    let _ = write!(text, "\n### {method} {}\n\n{}\n", endpoint.path, endpoint.about);
    let who = match endpoint.access {
        AccessLevel::Public => "Needs no token. ",
        AccessLevel::Metrics => "Also accepts `rest_api_metrics_token`. ",
        AccessLevel::User | AccessLevel::Viewer | AccessLevel::Anonymous => "",
        AccessLevel::Operator => "Needs the role operator. ",
    };
    let also = endpoint.aliases.iter().map(|path| format!("`{path}`")).collect::<Vec<_>>().join(", ");
    let also = if also.is_empty() { String::new() } else { format!("Also {also}. ") };
    let statuses = error_statuses(endpoint).iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
    let _ = write!(text, "{who}{also}Status {}; errors {statuses}.\n\n", endpoint.status);
    for parameter in endpoint.query {
        let _ = writeln!(text, "* query `{}`: {}", parameter.name, parameter.about);
    }
    if let Some(body) = endpoint.body {
        let _ = writeln!(text, "* body:");
        fields(text, &body(), 1);
    }
    match endpoint.content {
        Content::Text(kind) => {
            let _ = writeln!(text, "* response: `{kind}`");
        }
        Content::Json(_) | Content::Events => {
            let schema = endpoint.content.schema().unwrap_or_default();
            if schema["properties"].is_object() {
                let _ = writeln!(text, "* response:");
                fields(text, &schema, 1);
            }
        }
    }
}

fn fields(text: &mut String, schema: &Value, depth: usize) {
    let required: Vec<&str> =
        schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        let kind = match &field["type"] {
            Value::Array(kinds) => kinds.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or "),
            kind => kind.as_str().unwrap_or("").to_owned(),
        };
        let must = if required.contains(&name.as_str()) { "" } else { ", optional" };
        let about = field["description"].as_str().unwrap_or("");
        let _ = writeln!(text, "{}* `{name}` ({kind}{must}): {about}", "  ".repeat(depth));
        let inner = if field["items"].is_object() { &field["items"] } else { field };
        fields(text, inner, depth + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_page_is_up_to_date() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../doc/ref/rest.md");
        if std::env::var_os("UPDATE_REST_PAGE").is_some() {
            std::fs::write(&path, page()).unwrap();
        }
        let there = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(there == page(), "UPDATE_REST_PAGE=1 cargo test --lib rest rewrites it");
    }
}
