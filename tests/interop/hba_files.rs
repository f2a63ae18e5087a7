//! Random pool_hba.conf files and regular expressions mean the same as in PostgreSQL 18.

use std::collections::BTreeSet;
use std::path::PathBuf;

use auth::hba::{self, HbaMatch};
use sql::quote_literal;

use crate::cases::hba_syntax::login_error;
use crate::harness::balancer::Conf;
use crate::harness::{Balancer, Client, Cluster, ConnectTarget, wait};
use crate::simulation::rng::Rng;

const ROLES: &str = r#"CREATE ROLE staff; CREATE ROLE team LOGIN IN ROLE staff; CREATE ROLE adm_1 LOGIN NOINHERIT IN ROLE team;
    CREATE ROLE boss LOGIN SUPERUSER; CREATE ROLE "é" LOGIN; CREATE ROLE "all" LOGIN; CREATE ROLE "+staff" LOGIN"#;
const USERS: &str = "team adm_1 boss é all +staff alice missing";
const DATABASES: &str = "postgres staff team";
const USER_FIELDS: &str = r#"all all all "all" +staff +team "+staff" +missing /^adm_ "/^.{2,3}$" /\d$ /(?i)^BO /^\w+$ a"lic"e é @names"#;
const DATABASE_FIELDS: &str = r#"all all all "all" sameuser samerole samegroup replication "replication" /^(st|re) /m$ postgres @names"#;
const ADDRESSES: [&str; 7] =
    ["all", "all", "127.0.0.0/8", "127.1 255.255.0.0", "10.0.0.0/8", "samehost", "samenet"];
const DIRECTIVES: [&str; 5] = [
    "include d/a.conf",
    "include_dir d",
    "include_if_exists \"d/c.txt\"",
    "include_if_exists gone",
    "# x \\\n# y",
];
const INVALID: [(&str, &str); 6] = [
    ("include gone", "could not open file"),
    ("include_dir gone", "could not open directory"),
    ("local all /( trust", "invalid regular expression"),
    ("host all all all peer", "only supported on local sockets"),
    ("local @gone all trust", "could not open file"),
    ("include rules", "nested too deeply"),
];

fn word<'a>(rng: &mut Rng, words: &'a str) -> &'a str {
    let words: Vec<_> = words.split(' ').collect();
    words[rng.below(words.len() as u64) as usize]
}

fn rule(rng: &mut Rng) -> String {
    let kind = word(rng, "local local local host host hostssl hostnossl hostgssenc hostnogssenc");
    let [databases, users] = [DATABASE_FIELDS, USER_FIELDS].map(|words| {
        let names: Vec<_> = (0..=rng.below(2)).map(|_| word(rng, words)).collect();
        names.join(if rng.chance(50) { "," } else { ", \\\n" })
    });
    let (address, methods) = match kind {
        "local" => ("", &["trust", "reject", "peer", "peer map=own", "ident map=own"][..]),
        _ => (*rng.pick(&ADDRESSES), &["trust", "reject # why"][..]),
    };
    format!("{kind}\t{databases} {users} {address} {}\n", rng.pick(methods))
}

fn files(rng: &mut Rng) -> Vec<(&'static str, String)> {
    let line = |_| if rng.chance(30) { format!("{}\n", rng.pick(&DIRECTIVES)) } else { rule(rng) };
    let mut files = vec![("rules", (0..7).map(line).collect())];
    files.extend(["d/B.conf", "d/.hidden.conf", "d/c.txt", "d/inner"].map(|name| (name, rule(rng))));
    files.push(("d/a.conf", rule(rng) + "include inner"));
    files.push(("names", "boss, @d/names # alice\n".to_owned()));
    files.push(("d/names", word(rng, "team +staff /^a").to_owned()));
    files
}

fn outcome(target: &ConnectTarget, replication: &str) -> &'static str {
    let Some(text) = login_error(target, replication) else { return "admitted" };
    let known = ["conf rejects", "conf entry", "Peer authentication failed", "does not exist", "WAL sender"];
    known.into_iter().find(|it| text.contains(it)).unwrap_or_else(|| panic!("{text}"))
}

