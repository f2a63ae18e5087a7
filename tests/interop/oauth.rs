//! Method `oauth` with a real OpenID provider.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use base::sys::clock::unix_seconds;
use serde_json::json;

use crate::cases::upgrade::UpgradeFixture;
use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::client::PROTOCOL_3_0;
use crate::harness::message::{Body, Message, Reply};
use crate::harness::oidc::Provider;
use crate::harness::{Balancer, Client, process, rest, shared, tools, wait};

const RULE: &str = "local all all OAUTH map=staff";
const INTROSPECTION: &str = "client_id=pgbalancer client_secret_file=secret";
const INTROSPECTION_PATH: &str = "/token/introspection";

/// A client on the Unix socket that speaks OAUTHBEARER.
struct Bearer(UnixStream);

impl Bearer {
    /// Sends the token without waiting for the result. `startup`: the user, and further names and values.
    fn start(balancer: &Balancer, startup: &str, token: &str) -> Bearer {
        let target = balancer.unix_target("postgres");
        let mut client =
            Bearer(UnixStream::connect(format!("{}/.s.PGSQL.{}", target.host, target.port)).unwrap());
        client.0.set_read_timeout(Some(wait::LIMIT * 2)).unwrap();
        let packet = Body::default().int32(PROTOCOL_3_0).text("database").text("postgres").text("user");
        client.send(b"", startup.split(' ').fold(packet, Body::text).text(""));
        assert_eq!(client.read().body, b"\0\0\0\x0aOAUTHBEARER\0\0");
        // Unlike libpq, it sends no data with its choice.
        client.send(b"p", Body::default().text("OAUTHBEARER").int32(-1));
        assert_eq!(client.read().body, b"\0\0\0\x0b");
        client.send(b"p", Body(format!("n,,\x01auth=Bearer {token}\x01\x01").into_bytes()));
        client
    }

    fn send(&mut self, kind: &[u8], body: Body) {
        self.0.write_all(&[kind, &(body.0.len() as i32 + 4).to_be_bytes(), &body.0].concat()).unwrap();
    }

    fn read(&mut self) -> Message {
        let mut head = [0; 5];
        self.0.read_exact(&mut head).unwrap();
        let [kind, length @ ..] = head;
        let mut body = vec![0; u32::from_be_bytes(length) as usize - 4];
        self.0.read_exact(&mut body).unwrap();
        Message { kind: kind.into(), body }
    }

    /// Reads up to ReadyForQuery or an error.
    fn reply(&mut self) -> Reply {
        let mut reply = Reply::default();
        while !reply.messages.last().is_some_and(|last| "ZE".contains(last.kind)) {
            reply.messages.push(self.read());
        }
        reply
    }

    fn query(&mut self, sql: &str) -> Reply {
        self.send(b"Q", Body::default().text(sql));
        self.reply()
    }

    /// Returns "ok", or the SQLSTATE.
    fn result(&mut self) -> String {
        self.reply().error().map_or("ok".to_owned(), |error| error.code)
    }
}

fn log_in(balancer: &Balancer, startup: &str, token: &str) -> String {
    Bearer::start(balancer, startup, token).result()
}

/// Logs all that might contain a token, and delays no refusal.
fn conf() -> Conf {
    Conf::of(shared())
        .set("auth_failure_delay", "0")
        .set("log_min_messages", "debug5")
        .set("log_client_messages", "on")
}

#[track_caller]
fn assert_not_logged(balancer: &Balancer, token: &str) {
    let log = balancer.log();
    assert!(token.split('.').all(|part| part.is_empty() || !log.contains(part)), "{token}");
}

