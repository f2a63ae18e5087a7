//! Password hashes.

use serde_json::json;
use zeroize::Zeroizing;

use super::api::prompt_password;
use super::args::Hash;
use super::failure::Failure;
use super::output::{Output, print};
use super::settings::Format;
use auth::md5;

/// Prints the MD5 hash of a password, as stored by PostgreSQL and in pool_passwd.
pub(super) fn hash(out: Output, hash: Hash) -> Result<(), Failure> {
    let Hash { user, secret } = hash;
    let secret = match secret {
        Some(secret) => Zeroizing::new(secret),
        None => prompt_password("Password: ")?,
    };
    let hash = md5::stored_password(&user, &secret);
    match out.format {
        Format::Json => out.print_json(&json!({ "user": user, "hash": *hash }).to_string()),
        _ => print(&format!("MD5 Hash: {}\n", *hash)),
    }
    Ok(())
}

/// Error for `password encrypt`. The original `bctl` prints the encryption key next to the password.
pub(super) fn no_encryption() -> Failure {
    Failure::Local("not supported: use pg_enc to encrypt passwords with AES".to_owned())
}
