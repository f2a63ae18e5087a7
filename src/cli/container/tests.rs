use std::path::Path;

use super::describe;
use super::files::Files;
use super::variables::Variables;
use crate::init::Options;
use auth::pool_passwd::Secret;

const BITNAMI: &str =
    "PGPOOL_BACKEND_NODES=0:pg-0:5433,1:pg-1 PGPOOL_ADMIN_USERNAME=admin PGPOOL_ADMIN_PASSWORD=a
    PGPOOL_POSTGRES_PASSWORD=p PGPOOL_SR_CHECK_USER=repl PGPOOL_SR_CHECK_PASSWORD=r";

fn variables(text: &str) -> Variables {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    Variables::new(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())))
}

fn read(text: &str) -> (Result<Files, Vec<String>>, Variables) {
    let mut variables = variables(text);
    (describe(&mut variables, Path::new("/run/x")), variables)
}

fn value(files: &Files, name: &str) -> Option<String> {
    files
        .defaults
        .iter()
        .chain(&files.settings)
        .rfind(|(known, _)| known == name)
        .map(|(_, value)| value.clone())
}

#[test]
fn nodes_and_users_of_bitnami_are_configured() {
    let more = "PGPOOL_POSTGRES_CUSTOM_USERS=app;web PGPOOL_POSTGRES_CUSTOM_PASSWORDS=1;2 PGPOOL_MAX_POOL=7";
    let files = read(&format!("{BITNAMI} {more}")).0.unwrap();
    for (name, expected) in [
        ("backend_hostname0", "pg-0"),
        ("backend_port0", "5433"),
        ("backend_hostname1", "pg-1"),
        ("backend_port1", "5432"),
        ("backend_weight1", "1"),
        ("port", "5432"),
        ("max_pool", "7"),
        ("sr_check_user", "repl"),
        ("health_check_user", "repl"),
        ("unix_socket_directories", "/run/x"),
    ] {
        assert_eq!(value(&files, name).as_deref(), Some(expected), "{name}");
    }
    let users: Vec<_> =
        files.users.iter().map(|(name, password)| format!("{name}:{}", password.as_str())).collect();
    assert_eq!(users, ["postgres:TEXTp", "repl:TEXTr", "app:TEXT1", "web:TEXT2"]);
    assert_eq!(files.rules, ["local all all trust", "host all all all scram-sha-256"]);
}

#[test]
fn all_mistakes_are_reported_at_once() {
    let text = "PGPOOL_BACKEND_NODES=0:a,b PGPOOL_ADMIN_USERNAME=x PGPOOL_ENABLE_TLS=perhaps PGPOOL_SR_CHECK_PERIOD=0
        PGPOOL_POSTGRES_PASSWORD_FILE=/missing PGPOOL_POSTGRES_CUSTOM_USERS=a PGPOOL_AUTHENTICATION_METHOD=peer";
    let mistakes = read(text).0.err().unwrap();
    for part in [
        "PGPOOL_BACKEND_NODES: \"b\" must have the form",
        "PGPOOL_ADMIN_PASSWORD (or PGPOOL_ADMIN_PASSWORD_FILE) must be set",
        "PGPOOL_ENABLE_TLS: must be yes or no, not \"perhaps\"",
        "PGPOOL_POSTGRES_PASSWORD_FILE: could not read \"/missing\"",
        "PGPOOL_POSTGRES_CUSTOM_USERS has 1 names, but",
        "PGPOOL_AUTHENTICATION_METHOD: must be",
    ] {
        assert!(mistakes.iter().any(|mistake| mistake.starts_with(part)), "{part}: {mistakes:#?}");
    }
    assert_eq!(mistakes.len(), 6, "{mistakes:#?}");
}

#[test]
fn unknown_variables_are_named() {
    let (files, variables) = read(&format!("{BITNAMI} PGPOOL_NUM_CHILDREN=3 PGPOOL_TIMEOUT=3 HOME=/"));
    assert!(files.is_ok());
    assert_eq!(variables.unknown(), ["PGPOOL_NUM_CHILDREN"]);
}

#[test]
fn any_parameter_is_set_by_its_name() {
    let text = "PGPOOL_PARAMS_BACKEND_HOSTNAME0=db PGPOOL_PARAMS_PORT=9999 PGPOOL_PARAMS_SSL_CRL_FILE=/crl
        PGPOOL_PARAMS_FAILOVER_ON_BACKEND_ERROR=on POSTGRES_USERNAME=postgres POSTGRES_PASSWORD=p
        PGPOOL_PCP_USER=admin PGPOOL_PCP_PASSWORD=a";
    let files = read(text).0.unwrap();
    for (name, expected) in [
        ("backend_hostname0", "db"),
        ("port", "9999"),
        ("ssl_crl_file", "/crl"),
        ("failover_on_backend_error", "on"),
    ] {
        assert_eq!(value(&files, name).as_deref(), Some(expected), "{name}");
    }
    assert_eq!(files.users.len(), 1);
    assert!(files.administrator.is_some());
}