#[test]
fn psql_logs_in_by_device_flow_without_a_failed_login() {
    let provider = Provider::start();
    let balancer = provider.start_balancer(Conf::of(shared()), "host all all all OAUTH map=staff");
    let (port, issuer) = (balancer.port, &provider.issuer);
    let psql = |sslmode: &str| {
        let mut psql = Command::new(tools::installed("peers/bin/psql"));
        // libpq 18 accepts a private authority only in this mode.
        psql.env("PGOAUTHDEBUG", "UNSAFE")
            .env("PGOAUTHCAFILE", provider.authority.cert())
            .env("no_proxy", "*");
        let url = format!("postgresql://scram_user@127.0.0.1:{port}/postgres?sslmode={sslmode}");
        let url = format!("{url}&oauth_issuer={issuer}&oauth_client_id=psql");
        tools::run(psql.args(["-XAt", "-c", "SELECT current_user", "-c", "SHOW pool_sessions", &url]))
    };
    let failures = || {
        let metrics = rest::get(&balancer, "/metrics").body;
        let counters = metrics.lines().filter(|line| line.starts_with("pgbalancer_failed_logins_total"));
        counters.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().unwrap()).sum::<u32>()
    };
    let done = psql("require").succeeded();
    assert!(done.err.contains(&format!("Visit {issuer}/device and enter the code")), "{done:?}");
    assert!(done.out.starts_with("scram_user\n") && done.out.contains("|oauth:ann\n"), "{}", done.out);
    balancer.wait_log("connection authenticated: identity=\"ann\" method=oauth user=\"scram_user\"");
    assert!(!balancer.log_contains("authentication failed"));
    assert_eq!(failures(), 0);

    assert!(psql("disable").err.contains("OAuth authentication requires TLS or a Unix socket"));
    assert_eq!(failures(), 1);
}

#[test]
fn drivers_log_in_with_a_token() {
    let mut provider = Provider::start();
    let rules = "hostssl all alice all OAUTH map=staff\nhost all all all OAUTH map=staff token_as_password=1";
    let balancer = provider.start_balancer(conf(), rules);
    let (target, port) = (balancer.target("postgres"), balancer.port);
    let token =
        provider.issue(json!({ "claims": { "groups": ["db_md5_user"], "filler": "x".repeat(8000) } }));
    let psycopg = |settings: &str| {
        tools::run(
            tools::python(&target, "oauth_hook.py").args([settings, &token, "1"]).env("PGSSLMODE", "require"),
        )
    };
    let bearer =
        format!("user=alice require_auth=oauth oauth_client_id=psql oauth_issuer={}", provider.issuer);
    assert_eq!(psycopg(&bearer).succeeded().out, "alice\n");
    assert_eq!(psycopg(&format!("user=scram_user password={token}")).succeeded().out, "scram_user\n");

    let url = format!("jdbc:postgresql://127.0.0.1:{port}/postgres?sslmode=require&sslResponseTimeout=30000");
    let jdbc = tools::run(&mut tools::jdbc(&format!("{url}&user=scram_user&password={token}")));
    assert_eq!(jdbc.succeeded().out, "scram_user\n");

    let node = |user: &str, password: &str| {
        let settings = json!({ "user": user, "password": password, "sslmode": "require" });
        let input = balancer.dir.path().join("login");
        process::write(&input, json!({ "id": 0, "settings": settings }).to_string());
        tools::run(tools::node(&target, "log_in.js").stdin(std::fs::File::open(input).unwrap())).out
    };
    assert_eq!(node("scram_user", &token), "[0,true,\"scram_user\"]\n");
    assert!(node("scram_user", "scram_user_secret").contains("28000: OAuth bearer authentication failed"));
    // The token is not tried as a password for the server.
    assert!(node("md5_user", &token).starts_with("[0,false"));
    balancer.wait_log("backend asks for a password, but");
    assert_eq!(Client::try_connect(&target.with_user("scram_user"), &[]).err().unwrap().code, "28000");
    assert_not_logged(&balancer, &token);
}

