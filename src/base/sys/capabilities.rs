//! Gives up the Linux capabilities `CAP_NET_ADMIN` and `CAP_NET_RAW`.
//!
//! The systemd unit grants both, so that the commands of a site can move a virtual IP address or ping a host without sudo.
//! They also allow a process to read the traffic of the host and to change its firewall, so a process that does not run
//! such commands must not keep them.

use std::io;

/// Removes the network capabilities from this process and from the programs that it starts. They cannot be raised again.
///
/// Linux keeps capabilities for each thread, so call this before starting threads. Other systems have nothing to drop.
///
/// # Errors
/// The kernel refuses capget(2) or capset(2), for example because of a seccomp filter.
pub fn drop_network() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use rustix::thread::{self, CapabilitySet};

        let network = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW;
        let mut sets = thread::capabilities(None)?;
        if !(sets.permitted | sets.inheritable).intersects(network) {
            return Ok(());
        }
        // A program that root executes, such as a parser process, gets everything in the bounding set back. Only root
        // may change that set. In the systemd unit it grants nothing, because the unit has NoNewPrivileges.
        if sets.effective.contains(CapabilitySet::SETPCAP) {
            for capability in network {
                thread::remove_capability_from_bounding_set(capability)?;
            }
        }
        // The kernel removes them from the ambient set, too.
        sets.effective -= network;
        sets.permitted -= network;
        sets.inheritable -= network;
        thread::set_capabilities(None, sets)?;
    }
    Ok(())
}
