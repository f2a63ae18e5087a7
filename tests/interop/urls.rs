//! URLs, as the drivers read them.

use std::collections::BTreeMap;

use auth::pgclient::conninfo;

use crate::harness::balancer::Conf;
use crate::harness::certs::Authority;
use crate::harness::{Balancer, process, rest, shared, tools};
use crate::simulation::rng::Rng;

/// Returns a URL with reserved characters in all parts. It avoids the two forms that `conninfo::split_uri` reads differently on purpose.
fn random_url(random: &mut Rng) -> String {
    let word = |random: &mut Rng, reserved: &[&str]| -> String {
        let letters =
            [&["a", "B", "1", ".", "+", "%40", "%2f", "%3D", "%C3%A4", "%20", "%25", "#"], reserved].concat();
        (0..random.below(4)).map(|_| *random.pick(&letters)).collect()
    };
    let mut url = (*random.pick(&["postgres://", "postgresql://"])).to_owned();
    let has_login = random.chance(60);
    if has_login {
        url += &format!("{}@", word(random, &[":", ":", "?", "&", "=", ","]));
    }
    let host = |random: &mut Rng| {
        let host = random.pick(&["", "db", "10.0.0.1", "[::1]", "%2Ftmp"]);
        format!("{host}{}", random.pick(&["", "", ":", ":5433"]))
    };
    url += &(0..=random.below(3)).map(|_| host(random)).collect::<Vec<_>>().join(",");
    let has_path = random.chance(70);
    if has_path {
        url += &format!("/{}", word(random, &["@", "/", ":", "&", "="]));
    }
    for separator in ["?", "&", "&"].into_iter().take(random.below(4) as usize) {
        let name =
            random.pick(&["user", "password", "host", "port", "dbname", "options", "%75ser", "sslmode"]);
        let reserved: &[&str] =
            if has_login || has_path { &["@", "/", ":", "?", ","] } else { &["/", ":", "?"] };
        url += &format!("{separator}{name}={}", word(random, reserved));
    }
    url
}

#[test]
fn random_urls_are_read_as_libpq_reads_them() {
    let is_ambiguous = |url: &String| url.split('/').nth(2).unwrap().matches('@').count() > 1;
    let urls: Vec<String> =
        (0..5000).map(|seed| random_url(&mut Rng::new(seed))).filter(|it| !is_ambiguous(it)).collect();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("urls");
    process::write(&path, urls.join("\n"));
    let mut libpq = tools::python(&shared().target(0, "postgres"), "parse_urls.py");
    let answers = tools::run(libpq.stdin(std::fs::File::open(path).unwrap())).succeeded().out;
    let mut compared = 0;
    for (url, answer) in urls.iter().zip(answers.lines()) {
        if let Some(expected) = serde_json::from_str::<Option<BTreeMap<String, String>>>(answer).unwrap() {
            assert_eq!(conninfo::options(url), Some(expected), "{url}");
            compared += 1;
        }
    }
    assert!(compared > 4000, "{compared}");
}

#[test]
fn forms_of_the_dashboard_work_where_tls_is_required() {
    let authority = Authority::new();
    let pair = authority.sign("server", "other", "DNS:other");
    let mut conf =
        Conf::of(shared()).set("listen_addresses", "'*'").set("rest_api_enabled", "on").set("ssl", "on");
    for (name, path) in [("ssl_cert", &pair.cert), ("ssl_key", &pair.key)] {
        conf = conf.set(name, &format!("'{}'", path.display()));
    }
    let rules = "local all all trust\nhost all postgres all trust\nhostssl all alice all trust\n";
    let balancer = Balancer::start_with(conf.set("enable_pool_hba", "on"), &[("pool_hba.conf", rules)]);
    let (target, report) = (balancer.target("postgres"), rest::get(&balancer, "/api/v1/urls").success_json());
    let url = |driver: &str| {
        let mut forms = report["urls"].as_array().unwrap().iter();
        let form = forms.find(|it| it["drivers"].as_str().unwrap().contains(driver)).unwrap();
        form["url"]
            .as_str()
            .unwrap()
            .replace("HOST", "127.0.0.1")
            .replace("USER", "alice")
            .replace("DATABASE", "postgres")
    };
    let of_node = |url: &str| tools::run(tools::node(&target, "by_url.js").arg(url)).succeeded().out;
    let of_psql =
        tools::run(tools::psql(&target).args([&url("libpq"), "-c", "SELECT current_user"])).succeeded().out;
    let of_java = tools::run(&mut tools::jdbc(&url("pgjdbc"))).succeeded().out;
    assert_eq!([of_psql, of_node(&url("node-postgres")), of_java], ["alice\n"; 3]);
    let with_defaults = of_node(url("node-postgres").split('?').next().unwrap());
    assert!(with_defaults.contains("sslmode=no-verify"), "{with_defaults}");
}
