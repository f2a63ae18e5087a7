//! The hosts that a certificate names.

use std::net::IpAddr;

use openssl::nid::Nid;
use openssl::x509::{GeneralNameRef, X509Ref};

/// Names, patterns and addresses that libpq compares with the host for `sslmode=verify-full`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames(pub Vec<String>);

impl HostNames {
    pub fn of(certificate: &X509Ref) -> HostNames {
        let alternatives: Vec<_> = certificate.subject_alt_names().into_iter().flatten().collect();
        let mut names: Vec<String> =
            alternatives.iter().filter_map(|it| it.dnsname().map(str::to_owned)).collect();
        let addresses: Vec<String> =
            alternatives.iter().filter_map(|it| Some(address(it)?.to_string())).collect();
        let common = certificate.subject_name().entries_by_nid(Nid::COMMONNAME).next();
        let common = common.map(|entry| String::from_utf8_lossy(entry.data().as_slice()).into_owned());
        // The common name counts only without an alternative name of its kind.
        let common = common
            .filter(|it| if it.parse::<IpAddr>().is_ok() { addresses.is_empty() } else { names.is_empty() });
        names.extend(addresses.into_iter().chain(common));
        HostNames(names)
    }

    /// True if the certificate is valid for this host. `*` stands for the first label.
    pub fn covers(&self, host: &str) -> bool {
        let host = host.parse::<IpAddr>().map_or_else(|_| host.to_owned(), |address| address.to_string());
        let pattern = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        pattern
            .iter()
            .chain([&host])
            .any(|wanted| self.0.iter().any(|name| name.eq_ignore_ascii_case(wanted)))
    }
}

fn address(name: &GeneralNameRef) -> Option<IpAddr> {
    let bytes = name.ipaddress()?;
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
}

#[test]
fn pattern_covers_one_label() {
    let names = HostNames(vec!["*.example.org".to_owned(), "::1".to_owned()]);
    let hosts = ["DB.example.org", "0::1", "example.org", "a.db.example.org"];
    assert_eq!(hosts.map(|host| names.covers(host)), [true, true, false, false]);
}
