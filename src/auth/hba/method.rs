//! Authentication method of a rule, and its options, validated as in pgpool-II and PostgreSQL.

use base::sys::support::require_system_tls;
use std::sync::Arc;
use std::{fmt, io};

use zeroize::Zeroizing;

use super::gss::Gss;
use super::ident::{self, Map};
use super::oauth::{self, OAuth};
use super::token::{Field, Token};
use super::{ldap_filter, ldap_url};

/// Authentication method of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Method {
    Trust,
    Reject,
    Md5,
    ScramSha256,
    /// Cleartext password, checked against `pool_passwd` or else by the server.
    Password,
    /// Client certificate: its name must equal the user name, or be mapped to it by this map.
    Cert(Option<Arc<Map>>),
    /// System user of a client on a Unix socket: its name must equal the user name, or be mapped to it.
    Peer(Option<Arc<Map>>),
    /// Access token of an OpenID provider.
    OAuth(Arc<OAuth>),
    /// Kerberos ticket.
    Gss(Arc<Gss>),
    /// Cleartext password, checked by PAM.
    Pam(Arc<Pam>),
    /// Cleartext password, checked by an LDAP server.
    Ldap(Arc<Ldap>),
}

impl Method {
    /// Name of the method in pool_hba.conf.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Reject => "reject",
            Self::Md5 => "md5",
            Self::ScramSha256 => "scram-sha-256",
            Self::Password => "password",
            Self::Cert(_) => "cert",
            Self::Peer(_) => "peer",
            Self::OAuth(_) => "oauth",
            Self::Gss(_) => "gss",
            Self::Pam(_) => "pam",
            Self::Ldap(_) => "ldap",
        }
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Options of method `pam`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pam {
    /// PAM service name (a file in /etc/pam.d).
    pub service: String,
    /// Passes the client's host name to PAM instead of its address.
    pub use_hostname: bool,
}

/// Options of method `ldap`.
#[derive(Clone, PartialEq, Eq)]
pub struct Ldap {
    pub servers: Servers,
    /// Port of the named servers; 0 means the default port of the scheme.
    pub port: u16,
    /// TLS from the first byte (`ldaps`).
    pub is_ldaps: bool,
    /// TLS through the StartTLS operation.
    pub start_tls: bool,
    pub dn_lookup: DnLookup,
    /// Uses the client's password for server logins, even if `pool_passwd` has another one.
    pub backend_use_password: bool,
}

/// LDAP servers to query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Servers {
    /// These hosts, tried in order.
    Named(Vec<String>),
    /// The servers in the DNS SRV records of this domain.
    OfDomain(String),
}

/// How the distinguished name (DN) of a user is determined.
#[derive(Clone, PartialEq, Eq)]
pub enum DnLookup {
    /// Simple bind: the DN is prefix, user name and suffix.
    Template { prefix: String, suffix: String },
    /// Search and bind: the server is searched for the user's entry.
    Search {
        base: String,
        scope: Scope,
        /// Search filter that contains `$username`.
        filter: String,
        /// DN to bind as for the search; empty for an anonymous bind.
        bind_dn: String,
        bind_password: Zeroizing<String>,
    },
}

/// Depth of an LDAP search below its base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Base,
    One,
    Subtree,
}

// Omits the password of the search.
impl fmt::Debug for Ldap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ldap").field("servers", &self.servers).finish_non_exhaustive()
    }
}

/// Options as parsed, before conflicts between them are checked.
#[derive(Default)]
struct Options {
    map: Option<String>,
    include_realm: Option<bool>,
    realm: Option<String>,
    service: Option<String>,
    use_hostname: bool,
    servers: Vec<String>,
    port: u16,
    is_ldaps: bool,
    start_tls: bool,
    bind_dn: Option<String>,
    bind_password: Option<Zeroizing<String>>,
    attribute: Option<String>,
    filter: Option<String>,
    base: Option<String>,
    scope: Option<Scope>,
    prefix: Option<String>,
    suffix: Option<String>,
    backend_use_password: bool,
}

