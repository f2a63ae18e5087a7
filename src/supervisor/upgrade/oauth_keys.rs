//! Passes the keys of OAuth providers to the new program, so that logins continue while a provider is down.
//!
//! They are JSON in a file in memory, because the layout of the shared memory differs between versions. If that fails,
//! the upgrade continues, and the first login fetches the keys.

use std::fs::File;
use std::io::{self, Read};

use crate::auth::oauth;
use crate::shm::Segment;
use crate::sys::inherited_fds;

/// Environment variable with the descriptor of the file.
pub(super) const VARIABLE: &str = "PGBALANCER_OAUTH_KEYS";

/// Returns the file for the new program.
pub(super) fn export(segment: Segment) -> Option<File> {
    inherited_fds::create_memory_file(&oauth::export_keys(segment)).map_err(warn).ok()
}

/// Takes the keys of the old program, if this is an upgrade.
pub(in crate::supervisor) fn inherit(segment: Segment) {
    let Some(number) = inherited_fds::take_variable(VARIABLE) else { return };
    let read = || {
        let (number, mut json) = (number.to_string_lossy().parse().map_err(io::Error::other)?, Vec::new());
        File::from(inherited_fds::take_inherited_fd(number)?).read_to_end(&mut json)?;
        Ok(oauth::import_keys(segment, &json)?)
    };
    read().unwrap_or_else(warn);
}

fn warn(error: io::Error) {
    crate::log!(Warning, "upgrade: could not pass the keys of OAuth providers: {error}");
}
