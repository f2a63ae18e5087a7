//! Reads input as a SASL message, a token, a key and claims. It must not panic or accept unsigned claims.

use std::sync::LazyLock;

use auth::hba::{self, Hba, Method};
use auth::oauth::{Jwt, Key, Source, check_claims, sasl};
use auth::token::Tokens;

const SIGNED_CLAIMS: &str = r#"{"sub":"ann"}"#;
const CLAIMS: &str =
    r#"{"active":true,"iss":"https://id","aud":["db"],"scope":"pg","sub":"ann","exp":200,"nbf":50}"#;
const NOW: u64 = 100;

static KEYS: LazyLock<Vec<Key>> =
    LazyLock::new(|| samples().map(|(key, _)| Key::parse(&key.parse().unwrap()).unwrap()).collect());
static RULES: LazyLock<Hba> = LazyLock::new(|| {
    let rule = "local all all oauth issuer=https://id scope=pg audience=db";
    hba::parse(rule, "hba", &mut |_| Ok(String::new())).unwrap()
});

/// Returns public keys, each with a token for `SIGNED_CLAIMS`.
fn samples() -> impl Iterator<Item = (&'static str, &'static str)> {
    include_str!("signed_tokens.txt").lines().map(|line| line.split_once(' ').unwrap())
}

/// Returns valid inputs.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let texts = samples().flat_map(|(key, token)| {
        [key.to_owned(), format!("n,,\x01auth=Bearer {token}\x01\x01"), CLAIMS.to_owned()]
    });
    texts.map(String::into_bytes).collect()
}

/// Returns whether the input is accepted in any of its roles.
pub(crate) fn check(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let token = sasl::parse_token(bytes).unwrap_or(&text);
    assert!(Tokens::new(b"secret").check(token, NOW).is_err());
    let verify = |token, keys: &[Key]| Jwt::parse(token)?.ok()?.verify(keys);
    if let Some(claims) = verify(token, &KEYS) {
        assert_eq!(claims.to_string(), SIGNED_CLAIMS);
        assert!(samples().any(|(_, signed)| signed == token));
        return true;
    }
    let Ok(json) = text.parse() else { return false };
    if let Some(key) = Key::parse(&json) {
        return samples().any(|(_, token)| verify(token, std::slice::from_ref(&key)).is_some());
    }
    let Method::OAuth(options) = &RULES.rules()[0].method else { panic!("another method") };
    let verdicts = [Source::Signature, Source::Introspection]
        .map(|source| check_claims(options, &json, source, "ann", NOW));
    let is_accepted = verdicts.iter().any(Result::is_ok);
    assert!(
        !is_accepted || (json["sub"] == "ann" && json["exp"].as_f64().is_none_or(|exp| exp > NOW as f64))
    );
    is_accepted
}
