//! pool_hba.conf: the first rule that matches a client decides its authentication method.
//! Performs no I/O except in `load`: included files, the addresses of this host, and the client's host name and groups are
//! passed in. An unusable line makes the whole file fail, because skipping a rule could admit clients that it
//! rejects.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use thiserror::Error;

use base::sys::user_file;

mod address;
mod bypass;
mod gss;
mod ident;
mod include;
mod ldap_filter;
mod ldap_url;
mod method;
mod oauth;
mod pattern;
mod rule;
mod text;
mod token;

pub use address::Interface;
pub use gss::Gss;
pub use ident::{FILE as IDENT_FILE, Map};
pub use method::{DnLookup, Ldap, Method, Pam, Scope, Servers};
pub use oauth::OAuth;
pub use text::{RuleText, quote, quote_value, split_rules};

/// Origin of a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// A Unix-domain socket.
    Local,
    Ip(IpAddr),
}

/// Result of the reverse lookup of the client's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Host<'a> {
    /// Not looked up yet.
    NotLookedUp,
    /// No host name, or one that does not resolve back to the address.
    NoName,
    Named(&'a str),
}

/// Properties of a client connection that rules are matched against.
#[derive(Clone, Copy)]
pub struct Client<'a> {
    pub peer: Peer,
    pub tls: bool,
    pub user: &'a str,
    pub database: &'a str,
    /// The client wants a connection for physical replication. Its database is `replication`, and only this name
    /// matches it.
    pub is_physical_replication: bool,
    pub host: Host<'a>,
    /// The user's role and all roles that it is a member of; `None` if not looked up yet.
    pub groups: Option<&'a [String]>,
    /// Addresses of this host; called only for rules with `samehost` or `samenet`.
    pub interfaces: &'a dyn Fn() -> Vec<Interface>,
}

/// Result of matching a client against the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HbaMatch<'a> {
    /// The first rule that matches.
    Rule(&'a Rule),
    /// No rule matches: the client is rejected.
    NoMatch,
    /// The client's host name must be looked up first.
    NeedsHostName,
    /// The user's groups must be looked up first.
    NeedsGroups,
}

/// Error in one line of the file.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{file}:{line}: {text}")]
pub struct HbaError {
    pub file: String,
    pub line: u32,
    pub text: String,
}

/// One rule (a logical line of the file).
///
/// Sites have files of 10,000 lines, and each worker parses a changed file itself. So a rule has no spare capacity, and its rare
/// parts are behind pointers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Path of pool_hba.conf or of an included file.
    file: Arc<str>,
    /// Number of its first line, for the log.
    pub line: u32,
    pub method: Method,
    /// The rule rejects users that neither pool_passwd nor `auth_query` has.
    pub needs_known_user: bool,
    connection: rule::Connection,
    databases: Box<[rule::Database]>,
    users: Box<[rule::User]>,
}

impl Rule {
    /// Returns `FILE:LINE`.
    pub fn place(&self) -> String {
        format!("{}:{}", self.file, self.line)
    }

    /// Returns `line LINE` if the other rule is in the same file, or else `FILE:LINE`.
    pub fn place_from(&self, other: &Rule) -> String {
        if self.file == other.file { format!("line {}", self.line) } else { self.place() }
    }

    /// True if the rule is for Unix sockets.
    pub fn is_local(&self) -> bool {
        self.connection == rule::Connection::Local
    }
}

/// The rules of a file, in order. Clones share them, so a forked process uses the pages of the supervisor.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hba {
    rules: Arc<Vec<Rule>>,
    warnings: Arc<Vec<String>>,
}

