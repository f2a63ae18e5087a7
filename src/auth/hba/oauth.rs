//! Options of method `oauth`.

use std::collections::BTreeMap;
use std::io;

use zeroize::Zeroizing;

use super::ident::Map;
use super::method::{load_map, parse_flag};
use crate::oauth::Provider;
use base::sys::user_file;

/// Scopes that ask the provider for further tokens. Access tokens often lack them.
const REQUEST_ONLY_SCOPES: [&str; 2] = ["openid", "offline_access"];

/// Options of method `oauth`.
#[derive(Debug, PartialEq, Eq)]
pub struct OAuth {
    pub provider: Provider,
    /// Scopes that clients are told to request, separated by blanks.
    pub scope: String,
    /// A token must have all of these.
    pub required_scopes: Vec<String>,
    /// If empty, a token must have no audience.
    pub audience: String,
    pub identity_claim: String,
    pub groups_claim: String,
    /// Without a map, the identity must be the user name.
    pub map: Option<Map>,
    /// Asks for a cleartext password instead of offering OAUTHBEARER.
    pub token_as_password: bool,
    pub disconnect_on_expiry: bool,
    /// As written in the rule.
    pub client_secret_file: Option<String>,
    /// As written in the rule.
    pub(super) ca_file: Option<String>,
}

/// Validates the options of a rule, and reads the files that they name.
pub(super) fn parse(
    mut options: BTreeMap<&str, &str>,
    include: &mut dyn FnMut(&str) -> io::Result<String>,
) -> Result<OAuth, String> {
    let [issuer, scope, audience] = ["issuer", "scope", "audience"].map(|name| {
        let missing = || format!("authentication method \"oauth\" requires argument \"{name}\" to be set");
        options.remove(name).ok_or_else(missing)
    });
    let issuer = issuer?;
    let scope = scope?;
    let audience = audience?;
    let [token_as_password, disconnect_on_expiry] = ["token_as_password", "disconnect_on_expiry"]
        .map(|name| parse_flag(name, options.remove(name).unwrap_or("0")));
    let required_scopes: Vec<String> = match options.remove("required_scope") {
        Some(required) => required.split_whitespace().map(str::to_owned).collect(),
        None => scope
            .split_whitespace()
            .filter(|it| !REQUEST_ONLY_SCOPES.contains(it))
            .map(str::to_owned)
            .collect(),
    };
    if audience.is_empty() && required_scopes.is_empty() {
        return Err(
            "an empty audience needs a required scope, or tokens for other services would be accepted".into(),
        );
    }
    let mut read = |name: &str| include(name).map_err(|e| format!("could not open file \"{name}\": {e}"));
    let ca_file = options.remove("ca_file");
    let mut provider = Provider::new(issuer, ca_file.map(&mut read).transpose()?.as_deref())?;
    let secret_file = options.remove("client_secret_file");
    match (options.remove("client_id"), secret_file) {
        (Some(id), Some(file)) => {
            let secret = Zeroizing::new(read(file)?);
            if user_file::is_garbled(&secret) {
                return Err(format!("the secret in \"{file}\" is not UTF-8"));
            }
            provider.enable_introspection(id, secret.trim());
        }
        (None, None) => {}
        _ => return Err("client_id and client_secret_file must be set together".to_owned()),
    }
    let parsed = OAuth {
        provider,
        scope: scope.to_owned(),
        required_scopes,
        audience: audience.to_owned(),
        identity_claim: options.remove("identity_claim").unwrap_or("sub").to_owned(),
        groups_claim: options.remove("groups_claim").unwrap_or("groups").to_owned(),
        map: options.remove("map").map(|name| load_map(name, include)).transpose()?,
        token_as_password: token_as_password?,
        disconnect_on_expiry: disconnect_on_expiry?,
        client_secret_file: secret_file.map(str::to_owned),
        ca_file: ca_file.map(str::to_owned),
    };
    match options.keys().next() {
        Some(name) => Err(format!("authentication method \"oauth\" has no option \"{name}\"")),
        None => Ok(parsed),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn unsafe_or_incomplete_options_are_refused() {
        for (options, error) in [
            ("issuer=https://a scope=pg", "requires argument \"audience\""),
            ("issuer=http://a scope=pg audience=db", "not an https URL"),
            ("issuer=https://a scope=openid audience=", "needs a required scope"),
            ("issuer=https://a scope=pg audience=db client_id=me", "must be set together"),
            ("issuer=https://a scope=pg audience=db ca_file=empty", "contains no certificate"),
            ("issuer=https://a scope=pg audience=db delegate_ident_mapping=1", "has no option"),
        ] {
            let rule = format!("local all all oauth {options}");
            let errors = crate::hba::parse(&rule, "hba", &mut |_| Ok(String::new())).unwrap_err();
            assert!(errors[0].text.contains(error), "{errors:?}");
        }
    }
}
