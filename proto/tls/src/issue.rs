//! A minimal certificate authority, for `synod cert` and for tests. Keys are ECDSA P-256.

use crate::certificate::{Certificate, Validity, identities, parse};
use crate::credentials::{TlsFiles, certificates};
use crate::error::TlsError;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData as _, SanType,
};
use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime};
use synod_proto::auth::{Identity, SPIFFE_SCHEME};
use x509_parser::extensions::ParsedExtension;

/// Certificates are backdated by this much, so that a machine with a slow clock accepts them immediately.
const BACKDATE: Duration = Duration::from_secs(300);

/// With rcgen's default, P-384, any client could make a server spend several times as long on a handshake.
static KEY_ALGORITHM: &rcgen::SignatureAlgorithm = &rcgen::PKCS_ECDSA_P256_SHA256;

/// Maximum length of a common name (RFC 5280, appendix A).
const MAX_COMMON_NAME_BYTES: usize = 64;

/// A certificate and its private key, both in PEM format.
#[derive(Clone)]
pub struct KeyedCertificate {
    /// The certificate.
    pub cert: String,
    /// The key, in PKCS #8 format. Omitted from `Debug` output.
    pub key: String,
}

/// A root CA with its private key.
#[derive(Debug)]
pub struct Authority {
    files: KeyedCertificate,
    issuer: Issuer<'static, KeyPair>,
    /// The subject key identifier, which distinguishes the CAs of one trust domain.
    key_id: Option<Vec<u8>>,
    trust_domain: Option<Identity>,
    expires_at: SystemTime,
}

impl Authority {
    /// Creates a CA with a new key, for the SPIFFE trust domain `spiffe://{trust_domain}`.
    ///
    /// # Errors
    ///
    /// Fails if the trust domain is not ASCII, or if no key can be generated.
    pub fn create(trust_domain: &str, expires_at: SystemTime) -> Result<Self, TlsError> {
        let mut params = params(&format!("Synod CA {trust_domain}"), expires_at);
        let id = format!("{SPIFFE_SCHEME}{trust_domain}");
        params.subject_alt_names = vec![SanType::URI(id.try_into().map_err(failed)?)];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate_for(KEY_ALGORITHM).map_err(failed)?;
        let cert = params.self_signed(&key).map_err(failed)?.pem();
        let key = key.serialize_pem();
        Self::open(KeyedCertificate { cert, key })
    }

    /// Parses a CA. `files.cert` may be a bundle, from which the certificate of `files.key` is used.
    ///
    /// # Errors
    ///
    /// Fails if either is malformed, or if no certificate belongs to the key.
    pub fn open(files: KeyedCertificate) -> Result<Self, TlsError> {
        let key = KeyPair::from_pem(&files.key);
        let key = key.map_err(|_| TlsError("the CA's key is not an unencrypted PKCS #8 key".to_owned()))?;
        for der in certificates(files.cert.as_bytes()).map_err(TlsError)? {
            let parsed = parse(&der).map_err(TlsError)?;
            if parsed.public_key().raw == key.subject_public_key_info() {
                let names = identities(&parsed).map_err(TlsError)?;
                return Ok(Self {
                    key_id: parsed
                        .iter_extensions()
                        .find_map(|one| match one.parsed_extension() {
                            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                            _ => None,
                        }),
                    trust_domain: names
                        .into_iter()
                        .find(|name| name.as_str().starts_with(SPIFFE_SCHEME)),
                    expires_at: Validity::from(&parsed).not_after,
                    issuer: Issuer::from_ca_cert_der(&der, key).map_err(failed)?,
                    files,
                });
            }
        }
        Err(TlsError(
            "the CA's key does not belong to any of its certificates".to_owned(),
        ))
    }

    /// Returns the certificate or bundle and the key that the CA was opened with.
    #[must_use]
    pub fn files(&self) -> &KeyedCertificate {
        &self.files
    }

    /// Returns the CA's SPIFFE ID, such as `spiffe://shop`, if it has one.
    #[must_use]
    pub fn trust_domain(&self) -> Option<&Identity> {
        self.trust_domain.as_ref()
    }

