//! `backend_require_auth`: the authentication methods that a server may ask for, as `require_auth` of libpq.

use super::Config;

/// Names of libpq. pgbalancer cannot log in with the last two.
const METHODS: [&str; 7] = ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];

/// Methods that a server may ask for; by default all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequireAuth {
    /// One bit for each of `METHODS`.
    forbidden: u8,
}

impl RequireAuth {
    /// Parses a list of allowed methods, or of forbidden ones with `!` before each.
    ///
    /// # Errors
    /// A method is unknown, or the list has both kinds.
    pub fn parse(text: &str) -> Result<RequireAuth, String> {
        if text.trim().is_empty() {
            return Ok(RequireAuth::default());
        }
        let is_negated = text.trim().starts_with('!');
        let mut listed = 0;
        for word in text.split(',').map(str::trim) {
            if word.starts_with('!') != is_negated {
                return Err("methods with and without ! cannot be mixed".to_owned());
            }
            let name = word.strip_prefix('!').unwrap_or(word);
            listed |= bit(name).ok_or_else(|| format!("\"{name}\" is not one of {}", METHODS.join(", ")))?;
        }
        Ok(RequireAuth { forbidden: if is_negated { listed } else { !listed } })
    }

    /// Returns a list as libpq wants it, which is without spaces. `None` means that the option must be left out: to libpq,
    /// an empty value allows only logins without a password.
    pub fn for_libpq(text: &str) -> Option<String> {
        let list: String = text.split_whitespace().collect();
        (!list.is_empty()).then_some(list)
    }

    /// True if a server may ask for the method with this name.
    pub fn allows(self, method: &str) -> bool {
        bit(method).is_some_and(|bit| self.forbidden & bit == 0)
    }

    /// Keeps only the rule for cleartext passwords, for a peer that has other methods than the servers.
    pub fn cleartext_rule(self) -> RequireAuth {
        RequireAuth { forbidden: self.forbidden & bit("password").unwrap_or(u8::MAX) }
    }
}

fn bit(method: &str) -> Option<u8> {
    METHODS.iter().position(|known| *known == method).map(|at| 1 << at)
}

/// Checks the value of the parameter.
pub(super) fn check(text: &str) -> Result<String, String> {
    RequireAuth::parse(text).map(|_| text.to_owned())
}

impl Config {
    /// Returns `backend_require_auth`.
    pub fn require_auth(&self) -> RequireAuth {
        RequireAuth::parse(&self.backend_require_auth).unwrap_or(RequireAuth { forbidden: u8::MAX })
    }
}

#[test]
fn lists_allow_or_forbid_methods() {
    let allowed = |rule: RequireAuth| [0, 1, 2, 3].map(|at| rule.allows(METHODS[at]));
    let rule = |text| RequireAuth::parse(text).unwrap();
    assert_eq!(allowed(rule("")), [true; 4]);
    assert_eq!(allowed(rule("md5, scram-sha-256")), [false, false, true, true]);
    assert_eq!(allowed(rule("!password,!md5")), [true, false, false, true]);
    assert_eq!(allowed(rule("md5").cleartext_rule()), [true, false, true, true]);
    for (wrong, why) in [
        ("scram", "is not one of"),
        ("md5,", "is not one of"),
        ("md5,!none", "cannot be mixed"),
        ("!md5,none", "cannot be mixed"),
    ] {
        let error = RequireAuth::parse(wrong).err().unwrap();
        assert!(error.contains(why), "{wrong:?}: {error}");
    }
}

#[test]
fn libpq_gets_no_spaces_and_no_empty_list() {
    assert_eq!(RequireAuth::for_libpq("md5,\tgss ").as_deref(), Some("md5,gss"));
    assert_eq!(RequireAuth::for_libpq(" "), None);
}
