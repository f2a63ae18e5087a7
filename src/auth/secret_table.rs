//! The secrets of `pool_passwd` by user, packed into one buffer.
//!
//! Each worker and each check has its own table, because it reads the file again after a change. A map of 10,000 [`Secret`]s would
//! take 3 MB in each of them. Here a user costs the bytes of its name and secret, and three words.

use std::fmt;
use std::sync::OnceLock;

use zeroize::Zeroizing;

use super::pool_passwd::Secret;

#[derive(Clone, Default)]
pub(crate) struct SecretTable {
    /// The name and the secret of each user, encoded by postcard.
    records: Zeroizing<Vec<u8>>,
    /// In the order of the names.
    users: Vec<User>,
}

#[derive(Clone)]
struct User {
    /// Position of its record.
    start: usize,
    /// Decoded at the first use.
    secret: OnceLock<Option<Box<Secret>>>,
}

impl SecretTable {
    /// Packs the secrets, which must be sorted by the names of their users.
    pub(crate) fn new(secrets: &[(&str, &Secret)]) -> SecretTable {
        // A buffer that grows would leave copies of the secrets in freed memory.
        let size = secrets.iter().map(|record| postcard::serialized_size(record).unwrap_or(0)).sum();
        let mut records = Zeroizing::new(vec![0; size]);
        let mut users = Vec::with_capacity(secrets.len());
        let mut start = 0;
        for record in secrets {
            // Texts and numbers can always be encoded, and the buffer has room for them.
            if let Ok(written) = postcard::to_slice(record, records.get_mut(start..).unwrap_or_default()) {
                users.push(User { start, secret: OnceLock::new() });
                start += written.len();
            }
        }
        debug_assert!(secrets.is_sorted_by_key(|(name, _)| *name) && users.len() == secrets.len());
        SecretTable { records, users }
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Secret> {
        let at = self.users.binary_search_by_key(&name, |user| self.record(user).0).ok()?;
        let user = self.users.get(at)?;
        user.secret.get_or_init(|| postcard::from_bytes(self.record(user).1).ok()).as_deref()
    }

    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.users.iter().map(|user| self.record(user).0)
    }

    /// Returns the name of a user, and the bytes that begin with its secret.
    fn record(&self, user: &User) -> (&str, &[u8]) {
        postcard::take_from_bytes(self.records.get(user.start..).unwrap_or_default()).unwrap_or_default()
    }
}

/// Shows no secret.
impl fmt::Debug for SecretTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.names()).finish()
    }
}