/// Reads the file and the files that it includes.
///
/// # Errors
/// One line for the log: the read error, or all errors in the file joined by `; `.
pub fn load(path: &Path) -> Result<Hba, String> {
    let text = user_file::read_text(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let beside = |name: &str| path.parent().unwrap_or(Path::new("")).join(name);
    let mut maps = String::new();
    let mut include = |name: &str| {
        let text = user_file::read_text(&beside(name))?;
        if name == IDENT_FILE {
            maps.clone_from(&text);
        }
        Ok(text)
    };
    let list = |name: &str| {
        let mut files = std::fs::read_dir(beside(name))?.collect::<io::Result<Vec<_>>>()?;
        files.retain(|file| !file.path().is_dir());
        Ok(files.iter().map(|file| file.file_name().to_string_lossy().into_owned()).collect())
    };
    let mut hba = parse_with_directories(&text, &path.to_string_lossy(), &mut include, &list)
        .map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
    let maps_file = beside(IDENT_FILE).display().to_string();
    for token::Line { number, fields } in token::lines(&maps) {
        Arc::make_mut(&mut hba.warnings).extend(token::find_mistakes(
            &maps_file,
            number,
            &fields.unwrap_or_default(),
        ));
    }
    for rule in Arc::make_mut(&mut hba.rules) {
        if let Method::OAuth(options) = &mut rule.method
            && let Some(options) = Arc::get_mut(options)
        {
            options.provider.ca_file = options.ca_file.as_deref().map(beside);
        }
    }
    Ok(hba)
}

/// Parses the text of a file called `file` and reports all errors at once.
///
/// `include` returns the text of pool_ident.conf and of included files, by their paths from the directory of `file`.
/// `include_dir` needs [`load`].
///
/// # Errors
/// Lines are invalid, or name a file that cannot be read.
pub fn parse(
    text: &str,
    file: &str,
    include: &mut dyn FnMut(&str) -> io::Result<String>,
) -> Result<Hba, Vec<HbaError>> {
    parse_with_directories(text, file, include, &include::no_directories)
}

fn parse_with_directories(
    text: &str,
    main_file: &str,
    include: rule::Include<'_>,
    list: include::ListFiles<'_>,
) -> Result<Hba, Vec<HbaError>> {
    let mut rules = Vec::new();
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    let mut path: Arc<str> = main_file.into();
    include::visit_lines(
        text,
        include,
        list,
        &mut |include::Line { file, number: line, fields }, include| {
            let file = file.map_or_else(|| main_file.to_owned(), |file| include::beside(main_file, &file));
            if *path != *file {
                path = file.as_str().into();
            }
            // The options after the address may have secrets, which a warning must not show.
            if let Ok(fields) = &fields {
                warnings.extend(token::find_mistakes(&file, line, fields.get(..4).unwrap_or(fields)));
            }
            match fields.and_then(|fields| rule::parse(Arc::clone(&path), line, &fields, include)) {
                Ok(rule) => rules.push(rule),
                Err(text) => errors.push(HbaError { file, line, text }),
            }
        },
    );
    rules.shrink_to_fit();
    if errors.is_empty() {
        Ok(Hba { rules: Arc::new(rules), warnings: Arc::new(warnings) })
    } else {
        Err(errors)
    }
}

impl Hba {
    /// Returns these rules if the reloaded ones are equal, and otherwise the reloaded ones. So the workers keep sharing the rules
    /// that they have inherited until the file changes.
    pub fn after_reload(&self, reloaded: Hba) -> Hba {
        // The client of an OAuth provider keeps the authorities that it has read, and a reload must renew them.
        let has_oauth = self.rules.iter().any(|rule| matches!(rule.method, Method::OAuth(_)));
        if !has_oauth && reloaded == *self { self.clone() } else { reloaded }
    }

    /// Returns warnings in the form `FILE:LINE: text`, about names in valid lines that will match nobody.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Returns the rules in the order of the file.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns the first rule that may admit this user, or any user, from another host.
    pub fn find_remote_access(&self, user: Option<&str>, uses_tls: bool) -> Option<&Rule> {
        for rule in self.rules() {
            let rule::Connection::Host { tls, address } = &rule.connection else { continue };
            let covers_user = rule.users.iter().any(|listed| match user {
                Some(user) => listed.includes(user, None) == Some(true),
                None => *listed == rule::User::All,
            });
            let has_group = rule.users.iter().any(|listed| matches!(listed, rule::User::Group(_)));
            let covers_rest =
                *address == address::Address::All && rule.databases.contains(&rule::Database::All);
            match rule.method {
                _ if *tls == Some(!uses_tls) || address.is_local() => {}
                Method::Reject if covers_user && covers_rest => return None,
                Method::Reject => {}
                _ if covers_user || has_group || user.is_none() => return Some(rule),
                _ => {}
            }
        }
        None
    }

    /// Returns the methods that may admit a client. Rules for Unix sockets count only if no other rule is meant to admit one.
    pub fn usable_methods(&self, has_tls: bool) -> Vec<&Method> {
        let admitting = || self.rules.iter().filter(|rule| rule.method != Method::Reject);
        let is_local = admitting().all(Rule::is_local);
        admitting()
            .filter(|rule| rule.is_local() == is_local)
            .filter(|rule| {
                has_tls || !matches!(rule.connection, rule::Connection::Host { tls: Some(true), .. })
            })
            .filter(|rule| !self.rules_before(rule).any(|earlier| earlier.covers(rule)))
            .map(|rule| &rule.method)
            .collect()
    }

    /// Returns the first rule that matches the client.
    pub fn find_rule(&self, client: &Client<'_>) -> HbaMatch<'_> {
        let mut results = self.rules.iter().map(|rule| rule.matches(client));
        results.find(|result| *result != HbaMatch::NoMatch).unwrap_or(HbaMatch::NoMatch)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn no_files(name: &str) -> io::Result<String> {
        Err(io::Error::new(io::ErrorKind::NotFound, name))
    }

    fn read(text: &str) -> Result<Hba, Vec<HbaError>> {
        parse(text, "hba", &mut no_files)
    }

    fn error(text: &str) -> String {
        let errors = read(text).unwrap_err();
        assert_eq!(errors.len(), 1, "{errors:?}");
        errors[0].to_string()
    }

    #[test]
    fn unreachable_rules_give_no_usable_method() {
        for (text, has_tls, expected) in [
            ("local all all peer\nhost all all all reject", false, "peer"),
            ("local all all trust\nhostssl all all all md5", true, "md5"),
            ("local all all trust\nhostssl all all all md5", false, ""),
            ("host all all all reject\nhost all ann all trust", true, ""),
            ("host all ann all reject\nhost all all all trust", true, "trust"),
        ] {
            let names: String =
                read(text).unwrap().usable_methods(has_tls).iter().map(|it| it.name()).collect();
            assert_eq!(names, expected, "{text}");
        }
    }

    #[test]
    fn reload_keeps_the_shared_rules_until_they_change() {
        let text = "host shop ann all ldap ldapserver=a ldapbasedn=b ldapbinddn=c ldapbindpasswd=d";
        let text = if cfg!(feature = "ldap") { text } else { "host shop ann all md5" };
        let inherited = read(text).unwrap();
        assert!(Arc::ptr_eq(&inherited.after_reload(read(text).unwrap()).rules, &inherited.rules));
        for changed in [text.replace("ann", "bob"), format!("\n{text}"), text.replace("=d", "=e")] {
            let kept = inherited.after_reload(read(&changed).unwrap());
            assert_eq!(Arc::ptr_eq(&kept.rules, &inherited.rules), changed == text, "{changed}");
        }
    }

    #[test]
    fn rule_covers_only_narrower_ones() {
        for (first, second, covers) in [
            ("host all all all", "hostssl shop ann 10.0.0.0/8", true),
            ("hostssl all all all", "host all all all", false),
            ("host all ann all", "host all ann,bob all", false),
            ("host all all all", "host replication all all", false),
            ("host all all 10.0.0.0/8", "host all all all", false),
            ("host all all all", "local all all", false),
        ] {
            let hba = read(&format!("{first} md5\n{second} md5")).unwrap();
            assert_eq!(hba.rules[0].covers(&hba.rules[1]), covers, "{first}, {second}");
        }
    }

    /// A client without TLS and without a host name lookup.
    fn client<'a>(peer: Peer, user: &'a str, database: &'a str) -> Client<'a> {
        let interfaces = &|| {
            let pair = |address: &str, mask: &str| Interface {
                address: address.parse().unwrap(),
                mask: mask.parse().unwrap(),
            };
            vec![pair("10.0.0.7", "255.255.255.0"), pair("fd00::7", "ffff:ffff:ffff:ffff::")]
        };
        let host = Host::NotLookedUp;
        let is_physical_replication = false;
        Client { peer, tls: false, user, database, is_physical_replication, host, groups: None, interfaces }
    }

    fn ip(address: &str) -> Peer {
        Peer::Ip(address.parse().unwrap())
    }

    fn rule<'a>(hba: &'a Hba, client: &Client<'_>) -> Option<&'a Rule> {
        match hba.find_rule(client) {
            HbaMatch::Rule(rule) => Some(rule),
            _ => None,
        }
    }

    /// Line of the rule that matches a TCP client without TLS.
    fn line(hba: &Hba, address: &str, user: &str, database: &str) -> Option<u32> {
        rule(hba, &client(ip(address), user, database)).map(|rule| rule.line)
    }

    /// Method of a `hostssl` rule with this text.
    fn method(text: &str) -> Method {
        let hba = read(&format!("hostssl all all all {text}\n")).unwrap();
        rule(&hba, &Client { tls: true, ..client(ip("::1"), "u", "d") }).unwrap().method.clone()
    }

    /// Error for a `hostssl` rule with this method text.
    fn method_error(text: &str) -> String {
        error(&format!("hostssl all all all {text}\n")).replace("hba:1: ", "")
    }

    #[test]
    fn first_matching_rule_is_used() {
        let hba = read(
            "# comment\n\
             local all all trust\n\
             host  sales,\"all\" ann,bob 10.0.0.0/8 md5\n\
             host  sameuser all 192.168.1.0 255.255.255.0 scram-sha-256\n\
             host  all eve ::1/128 reject # why\n\
             host  all \\\n   root all reject\n\
             host  \"two words\" all fe80::/10 trust\n",
        )
        .unwrap();
        let cases = [
            ("10.1.2.3", "ann", "sales", Some(3)),
            ("10.1.2.3", "ann", "all", Some(3)),
            ("10.1.2.3", "ann", "other", None),
            ("11.1.2.3", "ann", "sales", None),
            ("::ffff:10.1.2.3", "bob", "sales", Some(3)),
            ("192.168.1.200", "cy", "cy", Some(4)),
            ("192.168.1.200", "cy", "dan", None),
            ("192.168.2.1", "cy", "cy", None),
            ("::1", "eve", "x", Some(5)),
            ("::2", "eve", "x", None),
            ("2001:db8::1", "root", "x", Some(6)),
            ("febf::1", "x", "two words", Some(8)),
            ("fec0::1", "x", "two words", None),
        ];
        for (address, user, database, want) in cases {
            assert_eq!(line(&hba, address, user, database), want, "{address} {user} {database}");
        }
        let local = rule(&hba, &client(Peer::Local, "x", "y")).unwrap();
        assert_eq!((local.line, &local.method), (2, &Method::Trust));
    }

    #[test]
    fn hostssl_and_hostnossl_match_by_tls() {
        let hba = read("hostssl all all all trust\nhostnossl all all all reject\n").unwrap();
        let method =
            |tls, peer| rule(&hba, &Client { tls, ..client(peer, "u", "d") }).map(|rule| rule.method.clone());
        assert_eq!(method(true, ip("1.2.3.4")), Some(Method::Trust));
        assert_eq!(method(false, ip("1.2.3.4")), Some(Method::Reject));
        assert_eq!(method(true, Peer::Local), None);
    }

    #[test]
    fn samehost_and_samenet_match_local_networks() {
        let hba = read("host all all samehost trust\nhost all all samenet md5\n").unwrap();
        let cases = [
            ("10.0.0.7", Some(1)),
            ("::ffff:10.0.0.7", Some(1)),
            ("10.0.0.8", Some(2)),
            ("10.0.1.7", None),
            ("fd00::7", Some(1)),
            ("fd00::8", Some(2)),
            ("fd00:0:0:1::7", None),
        ];
        for (address, want) in cases {
            assert_eq!(line(&hba, address, "u", "d"), want, "{address}");
        }
    }

    #[test]
    fn host_name_is_looked_up_only_if_needed() {
        let hba = read(
            "host all all 10.0.0.0/8 reject\nhost all ann db.Example.org trust\nhost all all .example.org md5\n",
        )
        .unwrap();
        let by = |user, host| hba.find_rule(&Client { host, ..client(ip("1.2.3.4"), user, "d") });
        let line = |user, host| match by(user, host) {
            HbaMatch::Rule(rule) => Some(rule.line),
            _ => None,
        };
        assert_eq!(by("ann", Host::NotLookedUp), HbaMatch::NeedsHostName);
        assert_eq!(by("ann", Host::NoName), HbaMatch::NoMatch);
        assert_eq!(line("ann", Host::Named("DB.example.org")), Some(2));
        assert_eq!(line("ann", Host::Named("a.db.example.org")), Some(3));
        assert_eq!(line("bob", Host::Named("db.example.org")), Some(3));
        assert_eq!(line("bob", Host::Named("badexample.org")), None);
        assert_eq!(line("bob", Host::Named("example.org")), None);
        assert_eq!(line("bob", Host::Named(".example.org")), None);
        let near = hba.find_rule(&client(ip("10.1.1.1"), "ann", "d"));
        assert!(matches!(near, HbaMatch::Rule(rule) if rule.line == 1));
    }

    #[test]
    fn pam_options_are_parsed() {
        let pam = |service: &str, use_hostname| {
            Method::Pam(std::sync::Arc::new(Pam { service: service.to_owned(), use_hostname }))
        };
        assert_eq!(method("pam"), pam("pgpool", false));
        assert_eq!(method("pam pamservice=\"my service\" pam_use_hostname=1"), pam("my service", true));
    }

    #[test]
    fn ldap_options_are_parsed() {
        let ldap = |text: &str| match method(&format!("ldap {text}")) {
            Method::Ldap(options) => options,
            other => panic!("{other}"),
        };
        let made = ldap("ldapserver=\"a b\" ldapport=1389 ldaptls=1 ldapprefix=cn= ldapsuffix=\",dc=net\"");
        assert_eq!((&made.servers, made.port), (&Servers::Named(vec!["a".into(), "b".into()]), 1389));
        assert!(made.start_tls && !made.is_ldaps && !made.backend_use_password);
        assert!(
            matches!(&made.dn_lookup, DnLookup::Template { prefix, suffix } if prefix == "cn=" && suffix == ",dc=net")
        );

        let search = |options: &Ldap| match &options.dn_lookup {
            DnLookup::Search { base, scope, filter, bind_dn, .. } => {
                (base.clone(), *scope, filter.clone(), bind_dn.clone())
            }
            DnLookup::Template { .. } => panic!(),
        };
        let parts = |base: &str, scope, filter: &str, dn: &str| {
            (base.to_owned(), scope, filter.to_owned(), dn.to_owned())
        };
        let found = ldap("ldapserver=a \"ldapbasedn=dc=a,dc=b\" backend_use_passwd=1");
        assert!(found.backend_use_password);
        assert_eq!(search(&found), parts("dc=a,dc=b", Scope::Subtree, "(uid=$username)", ""));
        let found =
            ldap("ldapserver=a ldapbasedn=x ldapsearchattribute=cn ldapbinddn=me ldapbindpasswd=hush");
        assert_eq!(search(&found), parts("x", Scope::Subtree, "(cn=$username)", "me"));
        assert!(!format!("{found:?}").contains("hush"));
        let found = ldap("ldapurl=ldaps://h:636/x?cn?one");
        assert!(found.is_ldaps && found.port == 636 && found.servers == Servers::Named(vec!["h".into()]));
        assert_eq!(search(&found), parts("x", Scope::One, "(cn=$username)", ""));
        for options in ["\"ldapbasedn=dc=no,ou=a, DC=b,dc=net\"", "\"ldapurl=ldap:///dc=b,dc=net??sub\""] {
            assert_eq!(ldap(options).servers, Servers::OfDomain("b.net".to_owned()), "{options}");
        }
    }

    #[test]
    fn conflicting_options_are_rejected() {
        let mixed = "cannot use ldapbasedn, ldapbinddn, ldapbindpasswd, ldapsearchattribute, ldapsearchfilter, or \
                     ldapurl together with ldapprefix";
        let none = "authentication method \"ldap\" requires argument \"ldapbasedn\", \"ldapprefix\", or \
                    \"ldapsuffix\" to be set";
        let cases = [
            ("ldap ldapserver=h ldapprefix=a ldapbasedn=b", mixed),
            ("ldap ldapprefix=a ldapurl=ldap://h/b", mixed),
            ("ldap ldapserver=h", none),
            ("ldap ldapserver=h ldapbasedn=b ldapsearchfilter=(a=b", "invalid LDAP search filter \"(a=b\""),
            (
                "ldap ldapserver=h ldapbasedn=b ldapsearchattribute=c ldapsearchfilter=d",
                "cannot use ldapsearchattribute together with ldapsearchfilter",
            ),
            (
                "ldap ldapbasedn=ou=b",
                "LDAP server not specified, and ldapbasedn \"ou=b\" does not end in a domain (dc=...)",
            ),
            ("ldap ldapprefix=a", "LDAP server not specified, and no ldapbasedn"),
            ("ldap ldapport=0", "invalid LDAP port number: \"0\""),
            ("ldap ldapscheme=http", "invalid ldapscheme value: \"http\""),
            ("ldap ldapurl=http://h/x", "unsupported LDAP URL scheme: http"),
            ("ldap ldapurl=h", "could not parse LDAP URL \"h\": missing \"://\""),
            ("ldap ldaptls=yes", "invalid value for ldaptls: \"yes\" (0 or 1)"),
            (
                "ldap ldapscheme=ldaps ldaptls=1 ldapserver=h ldapprefix=a",
                "cannot use ldaptls together with scheme ldaps",
            ),
            (
                "md5 pamservice=x",
                "pamservice authentication option can only be configured for authentication method \"pam\"",
            ),
            (
                "pam ldapserver=x",
                "ldapserver authentication option can only be configured for authentication method \"ldap\"",
            ),
            ("pam pamservice=", "pamservice must not be empty"),
            ("cert x=y", "unrecognized authentication option name: \"x\""),
            ("md5 x", "authentication option not in name=value format: x"),
        ];
        for (text, want) in cases {
            assert_eq!(method_error(text), want, "{text}");
        }
    }

    #[test]
    fn replication_is_an_ordinary_database_name() {
        let hba = read("host replication all all trust\n").unwrap();
        assert_eq!(line(&hba, "1.1.1.1", "u", "replication"), Some(1));
        assert_eq!(line(&hba, "1.1.1.1", "u", "d"), None);
    }

    #[test]
    fn physical_replication_matches_only_its_own_name() {
        let hba = read(
            "host all all all trust\nhost sameuser all all trust\nhost d,replication ann all trust\n\
             host replication all all reject\n",
        )
        .unwrap();
        let line = |user| {
            let client = client(ip("1.1.1.1"), user, "replication");
            rule(&hba, &Client { is_physical_replication: true, ..client }).map(|rule| rule.line)
        };
        assert_eq!(["ann", "bob", "replication"].map(line), [Some(3), Some(4), Some(4)]);
    }

    #[test]
    fn at_files_are_included() {
        let mut include = |name: &str| match name {
            "users" => Ok("ann, bob # staff\n@more".to_owned()),
            "more" => Ok("\"cy d\"\n".to_owned()),
            "loop" => Ok("@loop".to_owned()),
            _ => no_files(name),
        };
        let hba = parse("host all @users all trust\n", "hba", &mut include).unwrap();
        for (user, want) in [("ann", Some(1)), ("bob", Some(1)), ("cy d", Some(1)), ("staff", None)] {
            assert_eq!(line(&hba, "1.1.1.1", user, "d"), want, "{user}");
        }
        let errors =
            parse("host all @loop all trust\nhost @gone all all trust", "hba", &mut include).unwrap_err();
        let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(texts[0], "hba:1: files are nested too deeply at \"loop\"");
        assert_eq!(texts[1], "hba:2: could not open file \"gone\": gone");
    }

    #[test]
    fn errors_contain_the_line_number() {
        let cases = [
            ("\nlocale all all trust", "hba:2: invalid connection type \"locale\""),
            ("local", "hba:1: end of line before database"),
            ("local all", "hba:1: end of line before user"),
            ("host all all", "hba:1: end of line before IP address"),
            ("host all all 1.2.3.4", "hba:1: end of line before IP mask"),
            ("host all all 1.2.3.4/33 trust", "hba:1: invalid CIDR mask in address \"1.2.3.4/33\""),
            ("host all all 1.2.3.4 ::1 trust", "hba:1: IP address and mask do not match"),
            ("host all all 1.2.3.4 x trust", "hba:1: invalid IP mask \"x\""),
            ("host all all 1.2.3.4.5/8 trust", "hba:1: invalid IP address \"1.2.3.4.5/8\""),
            ("host all all 1.2.3.4.5 trust", "hba:1: invalid IP address \"1.2.3.4.5\""),
            ("host all all x.org/8 trust", "hba:1: invalid IP address \"x.org/8\""),
            ("local all all", "hba:1: end of line before method"),
            ("host all all all cert", "hba:1: cert authentication is only supported on hostssl connections"),
            ("host all all all peer", "hba:1: peer authentication is only supported on local sockets"),
            ("local all all md5 x=y", "hba:1: unrecognized authentication option name: \"x\""),
            ("local all + md5", "hba:1: missing role name after \"+\""),
            (r"local all /\ba md5", r#"hba:1: invalid regular expression "\ba": \b is not supported"#),
            ("local \"all all md5", "hba:1: unterminated quoted name"),
            ("local,host all all md5", "hba:1: multiple values specified for connection type"),
            ("host all all all,all md5", "hba:1: multiple values specified for IP address"),
        ];
        for (text, want) in cases {
            assert_eq!(error(text), want);
        }
        assert_eq!(read("x\ny\n").unwrap_err().len(), 2);
    }

    #[test]
    fn method_names_round_trip() {
        for name in ["trust", "reject", "md5", "scram-sha-256", "password", "cert", "pam"] {
            assert_eq!(method(name).to_string(), name);
        }
        assert_eq!(method("ldap ldapserver=h ldapprefix=a").to_string(), "ldap");
    }

    proptest! {
            #[test]
            fn any_text_never_panics(
                text in "\\PC*",
                lines in "((local|host|hostssl) ?(all|[\"@a,]{0,4}) (all|\\+?[\"a, ]{0,4}) ([0-9./:a-f]{0,9}|all) (md5|trust|ldap ldapurl=ldap://[a:/?%]{0,6})?[#\\\\]?\n){0,4}",
            ) {
                let _ = (read(&text), read(&lines));
            }

            #[test]
            fn quoted_names_round_trip(name in "[^\"\r\n\\\\\0\u{fffd}]{1,20}") {
                let hba = read(&format!("local {} all trust\n", quote(&name))).unwrap();
                prop_assert!(rule(&hba, &client(Peer::Local, "u", &name)).is_some());
            }

            #[test]
            fn network_matches_exactly_its_addresses(address: u32, other: u32, bits in 0..=32_u32) {
    let ip = std::net::Ipv4Addr::from(address);
    let peer = std::net::Ipv4Addr::from(other);
                let hba = read(&format!("host all all {ip}/{bits} trust\n")).unwrap();
                let differing = (address ^ other).checked_shr(32 - bits).unwrap_or(0);
                let found = rule(&hba, &client(Peer::Ip(peer.into()), "u", "d")).is_some();
                prop_assert_eq!(found, differing == 0);
            }
        }
}
