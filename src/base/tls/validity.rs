//! Validity period of certificates.

use std::fs;
use std::path::Path;

use openssl::asn1::Asn1Time;
use openssl::x509::{X509, X509Ref};

/// Days before the end at which a certificate should have been renewed.
const WARNING_DAYS: i32 = 30;

/// A file with this many certificates is a bundle of public authorities, of which some are always near their end.
const PUBLIC_BUNDLE: usize = 50;

/// Largest certificate file in bytes.
const MAX_FILE: u64 = 1 << 20;

/// Validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Negative if the certificate has expired.
    days_left: i32,
    has_expired: bool,
    /// Days from the first to the last one.
    lifetime: i32,
}

impl Validity {
    pub fn of(certificate: &X509Ref) -> Option<Validity> {
        let now = Asn1Time::days_from_now(0).ok()?;
        Some(Validity {
            days_left: now.diff(certificate.not_after()).ok()?.days,
            has_expired: certificate.not_after() < now,
            lifetime: certificate.not_before().diff(certificate.not_after()).ok()?.days,
        })
    }

    /// Returns the remaining days if only its short lifetime spares the certificate a [`Validity::warning`].
    pub fn days_of_short_life(self) -> Option<i32> {
        (self.days_left < WARNING_DAYS && self.warning().is_none()).then_some(self.days_left)
    }

    /// Returns a text such as "expires in 5 days" if the certificate should have been renewed. Certificates with a
    /// short lifetime are renewed late.
    pub fn warning(self) -> Option<String> {
        if self.has_expired {
            Some("has expired".to_owned())
        } else if self.days_left < WARNING_DAYS.min(self.lifetime / 4) {
            Some(format!("expires in {} days", self.days_left))
        } else {
            None
        }
    }
}

/// Returns the certificates in a file; none if it cannot be read.
fn certificates(path: &Path) -> Vec<X509> {
    let is_small = fs::metadata(path).is_ok_and(|file| file.len() <= MAX_FILE);
    let pem = if is_small { fs::read(path).unwrap_or_default() } else { Vec::new() };
    X509::stack_from_pem(&pem).unwrap_or_default()
}

/// Returns the validity of the certificate in a file that ends first; `None` if the file cannot be read, or is a
/// bundle of public authorities.
pub fn certificate_validity(path: &Path) -> Option<Validity> {
    let all = certificates(path);
    if all.len() >= PUBLIC_BUNDLE {
        return None;
    }
    all.iter().filter_map(|certificate| Validity::of(certificate)).min_by_key(|validity| validity.days_left)
}

/// Returns the time at which the first certificate in a file expires (Unix seconds).
pub fn certificate_end(path: &Path) -> Option<u64> {
    let end = |certificate: &X509| {
        let since_1970 = Asn1Time::from_unix(0).ok()?.diff(certificate.not_after()).ok()?;
        u64::try_from(i64::from(since_1970.days) * 86_400 + i64::from(since_1970.secs)).ok()
    };
    certificates(path).iter().filter_map(end).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_reported_in_time() {
        let warning = |days_left, lifetime| {
            Validity { days_left, has_expired: days_left < 0, lifetime }.warning().unwrap_or_default()
        };
        assert_eq!(warning(29, 365), "expires in 29 days");
        assert_eq!(warning(30, 365), "");
        assert_eq!(warning(29, 90), "");
        assert_eq!(warning(1, 2), "");
        assert_eq!(warning(-1, 365), "has expired");
    }
}