/// Parses a method and its options. `tls`: the rule is a `hostssl` rule; `include`: as in `parse`.
pub(super) fn parse<'a>(
    name: &str,
    options: impl Iterator<Item = &'a Field>,
    tls: bool,
    include: &mut dyn FnMut(&str) -> io::Result<String>,
) -> Result<Method, String> {
    if name == "oauth" {
        let options = options.flatten().map(split_option).collect::<Result<_, _>>()?;
        require_system_tls("oauth")?;
        return Ok(Method::OAuth(Arc::new(oauth::parse(options, include)?)));
    }
    let known = ["trust", "reject", "md5", "scram-sha-256", "password", "cert", "peer", "gss", "pam", "ldap"];
    if !known.contains(&name) {
        return Err(format!("invalid authentication method \"{name}\""));
    }
    if (name == "gss" && !cfg!(feature = "gss"))
        || (name == "pam" && !cfg!(feature = "pam"))
        || (name == "ldap" && !cfg!(feature = "ldap"))
    {
        return Err(format!("invalid authentication method \"{name}\": not supported by this build"));
    }
    if name == "cert" && !tls {
        return Err("cert authentication is only supported on hostssl connections".to_owned());
    }
    let mut found = Options::default();
    for option in options.flatten() {
        let (key, value) = split_option(option)?;
        found.take(name, key, value)?;
    }
    let map = found.map.as_ref().map(|name| load_map(name, include)).transpose()?;
    Ok(match name {
        "trust" => Method::Trust,
        "reject" => Method::Reject,
        "md5" => Method::Md5,
        "scram-sha-256" => Method::ScramSha256,
        "password" => Method::Password,
        "cert" => Method::Cert(map.map(Arc::new)),
        "peer" => Method::Peer(map.map(Arc::new)),
        "gss" => Method::Gss(Arc::new(Gss {
            include_realm: found.include_realm.unwrap_or(true),
            realm: found.realm,
            map,
        })),
        "pam" => Method::Pam(Arc::new(Pam {
            service: found.service.unwrap_or_else(|| "pgpool".to_owned()),
            use_hostname: found.use_hostname,
        })),
        _ => Method::Ldap(Arc::new(found.ldap()?)),
    })
}

fn split_option(option: &Token) -> Result<(&str, &str), String> {
    option
        .text
        .split_once('=')
        .ok_or_else(|| format!("authentication option not in name=value format: {}", option.text))
}

pub(super) fn load_map(
    name: &str,
    include: &mut dyn FnMut(&str) -> io::Result<String>,
) -> Result<Map, String> {
    let text = include(ident::FILE).map_err(|e| format!("could not open file \"{}\": {e}", ident::FILE))?;
    Map::parse(&text, name)
}

impl Options {
    fn take(&mut self, method: &str, key: &str, value: &str) -> Result<(), String> {
        let owner = match key {
            "map" if method == "peer" => "peer",
            "map" if method != "gss" => "cert",
            "map" | "include_realm" | "krb_realm" => "gss",
            "pamservice" | "pam_use_hostname" => "pam",
            "ldapurl"
            | "ldaptls"
            | "ldapscheme"
            | "ldapserver"
            | "ldapport"
            | "ldapbinddn"
            | "ldapbindpasswd"
            | "ldapsearchattribute"
            | "ldapsearchfilter"
            | "ldapbasedn"
            | "ldapprefix"
            | "ldapsuffix"
            | "backend_use_passwd" => "ldap",
            _ => return Err(format!("unrecognized authentication option name: \"{key}\"")),
        };
        if owner != method {
            return Err(format!(
                "{key} authentication option can only be configured for authentication method \"{owner}\""
            ));
        }
        let text = || Some(value.to_owned());
        match key {
            "map" => self.map = text(),
            "include_realm" => self.include_realm = Some(parse_flag(key, value)?),
            "krb_realm" => self.realm = text(),
            "pamservice" if value.is_empty() => return Err("pamservice must not be empty".to_owned()),
            "pamservice" => self.service = text(),
            "pam_use_hostname" => self.use_hostname = parse_flag(key, value)?,
            "ldapurl" => self.take_url(value)?,
            "ldaptls" => self.start_tls = parse_flag(key, value)?,
            "ldapscheme" => self.is_ldaps = parse_scheme(value)?,
            "ldapserver" => self.servers = value.split_whitespace().map(str::to_owned).collect(),
            "ldapport" => self.port = parse_port(value)?,
            "ldapbinddn" => self.bind_dn = text(),
            "ldapbindpasswd" => self.bind_password = text().map(Zeroizing::new),
            "ldapsearchattribute" => self.attribute = text(),
            "ldapsearchfilter" => self.filter = text(),
            "ldapbasedn" => self.base = text(),
            "ldapprefix" => self.prefix = text(),
            "ldapsuffix" => self.suffix = text(),
            _ => self.backend_use_password = parse_flag(key, value)?,
        }
        Ok(())
    }

