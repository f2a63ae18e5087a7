//! The files that users write: where they are found, and that it does not matter which editor has saved them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use auth::{hba, pcp_conf, pool_passwd, rest_users};

use crate::harness::balancer::{Conf, Program};
use crate::harness::{Balancer, Client, pcp, process, shared, tools, wait};

/// The SCRAM verifier of `pencil`, from the example of RFC 7677.
const VERIFIER: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
                        wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

const COMMENT: &str = "a Latin-1 comment";
const BLANKS: &str = "trailing blanks";

fn variants(clean: &str) -> [(&'static str, Vec<u8>); 7] {
    [
        ("CRLF", clean.replace('\n', "\r\n").into()),
        ("a byte order mark", format!("\u{feff}{clean}").into()),
        (COMMENT, [b"# caf\xe9: ouvert\n", clean.as_bytes(), b"\t# ferm\xe9: non\n"].concat()),
        ("tabs", clean.replace(' ', "\t").into()),
        (BLANKS, clean.replace('\n', " \t\n").into()),
        ("no final newline", clean.trim_end().into()),
        ("an empty line", format!("{clean}\n").into()),
    ]
}

fn write_private(path: &Path, content: impl AsRef<[u8]>) {
    process::write(path, content);
    fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

/// Checks that `observe` finds `expected` in the clean file and in each variant, except those that the format gives a meaning.
fn check(path: &Path, clean: &str, except: &[&str], expected: &str, observe: impl Fn() -> String) {
    let variants = variants(clean).into_iter().filter(|(name, _)| !except.contains(name));
    for (name, content) in [("nothing special", clean.into())].into_iter().chain(variants) {
        write_private(path, content);
        let found = observe();
        assert!(found.contains(expected), "{} with {name}: no {expected:?} in\n{found}", path.display());
    }
    write_private(path, clean);
}

fn printed(command: &mut Command) -> String {
    let output = tools::run(command);
    format!("{}{}", output.out, output.err)
}

fn program() -> PathBuf {
    let Program::Pgbalancer(program) = Program::under_test() else { panic!("this needs pgbalancer") };
    program
}

#[test]
fn configuration_and_rules_are_read_as_saved() {
    let dir = process::server_dir("saved");
    let path = |name: &str| dir.path().join(name);
    let load = || {
        let loaded = state::config::load(&path("main.conf")).unwrap();
        format!("{} {} {:?}", loaded.config.port, loaded.config.max_pool, loaded.notes)
    };
    process::write(&path("more.conf"), "max_pool = 3\n");
    check(&path("main.conf"), "port = 6000\ninclude = 'more.conf'\n", &[], "6000 3 []", load);
    check(&path("more.conf"), "max_pool = 3\n", &[], "6000 3 []", load);

    let files = [
        ("pool_hba.conf", "local all @names reject\nlocal all all peer map=staff\n"),
        ("names", "ann bob\n"),
        ("pool_ident.conf", "staff root app\n"),
    ];
    files.iter().for_each(|(name, text)| process::write(&path(name), text));
    let numbers = regex::Regex::new(r"line: \d+").unwrap();
    let load =
        || numbers.replace_all(&format!("{:?}", hba::load(&path(files[0].0)).unwrap()), "").into_owned();
    let expected = load();
    files.iter().for_each(|(name, text)| check(&path(name), text, &[], &expected, load));

    process::write(&path("pool_hba.conf"), b"\nlocal all ren\xe9 reject\n");
    let error = hba::load(&path("pool_hba.conf")).unwrap_err();
    assert!(error.ends_with("pool_hba.conf:2: a name holds a zero byte or is not UTF-8"), "{error}");
}

#[test]
fn files_of_users_are_read_as_saved() {
    let dir = process::server_dir("saved");
    let path = dir.path().join("users");
    let load = |expected: &str| {
        let (users, notes) = pool_passwd::load(Some(&path), Path::new("no key"));
        assert_eq!(users.get("ann"), pool_passwd::Secret::parse(expected).as_ref());
        format!("{} {notes:?}", users.users().count())
    };
    for hash in [VERIFIER, "md5e627748cbde4b7f6884323adf5981000"] {
        check(&path, &format!("ann:{hash}\n"), &[], "1 []", || load(hash));
    }
    check(&path, "ann:secret\n", &[BLANKS], "1 []", || load("secret"));
    process::write(&path, "ann:secret \n");
    assert!(load("secret ").contains(r#"users:1: the password of user \"ann\" ends with a blank"#));

    check(&path, "ann:e627748cbde4b7f6884323adf5981000\n", &[], "true []", || {
        let (users, notes) = pcp_conf::load(&path).unwrap();
        format!("{} {notes:?}", users.account("ann").is_some())
    });
    check(&path, &format!("ann:viewer:{VERIFIER}\n"), &[], "true []", || {
        let (users, notes) = rest_users::load(&path).unwrap();
        format!("{} {notes:?}", users.account("ann").is_some())
    });
}

/// A configuration, and each file with rules or users that it needs.
const SITE: [(&str, &str); 7] = [
    (
        "main.conf",
        "backend_hostname0 = 'db'\nbackend_port0 = 5432\nenable_pool_hba = on\nrest_api_enabled = on\nrest_api_auth_file = 'rest_users'\n\
         include 'more.conf'\n",
    ),
    ("more.conf", "max_pool = 3\n"),
    ("pool_hba.conf", "local all \"'odd'\",o'brien peer map=staff\n"),
    ("pool_ident.conf", "staff root app\n"),
    ("pool_passwd", "ann:secret\n"),
    ("pcp.conf", "ann:e627748cbde4b7f6884323adf5981000\n"),
    ("rest_users", "# nobody\n"),
];

/// Runs `-t` for [`SITE`], in which one file is replaced.
fn test_site(changed: &str, content: impl AsRef<[u8]>) -> tools::CommandOutput {
    let dir = process::server_dir("saved");
    SITE.iter().for_each(|(name, text)| write_private(&dir.path().join(name), text));
    write_private(&dir.path().join(changed), content);
    tools::run(Command::new(program()).arg("-tf").arg(dir.path().join("main.conf")))
}

#[test]
fn test_prints_the_warnings_of_each_reader() {
    let clean = test_site("unused", "").succeeded().err;
    assert!(!clean.contains(":1:"), "{clean}");
    for (name, line, warning) in [
        ("pcp.conf", "ann:secret", "password is not an MD5"),
        ("rest_users", "ann", ""),
        ("pool_passwd", "ann", "line has no"),
        ("pool_hba.conf", "local all 'guest' reject", "the quotes of 'guest' are a part of the name"),
        ("pool_hba.conf", "local “shop” all reject", "the quotes of “shop”"),
        (
            "pool_hba.conf",
            "local all guest\u{a0} reject",
            "the name \"guest\\u{a0}\" has an invisible character",
        ),
        ("pool_ident.conf", "staff 'root' app", "the quotes of 'root'"),
    ] {
        let told = test_site(name, line).succeeded().err;
        assert!(told.contains(&format!("{name}:1: {warning}")), "{line}: {told}");
    }
}

#[test]
fn utf16_is_named_as_the_cause() {
    let cause = "the file is UTF-16; save it as UTF-8";
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    for (name, text) in SITE {
        for mark in ["\u{feff}", ""] {
            let tested = test_site(name, utf16(&format!("{mark}{text}")));
            let is_named = tested.err.lines().any(|line| line.contains(name) && line.contains(cause));
            assert!(!tested.ok && is_named, "{name}: {}", tested.err);
        }
    }

    let dir = process::server_dir("saved");
    let [file, ini, conf] = ["file", "pgbouncer.ini", "main.conf"].map(|name| dir.path().join(name));
    write_private(&file, utf16("\u{feff}[databases]\n"));
    process::write(&ini, "[databases]\n* =\n[pgbouncer]\nauth_file = file\n");
    process::write(&conf, "backend_hostname0 = 'db'\nssl = on\nssl_cert = 'file'\nssl_key = 'file'\n");
    for told in [
        printed(Command::new(program()).arg("--migrate").arg(&file)),
        printed(Command::new(program()).arg("--migrate").arg(&file).arg("--profile=recommended")),
        printed(Command::new(program()).arg("--migrate").arg(&ini)),
        printed(Command::new(program()).arg("-tf").arg(&conf)),
    ] {
        assert!(told.contains(cause), "{told}");
    }
}

#[test]
fn files_of_pgbouncer_are_read_as_saved() {
    let dir = process::server_dir("saved");
    let path = |name: &str| dir.path().join(name);
    let files = [
        (
            "pgbouncer.ini",
            "[databases]\n* = host=db port=5433\n[pgbouncer]\nauth_type = md5\nauth_file = userlist.txt\n",
        ),
        ("userlist.txt", "\"ann\" \"first\"\n\"bob\" \"second\"\n"),
    ];
    files.iter().for_each(|(name, text)| process::write(&path(name), text));
    let convert = || {
        let new = process::server_dir("converted");
        let mut command = Command::new(program());
        tools::run(command.arg("-f").arg(new.path().join("new.conf")).arg("--migrate").arg(path(files[0].0)))
            .succeeded();
        let conf = state::config::load(&new.path().join("new.conf")).unwrap().config;
        format!(
            "{}\n{}",
            conf.backends()[0].port,
            fs::read_to_string(new.path().join("pool_passwd")).unwrap()
        )
    };
    let expected = convert();
    assert!(["5433", "ann:", "bob:"].iter().all(|part| expected.contains(part)), "{expected}");
    check(&path(files[0].0), files[0].1, &[], &expected, convert);
    // For pgbouncer, a line with `#` ends the list of users. The tests of the conversion cover that.
    check(&path(files[1].0), files[1].1, &[COMMENT], &expected, convert);
}

#[test]
fn files_of_the_tools_are_read_as_saved() {
    let port = crate::harness::ports::free();
    let conf = Conf::of(shared()).set("rest_api_enabled", "on").set("rest_api_port", &port.to_string());
    let balancer = Balancer::start_with(conf, &[pcp::CONF]);
    let home = process::server_dir("saved");
    let passwords = home.path().join("passwords");
    let [user, password] = [pcp::USER, pcp::PASSWORD];

    check(&passwords, &format!("*:*:{user}:{password}\n"), &[BLANKS], "3\n", || {
        let mut command =
            pcp::tool_from(&pcp::own_tools(), &balancer, &format!("pcp_node_count -w -U {user}"), "");
        tools::run(command.env("PCPPASSFILE", &passwords)).succeeded().out
    });

    let settings = home.path().join(".config/bctl/config.toml");
    fs::create_dir_all(settings.parent().unwrap()).unwrap();
    write_private(&passwords, password);
    let log_in = || printed(Command::new(tools::own_tool("bctl")).env("HOME", home.path()).arg("login"));
    let clean = format!("port = {port}\nusername = \"{user}\"\npassword_file = {passwords:?}\n");
    process::write(&settings, &clean);
    wait::until_true("the REST API", || log_in().starts_with("Logged in"));
    check(&settings, &clean, &[], "Logged in", log_in);
    check(&passwords, &format!("{password}\n"), &[COMMENT, BLANKS], "Logged in", log_in);
    write_private(&passwords, b"\xff\xfea\0");
    assert!(log_in().contains("is UTF-16"), "{}", log_in());

    let hash = auth::md5::stored_password("ann", "secret");
    check(&passwords, "ann:secret\n", &[COMMENT, BLANKS], &hash, || {
        printed(
            Command::new(tools::own_tool("pg_md5"))
                .arg("-mf")
                .arg(balancer.conf_path())
                .arg("-i")
                .arg(&passwords),
        );
        fs::read_to_string(balancer.dir.path().join("pool_passwd")).unwrap()
    });
}

#[test]
fn file_with_urls_is_read_as_saved() {
    let dir = process::server_dir("saved");
    let path = dir.path().join("urls");
    let start = || {
        let mut command = Command::new(program());
        printed(command.arg(format!("--container={}", dir.path().display())).env("DATABASE_URL_FILE", &path))
    };
    // Different users prove that both URLs were read, and end the start before any connection.
    let urls = "postgres://ann@127.0.0.1/shop\npostgres://bob@127.0.0.1/shop\n";
    check(&path, urls, &[COMMENT], "differ", start);
    process::write(&path, [urls.as_bytes(), b"# caf\xe9"].concat());
    assert!(start().contains("urls\": line 3 is not UTF-8"), "{}", start());
}

/// pgpool-II from source has its program in `bin`, and its files in `etc`.
#[test]
fn rules_of_another_directory_need_a_file_of_pgpool() {
    let old = process::server_dir("installation");
    let [program, rules] = ["bin/pgbalancer", "etc/pool_hba.conf"].map(|name| old.path().join(name));
    for file in [&program, &rules] {
        fs::create_dir(file.parent().unwrap()).unwrap();
    }
    process::write(&rules, "host all all all trust\n");
    let mut balancer =
        Balancer::prepare(Program::under_test(), Conf::drop_in(shared()).set("enable_pool_hba", "on"));
    std::os::unix::fs::symlink(balancer.program_path(), &program).unwrap();
    let own = balancer.dir.path().join("pool_hba.conf");

    let with_profile = balancer.dir.path().join("recommended.conf");
    process::write(&with_profile, "profile = recommended\nbackend_hostname0 = 'db'\nwork_dir = '/tmp'\n");
    let test = tools::run(Command::new(&program).arg("-tf").arg(with_profile));
    assert!(!test.ok && test.err.contains(&format!("{}: No such file", own.display())), "{}", test.err);

    balancer.start_as(&program);
    balancer.wait_log(&format!("file {} does not exist, so /", own.display()));
    Client::connect(&balancer.target("postgres"));
    process::write(&own, "host all all all reject\n");
    balancer.reload();
    wait::until_true("the rules beside the configuration", || {
        let refusal = Client::try_connect(&balancer.target("postgres"), &[]).err();
        refusal.is_some_and(|_| balancer.log_contains("pool_hba.conf rejects connection"))
    });
}