#[test]
fn invalid_tokens_are_refused() {
    let mut provider = Provider::start();
    let of_other_key = provider.issue(json!({}));
    provider.ask("rotate", ());
    let balancer = provider.start_balancer(conf(), RULE);
    let mut cases = Vec::from(
        [
            (json!({ "exp": unix_seconds() }), "has expired"),
            (json!({ "exp": null }), "has no expiry"),
            (json!({ "exp": "never" }), "is not a time"),
            (json!({ "nbf": unix_seconds() + 1800 }), "not valid yet"),
            (json!({ "iss": "https://other.test" }), "another issuer: \"https://other.test\""),
            (json!({ "iss": null }), "another issuer: null"),
            (json!({ "aud": ["mail", "postgres2"] }), "another audience"),
            (json!({ "scope": "openid pg2" }), "lacks scope \"pg\""),
            (json!({ "typ": "ID" }), "not an access token"),
            (json!({ "cnf": { "jkt": "key" } }), "bound to a key"),
            (json!({ "sub": "", "groups": "db_alice" }), "no text in claim \"sub\""),
            (json!({ "sub": "alice", "groups": ["db_bob"] }), "\"alice\", which map"),
            (json!({ "sub": "db_alice", "groups": ["ann"] }), "\"db_alice\", which map"),
        ]
        .map(|(claims, why)| (provider.issue(json!({ "claims": claims })), why)),
    );
    let [valid, second] = [(); 2].map(|()| provider.issue(json!({})));
    let [header, payload, _] = valid.split('.').collect::<Vec<_>>()[..] else { panic!() };
    cases.extend([
        (of_other_key, "not signed with a key of the provider"),
        (format!("{header}.{payload}.{}", second.rsplit('.').next().unwrap()), "not signed with a key"),
        // The header is {"alg":"none"}.
        (format!("eyJhbGciOiJub25lIn0.{payload}."), "not signed with RSA, ECDSA"),
        (provider.issue(json!({ "alg": "HS256" })), "not signed with RSA"),
        (provider.issue(json!({ "alg": "ES512" })), "ECDSA (ES256, ES384)"),
        (provider.issue(json!({ "header": { "crit": ["b64"], "b64": true } })), "unsupported extension"),
        (provider.issue(json!({ "format": "opaque" })), "introspection needs client_id"),
    ]);
    assert_eq!(log_in(&balancer, "alice", &valid), "ok");
    let not_refused = cases.iter().filter(|(token, _)| log_in(&balancer, "alice", token) != "28000");
    assert_eq!(not_refused.map(|(_, why)| *why).collect::<Vec<_>>(), [""; 0]);
    for (token, why) in cases {
        balancer.wait_log(why);
        assert_not_logged(&balancer, &token);
    }
}

#[test]
fn claims_decide_the_role_and_people_share_its_pool() {
    let mut provider = Provider::start();
    let rules = "local all bob OAUTH identity_claim=email required_scope=db\n\
                 local all all OAUTH map=staff groups_claim=realm.roles";
    let conf = conf().set("num_init_children", "1").set("default_pool_size", "1").weights([1, 0, 0]);
    let balancer = provider.start_balancer(conf, rules);
    for (claims, result) in [
        (json!({ "email": "bob", "scp": ["db"], "aud": ["mail", "postgres"] }), "ok"),
        (json!({ "email": "bob" }), "28000"),
        (json!({ "email": "bob", "scp": "db", "email_verified": false }), "28000"),
        (json!({ "email": "ann", "scp": "db", "sub": "bob" }), "28000"),
    ] {
        assert_eq!(
            log_in(&balancer, "bob", &provider.issue(json!({ "claims": claims }))),
            result,
            "{claims}"
        );
    }
    let mut people = ["cy", "dan"].map(|name| {
        let token =
            provider.issue(json!({ "claims": { "sub": name, "realm": { "roles": ["x", "db_alice"] } } }));
        let mut client = Bearer::start(&balancer, "alice", &token);
        client.reply().succeeded();
        client
    });
    let [first, second] =
        people.each_mut().map(|it| it.query("SELECT pg_backend_pid() + 0").succeeded().value());
    assert_eq!(first, second);
    let mut bctl = Command::new(tools::own_tool("bctl"));
    let shown =
        tools::run(bctl.args(["-H", "localhost", "-p", &balancer.rest_port().to_string(), "sessions"]))
            .succeeded()
            .out;
    assert!(shown.contains("oauth:cy") && shown.contains("oauth:dan"), "{shown}");
}

#[test]
fn role_that_becomes_nologin_is_refused_despite_its_pool() {
    check_nologin(conf());
    check_nologin(conf().set("database_name0", "'*'").set("database_user0", "bob"));
}

