//! Verifies a process's own certificate as the other side of a connection would, if it had the same CA bundle.

use crate::credentials::{Credentials, Tls, Usage};
use crate::error::describe;
use crate::{Certificate, TlsError};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::UnixTime;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};

/// Why a certificate fails verification, from the least to the most serious.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Defect {
    /// The other side may have another bundle, which trusts the issuer.
    UnknownIssuer,
    /// The certificate may be renewed, or the clock corrected, at any time.
    OutOfDate,
    Unusable,
}

impl Tls {
    /// Verifies the certificate as a replica's peers would: as a client's, as a server's, and with `check`. A
    /// certificate that fails is not reloaded from now on.
    ///
    /// # Errors
    ///
    /// Fails if the current certificate does.
    #[doc(hidden)]
    pub fn require_peer(
        &self,
        check: impl Fn(&Certificate) -> Result<(), String> + Send + 'static,
    ) -> Result<(), TlsError> {
        self.credentials.require(move |new, _| {
            check(&new.certificate).map_err(|problem| new.error(problem))?;
            let verify = |usage| new.verify(usage).map_err(|(_, error)| error);
            verify(Usage::Client).and_then(|()| verify(Usage::Server))
        })
    }
}

impl Credentials {
    /// Checks that this certificate is not unusable, and no worse than the one in use.
    pub(crate) fn check_usage(&self, usage: Usage, in_use: &Self) -> Result<(), TlsError> {
        let Err((defect, error)) = self.verify(usage) else {
            return Ok(());
        };
        match in_use.verify(usage) {
            Err((known, _)) if defect <= known && defect != Defect::Unusable => Ok(()),
            _ => Err(error),
        }
    }

    /// Checks that this certificate names one of the hosts of the one in use. A server does not know by which of
    /// them its clients call it.
    pub(crate) fn check_hosts(&self, in_use: &Self) -> Result<(), TlsError> {
        let (hosts, known) = (self.certificate.hosts(), in_use.certificate.hosts());
        let is_kept = |host: &String| hosts.contains(host) || self.certificate.covers(&format!("{host}:0"));
        if known.iter().any(is_kept) {
            return Ok(());
        }
        let known = if known.is_empty() {
            "none".to_owned()
        } else {
            known.join(", ")
        };
        Err(self.error(format_args!(
            "a server's certificate must name its host, and a renewal one of the previous hosts ({known}); add \
             the host to its subject alternative names (`--host` of `synod cert issue`)"
        )))
    }

    /// Returns whether this CA bundle admits a client with the certificate of `other`.
    pub(crate) fn trusts(&self, other: &Self) -> bool {
        let (leaf, intermediates) = (&other.chain[0], &other.chain[1..]);
        self.client_verifier
            .verify_client_cert(leaf, intermediates, UnixTime::now())
            .is_ok()
    }

    fn verify(&self, usage: Usage) -> Result<(), (Defect, TlsError)> {
        let (leaf, intermediates, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        let algorithms = self
            .server
            .crypto_provider()
            .signature_verification_algorithms
            .all;
        let (purpose, result) = match usage {
            Usage::Client => {
                let verified = self.client_verifier.verify_client_cert(leaf, intermediates, now);
                ("clientAuth", verified.map(drop))
            }
            Usage::Server => {
                let verified = ParsedCertificate::try_from(leaf).and_then(|leaf| {
                    verify_server_cert_signed_by_trust_anchor(
                        &leaf,
                        &self.roots,
                        intermediates,
                        now,
                        algorithms,
                    )
                });
                ("serverAuth", verified)
            }
        };
        let (defect, problem) = match result {
            Ok(()) => return Ok(()),
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => (
                Defect::UnknownIssuer,
                "it was not issued by a CA in the bundle; add the CA to every bundle first, or append the missing \
                 intermediates"
                    .to_owned(),
            ),
            Err(Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
            )) => (
                Defect::OutOfDate,
                "it has expired or is not valid yet; renew it, or check the clock".to_owned(),
            ),
            Err(Error::InvalidCertificate(CertificateError::InvalidPurposeContext { .. })) => (
                Defect::Unusable,
                format!("its extended key usage lacks {purpose}; issue one that has it"),
            ),
            Err(error) => (Defect::Unusable, describe(&error)),
        };
        let error = self.error(format_args!(
            "the other side would reject this certificate: {problem}"
        ));
        Err((defect, error))
    }
}
