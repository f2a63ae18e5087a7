//! Authentication and authorization of the REST API.

use std::io::{Read, Write};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use super::rest::start;
use crate::harness::balancer::{Conf, Program};
use crate::harness::rest::{Response, get, open, over_unix, post, read_to_end, request};
use crate::harness::{Balancer, pcp, process, shared, wait};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// SCRAM verifier of the password `pencil`.
pub(crate) const SCRAM: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$\
                     WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

pub(crate) fn with_tokens(conf: Conf) -> Conf {
    conf.set("rest_api_jwt_enabled", "on").set("rest_api_jwt_secret", &format!("'{SECRET}'"))
}

pub(crate) fn login(balancer: &Balancer, user: &str, password: &str) -> Response {
    post(balancer, "/api/v1/auth/login", &json!({"username": user, "password": password}).to_string())
}

pub(crate) fn token(answer: Response) -> String {
    answer.success_json()["token"].as_str().expect("a token").to_owned()
}

fn shown(balancer: &Balancer, method: &str, path: &str, token: &str) -> Response {
    request(balancer, method, path, &format!("Authorization: Bearer {token}\r\n"), "")
}

#[test]
pub(crate) fn tokens_are_required_except_for_login_and_health() {
    let balancer = start(with_tokens);
    for (method, path) in [
        ("GET", "/api/v1/status"),
        ("GET", "/metrics"),
        ("GET", "/nowhere"),
        ("POST", "/api/v1/nodes/1/detach"),
        ("GET", "/api/v1/events"),
        ("GET", "/api/v1/openapi.json"),
    ] {
        let answer = request(&balancer, method, path, "", "");
        assert!(answer.header("www-authenticate").is_some(), "{answer:?}");
        assert!(answer.error_message(401).contains("POST /api/v1/auth/login"), "{path}");
    }
    over_unix(&balancer, "POST", "/api/v1/control/reload").error_message(401);
    assert_eq!((get(&balancer, "/healthz").status, get(&balancer, "/readyz").status), (200, 200));
    assert_eq!(
        post(&balancer, "/api/v1/auth/login", "").error_message(401),
        "user and password are required"
    );
    let given = login(&balancer, pcp::USER, pcp::PASSWORD).success_json();
    assert_eq!((&given["role"], &given["expires_in"]), (&json!("operator"), &json!(3600)));
    let token = given["token"].as_str().unwrap();
    assert_eq!(shown(&balancer, "GET", "/api/v1/status", token).success_json()["nodes"], 3);
    shown(&balancer, "POST", "/api/v1/control/reload", token).success_json();
    balancer.wait_log(&format!("REST user \"{}\" from 127.0.0.1(", pcp::USER));
    balancer.wait_log("): reload the configuration: done");
    let secret = |text: &str| !balancer.log_contains(text);
    assert!(secret(token) && secret(pcp::PASSWORD) && secret(SECRET));
}

#[test]
fn forged_and_expired_tokens_are_rejected() {
    // An invalid token is rejected even where none is required.
    for change in [with_tokens, |conf: Conf| conf.set("rest_api_jwt_secret", &format!("'{SECRET}'"))] {
        let mut balancer = start(|conf| change(conf).set("rest_api_jwt_expiry", "3600"));
        let good = token(login(&balancer, pcp::USER, pcp::PASSWORD));
        let parts: Vec<&str> = good.split('.').collect();
        let encoded = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let mut claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[1]).unwrap()).unwrap();
        let mut head: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(parts[0]).unwrap()).unwrap();
        claims["exp"] = json!(9_999_999_999_u64);
        head["alg"] = json!("none");
        for forged in [
            format!("{}.{}.{}", parts[0], encoded(&claims), parts[2]),
            format!("{}.{}.", encoded(&head), encoded(&claims)),
            format!("{}.{}.{}", encoded(&head), parts[1], parts[2]),
            format!("{}.{}.", parts[0], parts[1]),
            "aaaaaaaa.b.c".to_owned(),
            String::new(),
        ] {
            shown(&balancer, "GET", "/api/v1/status", &forged).error_message(401);
            shown(&balancer, "POST", "/api/v1/nodes/1/detach", &forged).error_message(401);
        }
        request(&balancer, "GET", "/api/v1/status", "Authorization: Basic YTpi\r\n", "").error_message(401);
        assert_eq!(shown(&balancer, "GET", "/api/v1/status", &good).status, 200);
        // A new secret invalidates all tokens.
        balancer.rewrite(|conf| conf.set("rest_api_jwt_secret", &format!("'{SECRET}x'")));
        balancer.reload();
        wait::until_equal(401, || shown(&balancer, "GET", "/api/v1/status", &good).status);
        let refused = shown(&balancer, "GET", "/api/v1/status", &good).error_message(401);
        assert!(refused.contains("signed with another secret"), "{refused}");
        // A token issued for one second expires.
        balancer.rewrite(|conf| conf.set("rest_api_jwt_expiry", "1"));
        balancer.reload();
        wait::until_equal(json!(1), || {
            login(&balancer, pcp::USER, pcp::PASSWORD).success_json()["expires_in"].clone()
        });
        let short = token(login(&balancer, pcp::USER, pcp::PASSWORD));
        wait::until_equal(401, || shown(&balancer, "GET", "/api/v1/status", &short).status);
        assert!(shown(&balancer, "GET", "/api/v1/status", &short).error_message(401).contains("expired"));
    }
}