    fn take_url(&mut self, value: &str) -> Result<(), String> {
        let url =
            ldap_url::parse(value).map_err(|why| format!("could not parse LDAP URL \"{value}\": {why}"))?;
        self.is_ldaps =
            parse_scheme(&url.scheme).map_err(|_| format!("unsupported LDAP URL scheme: {}", url.scheme))?;
        self.servers = url.host.into_iter().collect();
        self.port = url.port;
        self.base = Some(url.base);
        self.attribute = url.attribute;
        self.scope = Some(url.scope);
        self.filter = url.filter;
        Ok(())
    }

    fn ldap(self) -> Result<Ldap, String> {
        let searches = self.base.is_some()
            || self.bind_dn.is_some()
            || self.bind_password.is_some()
            || self.attribute.is_some()
            || self.filter.is_some();
        let dn_lookup = if self.prefix.is_some() || self.suffix.is_some() {
            if searches {
                return Err("cannot use ldapbasedn, ldapbinddn, ldapbindpasswd, ldapsearchattribute, \
                            ldapsearchfilter, or ldapurl together with ldapprefix"
                    .to_owned());
            }
            DnLookup::Template {
                prefix: self.prefix.unwrap_or_default(),
                suffix: self.suffix.unwrap_or_default(),
            }
        } else {
            let base = self.base.ok_or(
                "authentication method \"ldap\" requires argument \"ldapbasedn\", \"ldapprefix\", or \
                 \"ldapsuffix\" to be set",
            )?;
            let filter = match (self.attribute, self.filter) {
                (Some(_), Some(_)) => {
                    return Err("cannot use ldapsearchattribute together with ldapsearchfilter".to_owned());
                }
                (None, Some(filter)) => filter,
                (attribute, None) => format!("({}=$username)", attribute.as_deref().unwrap_or("uid")),
            };
            DnLookup::Search {
                base,
                scope: self.scope.unwrap_or(Scope::Subtree),
                filter: ldap_filter::normalize(&filter)?,
                bind_dn: self.bind_dn.unwrap_or_default(),
                bind_password: self.bind_password.unwrap_or_default(),
            }
        };
        let servers = match (self.servers.is_empty(), &dn_lookup) {
            (false, _) => Servers::Named(self.servers),
            (true, DnLookup::Search { base, .. }) => Servers::OfDomain(domain_of(base).ok_or_else(|| {
                format!(
                    "LDAP server not specified, and ldapbasedn \"{base}\" does not end in a domain (dc=...)"
                )
            })?),
            (true, DnLookup::Template { .. }) => {
                return Err("LDAP server not specified, and no ldapbasedn".to_owned());
            }
        };
        if self.is_ldaps && self.start_tls {
            return Err("cannot use ldaptls together with scheme ldaps".to_owned());
        }
        if self.is_ldaps || self.start_tls {
            require_system_tls("ldap with TLS")?;
        }
        Ok(Ldap {
            servers,
            port: self.port,
            is_ldaps: self.is_ldaps,
            start_tls: self.start_tls,
            dn_lookup,
            backend_use_password: self.backend_use_password,
        })
    }
}

/// Returns the domain that a DN ends in: example.com for `ou=people,dc=example,dc=com` (RFC 2247).
fn domain_of(name: &str) -> Option<String> {
    let label = |part: &str| {
        let (kind, label) = part.split_once('=')?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let kind = kind.trim();
        let label = label.trim();
        (kind.eq_ignore_ascii_case("dc") && !label.is_empty() && label.bytes().all(is_plain))
            .then(|| label.to_owned())
    };
    let mut labels: Vec<_> = name.rsplit(',').map_while(label).collect();
    labels.reverse();
    (!labels.is_empty()).then(|| labels.join("."))
}

/// Parses a flag. PostgreSQL reads any value but 1 as 0; here a typing error must not disable TLS.
pub(super) fn parse_flag(key: &str, value: &str) -> Result<bool, String> {
    match value {
        "1" => Ok(true),
        "0" => Ok(false),
        _ => Err(format!("invalid value for {key}: \"{value}\" (0 or 1)")),
    }
}

fn parse_scheme(value: &str) -> Result<bool, String> {
    match value {
        "ldap" => Ok(false),
        "ldaps" => Ok(true),
        _ => Err(format!("invalid ldapscheme value: \"{value}\"")),
    }
}

fn parse_port(value: &str) -> Result<u16, String> {
    let port = value.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| format!("invalid LDAP port number: \"{value}\""))
}
