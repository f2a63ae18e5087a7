//! Detects whether this member is isolated, by its network interfaces and `trusted_servers`. Does no I/O.

use super::LivenessEvent;
use base::sys::interfaces::Interface;

/// Value of `wd_monitoring_interfaces_list` for all interfaces except the loopback.
const ANY: &str = "any";

/// Last known state of the network.
#[derive(Default)]
pub struct Network {
    is_cut_off: bool,
}

impl Network {
    /// Takes the current fault, if any; returns an event if the state has changed.
    pub fn note(&mut self, trouble: Option<String>) -> Option<LivenessEvent> {
        let was_cut_off = std::mem::replace(&mut self.is_cut_off, trouble.is_some());
        match trouble {
            Some(why) => (!was_cut_off).then_some(LivenessEvent::Isolated(why)),
            None => was_cut_off.then_some(LivenessEvent::Connected),
        }
    }
}

/// Returns an error text if interfaces are watched and none of them is running.
pub fn interface_error(watched: &[String], all: &[Interface]) -> Option<String> {
    let names: Vec<&str> = watched.iter().map(|name| name.trim()).filter(|name| !name.is_empty()).collect();
    let is_watched = |found: &&Interface| match names.as_slice() {
        [ANY] => !found.is_loopback,
        names => names.contains(&found.name.as_str()),
    };
    let works = all.iter().filter(is_watched).any(|found| found.is_running);
    (!names.is_empty() && !works).then(|| format!("no network interface is running of: {}", names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(name: &str, is_running: bool) -> Interface {
        Interface { name: name.to_owned(), is_loopback: name == "lo", is_running }
    }

    #[test]
    fn one_running_interface_is_enough() {
        let all = [interface("lo", true), interface("eth0", false), interface("eth1", true)];
        for (watched, is_well) in
            [("", true), ("any", true), ("eth0", false), ("eth0,eth1", true), ("eth9", false), ("lo", true)]
        {
            let watched: Vec<String> = watched.split(',').map(str::to_owned).collect();
            assert_eq!(interface_error(&watched, &all).is_none(), is_well, "{watched:?}");
        }
        let any = ["any".to_owned()];
        let why = "no network interface is running of: any".to_owned();
        assert_eq!(interface_error(&any, all.get(..2).unwrap()), Some(why));
    }

    #[test]
    fn each_change_gives_one_event() {
        let mut network = Network::default();
        let bad = || Some("x".to_owned());
        let isolated = Some(LivenessEvent::Isolated("x".to_owned()));
        let signs = [None, bad(), bad(), None, None].map(|trouble| network.note(trouble));
        assert_eq!(signs, [None, isolated, None, Some(LivenessEvent::Connected), None]);
    }
}