#[test]
fn login_probes_and_files_ignore_credentials() {
    let balancer = start(with_tokens);
    let account = json!({"username": pcp::USER, "password": pcp::PASSWORD}).to_string();
    for value in ["Bearer stale", "Basic YTpi", "Bearer ä"] {
        let lines = format!("Authorization: {value}\r\n");
        request(&balancer, "POST", "/api/v1/auth/login", &lines, &account).success_json();
        for path in ["/healthz", "/readyz", "/"] {
            assert_eq!(request(&balancer, "GET", path, &lines, "").status, 200, "{path} {value}");
        }
        request(&balancer, "GET", "/api/v1/status", &lines, "").error_message(401);
    }
}

#[test]
fn logout_ends_only_its_token_also_after_a_restart() {
    let mut balancer = start(with_tokens);
    let tokens = [(); 2].map(|()| token(login(&balancer, pcp::USER, pcp::PASSWORD)));
    let statuses = |balancer: &Balancer| {
        tokens.each_ref().map(|token| shown(balancer, "POST", "/api/v1/ai-stats/reset", token).status)
    };
    shown(&balancer, "POST", "/api/v1/auth/logout", &tokens[0]).success_json();
    assert_eq!(statuses(&balancer), [401, 200]);
    balancer.stop();
    balancer.start_again(&[]);
    assert_eq!(statuses(&balancer), [401, 200]);
}

#[test]
fn action_with_a_query_is_refused() {
    let balancer = start(|conf| conf);
    let refused = post(&balancer, "/api/v1/nodes/1/detach?gracefully=true", "").error_message(400);
    assert!(refused.contains("\"gracefully\"") && refused.contains("body"), "{refused}");
    assert_ne!(get(&balancer, "/api/v1/nodes/1").success_json()["status"], "down");
}

#[test]
fn users_of_a_file_have_roles() {
    let users = format!("# users\nann:viewer:{SCRAM}\nbob:operator:{SCRAM}\n");
    let conf =
        with_tokens(Conf::of(shared()).set("rest_api_enabled", "on")).set("rest_api_auth_file", "'users'");
    let balancer = Balancer::start_with(conf, &[pcp::CONF, ("users", &users)]);
    balancer.wait_roles();
    let (ann, bob) = (token(login(&balancer, "ann", "pencil")), token(login(&balancer, "bob", "pencil")));
    for (user, password) in [("ann", "Pencil"), ("cy", "pencil"), (pcp::USER, pcp::PASSWORD), ("", "")] {
        let refused = login(&balancer, user, password).error_message(401);
        assert_eq!(refused, "username and/or password does not match", "{user}");
    }
    assert_eq!(shown(&balancer, "GET", "/api/v1/nodes", &ann).status, 200);
    let refused = shown(&balancer, "POST", "/api/v1/nodes/1/detach", &ann).error_message(403);
    assert!(refused.contains("role operator"), "{refused}");
    shown(&balancer, "POST", "/api/v1/nodes/1/detach", &bob).success_json();
    balancer.wait_log("REST user \"cy\" from 127.0.0.1(");
    process::write(&balancer.dir.path().join("users"), format!("ann:viewer:{SCRAM}\nbob:viewer:{SCRAM}\n"));
    assert_eq!([ann, bob].map(|token| shown(&balancer, "GET", "/api/v1/nodes", &token).status), [200, 401]);
}

