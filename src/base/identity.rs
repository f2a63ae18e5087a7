//! Name and version of the program: pgbalancer, or pgpool-II if it was started as `pgpool`.
//!
//! Scripts parse the version line, the process titles and the first word of `SHOW pool_version`.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Version of pgbalancer.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Version of pgpool-II that is reported for compatibility.
const POOL_VERSION: &str = "4.7.2";

static AS_POOL: AtomicBool = AtomicBool::new(false);

/// Sets the name from `argv[0]`. Called once, at the start.
pub fn set_program_name(program: &str) {
    let name = Path::new(program).file_name().unwrap_or_default();
    AS_POOL.store(name == "pgpool", Ordering::Relaxed);
}

/// True if the program was started as `pgpool`.
pub fn is_pool() -> bool {
    AS_POOL.load(Ordering::Relaxed)
}

/// Name of the program: `pgbalancer` or `pgpool`.
pub fn program() -> &'static str {
    if is_pool() { "pgpool" } else { "pgbalancer" }
}

/// Product name in log messages: `pgbalancer` or `pgpool-II`.
pub fn product() -> &'static str {
    if is_pool() { "pgpool-II" } else { "pgbalancer" }
}

/// Version in the start message and in `--version`.
pub fn version() -> String {
    if is_pool() { pool_version() } else { VERSION.to_owned() }
}

/// Answer to `SHOW pool_version`, the same under both names.
///
/// Exporters take the first word as the version of pgpool-II, and omit what that version does not support.
pub fn pool_version() -> String {
    format!("{POOL_VERSION} (pgbalancer {VERSION})")
}

/// User of the service in the packages (`packaging/pgbalancer.service`).
pub const SERVICE_USER: &str = "postgres";