#[test]
fn only_its_variable_selects_a_profile() {
    const PARAMETERS: &str = "PGPOOL_PARAMS_BACKEND_HOSTNAME0=db";
    for (image, more, profile, check_period) in [
        (PARAMETERS, "PGPOOL_PARAMS_SR_CHECK_USER=a", None, Some("0")),
        (PARAMETERS, "PGPOOL_PARAMS_PROFILE=recommended", Some("recommended"), Some("0")),
        (
            PARAMETERS,
            "PGPOOL_PARAMS_SR_CHECK_USER=a PGPOOL_PARAMS_PROFILE=recommended",
            Some("recommended"),
            None,
        ),
        (BITNAMI, "", None, Some("30")),
        (BITNAMI, "PGPOOL_PARAMS_PROFILE=recommended", Some("recommended"), Some("30")),
    ] {
        let files = read(&format!("{image} {more}")).0.unwrap();
        assert_eq!(value(&files, "profile").as_deref(), profile, "{image} {more}");
        assert_eq!(value(&files, "health_check_period").as_deref(), check_period, "{image} {more}");
    }
}

#[test]
fn secrets_come_from_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    std::fs::write(&path, "from a file\n").unwrap();
    let text = BITNAMI
        .replace("PGPOOL_POSTGRES_PASSWORD=p", &format!("PGPOOL_POSTGRES_PASSWORD_FILE={}", path.display()));
    let files = read(&text).0.unwrap();
    assert_eq!(Secret::parse(&files.users[0].1), Secret::parse("from a file"));
}

#[test]
fn a_directory_service_checks_the_users_without_a_password() {
    let text = format!(
        "{BITNAMI} PGPOOL_ENABLE_LDAP=yes LDAP_URI=ldap://ldap:1389/ LDAP_BASE=dc=example,dc=org
         LDAP_BIND_DN=cn=admin LDAP_BIND_PASSWORD=s\" LDAP_SEARCH_FILTER=(objectClass=person) LDAP_TLS_REQCERT=never"
    );
    let (files, variables) = read(&text);
    let rules = files.unwrap().rules;
    assert!(rules[1].starts_with("host all \"postgres\",") && rules[1].ends_with(" all scram-sha-256"));
    let method = "ldap ldapurl=\"ldap://ldap:1389/dc=example,dc=org\" ldapbinddn=\"cn=admin\" ldapbindpasswd=\"s\"\"\" \
                  ldapsearchfilter=\"(&(objectClass=person)(uid=$username))\"";
    assert_eq!(rules[2], format!("host all all all {method}"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), rules.join("\n")).unwrap();
    assert_eq!(auth::hba::load(file.path()).err(), None);
    assert_eq!(variables.unknown(), ["LDAP_TLS_REQCERT"]);
}

#[test]
fn database_url_yields_to_the_variables_of_pgpool() {
    let count =
        |others: &str| super::url::find(&mut read(&format!("DATABASE_URL=postgres://a {others}")).1).len();
    assert_eq!(["PGPOOL_PARAMS_PORT=1", BITNAMI, "PGPOOL_PARAMS_BACKEND_HOSTNAME0=b"].map(count), [1, 0, 0]);
}

#[test]
fn url_is_served_on_port_5432_unless_another_is_named() {
    for (text, port, expected) in [
        ("", None, "port=5432"),
        ("PGPOOL_PARAMS_PORT=1", None, "port=1"),
        ("PGPOOL_PARAMS_PORT=1", Some(2), "port=2"),
    ] {
        let mut options = Options { port, ..Default::default() };
        super::url::complete(&mut options, &mut read(text).1, Path::new("/run/x"));
        assert_eq!(options.settings.iter().rfind(|setting| setting.starts_with("port=")).unwrap(), expected);
    }
}

/// Returns the options of a start with a URL and these variables.
fn with_url(text: &str) -> (Options, Variables) {
    let mut options = Options::default();
    let mut variables = variables(text);
    super::url::complete(&mut options, &mut variables, Path::new("/run/x"));
    (options, variables)
}