    /// Returns when the CA expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.expires_at
    }

    /// Returns whether a certificate in PEM format names this CA's key as its issuer. Verifies no signature.
    #[must_use]
    pub fn has_issued(&self, cert: &str) -> bool {
        let names_this_key = |extension: &ParsedExtension<'_>| match extension {
            ParsedExtension::AuthorityKeyIdentifier(authority) => {
                (authority.key_identifier.as_ref()).is_some_and(|id| Some(id.0) == self.key_id.as_deref())
            }
            _ => false,
        };
        let chain = certificates(cert.as_bytes()).unwrap_or_default();
        let leaf = chain.first().and_then(|der| parse(der).ok());
        leaf.is_some_and(|leaf| {
            leaf.iter_extensions()
                .any(|one| names_this_key(one.parsed_extension()))
        })
    }

    /// Issues a certificate with a new key. It is a client certificate, and also a server certificate if there
    /// are `hosts`, each a DNS name or an IP address. It expires at `expires_at`, or with the CA if that is earlier.
    ///
    /// # Errors
    ///
    /// Fails if a host is not ASCII, or if no key can be generated.
    pub fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        expires_at: SystemTime,
    ) -> Result<KeyedCertificate, TlsError> {
        let name = identity.as_str();
        let mut params = params(
            name.trim_start_matches(SPIFFE_SCHEME),
            expires_at.min(self.expires_at),
        );
        let encoded = name.try_into().map_err(failed)?;
        params.subject_alt_names = vec![match name.starts_with(SPIFFE_SCHEME) {
            true => SanType::URI(encoded),
            false => SanType::DnsName(encoded),
        }];
        params
            .subject_alt_names
            .extend(CertificateParams::new(hosts).map_err(failed)?.subject_alt_names);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate_for(KEY_ALGORITHM).map_err(failed)?;
        let cert = params.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        let key = key.serialize_pem();
        Ok(KeyedCertificate { cert, key })
    }
}

impl KeyedCertificate {
    /// Writes the certificate, the key and a CA bundle to a directory, in the layout of [`TlsFiles::in_dir`].
    /// Creates the directory if necessary, and replaces existing files.
    ///
    /// # Errors
    ///
    /// See [`write_file`].
    pub fn write_to(&self, dir: &Path, ca_bundle: &str) -> Result<(), TlsError> {
        let files = TlsFiles::in_dir(dir);
        write_file(&files.ca, ca_bundle, Visibility::Public)?;
        write_file(&files.key, &self.key, Visibility::Private)?;
        write_file(&files.cert, &self.cert, Visibility::Public)
    }
}

impl fmt::Debug for KeyedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyedCertificate")
            .field("cert", &self.cert)
            .finish_non_exhaustive()
    }
}

/// Returns the DNS names and IP addresses of a certificate in PEM format.
///
/// # Errors
///
/// Fails if the certificate is malformed.
pub fn hosts(cert: &str) -> Result<Vec<String>, TlsError> {
    let chain = certificates(cert.as_bytes()).map_err(TlsError)?;
    Ok(Certificate::parse(&chain).map_err(TlsError)?.hosts())
}

/// The permissions of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// Readable by all users.
    Public = 0o644,
    /// Readable only by the file's owner.
    Private = 0o600,
}

/// Replaces a file atomically, and creates its directory if necessary.
///
/// # Errors
///
/// Fails if the directory is not writable or the disk is full. The previous file is then unchanged.
pub fn write_file(file: &Path, text: &str, visibility: Visibility) -> Result<(), TlsError> {
    let temporary = file.with_added_extension("new");
    let write = || -> io::Result<()> {
        file.parent().map_or(Ok(()), fs::create_dir_all)?;
        // A leftover file may have other permissions.
        let _ = fs::remove_file(&temporary);
        let mut options = OpenOptions::new();
        let mut new = options
            .write(true)
            .create_new(true)
            .mode(visibility as u32)
            .open(&temporary)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        fs::rename(&temporary, file)
    };
    write().map_err(|error| {
        let _ = fs::remove_file(&temporary);
        TlsError::in_file(file, format_args!("cannot write the file: {error}"))
    })
}

fn params(common_name: &str, expires_at: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let common_name = &common_name[..common_name.floor_char_boundary(MAX_COMMON_NAME_BYTES)];
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = (SystemTime::now().min(expires_at) - BACKDATE).into();
    params.not_after = expires_at.into();
    params
}

#[expect(clippy::needless_pass_by_value, reason = "passed to `map_err`")]
fn failed(error: rcgen::Error) -> TlsError {
    TlsError(format!("cannot create the certificate: {error}"))
}
