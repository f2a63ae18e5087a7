//! Actions: requests, confirmation and errors.

use super::*;

/// Every action: command line, request, body and output.
#[test]
fn actions_send_one_request_and_print_the_result() {
    let fixture = FakeServerFixture::new(default_response);
    for (line, asked, body, message) in [
        ("reload", "POST /control/reload", "", "Configuration reloaded\n"),
        ("logrotate", "POST /control/logrotate", "", "Logs rotated\n"),
        ("pause", "POST /control/pause", "", "Paused: new transactions wait\n"),
        ("resume", "POST /control/resume", "", "Resumed\n"),
        ("stop", "POST /control/stop", r#"{"mode":"smart"}"#, "Server stop initiated (smart)\n"),
        ("stop -m fast", "POST /control/stop", r#"{"mode":"fast"}"#, "Server stop initiated (fast)\n"),
        (
            "--yes stop --mode immediate",
            "POST /control/stop",
            r#"{"mode":"immediate"}"#,
            "Server stop initiated (immediate)\n",
        ),
        ("nodes attach 1", "POST /nodes/1/attach", "", "Node 1 attached\n"),
        ("nodes-attach 1", "POST /nodes/1/attach", "", "Node 1 attached\n"),
        ("-v nodes-attach 1", "POST /nodes/1/attach", "", "Node 1 attached\n"),
        ("nodes-detach 0", "POST /nodes/0/detach", "", "Node 0 detached\n"),
        (
            "nodes-detach 1 --gracefully",
            "POST /nodes/1/detach",
            r#"{"gracefully":true}"#,
            "Node 1 detached\n",
        ),
        ("nodes-promote 1", "POST /nodes/1/promote", "", "Node 1 promoted\n"),
        ("nodes promote 1 --yes", "POST /nodes/1/promote", "", "Node 1 promoted\n"),
        (
            "nodes promote -s -g 1 --yes",
            "POST /nodes/1/promote",
            r#"{"gracefully":true,"switchover":true}"#,
            "Node 1 promoted\n",
        ),
        (
            "nodes promote --no-switchover 1 --yes",
            "POST /nodes/1/promote",
            r#"{"gracefully":false,"switchover":false}"#,
            "Node 1 promoted\n",
        ),
        ("nodes weight 1 2.5", "POST /nodes/1/weight", r#"{"weight":2.5}"#, "Weight of node 1 set to 2.5\n"),
        ("nodes-weight 1 3", "POST /nodes/1/weight", r#"{"weight":3}"#, "Weight of node 1 set to 3\n"),
        (
            "sessions cancel 11-0-7",
            "POST /sessions/11-0-7/cancel",
            "",
            "Statement of session 11-0-7 cancelled\n",
        ),
        (
            "sessions terminate --of-user app --yes",
            "POST /sessions/terminate",
            r#"{"user":"app"}"#,
            "Sessions of user app terminated\n",
        ),
        ("sessions terminate a/b --yes", "POST /sessions/a%2Fb/terminate", "", "Session a/b terminated\n"),
    ] {
        let ran = fixture.run(line);
        assert_eq!((ran.code, ran.out.as_str()), (0, message), "{line}: {}", ran.err);
        let requests = fixture.fake.take_requests();
        assert_eq!(requests.len(), 1, "{line}: {requests:?}");
        assert_eq!(requests[0].line.replace("/api/v1", ""), asked, "{line}");
        assert_eq!(requests[0].body, body, "{line}");
        let expected: Value = serde_json::from_str(&default_response(&requests[0]).1).unwrap();
        assert_eq!(fixture.run(&format!("{line} -t")).out, message, "{line}");
        let shown = fixture.run(&format!("{line} --json")).out;
        assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), expected, "{line}");
        let quiet = fixture.run(&format!("{line} -q"));
        assert_eq!((quiet.code, quiet.out.as_str()), (0, ""), "{line}");
        fixture.fake.take_requests();
    }
}

#[test]
fn irreversible_commands_require_yes_without_a_terminal() {
    let fixture = FakeServerFixture::new(default_response);
    for line in ["nodes promote 1", "sessions terminate 11-0-7", "sessions-terminate 11-0-7"] {
        let ran = fixture.run(line);
        assert_eq!((ran.code, ran.out.as_str()), (1, ""), "{line}");
        assert!(ran.err.contains("--yes"), "{line}: {}", ran.err);
        assert!(fixture.recorded_requests().is_empty(), "{line}");
    }
    // Of the nodes, only the primary requires confirmation.
    let ran = fixture.run("nodes detach 0");
    assert!(ran.code == 1 && ran.err.contains("the primary") && ran.err.contains("--yes"), "{}", ran.err);
    assert_eq!(fixture.recorded_requests(), ["GET /nodes/0"]);
    assert_eq!(fixture.run("nodes detach 1").out, "Node 1 detached\n");
    assert_eq!(fixture.recorded_requests(), ["GET /nodes/1", "POST /nodes/1/detach"]);
    assert_eq!(fixture.run("nodes detach 0 --yes").code, 0);
    assert_eq!(fixture.recorded_requests(), ["POST /nodes/0/detach"]);
    let ran = fixture.run("-j nodes promote 1");
    let output: Value = serde_json::from_str(&ran.out).unwrap();
    assert!(ran.code == 1 && output["message"].as_str().unwrap().contains("--yes"), "{}", ran.out);
}

#[test]
fn server_errors_are_printed_with_their_exit_codes() {
    let fixture = FakeServerFixture::new(|asked| match asked.line.as_str() {
        "GET /api/v1/status" => {
            (401, json!({ "error": "Unauthorized", "message": "no token", "status": 401 }).to_string())
        }
        "GET /api/v1/nodes" => {
            (403, json!({ "error": "Forbidden", "message": "not from there", "status": 403 }).to_string())
        }
        "GET /api/v1/pools" => {
            (503, json!({ "error": "Busy", "message": "later", "status": 503 }).to_string())
        }
        "GET /api/v1/traffic" => (200, "<html>".to_owned()),
        "GET /api/v1/sessions" => (302, String::new()),
        _ => default_response(asked),
    });
    for (line, code, says) in [
        ("status", 3, "Unauthorized: no token"),
        ("nodes", 3, "Forbidden: not from there"),
        ("pools --connections", 1, "Busy: later"),
        ("nodes-attach 9", 1, "Not found: there is no node 9"),
        ("watchdog-start", 1, "Conflict: there is none"),
        ("watchdog stop", 1, "Conflict: there is none"),
        ("cache invalidate", 1, "Conflict: there is none"),
        ("traffic", 1, "is not JSON"),
        ("sessions", 1, "is not JSON"),
    ] {
        let ran = fixture.run(line);
        assert_eq!((ran.code, ran.out.as_str()), (code, ""), "{line}");
        assert!(ran.err.starts_with("bctl: ") && ran.err.contains(says), "{line}: {}", ran.err);
        let ran = fixture.run(&format!("{line} -j"));
        assert_eq!((ran.code, ran.err.as_str()), (code, ""), "{line}");
        let output: Value = serde_json::from_str(&ran.out).unwrap();
        assert!(output["error"].is_string(), "{line}: {output}");
        let ran = fixture.run(&format!("{line} --quiet"));
        assert_eq!((ran.code, ran.out.as_str(), ran.err.as_str()), (code, "", ""), "{line}");
    }
}

/// One POST starts the recovery. Its state is then polled until it has ended, successfully or not.
#[test]
fn recovery_is_polled_until_it_ends() {
    for (end, code, message) in [
        (json!({ "state": "done" }), 0, "Node 1 recovered\n"),
        (json!({ "state": "failed", "reason": "no\u{1b} room" }), 1, "node 1 could not be recovered: no"),
        (json!({ "state": "none" }), 1, "the result of the recovery of node 1 is no longer available"),
    ] {
        let looks = std::sync::atomic::AtomicUsize::new(0);
        let last = end.clone();
        let fixture = FakeServerFixture::new(move |asked| match asked.line.as_str() {
            "GET /api/v1/nodes/1/recovery" => {
                match looks.fetch_add(1, std::sync::atomic::Ordering::Relaxed) {
                    0 | 1 => (200, json!({ "state": "running", "step": "a step" }).to_string()),
                    _ => (200, last.to_string()),
                }
            }
            _ => default_response(asked),
        });
        let ran = fixture.run(if code == 0 { "nodes-recovery 1" } else { "nodes recovery 1" });
        assert_eq!(ran.code, code, "{} {}", ran.out, ran.err);
        assert!(format!("{}{}", ran.out, ran.err).contains(message), "{} {}", ran.out, ran.err);
        assert!(!ran.err.contains('\u{1b}'), "{}", ran.err);
        let lines: Vec<String> = fixture.fake.take_requests().into_iter().map(|asked| asked.line).collect();
        let path = "/api/v1/nodes/1/recovery";
        let look = format!("GET {path}");
        assert_eq!(lines, [format!("POST {path}"), look.clone(), look.clone(), look]);
        if code == 0 {
            let shown = fixture.run("--json nodes recovery 1").out;
            assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), end);
        }
    }
}