fn check_nologin(conf: Conf) {
    let mut provider = Provider::start();
    let conf = conf.set("login_cache_ttl", "1").set("num_init_children", "1");
    let balancer = provider.start_balancer(conf, "local all all OAUTH");
    let role = format!("leaver_{}", std::process::id());
    let token = provider.issue(json!({ "claims": { "sub": role } }));
    shared().prepare("postgres", &format!("CREATE ROLE {role} LOGIN"));
    let mut earlier = Bearer::start(&balancer, &role, &token);
    earlier.reply().succeeded();
    // Leaves a connection to the primary in the pool.
    earlier.query("SELECT pg_backend_pid() + 0").succeeded();
    shared().prepare("postgres", &format!("ALTER ROLE {role} NOLOGIN"));
    let error =
        wait::until("the refusal", wait::LIMIT, || Bearer::start(&balancer, &role, &token).reply().error());
    assert_eq!(error.message, format!("role \"{role}\" is not permitted to log in"));
    shared().prepare("postgres", &format!("DROP ROLE {role}"));
}

#[test]
fn keys_are_shared_by_workers_and_follow_a_rotation() {
    let mut provider = Provider::start();
    let balancer = provider.start_balancer(Conf::drop_in(shared()), RULE);
    let old = ["RS256", "PS384", "ES256", "ES384", "RS512", "EdDSA"]
        .map(|alg| provider.issue(json!({ "alg": alg })));
    // Each worker has one session.
    let log_in_all = || {
        let mut clients = old.each_ref().map(|token| Bearer::start(&balancer, "alice", token));
        clients.each_mut().map(Bearer::result)
    };
    assert_eq!(log_in_all(), ["ok"; 6]);
    assert_eq!(provider.requests("/jwks"), 1);

    provider.ask("rotate", ());
    let start = Instant::now();
    assert_eq!(log_in(&balancer, "alice", &provider.issue(json!({}))), "ok");
    assert_eq!(log_in_all(), ["28000"; 6]);
    assert!(provider.requests("/jwks") <= 2 + start.elapsed().as_secs(), "at most one request per second");
}

#[test]
fn opaque_tokens_are_checked_by_introspection() {
    let mut provider = Provider::start();
    let rules =
        format!("local all scram_user OAUTH map=staff {INTROSPECTION} audience=\"\"\n{RULE} {INTROSPECTION}");
    let balancer = provider.start_balancer(conf(), &rules);
    for (user, mut properties, result) in [
        ("alice", json!({ "audience": "mail" }), "28000"),
        ("alice", json!({ "audience": "" }), "28000"),
        ("alice", json!({ "scope": "openid" }), "28000"),
        ("scram_user", json!({ "audience": "" }), "ok"),
        ("scram_user", json!({ "audience": "", "kind": "RefreshToken" }), "28000"),
        ("scram_user", json!({}), "28000"),
    ] {
        properties["format"] = "opaque".into();
        assert_eq!(
            log_in(&balancer, user, &provider.issue(properties.clone())),
            result,
            "{user} {properties}"
        );
    }
    let token = provider.issue(json!({ "format": "opaque" }));
    assert_eq!(log_in(&balancer, "alice", &token), "ok");
    provider.ask("revoke", &*token);
    assert_eq!(log_in(&balancer, "alice", &token), "28000");
    balancer.wait_log("the token is not active");
    assert_not_logged(&balancer, &token);
}

#[test]
fn failed_introspections_lock_no_valid_token_out() {
    let mut provider = Provider::start();
    let mut balancer = provider.start_balancer(conf(), &format!("{RULE} {INTROSPECTION}"));
    let tokens = ["opaque", "opaque", "jwt"].map(|format| provider.issue(json!({ "format": format })));
    let flood = |balancer: &Balancer| -> Vec<_> {
        (0..50).map(|n| Bearer::start(balancer, "alice", &format!("wrong{n}"))).collect()
    };
    flood(&balancer).iter_mut().for_each(|client| assert_ne!(client.result(), "ok"));
    assert_eq!(log_in(&balancer, "alice", &tokens[0]), "ok");

    // `auth::oauth` tests the rate of these requests in virtual time.
    flood(&balancer).iter_mut().for_each(|client| assert_eq!(client.result(), "28000"));

    balancer.rewrite(|conf| conf.set("auth_failure_delay", "10000"));
    balancer.reload();
    let mut waiting = Vec::new();
    wait::until_true("the limit for failed logins", || {
        let mut client = Bearer::start(&balancer, "alice", "wrong");
        client.0.set_read_timeout(Some(Duration::from_millis(10 + 2 * waiting.len() as u64))).unwrap();
        let mut answer = [0; 200];
        let length = client.0.read(&mut answer).unwrap_or(0);
        waiting.push(client);
        String::from_utf8_lossy(&answer[..length]).contains("53300")
    });
    assert_eq!(tokens.map(|token| log_in(&balancer, "alice", &token)), ["ok"; 3]);
}

