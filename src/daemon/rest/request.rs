//! Parses the head of a request: endpoint, path values and query parameters. All sizes are limited.

use super::endpoints::{ENDPOINTS, Endpoint};
use super::error::ApiError;

/// Maximum length of path and query.
const MAX_TARGET_LEN: usize = 4096;

/// Maximum number of query parameters.
const MAX_PARAMETERS: usize = 32;

/// HTTP method of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// Also serves HEAD, without the body.
    Get,
    Post,
}

impl Method {
    /// Name in lower case, as in OpenAPI.
    pub fn name(self) -> &'static str {
        match self {
            Method::Get => "get",
            Method::Post => "post",
        }
    }

    fn allowed(self) -> &'static str {
        match self {
            Method::Get => "GET, HEAD",
            Method::Post => "POST",
        }
    }
}

/// Relevant parts of a request head.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestHead<'a> {
    pub method: &'a str,
    /// Path and query as received.
    pub target: &'a str,
    /// `Host`, or the host of an absolute target.
    pub host: Option<&'a str>,
    /// True before HTTP/1.1, which requires `Host`.
    pub is_http_1_0: bool,
    /// `Origin`.
    pub origin: Option<&'a str>,
    /// `Sec-Fetch-Site`.
    pub fetch_site: Option<&'a str>,
    /// `Authorization`.
    pub authorization: Option<&'a str>,
    /// `Last-Event-ID`.
    pub last_event: Option<&'a str>,
    /// `If-None-Match`.
    pub if_none_match: Option<&'a str>,
}

/// Endpoint of a request, with its parameters.
#[derive(Clone)]
pub struct MatchedEndpoint {
    pub endpoint: &'static Endpoint,
    /// Values of the placeholders in the path.
    pub values: Vec<String>,
    /// Query parameters.
    pub query: Vec<(String, String)>,
    /// True if the client wants only the head of the response.
    pub is_head: bool,
}

/// Error if no endpoint matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoutingError(pub ApiError);

impl MatchedEndpoint {
    /// Finds the endpoint of a request.
    ///
    /// # Errors
    /// No endpoint matches, or the target is not valid.
    pub fn find(head: &RequestHead<'_>) -> Result<MatchedEndpoint, RoutingError> {
        if head.target.len() > MAX_TARGET_LEN {
            let text = format!("the path and query are longer than {MAX_TARGET_LEN} bytes");
            return Err(RoutingError(ApiError::bad_request(text)));
        }
        let (path, query) = head.target.split_once('?').unwrap_or((head.target, ""));
        let segments = split_path(path).map_err(RoutingError)?;
        let query = parse_query(query).map_err(RoutingError)?;
        let all =
            ENDPOINTS.iter().filter_map(|endpoint| Some((endpoint, match_endpoint(endpoint, &segments)?)));
        let there: Vec<(&Endpoint, Vec<String>)> = all.collect();
        let Some((first, _)) = there.first() else {
            let text = format!("{path} does not exist; GET /api/v1/openapi.json lists all endpoints");
            return Err(RoutingError(ApiError::new(404, text)));
        };
        let methods: Vec<Method> = there.iter().map(|(endpoint, _)| endpoint.method).collect();
        let (method, is_head) = match head.method {
            "GET" => (Method::Get, false),
            "HEAD" => (Method::Get, true),
            "POST" => (Method::Post, false),
            _ => return Err(RoutingError(not_allowed(first.path, &methods, head.method))),
        };
        let found = there.iter().find(|(endpoint, _)| endpoint.method == method);
        match found {
            Some((endpoint, values)) => {
                Ok(MatchedEndpoint { endpoint, values: values.clone(), query, is_head })
            }
            None => Err(RoutingError(not_allowed(first.path, &methods, head.method))),
        }
    }