/// The server with the random rules is not the one behind pgbalancer: it would hide missing rejections.
fn compare_files(rounds: u64) {
    let [model, backend] = [(); 2].map(|()| Cluster::private_with_standbys(Some(18), 0));
    for cluster in [&model, &backend] {
        for sql in [ROLES, "CREATE DATABASE staff", "CREATE DATABASE team"] {
            cluster.on_primary("postgres", sql);
        }
    }
    let balancer =
        Balancer::start(Conf::of(&backend).set("num_init_children", "1").set("auth_failure_delay", "0"));
    let mut admin = Client::connect(&model.target(0, "postgres"));
    let places = [(model.primary().data(), "pg"), (PathBuf::from(balancer.dir.path()), "pool")];
    let write = |name: &str, text: &str| {
        for (dir, prefix) in &places {
            std::fs::create_dir_all(dir.join("d/directory.conf")).unwrap();
            std::fs::write(dir.join(name.replace('*', prefix)), text).unwrap();
        }
    };
    write("*_ident.conf", "own /. /^a\nown /. team\nown stranger all\n");
    let socket = ConnectTarget {
        host: admin.query_value("SHOW unix_socket_directories"),
        ..model.target(0, "postgres")
    };
    let tcp = [model.target(0, "postgres"), balancer.target("postgres")];
    let pairs = [
        tcp.map(|it| ConnectTarget { host: "127.0.0.1".into(), ..it }),
        [socket, balancer.unix_target("postgres")],
    ];
    let mut seen = BTreeSet::new();
    for seed in 0..rounds {
        let rng = &mut Rng::new(seed);
        let files = files(rng);
        files.iter().for_each(|(name, text)| write(name, text));
        write(
            "*_hba.conf",
            &format!("local all round{seed} reject\nlocal all postgres,/^round trust\ninclude rules\n"),
        );
        admin.query("SELECT pg_reload_conf()");
        balancer.reload();
        for target in &pairs[1] {
            wait::until_equal("conf rejects", || {
                outcome(&target.with_user(&format!("round{seed}")), "false")
            });
        }
        for _ in 0..20 {
            let (user, database, pair) = (word(rng, USERS), word(rng, DATABASES), rng.pick(&pairs));
            let replication = &rng.chance(15).to_string();
            let [direct, pooled] =
                pair.each_ref().map(|it| outcome(&it.with_user(user).with_database(database), replication));
            assert_eq!(
                pooled, direct,
                "{user} to {database} at {} ({replication}): {files:#?}",
                pair[0].host
            );
            seen.insert(direct);
        }
    }
    assert!(seen.len() >= 5, "{seen:?}");
    for (line, why) in INVALID {
        write("rules", line);
        assert_ne!(admin.query_value("SELECT count(error) FROM pg_hba_file_rules"), "0", "{line}");
        let error = hba::load(&balancer.dir.path().join("pool_hba.conf")).err().unwrap();
        assert!(error.contains(why), "{error}");
    }
    compare_expressions(&backend, rounds * 200);
}

/// An expression is either refused, or matches the same names. A server matches bytes before it knows the database.
fn compare_expressions(cluster: &Cluster, count: u64) {
    const PIECES: &str = r"a a b A 1 _ é . - - ^ $ * + ? | ( ) (a|b) (?: (?i) [ [ [^ ] ] ] [a-c] && ~~ { } {2} {1,} {0,1} {,1} , : [:upper:] [[:punct:]] [^[:lower:]] \ \d \w \W \s \b \< \m \M \y \Y \A \Z \z \.";
    const NAMES: [&str; 16] =
        ["a", "b", "A", "aa", "ab", "a b", "a\nb", "a_1", "1", "é", "aé", "-", "&", "<a", "]", "a{,1}"];
    cluster.on_primary("postgres", "CREATE DATABASE bytes TEMPLATE template0 ENCODING SQL_ASCII LOCALE 'C'");
    let (mut server, rng, mut accepted) = (Client::connect(&cluster.target(0, "bytes")), &mut Rng::new(1), 0);
    let names = NAMES.map(quote_literal).join(",");
    for _ in 0..count {
        let pattern: String = (0..=rng.below(6)).map(|_| word(rng, PIECES)).collect();
        let Ok(rules) =
            hba::parse(&format!("local all \"/{pattern}\" trust"), "hba", &mut |_| unreachable!())
        else {
            continue;
        };
        let own = NAMES.map(|user| {
            let client = hba::Client {
                peer: hba::Peer::Local,
                tls: false,
                user,
                database: "d",
                is_physical_replication: false,
                host: hba::Host::NoName,
                groups: None,
                interfaces: &Vec::new,
            };
            if rules.find_rule(&client) == HbaMatch::NoMatch { "f" } else { "t" }
        });
        let reply =
            server.query(&format!("SELECT unnest(ARRAY[{names}]) ~ {} AS found", quote_literal(&pattern)));
        assert!(reply.error().is_none(), "{pattern}");
        assert_eq!(reply.column("found"), own, "{pattern}");
        accepted += 1;
    }
    assert!(accepted > count / 3, "{accepted}");
}

#[test]
fn random_hba_files_decide_as_in_postgresql() {
    compare_files(12);
}

mod long {
    #[test]
    fn many_random_hba_files_decide_as_in_postgresql() {
        super::compare_files(200);
    }
}
