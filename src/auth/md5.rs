//! PostgreSQL's MD5 passwords: the stored form and the response to a salt.
//! Insecure as a hash; supported because old servers and pool_passwd files use it.

use ::md5::{Digest, Md5};
use zeroize::Zeroizing;

/// Length of a stored password: `md5` and 32 hexadecimal digits.
const STORED_LENGTH: usize = 35;

/// Returns the stored form of a password: `md5` and 32 digits, salted with the user name.
pub fn stored_password(user: &str, password: &str) -> Zeroizing<String> {
    salted_hash(password.as_bytes(), user.as_bytes())
}

/// Computes the client's response to `salt` from the password.
pub fn response(user: &str, password: &str, salt: [u8; 4]) -> String {
    response_from_stored(&stored_password(user, password), salt)
}

/// Computes the client's response to `salt` from the stored form.
/// So the stored form is as secret as the password.
pub(crate) fn response_from_stored(stored: &str, salt: [u8; 4]) -> String {
    let digits = stored.strip_prefix("md5").unwrap_or(stored);
    std::mem::take(&mut *salted_hash(digits.as_bytes(), &salt))
}

/// True if the text looks like a stored MD5 password. As in PostgreSQL, upper-case digits do not count.
pub fn is_stored(text: &str) -> bool {
    text.len() == STORED_LENGTH
        && text.strip_prefix("md5").is_some_and(|digits| is_lower_hex(digits.as_bytes()))
}

/// True if the text has lower-case hexadecimal digits only.
pub(super) fn is_lower_hex(text: &[u8]) -> bool {
    text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn salted_hash(text: &[u8], salt: &[u8]) -> Zeroizing<String> {
    let mut out = Zeroizing::new(String::with_capacity(STORED_LENGTH));
    out.push_str("md5");
    out.push_str(&hex_digest(text, salt));
    out
}

/// Returns the MD5 of `text` followed by `salt`, as 32 digits.
pub fn hex_digest(text: &[u8], salt: &[u8]) -> Zeroizing<String> {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut out = Zeroizing::new(String::with_capacity(STORED_LENGTH));
    for byte in Md5::new().chain_update(text).chain_update(salt).finalize() {
        out.push(char::from(DIGITS[usize::from(byte >> 4)]));
        out.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = "md59d792a3a8853c2411afb9163d088c036";
    const RESPONSE: &str = "md59009ce60b9ca97f1e752376843d1309e";

    #[test]
    fn known_values_match() {
        // Computed with `md5sum`: of "secretann", and of that result followed by the salt.
        assert_eq!(*stored_password("ann", "secret"), STORED);
        assert_eq!(response("ann", "secret", [1, 2, 3, 4]), RESPONSE);
        assert_eq!(response_from_stored(STORED, [1, 2, 3, 4]), RESPONSE);
    }

    #[test]
    fn stored_form_is_recognized() {
        assert!(is_stored(STORED));
        assert!(!is_stored("md5"));
        assert!(!is_stored(&STORED[1..]));
        assert!(!is_stored(&STORED.replace('m', "x")));
        assert!(!is_stored(&format!("md5{}", STORED[3..].to_uppercase())));
        assert!(!is_stored("md5zzzzzzzzzzzzzzzzzzzzzzzzzzzzzzzz"));
    }
}
