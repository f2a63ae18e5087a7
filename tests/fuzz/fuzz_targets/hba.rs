//! Parses any text as pool_hba.conf and checks a client against its rules. It must not panic.
#![no_main]

use auth::hba::{self, Client, HbaMatch, Host, Peer};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let mut include = |name: &str| Ok(format!("{name} @{name}"));
    let Ok(rules) = hba::parse(text, "pool_hba.conf", &mut include) else { return };
    for host in [Host::NotLookedUp, Host::NoName, Host::Named("a.example")] {
        let peer = Peer::Ip("10.0.0.1".parse().expect("an address"));
        let client = Client {
            peer,
            tls: true,
            user: "u",
            database: "d",
            is_physical_replication: false,
            host,
            groups: Some(&[]),
            interfaces: &Vec::new,
        };
        let found = rules.find_rule(&client);
        assert!(host == Host::NotLookedUp || found != HbaMatch::NeedsHostName);
    }
});
