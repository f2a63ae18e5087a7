//! Key for encrypted passwords (`AES…` in pool_passwd and in parameters).
//!
//! Compatible with pgpool-II: AES-256-CBC, with key and IV derived from the text by one round of SHA-1
//! without salt. Equal passwords give equal ciphertexts, so this only keeps passwords from being read at a
//! glance.

use std::env;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use openssl::error::ErrorStack;
use openssl::hash::MessageDigest;
use openssl::pkcs5::bytes_to_key;
use openssl::symm::{Cipher, decrypt, encrypt};
use zeroize::Zeroizing;

use base::sys::process;

/// Name of the key file in the home directory.
const FILE: &str = ".pgpoolkey";

/// Significant bytes of a key, as in pgpool-II: given directly, and read from a file.
const MAX_KEY_LENGTH: usize = 256;
const MAX_FILE_KEY_LENGTH: usize = 255;

/// Key for encrypted passwords; wiped when dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct PoolKey(Zeroizing<Vec<u8>>);

impl std::fmt::Debug for PoolKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PoolKey")
    }
}

/// Default path of the key file: `PGPOOLKEYFILE`, or `.pgpoolkey` in the home directory.
/// The directory comes from the user database, because a service may run without HOME.
pub fn default_path() -> PathBuf {
    env::var_os("PGPOOLKEYFILE").map_or_else(|| process::home().unwrap_or_default().join(FILE), PathBuf::from)
}

impl PoolKey {
    /// Creates a key from a text; `None` if it is empty.
    pub fn new(text: &[u8]) -> Option<PoolKey> {
        let text = text.get(..MAX_KEY_LENGTH).unwrap_or(text);
        (!text.is_empty()).then(|| PoolKey(text.to_vec().into()))
    }

    /// Reads the key from the first line of a file. Whitespace and a byte order mark belong to the key, because pgpool-II has
    /// encrypted the passwords with them.
    /// Also returns a warning if the file is accessible to others; like pgpool-II, the key is used anyway.
    ///
    /// # Errors
    /// The file cannot be read, or its first line is empty.
    pub fn read(path: &Path) -> io::Result<(PoolKey, Option<String>)> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other("not a plain file"));
        }
        let is_accessible_to_others = metadata.permissions().mode() & 0o077 != 0;
        let mut line = Zeroizing::new(Vec::with_capacity(MAX_FILE_KEY_LENGTH));
        BufReader::with_capacity(MAX_FILE_KEY_LENGTH, file)
            .take(MAX_FILE_KEY_LENGTH as u64)
            .read_until(b'\n', &mut line)?;
        let text = line.strip_suffix(b"\n").unwrap_or(&line);
        let key = PoolKey::new(text).ok_or_else(|| io::Error::other("first line is empty"))?;
        let warning = format!(
            "pool key file \"{}\" has group or world access; permissions should be u=rw (0600) or less",
            path.display()
        );
        Ok((key, is_accessible_to_others.then_some(warning)))
    }

    /// Encrypts a password; returns the base64 text that follows `AES`.
    ///
    /// # Errors
    /// OpenSSL was built without these algorithms, or is out of memory.
    pub fn encrypt(&self, password: &[u8]) -> Result<String, ErrorStack> {
        let (cipher, key, iv) = self.material()?;
        Ok(STANDARD.encode(encrypt(cipher, &key, Some(&iv), password)?))
    }

    /// Decrypts a password; `None` if the text is not base64 or was encrypted with another key.
    pub fn decrypt(&self, text: &str) -> Option<Zeroizing<String>> {
        let bytes = STANDARD.decode(text).ok()?;
        let (cipher, key, iv) = self.material().ok()?;
        let plain = Zeroizing::new(decrypt(cipher, &key, Some(&iv), &bytes).ok()?);
        let plain = std::str::from_utf8(&plain).ok()?;
        (!plain.contains('\0')).then(|| Zeroizing::new(plain.to_owned()))
    }

    fn material(&self) -> Result<Material, ErrorStack> {
        let cipher = Cipher::aes_256_cbc();
        let made = bytes_to_key(cipher, MessageDigest::sha1(), &self.0, None, 1)?;
        Ok((cipher, made.key.into(), made.iv.unwrap_or_default().into()))
    }
}

/// Cipher, key and IV.
type Material = (Cipher, Zeroizing<Vec<u8>>, Zeroizing<Vec<u8>>);

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ciphertext_equals_that_of_pg_enc() {
        let key = PoolKey::new(b"pgpoolkey").unwrap();
        for (password, text) in [("secret", "/JkxGLX6vvcF+QySgi0gnA=="), ("", "xFQbTAWye8gNbEVoOTS0Ag==")] {
            assert_eq!(key.encrypt(password.as_bytes()).unwrap(), text);
            assert_eq!(key.decrypt(text).unwrap().as_str(), password);
        }
        assert_eq!(PoolKey::new(b"other").unwrap().decrypt("/JkxGLX6vvcF+QySgi0gnA=="), None);
        assert_eq!(key.decrypt("no base64"), None);
        assert_eq!(key.decrypt("AAAA"), None);
        assert_eq!(PoolKey::new(b""), None);
        assert_eq!(format!("{key:?}"), "PoolKey");
    }

    #[test]
    fn key_is_first_line_of_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let read = |text: &str, mode| {
            // Only root may overwrite the read-only file of an earlier call.
            _ = fs::remove_file(&path);
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            PoolKey::read(&path).map_err(|error| error.to_string())
        };
        let key = |text: &str| PoolKey::new(text.as_bytes()).unwrap();
        assert_eq!(read(" a b \nnext\n", 0o600), Ok((key(" a b "), None)));
        assert_eq!(read("a", 0o400), Ok((key("a"), None)));
        assert_eq!(read("a\r\n", 0o600).unwrap().0, key("a\r"));
        assert_eq!(read(&"k".repeat(300), 0o600).unwrap().0, key(&"k".repeat(255)));
        let (found, warning) = read("a", 0o640).unwrap();
        assert!(found == key("a") && warning.unwrap().contains("has group or world access"));
        assert_eq!(read("\na", 0o600), Err("first line is empty".to_owned()));
        assert_eq!(PoolKey::read(dir.path()).err().unwrap().to_string(), "not a plain file");
    }

    proptest! {
        #[test]
        fn encryption_round_trips(key in ".{1,40}", password in "[^\0]{0,140}", any in ".{0,80}") {
            let key = PoolKey::new(key.as_bytes()).unwrap();
            let text = key.encrypt(password.as_bytes()).unwrap();
            let plain = key.decrypt(&text).unwrap();
            prop_assert_eq!(plain.as_str(), password.as_str());
            let _ = key.decrypt(&any);
        }
    }
}