#[test]
fn keys_survive_upgrades_while_the_provider_is_down() {
    let mut provider = Provider::start();
    let fixture = UpgradeFixture { balancer: provider.start_balancer(Conf::of(shared()), RULE) };
    let (balancer, token) = (&fixture.balancer, provider.issue(json!({})));
    assert_eq!(log_in(balancer, "alice", &token), "ok");
    provider.ask("fault", "error");
    let mut position = 0;
    for _ in 0..2 {
        fixture.upgrade();
        balancer.wait_log_after(&mut position, "upgrade: the old program has ended");
        assert_eq!(log_in(balancer, "alice", &token), "ok");
    }
    provider.ask("fault", ());
    provider.ask("rotate", ());
    assert_eq!(log_in(balancer, "alice", &provider.issue(json!({}))), "ok");
    assert_eq!(log_in(balancer, "alice", &token), "28000");
}

#[test]
fn doctor_reports_the_password_that_libpq_falls_back_to() {
    let provider = Provider::start();
    for (rejections, is_open) in [("", true), ("host all all all reject\nlocal all all reject", false)] {
        let rules = format!(
            "hostssl all all all OAUTH token_as_password=1\n{rejections}\nlocal all all md5\nhost all all all md5"
        );
        let balancer = provider.start_balancer(conf(), &rules);
        let url = format!(
            "postgresql://scram_user:scram_user_secret@127.0.0.1:{}/postgres?sslmode=prefer",
            balancer.port
        );
        let ran =
            tools::run(Command::new(tools::installed("peers/bin/psql")).args(["-Xc", "SELECT 1", &url]));
        assert_eq!(ran.ok, is_open, "{ran:?}");
        let mut bctl = Command::new(tools::own_tool("bctl"));
        let report = tools::run(bctl.args(["doctor", "--file"]).arg(balancer.conf_path())).out;
        let count = report.matches("a second way in: clients of line 2 can use md5 instead of oauth").count();
        assert_eq!(count, if is_open { 2 } else { 0 }, "{report}");
    }
}

#[test]
fn failing_provider_affects_only_logins_that_need_it() {
    let (mut provider, mut other) = (Provider::start(), Provider::start());
    let rules = format!("local all scram_user {} map=staff\n{RULE} {INTROSPECTION}", other.method());
    let balancer = provider.start_balancer(conf().set("num_init_children", "1"), &rules);
    let [signed, opaque] = ["jwt", "opaque"].map(|format| provider.issue(json!({ "format": format })));
    let of_other = other.issue(json!({}));
    provider.ask("fault", "error");
    let error = Bearer::start(&balancer, "alice", &signed).reply().error().unwrap();
    assert_eq!(error.message, "could not check the token: the OAuth provider is not available");
    provider.ask("fault", ());
    assert_eq!(log_in(&balancer, "alice", &signed), "ok");

    provider.ask("fault", "hang");
    let mut waiting: Vec<_> = (0..80).map(|_| Bearer::start(&balancer, "alice", &opaque)).collect();
    wait::until_true("all threads to wait", || provider.requests(INTROSPECTION_PATH) >= 16);
    assert_eq!(log_in(&balancer, "alice", &signed), "ok");
    assert_eq!(log_in(&balancer, "scram_user", &of_other), "ok");
    assert!(!balancer.log_contains("earlier introspections"));
    assert_eq!(waiting[79].result(), "57P03");
    assert!(provider.requests(INTROSPECTION_PATH) < 80, "the rest has waited too long");
    provider.ask("fault", "error");
    assert_eq!(log_in(&balancer, "alice", &opaque), "57P03");
    balancer.wait_log("HTTP status 500");
    assert_not_logged(&balancer, &opaque);

    drop(provider);
    assert_eq!(log_in(&balancer, "alice", &of_other), "57P03", "its key may be new");
    assert_eq!(log_in(&balancer, "alice", &signed), "ok", "the known keys remain");
}

