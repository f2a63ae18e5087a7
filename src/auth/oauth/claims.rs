//! Decides whether the confirmed claims of a token allow a login. The time is an argument.

use serde_json::Value;

use super::Bearer;
use crate::hba::OAuth;

/// Seconds by which the clock of the provider may be ahead. An expired token gets no such allowance.
pub const MAX_CLOCK_SKEW: u64 = 60;

/// Claims in which providers state the kind of a token.
const KIND_CLAIMS: [&str; 3] = ["token_type", "token_use", "typ"];
/// Their values for tokens that grant no access.
const OTHER_KINDS: [&str; 5] = ["id", "id_token", "refresh", "refresh_token", "offline"];

/// What has confirmed the claims.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Signature,
    /// Issuer and expiry are optional in such an answer.
    Introspection,
}

/// Returns the owner of the token if it may log in as `user` at time `now` (Unix seconds).
///
/// # Errors
/// The reason for the log.
pub fn check(
    options: &OAuth,
    claims: &Value,
    source: Source,
    user: &str,
    now: u64,
) -> Result<Bearer, String> {
    if source == Source::Introspection && claims["active"] != true {
        return Err("the provider reports that the token is not active".to_owned());
    }
    check_purpose(options, claims, source)?;
    let expiry = time(claims, "exp")?;
    match expiry {
        Some(expiry) if expiry <= now => return Err(format!("the token has expired {} s ago", now - expiry)),
        None if source == Source::Signature => return Err("the token has no expiry".to_owned()),
        _ => {}
    }
    if time(claims, "nbf")?.max(time(claims, "iat")?) > Some(now + MAX_CLOCK_SKEW) {
        return Err("the token is not valid yet".to_owned());
    }
    let identity = authorize(options, claims, user)?.to_owned();
    let session_expiry = if options.disconnect_on_expiry { expiry } else { None };
    Ok(Bearer { identity, session_expiry })
}

/// Checks that the token grants access to this service.
fn check_purpose(options: &OAuth, claims: &Value, source: Source) -> Result<(), String> {
    let issuer = &claims["iss"];
    let audience = &claims["aud"];
    if issuer != options.provider.issuer() && (source == Source::Signature || !issuer.is_null()) {
        return Err(format!("the token has another issuer: {issuer}"));
    }
    let has_audience = match options.audience.as_str() {
        "" => texts(audience).next().is_none(),
        wanted => texts(audience).any(|name| name == wanted),
    };
    if !has_audience {
        return Err(format!("the token has another audience: {audience}"));
    }
    let kinds: Vec<_> =
        KIND_CLAIMS.iter().filter_map(|name| claims[name].as_str()).map(str::to_lowercase).collect();
    // Some providers describe refresh tokens in this way.
    let is_unspecific = source == Source::Introspection && options.audience.is_empty() && kinds.is_empty();
    if is_unspecific || kinds.iter().any(|kind| OTHER_KINDS.contains(&kind.as_str())) {
        return Err("the token is not an access token".to_owned());
    }
    if !claims["cnf"].is_null() {
        return Err("the token is bound to a key of its client, which cannot be checked".to_owned());
    }
    let scopes: Vec<_> =
        texts(&claims["scope"]).chain(texts(&claims["scp"])).flat_map(|it| it.split(' ')).collect();
    match options.required_scopes.iter().find(|scope| !scopes.contains(&scope.as_str())) {
        Some(scope) => Err(format!("the token lacks scope \"{scope}\"")),
        None => Ok(()),
    }
}

/// Returns the identity, if it may log in as `user`.
fn authorize<'a>(options: &OAuth, claims: &'a Value, user: &str) -> Result<&'a str, String> {
    let name = &options.identity_claim;
    let identity = find(claims, name).as_str().filter(|identity| !identity.is_empty());
    let identity = identity.ok_or_else(|| format!("the token has no text in claim \"{name}\""))?;
    if name == "email" && claims.get("email_verified").is_some_and(|it| it != true && it != "true") {
        return Err(format!("the provider has not verified the address {identity:?}"));
    }
    let mut groups = texts(find(claims, &options.groups_claim));
    match &options.map {
        None if identity == user => Ok(identity),
        None => Err(format!("the token is for {identity:?}")),
        Some(map) if map.allows(identity, user) || groups.any(|group| map.allows_group(group, user)) => {
            Ok(identity)
        }
        Some(map) => Err(format!(
            "the token is for {identity:?}, which map \"{}\" does not allow for this user",
            map.name
        )),
    }
}

/// Returns the claim with this name, or else with this path (`realm_access.roles`), or null.
fn find<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims.get(name).unwrap_or_else(|| name.split('.').fold(claims, |object, part| &object[part]))
}

/// Returns the texts of a claim that is one text or a list.
fn texts(claim: &Value) -> impl Iterator<Item = &str> {
    claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice).iter().filter_map(Value::as_str)
}

fn time(claims: &Value, name: &str) -> Result<Option<u64>, String> {
    match &claims[name] {
        Value::Null => Ok(None),
        // The cast saturates.
        claim => claim
            .as_f64()
            .map(|time| Some(time as u64))
            .ok_or_else(|| format!("claim \"{name}\" is not a time")),
    }
}