    /// Refuses a POST with a query. Actions take their options from the body, and would run without those of the query.
    pub(super) fn refuse_query_of_action(&self) -> Result<(), ApiError> {
        match self.query.first() {
            Some((name, _)) if self.endpoint.method == Method::Post => Err(ApiError::bad_request(format!(
                "a POST takes no query parameters, such as \"{}\"; send options as a JSON object in the body",
                name.escape_debug()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the number in the path.
    ///
    /// # Errors
    /// The value has more than nine digits or is not a number.
    pub fn path_number(&self) -> Result<i64, ApiError> {
        let text = self.path_value();
        let is_number = (1..=9).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
        let number = if is_number { text.parse().ok() } else { None };
        number.ok_or_else(|| ApiError::bad_request(format!("\"{}\" is not a number", text.escape_debug())))
    }

    /// Returns the text in the path.
    pub(crate) fn path_value(&self) -> &str {
        self.values.first().map_or("", String::as_str)
    }

    /// Returns a numeric query parameter, or `None` if it is missing.
    ///
    /// # Errors
    /// The value is not a number.
    pub(crate) fn query_number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        self.query_text(name).map(|value| parse_number(name, value)).transpose()
    }

    /// Returns a query parameter, or `None` if it is missing.
    pub(crate) fn query_text(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

pub(super) fn parse_number(name: &str, value: &str) -> Result<u64, ApiError> {
    let wrong =
        || ApiError::bad_request(format!("{name} is \"{}\", which is not a number", value.escape_debug()));
    if value.bytes().all(|byte| byte.is_ascii_digit()) {
        value.parse().map_err(|_| wrong())
    } else {
        Err(wrong())
    }
}

/// Error 405 for a path with these methods.
fn not_allowed(path: &str, methods: &[Method], method: &str) -> ApiError {
    let allow = match methods {
        [only] => only.allowed(),
        _ => "GET, HEAD, POST",
    };
    let text = format!("method {method:.20} is not allowed for {path}; use {allow}");
    ApiError { allow: Some(allow), ..ApiError::new(405, text) }
}

/// Returns the values of the placeholders if the path belongs to the endpoint.
fn match_endpoint(endpoint: &Endpoint, segments: &[String]) -> Option<Vec<String>> {
    let mut paths = std::iter::once(&endpoint.path).chain(endpoint.aliases);
    paths.find_map(|path| match_path(path, segments))
}

fn match_path(path: &str, segments: &[String]) -> Option<Vec<String>> {
    let mut pattern = path.split('/').skip(1);
    let mut values = Vec::new();
    for segment in segments {
        match pattern.next()? {
            place if place.starts_with('{') => values.push(segment.clone()),
            fixed if fixed == segment => {}
            _ => return None,
        }
    }
    pattern.next().is_none().then_some(values)
}

/// Splits a path into segments; a trailing slash is ignored.
fn split_path(path: &str) -> Result<Vec<String>, ApiError> {
    let inner =
        path.strip_prefix('/').ok_or_else(|| ApiError::bad_request("the path does not begin with /"))?;
    inner.strip_suffix('/').unwrap_or(inner).split('/').map(|part| percent_decode(part, false)).collect()
}

fn parse_query(query: &str) -> Result<Vec<(String, String)>, ApiError> {
    let parts: Vec<&str> = query.split('&').filter(|part| !part.is_empty()).collect();
    if parts.len() > MAX_PARAMETERS {
        return Err(ApiError::bad_request(format!("the query has more than {MAX_PARAMETERS} parameters")));
    }
    let pair = |part: &&str| {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        Ok((percent_decode(name, true)?, percent_decode(value, true)?))
    };
    parts.iter().map(pair).collect()
}

/// Decodes percent-encoding.
fn percent_decode(text: &str, plus_is_blank: bool) -> Result<String, ApiError> {
    let wrong = |what: &str| ApiError::bad_request(format!("\"{}\": {what}", text.escape_debug()));
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let digits = rest.next().and_then(hex).zip(rest.next().and_then(hex));
                let (high, low) =
                    digits.ok_or_else(|| wrong("% is not followed by two hexadecimal digits"))?;
                high << 4 | low
            }
            b'+' if plus_is_blank => b' ',
            byte => byte,
        });
    }
    if bytes.contains(&0) {
        return Err(wrong("it contains a NUL byte"));
    }
    String::from_utf8(bytes).map_err(|_| wrong("it is not UTF-8"))
}

fn hex(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn find(method: &str, target: &str) -> Result<(String, Vec<String>), u16> {
        let found = MatchedEndpoint::find(&RequestHead { method, target, ..RequestHead::default() });
        found.map(|found| (found.endpoint.path.to_owned(), found.values)).map_err(|wrong| wrong.0.status)
    }

    #[test]
    fn paths_aliases_and_methods_are_matched() {
        for (method, target, expected) in [
            ("GET", "/api/v1/status", Ok(("/api/v1/status", vec![]))),
            ("HEAD", "/api/v1/status/", Ok(("/api/v1/status", vec![]))),
            ("GET", "/api/status?x=1", Ok(("/api/v1/status", vec![]))),
            ("GET", "/api/health", Ok(("/api/v1/health/stats", vec![]))),
            ("GET", "/api/v1/nodes/1", Ok(("/api/v1/nodes/{id}", vec!["1"]))),
            ("GET", "/api/v1/nodes/%31", Ok(("/api/v1/nodes/{id}", vec!["1"]))),
            ("POST", "/api/v1/nodes/1/attach", Ok(("/api/v1/nodes/{id}/attach", vec!["1"]))),
            ("POST", "/api/login", Ok(("/api/v1/auth/login", vec![]))),
            ("GET", "/metrics", Ok(("/metrics", vec![]))),
            ("GET", "/api/v1/nodes/1/attach", Err(405)),
            ("DELETE", "/api/v1/nodes", Err(405)),
            ("BREW", "/api/v1/nowhere", Err(404)),
            ("GET", "/", Err(404)),
            ("GET", "/api/v1/nodes/1/x/attach", Err(404)),
            ("GET", "/api/v1//nodes", Err(404)),
            ("GET", "status", Err(400)),
            ("GET", "/api/v1/nodes/%zz", Err(400)),
            ("GET", "/api/v1/nodes/%ff", Err(400)),
            ("GET", "/api/v1/nodes/%00", Err(400)),
        ] {
            let expected = expected.map(|(path, values): (&str, Vec<&str>)| {
                (path.to_owned(), values.into_iter().map(str::to_owned).collect())
            });
            assert_eq!(find(method, target), expected, "{method} {target}");
        }
        let long = format!("/api/v1/status?{}", "a".repeat(5000));
        let many = format!("/api/v1/status?{}", "a=1&".repeat(33));
        assert_eq!((find("GET", &long), find("GET", &many)), (Err(400), Err(400)));
    }

    #[test]
    fn wrong_method_is_answered_with_allowed_ones() {
        let head = RequestHead { method: "PUT", target: "/api/v1/control/reload", ..RequestHead::default() };
        assert_eq!(MatchedEndpoint::find(&head).err().unwrap().0.allow, Some("POST"));
        let head = RequestHead { method: "POST", target: "/api/v1/status", ..RequestHead::default() };
        assert_eq!(MatchedEndpoint::find(&head).err().unwrap().0.allow, Some("GET, HEAD"));
        let head =
            RequestHead { method: "PUT", target: "/api/v1/nodes/1/recovery", ..RequestHead::default() };
        assert_eq!(MatchedEndpoint::find(&head).err().unwrap().0.allow, Some("GET, HEAD, POST"));
    }

    #[test]
    fn numbers_in_path_and_query_are_checked() {
        let found = |target: &str| {
            MatchedEndpoint::find(&RequestHead { method: "GET", target, ..RequestHead::default() })
                .ok()
                .unwrap()
        };
        assert_eq!(found("/api/v1/nodes/12").path_number(), Ok(12));
        for odd in ["-1", "1.5", "abc", "9999999999", "%20", "+1"] {
            let target = format!("/api/v1/nodes/{odd}");
            assert_eq!(found(&target).path_number().unwrap_err().status, 400, "{odd}");
        }
        let events = found("/api/v1/events?since=5&follow=0&x=%41+b");
        assert_eq!((events.query_number("since"), events.query_number("until")), (Ok(Some(5)), Ok(None)));
        assert_eq!(events.query[2].1, "A b");
        assert_eq!(found("/api/v1/events?since=").query_number("since").unwrap_err().status, 400);
        assert_eq!(found("/api/v1/events?since=-1").query_number("since").unwrap_err().status, 400);
    }

    proptest! {
        #[test]
        fn any_target_never_panics(target in "\\PC{0,60}", path in "/api/v1/(nodes|config)/[%a-z0-9/?&=+]{0,30}") {
            for target in [target, path] {
                if let Ok(found) = MatchedEndpoint::find(&RequestHead { method: "GET", target: &target, ..RequestHead::default() }) {
                    let _ = (found.path_number(), found.query_number("since"));
                }
            }
        }
    }
}