#[test]
fn token_ends_with_its_user_or_password() {
    let balancer = start(|conf| conf);
    let token = token(login(&balancer, pcp::USER, pcp::PASSWORD));
    let mut events = open(&balancer);
    let head = format!("Host: localhost\r\nConnection: close\r\nAuthorization: Bearer {token}");
    write!(events, "GET /api/v1/events HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    events.read_exact(&mut [0]).unwrap();
    for users in [format!("{}:{SECRET}\n", pcp::USER), String::new()] {
        process::write(&balancer.dir.path().join("pcp.conf"), users);
        let refused = shown(&balancer, "GET", "/api/v1/status", &token).error_message(401);
        assert!(refused.contains("removed or changed"), "{refused}");
    }
    post(&balancer, "/api/v1/control/reload", "").success_json();
    assert!(!String::from_utf8_lossy(&read_to_end(&mut events)).contains("reload"));
}

#[test]
fn api_is_open_with_a_warning_until_a_secret_is_set() {
    let mut balancer = start(|conf| conf);
    balancer.wait_log("WARNING:  every user of this host may control pgbalancer");
    let path = "/api/v1/ai-stats/reset";
    post(&balancer, path, "").success_json();
    balancer.rewrite(|conf| conf.set("rest_api_jwt_secret", &format!("'{SECRET}'")));
    balancer.reload();
    wait::until_equal(401, || post(&balancer, path, "").status);
    post(&balancer, "/api/v1/auth/login", "").error_message(401);
    get(&balancer, "/api/v1/status").success_json();
    over_unix(&balancer, "POST", path).success_json();
    shown(&balancer, "POST", path, &token(login(&balancer, pcp::USER, pcp::PASSWORD))).success_json();
}

#[test]
fn failed_logins_are_limited_per_address() {
    let balancer = start(|conf| conf);
    for _ in 0..10 {
        // The login to one account must not allow further guesses for another one.
        login(&balancer, pcp::USER, pcp::PASSWORD).success_json();
        login(&balancer, "other", "wrong").error_message(401);
    }
    let late = login(&balancer, pcp::USER, pcp::PASSWORD);
    assert!(
        late.header("retry-after").and_then(|seconds| seconds.parse::<u64>().ok()) >= Some(1),
        "{late:?}"
    );
    assert!(late.error_message(429).contains("too many failed logins"));
    assert_eq!(over_unix(&balancer, "GET", "/api/v1/status").status, 200);
    for body in ["", "{}", "[]", "{\"username\":\"a\"}", "\u{0}"] {
        let answer = post(&balancer, "/api/v1/auth/login", body);
        assert!([200, 400].contains(&answer.status), "{body}: {answer:?}");
    }
}

#[test]
fn foreign_hosts_and_origins_are_rejected() {
    let balancer = start(|conf| conf.set("rest_api_allowed_hosts", "'pool.example, other.example'"));
    let port = balancer.rest_port();
    for (lines, status) in [
        (format!("Host: localhost:{port}\r\n"), 200),
        (format!("Host: [::1]:{port}\r\n"), 200),
        ("Host: POOL.example\r\n".to_owned(), 200),
        ("Host: evil.example\r\n".to_owned(), 403),
        ("Host: localhost.evil.example\r\n".to_owned(), 403),
        ("Host: localhost\r\nHost: localhost\r\n".to_owned(), 400),
        ("Host: localhost\r\nOrigin: http://localhost\r\n".to_owned(), 200),
        ("Host: localhost\r\nOrigin: http://evil.example\r\n".to_owned(), 403),
        ("Host: localhost\r\nOrigin: null\r\n".to_owned(), 403),
        ("Host: localhost\r\nSec-Fetch-Site: cross-site\r\n".to_owned(), 403),
    ] {
        assert_eq!(request(&balancer, "GET", "/api/v1/status", &lines, "").status, status, "{lines}");
        let done = request(&balancer, "POST", "/api/v1/control/reload", &lines, "");
        assert_eq!(done.status, status, "{lines}");
    }
    for path in ["/healthz", "/readyz"] {
        wait::until_equal(200, || request(&balancer, "GET", path, "Host: service.example\r\n", "").status);
    }
    // The host of an absolute request target takes precedence over the Host header.
    request(&balancer, "GET", "http://evil.example/api/v1/status", "", "").error_message(403);
    assert_eq!(request(&balancer, "GET", "http://localhost/api/v1/status", "", "").status, 200);
}

#[test]
fn short_jwt_secret_prevents_the_start() {
    let conf = Conf::of(shared())
        .set("rest_api_enabled", "on")
        .set("rest_api_jwt_enabled", "on")
        .set("rest_api_jwt_secret", "'short'");
    let balancer = Balancer::prepare(Program::under_test(), conf);
    let ran = balancer.command(&["-n"]).output().unwrap();
    let text = String::from_utf8_lossy(&ran.stderr);
    let wanted = "rest_api_jwt_enabled = on needs a rest_api_jwt_secret of at least 32 bytes, it has 5";
    assert!(!ran.status.success() && text.contains(wanted), "{text}");
}

#[test]
fn metrics_token_permits_only_to_read_the_metrics() {
    let key = "fedcba9876543210fedcba9876543210";
    let balancer = start(|conf| with_tokens(conf).set("rest_api_metrics_token", &format!("'{key}'")));
    assert!(shown(&balancer, "GET", "/metrics", key).body.contains("pgbalancer_up 1"));
    for (method, path) in [("GET", "/api/v1/status"), ("POST", "/api/v1/control/reload")] {
        shown(&balancer, method, path, key).error_message(401);
    }
    shown(&balancer, "GET", "/metrics", SECRET).error_message(401);
}
