//! The identities and validity period of an X.509 certificate.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_proto::auth::{Identity, SPIFFE_SCHEME};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, X509Certificate};

const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

/// A certificate is close to expiry in the last quarter of its validity period, but for at most this long.
/// cert-manager and SPIRE renew earlier than that, so a warning means that renewal has failed.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(30 * 86_400);

/// The certificate of a process. Cheap to clone.
#[derive(Clone)]
pub struct Certificate {
    der: Arc<CertificateDer<'static>>,
    identities: Arc<[Identity]>,
    validity: Validity,
}

impl Certificate {
    /// Parses a chain that starts with the end-entity certificate. Does not verify it.
    pub(crate) fn parse(chain: &[CertificateDer<'_>]) -> Result<Self, String> {
        let (leaf, intermediates) = chain.split_first().ok_or("no certificate found")?;
        let parsed = parse(leaf)?;
        let mut validity = Validity::from(&parsed);
        for intermediate in intermediates {
            let other = Validity::of(intermediate)?;
            // A chain may contain an expired cross-certificate that verification did not use.
            if other.not_after > SystemTime::now() && other.not_after < validity.not_after {
                validity = other;
            }
        }
        Ok(Self {
            der: Arc::new(leaf.clone().into_owned()),
            identities: identities(&parsed)?.into(),
            validity,
        })
    }

    /// Returns the certificate's SPIFFE ID if it has one, and otherwise its DNS names, possibly none. The
    /// common name is never used.
    #[must_use]
    pub fn identities(&self) -> &[Identity] {
        &self.identities
    }

    /// Returns when the certificate, or an intermediate in its chain, expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.validity.not_after
    }

    /// Returns whether the certificate is valid for the host of `address`, given as `host:port`.
    #[must_use]
    pub fn covers(&self, address: &str) -> bool {
        match (ParsedCertificate::try_from(&*self.der), server_name(address)) {
            (Ok(certificate), Some(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }

    /// Returns whether both are the same certificate, with chains that expire at the same time.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.der == other.der && self.expires_at() == other.expires_at()
    }

    pub(crate) fn has_identities_of(&self, other: &Self) -> bool {
        other
            .identities
            .iter()
            .all(|identity| self.identities.contains(identity))
    }

    /// Returns the certificate's DNS names and IP addresses.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let parsed = parse(&self.der).expect("it was parsed before");
        let extension = parsed.subject_alternative_name().ok().flatten();
        let names = extension.iter().flat_map(|one| &one.value.general_names);
        let hosts = names.filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
            GeneralName::IPAddress(bytes) => {
                Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
            }
            _ => None,
        });
        hosts.collect()
    }

    pub(crate) fn validity(&self) -> Validity {
        self.validity
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("identities", &self.identities)
            .field("expires_at", &self.expires_at())
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Validity {
    not_before: SystemTime,
    pub(crate) not_after: SystemTime,
}

impl Validity {
    pub(crate) fn of(der: &CertificateDer<'_>) -> Result<Self, String> {
        Ok(Self::from(&parse(der)?))
    }

    /// Returns a phrase such as `expires in 3 days`, if the end of the period is close or past.
    pub(crate) fn expiry_notice(&self, now: SystemTime) -> Option<String> {
        let Ok(left) = self.not_after.duration_since(now) else {
            return Some("has expired".to_owned());
        };
        let period = self.not_after.duration_since(self.not_before).unwrap_or_default();
        (left <= MAX_WARNING_PERIOD.min(period / 4)).then(|| match left {
            _ if left >= 2 * DAY => format!("expires in {} days", left.as_secs() / DAY.as_secs()),
            _ if left >= 2 * HOUR => format!("expires in {} hours", left.as_secs() / HOUR.as_secs()),
            _ => "expires within 2 hours".to_owned(),
        })
    }
}

impl From<&X509Certificate<'_>> for Validity {
    fn from(certificate: &X509Certificate<'_>) -> Self {
        let time = |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(time.timestamp().max(0).cast_unsigned());
        Self {
            not_before: time(certificate.validity().not_before),
            not_after: time(certificate.validity().not_after),
        }
    }
}

/// Returns the name to verify for `host:port`, or `None` if the host is neither a DNS name nor an IP address.
pub(crate) fn server_name(address: &str) -> Option<ServerName<'static>> {
    let (host, _port) = address.rsplit_once(':')?;
    ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()
}

pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    let parsed = x509_parser::parse_x509_certificate(der);
    Ok(parsed
        .map_err(|_| "malformed certificate; expected X.509 version 3")?
        .1)
}

pub(crate) fn identities(certificate: &X509Certificate<'_>) -> Result<Vec<Identity>, String> {
    let extension = certificate.subject_alternative_name();
    let extension = extension.map_err(|_| "malformed or repeated subject alternative names")?;
    let (mut spiffe_ids, mut dns_names) = (Vec::new(), Vec::new());
    for name in extension.iter().flat_map(|one| &one.value.general_names) {
        match *name {
            GeneralName::URI(uri) if uri.starts_with(SPIFFE_SCHEME) => spiffe_ids.push(uri),
            // A name in the wrong field must not pass for a SPIFFE ID.
            GeneralName::DNSName(name) if !name.starts_with(SPIFFE_SCHEME) => dns_names.push(name),
            _ => {}
        }
    }
    match spiffe_ids[..] {
        [] => Ok(dns_names.iter().filter_map(|name| name.parse().ok()).collect()),
        [id] => Ok(vec![
            id.parse()
                .map_err(|error| format!("invalid SPIFFE ID: {error}"))?,
        ]),
        _ => Err("the certificate has several SPIFFE IDs; issue one with a single ID".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_close_in_the_last_quarter_and_at_most_30_days() {
        for (period, left, expected) in [
            (365 * DAY, 31 * DAY, None),
            (365 * DAY, 30 * DAY, Some("expires in 30 days")),
            (90 * DAY, 29 * DAY, None),
            (DAY, 5 * HOUR, Some("expires in 5 hours")),
            (HOUR, HOUR / 2, None),
            (HOUR, HOUR / 5, Some("expires within 2 hours")),
        ] {
            let (not_before, not_after) = (UNIX_EPOCH, UNIX_EPOCH + period);
            let validity = Validity {
                not_before,
                not_after,
            };
            assert_eq!(validity.expiry_notice(not_after - left).as_deref(), expected);
            assert_eq!(
                validity.expiry_notice(not_after + HOUR).as_deref(),
                Some("has expired")
            );
        }
    }
}
