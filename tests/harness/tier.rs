//! Keeps each test in the tier that has what it needs. `.config/nextest.toml` defines the tiers.

use nix::unistd::Uid;

/// Fails in `make test`, which must be quick and needs no privileges.
#[track_caller]
pub(crate) fn require_hosts() {
    require("hosts", &["default"]);
}

/// As `require_hosts`, and fails without root privileges.
#[track_caller]
pub(crate) fn require_root() {
    require_hosts();
    assert!(Uid::effective().is_root(), "this test needs root privileges");
}

/// Fails in the tiers that do not install other software than PostgreSQL.
#[track_caller]
pub(crate) fn require_interop() {
    require("interop", &["default", "hosts"]);
}

#[track_caller]
fn require(tier: &str, lower_profiles: &[&str]) {
    let profile = std::env::var("NEXTEST_PROFILE").unwrap_or_default();
    assert!(!lower_profiles.contains(&profile.as_str()), "move this test into a module named `{tier}`");
}
