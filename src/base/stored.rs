//! The one policy for everything that another version of pgbalancer reads: state files, the records in etcd and Kubernetes,
//! and the messages between programs, members and gateways. `doc/upgrading.md` lists these formats.
//!
//! What a release has stored must open in every later version. Messages need to be understood only by the neighbouring releases,
//! which run beside each other during an upgrade. The previous release also reads our files after an operator has gone back.
//! This module knows no format; it has the rules, and the functions with which each reader follows them.
//!
//! # Reading
//!
//! 1. **A newer version is refused.** Any content may begin with a JSON object that has the field `format_version`. Without it,
//!    the version is 1. [`from_json`] refuses a version above [`VERSION`], and [`check_file`]
//!    keeps writers from replacing such a file. The service does not start with it, unless it has only statistics.
//! 2. **A missing field has a default.** If safety depends on the field, the default means "unknown": a record of the primary
//!    without its list of replaced servers proves nothing. If no value is careful enough, as for the term of the members, the
//!    field is required. Note that serde reads a missing `Option` as `None`, unless the field has `deserialize_with`.
//! 3. **An unknown field is no error.** Records that several versions rewrite keep it in [`UnknownFields`]. Elsewhere it is
//!    dropped, and so are unknown items of a list ([`known_items`]).
//! 4. **An item with an unknown restriction is disabled,** with a warning. For example, a rule that rejects the statements of one
//!    host would reject those of all hosts if a version ignored that condition.
//!
//! # Changing a format
//!
//! * Never rename a field or a variant, and never change its meaning. That includes the fingerprints of statements.
//! * Add a field only if the previous release may ignore it. Unless its struct has [`UnknownFields`], that release also drops it.
//! * Any other change raises [`VERSION`], and writes that number into the changed format only. Keep reading the earlier version.
//! * The gateway's message has no field names, so additions go into a JSON object behind it.
//!
//! `tests/data/stored` has samples that the releases have written, and tests compare each of their values with what we read and
//! write. Three formats have versions of their own: `ai_state_file`, the regions of shared memory (`state/shm/former.rs`), and
//! the markers of written tables that members exchange. `state/earlier_versions.rs` converts the files of releases before 1.4.0.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::sys::{state_file, twin_file};

/// The highest `format_version` that this program reads.
pub const VERSION: u64 = 1;

/// More bytes than any stored file has.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The fields of a struct that this version does not know, and writes back unchanged. Use it with `#[serde(flatten)]`.
pub type UnknownFields = Map<String, Value>;

/// Checks the version with which the content begins, if it has one.
///
/// # Errors
/// A newer, incompatible version has written the content. The kind of this error is `Unsupported`.
pub fn check_version(content: &[u8]) -> io::Result<()> {
    #[derive(Deserialize)]
    struct Head {
        format_version: Option<Value>,
    }
    // serde would also read the first item of a list as that field.
    if !content.trim_ascii_start().starts_with(b"{") {
        return Ok(());
    }
    let head = Head::deserialize(&mut serde_json::Deserializer::from_slice(content));
    match head.ok().and_then(|head| head.format_version) {
        Some(version) if version.as_u64().is_none_or(|number| number > VERSION) => {
            let text = format!(
                "a newer pgbalancer has written it in format version {version}, but this one reads only up to version {VERSION}"
            );
            Err(io::Error::new(io::ErrorKind::Unsupported, text))
        }
        _ => Ok(()),
    }
}

/// Checks that this version may replace a file. A missing or damaged file passes, and so does one that another user has planted.
///
/// # Errors
/// A newer, incompatible version has written the file.
pub fn check_file(path: &Path) -> io::Result<()> {
    let content = twin_file::read(path).map(|content| content.bytes);
    content.or_else(|_| state_file::read(path, MAX_FILE_BYTES)).map_or(Ok(()), |bytes| check_version(&bytes))
}

/// Reads a file, record or message that another version may have written.
///
/// # Errors
/// The content has a newer version, or is invalid.
pub fn from_json<T: DeserializeOwned>(content: &[u8]) -> io::Result<T> {
    check_version(content)?;
    Ok(serde_json::from_slice(content)?)
}

/// Removes the fields that `T` cannot read, so that they get their defaults and the others survive. Returns a description of each
/// removed field. All fields of `T` must have defaults.
pub fn remove_unreadable<T: DeserializeOwned>(fields: &mut Map<String, Value>) -> Vec<String> {
    let mut removed = Vec::new();
    fields.retain(|name, value| {
        let alone = serde_json::from_value::<T>(serde_json::json!({ name: value }));
        alone.inspect_err(|error| removed.push(format!("\"{name}\" ({error})"))).is_ok()
    });
    removed
}

/// For `skip_serializing_if` on a new field, so that data which does not use the field stays as earlier versions have written it.
pub fn is_unset<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Reads a list without the items that this version does not know.
///
/// # Errors
/// The input is not a list.
pub fn known_items<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<Value>::deserialize(from)?;
    Ok(items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_version_is_refused() {
        for content in ["", "up\ndown\n", "[2]", "{}", "{", r#"{"format_version":1}"#] {
            assert!(check_version(content.as_bytes()).is_ok(), "{content}");
        }
        for content in [r#" {"a":[],"format_version":2}"#, "{\"format_version\":\"2.1\"}\n[\"next line\"]"] {
            let error = from_json::<Value>(content.as_bytes()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{content}");
        }
    }
}
