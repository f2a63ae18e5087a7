//! Features that some systems lack. The configuration asks at the start, so that nothing fails at its first use.

/// Checks that a forked process may use the TLS library of the system, as the clients for HTTPS and LDAP do.
///
/// # Errors
/// On macOS that library is the Security framework, which may crash a process that was forked without exec.
pub fn require_system_tls(what: &str) -> Result<(), String> {
    if cfg!(target_os = "macos") {
        Err(format!(
            "{what} is not supported on macOS, whose TLS library does not work after a fork: use the container image"
        ))
    } else {
        Ok(())
    }
}

/// Checks that [`super::socket::bind_to_device`] works.
///
/// # Errors
/// The system is not Linux.
pub fn require_device_binding(what: &str) -> Result<(), String> {
    if cfg!(target_os = "linux") {
        Ok(())
    } else {
        Err(format!("{what} is only supported on Linux: remove it, and choose the interface by a route"))
    }
}