#[test]
fn stricter_settings_of_pgbouncer_are_not_dropped() {
    let (options, _) = with_url("SERVER_TLS_SSLMODE=verify-full PGBOUNCER_SERVER_TLS_CA_FILE=/ca");
    assert_eq!(
        options.libpq_defaults,
        [("PGSSLMODE", "verify-full".into()), ("PGSSLROOTCERT", "/ca".into())]
    );
    assert_eq!(with_url("SERVER_TLS_SSLMODE=disable").0.libpq_defaults, []);
    for text in ["AUTH_TYPE=hba", "PGBOUNCER_AUTH_TYPE=cert", "CLIENT_TLS_SSLMODE=verify-full"] {
        assert!(with_url(text).1.mistakes[0].contains("would admit more clients"), "{text}");
    }
    for text in ["SERVER_RESET_QUERY_ALWAYS=1", "SERVER_LIFETIME=0"] {
        assert!(with_url(text).1.mistakes[0].contains("a SET would outlast its transaction"), "{text}");
        assert!(with_url(&format!("POOL_MODE=session {text}")).1.mistakes.is_empty(), "{text}");
        let overridden = format!("POOL_MODE=session PGPOOL_PARAMS_POOL_MODE=transaction {text}");
        assert_eq!(with_url(&overridden).1.mistakes.len(), 1, "{text}");
    }
}

#[test]
fn zeros_of_pgbouncer_are_not_turned_into_their_opposite() {
    let (options, variables) =
        with_url("POOL_MODE=session SERVER_LIFETIME=0 RESERVE_POOL_SIZE=5 RESERVE_POOL_TIMEOUT=0");
    assert!(!options.settings.iter().any(|it| it.contains("lifetime") || it.contains("reserve_pool")));
    assert_eq!(variables.warnings.len(), 3, "{:?}", variables.warnings);
}

#[test]
fn passwords_that_are_encoded_already_stay_as_they_are() {
    let text = "PGPOOL_PARAMS_BACKEND_HOSTNAME0=db PGPOOL_SKIP_PASSWORD_ENCRYPTION=true A_USERNAME=ann A_PASSWORD=md5ab
        PGPOOL_PCP_USER=admin PGPOOL_PCP_PASSWORD=cd PGPOOL_PASSWORD_ENCRYPTION_METHOD=md5";
    let files = read(text).0.unwrap();
    let texts = files.lines_with_passwords().map(|(_, text)| text.to_string());
    assert_eq!(texts, ["ann:md5ab\n", "admin:cd\n", "local all all trust\nhost all all all md5\n"]);
}

#[test]
fn mounted_certificate_alone_does_not_require_tls() {
    let volume = tempfile::tempdir().unwrap();
    std::fs::create_dir(volume.path().join("tls")).unwrap();
    for name in ["tls/tls.crt", "tls/tls.key"] {
        std::fs::write(volume.path().join(name), "").unwrap();
    }
    for (more, rule) in [("", "host all"), ("PGPOOL_PARAMS_SSL=on", "hostssl all")] {
        let text = format!(
            "PGPOOL_PARAMS_BACKEND_HOSTNAME0=db PGPOOL_CONF_VOLUME={} {more}",
            volume.path().display()
        );
        let files = read(&text).0.unwrap();
        assert!(files.rules[1].starts_with(rule) && !files.needs_certificate, "{more}");
        assert_eq!(value(&files, "ssl").as_deref(), Some("on"));
    }
}

#[test]
fn existing_users_and_rules_of_bitnami_outlast_each_start() {
    let base = tempfile::tempdir().unwrap();
    let path = |name: &str| base.path().join(name);
    for name in ["conf", "etc"] {
        std::fs::create_dir(path(name)).unwrap();
    }
    std::fs::write(path("conf/pool_passwd"), "postgres:old\nann:a").unwrap();
    std::fs::write(path("conf/pool_hba.conf"), "host all bob all reject").unwrap();
    let files = read(&format!("{BITNAMI} PGPOOL_BASE_DIR={}", base.path().display())).0.unwrap();
    for _ in 0..2 {
        files.write(&mut Vec::new()).unwrap();
        let [users, rules] = ["conf/pool_passwd", "conf/pool_hba.conf"]
            .map(|name| std::fs::read_to_string(path(name)).unwrap());
        assert_eq!(users, "postgres:TEXTp\nrepl:TEXTr\nann:a\n");
        let rules: Vec<_> = rules.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            rules,
            ["host all bob all reject", "local all all trust", "host all all all scram-sha-256"]
        );
    }
}

#[test]
fn any_secret_reaches_the_program_unchanged() {
    for secret in ["it's", "end\\", "line\n", "'\nport = 1 #\"\r"] {
        let names = ["PGPOOL_PARAMS_WD_AUTHKEY", "A_PASSWORD"].map(|name| (name, secret));
        let others = [("PGPOOL_PARAMS_BACKEND_HOSTNAME0", "db"), ("A_USERNAME", "ann")];
        let pairs = names.into_iter().chain(others).map(|(name, value)| (name.to_owned(), value.to_owned()));
        let files = describe(&mut Variables::new(pairs), Path::new("/run/x")).unwrap();
        assert_eq!(files.effective_config().unwrap().wd_authkey, secret);
        assert_eq!(Secret::parse(&files.users[0].1), Secret::parse(secret));
    }
}
