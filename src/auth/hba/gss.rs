//! Options of method `gss`: which Kerberos principals may use a role.

use super::Map;

/// Options of method `gss`, as in PostgreSQL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gss {
    /// The name that is compared or mapped ends with `@REALM`.
    pub(super) include_realm: bool,
    /// The only realm that is accepted.
    pub(super) realm: Option<String>,
    pub(super) map: Option<Map>,
}

impl Gss {
    /// Checks that a proved principal may log in as `user`.
    ///
    /// # Errors
    /// The reason for the log.
    pub fn authorize(&self, principal: &str, user: &str) -> Result<(), String> {
        let refuse = |why: &str| Err(format!("principal {principal:?} {why}"));
        let Some((name, realm)) = split_realm(principal) else { return refuse("has no realm") };
        if name == "WELLKNOWN/ANONYMOUS" {
            return refuse("is anonymous");
        }
        if self.realm.as_ref().is_some_and(|wanted| wanted != realm) {
            return refuse("is not in the realm of krb_realm");
        }
        let name = if self.include_realm { principal } else { name };
        match &self.map {
            Some(map) if !map.allows(name, user) => {
                refuse(&format!("may not use this role in map \"{}\"", map.name))
            }
            None if name != user => refuse("is not the name of the role: see include_realm and map"),
            _ => Ok(()),
        }
    }
}

/// Splits at the first `@` that no backslash escapes.
fn split_realm(principal: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    principal.split_once(|letter| {
        let is_separator = letter == '@' && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        is_separator
    })
}

#[test]
fn only_named_principals_of_the_realm_are_authorized() {
    let options =
        Gss { include_realm: false, realm: Some("A".into()), map: Map::parse("m /. app", "m").ok() };
    for principal in ["ann@A", r"ann\@b@A", r"ann\\@A"] {
        assert_eq!(options.authorize(principal, "app"), Ok(()));
    }
    for (principal, why) in [
        ("ann", "has no realm"),
        ("ann@a", "is not in the realm"),
        (r"ann\@A", "has no realm"),
        (r"ann@B\@A", "is not in the realm"),
        ("WELLKNOWN/ANONYMOUS@A", "is anonymous"),
    ] {
        let error = options.authorize(principal, "app").unwrap_err();
        assert!(error.contains(why), "{principal:?}: {error}");
    }
}