#[test]
fn expired_token_ends_its_sessions_between_transactions() {
    let mut provider = Provider::start();
    let rules = format!("local all scram_user OAUTH map=staff\n{RULE} disconnect_on_expiry=1");
    let conf = conf().set("num_init_children", "1").set("pgbouncer_admin_users", "'alice'");
    let balancer = provider.start_balancer(conf, &rules);
    // On a busy machine, a short-lived token may expire before the sessions are ready.
    let sessions = [3, 10, 30].into_iter().find_map(|lifetime| {
        let expiry = unix_seconds() + lifetime;
        let token = provider.issue(json!({ "claims": { "exp": expiry } }));
        let kinds =
            ["alice", "scram_user", "alice", "alice database pgbouncer", "postgres replication database"];
        let mut all = kinds.map(|startup| Bearer::start(&balancer, startup, &token));
        let _ = all[0].0.write_all(b"Q\0\0\0\x0aBEGIN\0");
        let _ = all[3].0.write_all(b"Q");
        let is_ready = [0, 0, 1, 2, 3, 4].iter().all(|at| all[*at].result() == "ok");
        (is_ready && unix_seconds() < expiry).then_some(all)
    });
    let [mut in_transaction, mut unlimited, others @ ..] = sessions.unwrap();
    for mut session in others {
        assert!(session.reply().error().unwrap().message.ends_with("its token has expired"));
    }
    in_transaction.query("SELECT 1").succeeded();
    in_transaction.0.write_all(b"Q\0\0\0\x0bCOMMIT\0Q\0\0\0\x0aBEGIN\0").unwrap();
    assert_eq!(in_transaction.reply().tags(), ["COMMIT"]);
    assert_eq!(in_transaction.result(), "57P01");
    unlimited.query("SELECT 1").succeeded();
}

#[test]
fn renewed_ca_file_applies_without_a_reload() {
    let mut provider = Provider::start();
    let (file, stranger) = (provider.authority.cert(), Authority::new());
    let own = std::fs::read(&file).unwrap();
    process::write(&file, std::fs::read(stranger.cert()).unwrap());
    let balancer = provider.start_balancer(Conf::of(shared()), RULE);
    process::write(&file, own);
    let token = provider.issue(json!({}));
    wait::until_equal("ok".to_owned(), || log_in(&balancer, "alice", &token));
}

#[test]
fn doctor_checks_provider_keys_and_clock() {
    let mut provider = Provider::start();
    let balancer = provider.start_balancer(Conf::of(shared()), RULE);
    let method = provider.method();
    for (fault, method, problem) in [
        ("", format!("{method} {INTROSPECTION}"), None),
        ("", format!("{method} {INTROSPECTION} client_id=nobody"), Some("refuses client_id or its secret")),
        ("", method.replace("127.0.0.1", "localhost"), Some("names another issuer")),
        ("", method.replace("ca_file", "#"), Some("certificate verify failed")),
        ("", format!("md5\nlocal all alice {method}"), Some("pool_hba.conf:2 never applies")),
        ("error", method.clone(), Some("500")),
        ("keys", method.clone(), Some("publishes no key")),
        ("clock", method.clone(), Some("differ by 3")),
    ] {
        provider.ask("fault", fault);
        process::write(&balancer.dir.path().join("pool_hba.conf"), format!("local all all {method}\n"));
        let mut bctl = Command::new(tools::own_tool("bctl"));
        let report = tools::run(bctl.args(["doctor", "--file"]).arg(balancer.conf_path())).out;
        let found =
            report.lines().find(|line| line.contains("OAuth provider") || line.contains("never applies"));
        assert_eq!(found.is_some(), problem.is_some(), "{report}");
        assert!(found.unwrap_or_default().contains(problem.unwrap_or_default()), "{report}");
    }
}
