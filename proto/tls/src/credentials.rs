//! A process's certificate, key and CA bundle, and the rustls configurations that are built from them.

use crate::certificate::{Certificate, Validity};
use crate::error::{TlsError, describe};
use crate::reload::{FromFiles, WatchedFiles};
use crate::renewal::{ALPN_RENEWAL, Renewals};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use std::{env, fmt};
use synod_proto::environment::TLS_VARIABLES;
use synod_proto::net::DenialLog;

/// The ALPN id of HTTP/2, which gRPC clients offer. Replicas offer none to each other.
pub(crate) const ALPN_HTTP2: &[u8] = b"h2";

/// The locations of a process's PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The process's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// Its unencrypted private key: ECDSA, Ed25519 or RSA, in PKCS #8, SEC1 or PKCS #1 format.
    pub key: PathBuf,
    /// The certificates of the trusted CAs; two while the CA is rotated.
    pub ca: PathBuf,
}

impl TlsFiles {
    /// Names the three files individually.
    #[must_use]
    pub fn new(cert: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        Self {
            cert: cert.into(),
            key: key.into(),
            ca: ca.into(),
        }
    }

    /// Returns `tls.crt`, `tls.key` and `ca.crt` in a directory. This is the layout of a Kubernetes TLS secret,
    /// and of the directories that `synod cert` writes.
    #[must_use]
    pub fn in_dir(dir: impl AsRef<Path>) -> Self {
        let [cert, key, ca] = ["tls.crt", "tls.key", "ca.crt"].map(|name| dir.as_ref().join(name));
        Self { cert, key, ca }
    }

    /// Combines a directory with individual files, which take precedence. Returns `None` if nothing is given.
    ///
    /// # Errors
    ///
    /// Fails if there is no directory and only some of the files are given.
    pub fn from_options(
        dir: Option<PathBuf>,
        cert: Option<PathBuf>,
        key: Option<PathBuf>,
        ca: Option<PathBuf>,
    ) -> Result<Option<Self>, TlsError> {
        match (dir.map(Self::in_dir), cert, key, ca) {
            (Some(default), cert, key, ca) => Ok(Some(Self {
                cert: cert.unwrap_or(default.cert),
                key: key.unwrap_or(default.key),
                ca: ca.unwrap_or(default.ca),
            })),
            (None, Some(cert), Some(key), Some(ca)) => Ok(Some(Self { cert, key, ca })),
            (None, None, None, None) => Ok(None),
            (None, ..) => Err(TlsError(
                "TLS needs a certificate, a key and a CA bundle; specify all three files, or a directory with \
                 tls.crt, tls.key and ca.crt"
                    .to_owned(),
            )),
        }
    }
}

/// A process's credentials for mutual TLS 1.3, as a client and as a server. Cheap to clone.
///
/// The files are reloaded within about a second of a change. If they become invalid, or if the other side would reject
/// the new certificate, the previous contents stay in use.
///
/// A connection ends when the certificate that either side presented on it expires. If both sides use this type and the
/// certificate was renewed with the same identities, the connection is replaced before that, without interrupting its
/// requests. There are no revocation lists.
#[derive(Clone)]
pub struct Tls {
    pub(crate) credentials: WatchedFiles<Credentials>,
    pub(crate) denials: DenialLog,
    pub(crate) renewals: Arc<Renewals>,
}

impl Tls {
    /// Reads the files, and starts a thread that reloads them.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or malformed, if the key does not belong to the certificate, or if no server
    /// could accept the certificate, for example because it lacks `clientAuth`. An expired certificate causes only a
    /// [warning](Self::warnings), since it may be renewed at any time.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let credentials = WatchedFiles::<Credentials>::load([files.cert, files.key, files.ca])?;
        credentials.require(|new, in_use| new.check_usage(Usage::Client, in_use))?;
        Ok(Self {
            credentials,
            denials: DenialLog::default(),
            renewals: Arc::default(),
        })
    }

    /// Loads the files in a directory; see [`TlsFiles::in_dir`].
    ///
    /// # Errors
    ///
    /// See [`load`](Self::load).
    pub fn from_dir(dir: impl AsRef<Path>) -> Result<Self, TlsError> {
        Self::load(TlsFiles::in_dir(dir))
    }

    /// Loads the files that the environment specifies, as the CLI does: the directory `SYNOD_TLS_DIR`, and
    /// `SYNOD_TLS_CERT`, `SYNOD_TLS_KEY` and `SYNOD_TLS_CA` for individual files. Returns `None` if none is set.
    ///
    /// # Errors
    ///
    /// See [`TlsFiles::from_options`] and [`load`](Self::load).
    pub fn from_env() -> Result<Option<Self>, TlsError> {
        let [dir, cert, key, ca] = TLS_VARIABLES.map(|name| env::var_os(name).map(PathBuf::from));
        TlsFiles::from_options(dir, cert, key, ca)?
            .map(Self::load)
            .transpose()
    }

    /// Returns this process's current certificate.
    #[must_use]
    pub fn certificate(&self) -> Certificate {
        self.credentials.get().certificate.clone()
    }

    /// Returns when the last CA of the current bundle expires.
    #[must_use]
    pub fn ca_expires_at(&self) -> SystemTime {
        self.credentials.get().ca_validity.not_after
    }

    /// Returns the number of incoming handshakes that were denied, by this value and its clones.
    #[must_use]
    pub fn denied_handshake_count(&self) -> u64 {
        self.denials.count()
    }

    /// Returns the problems that need an operator: files that could not be reloaded, and a certificate or CA in
    /// the last quarter of its validity period and within 30 days of expiry. They are also logged once per hour.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.credentials.warnings()
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tls").field(&self.certificate()).finish()
    }
}

/// The side of a handshake on which a certificate is presented.
#[derive(Clone, Copy)]
pub(crate) enum Usage {
    Client,
    Server,
}

/// The contents of the files at one time.
pub(crate) struct Credentials {
    files: [PathBuf; 3],
    pub(crate) certificate: Certificate,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) client_verifier: Arc<dyn ClientCertVerifier>,
    /// The validity of the CA that expires last. An older CA is expected to expire during a rotation.
    ca_validity: Validity,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) grpc_client: Arc<ClientConfig>,
    pub(crate) peer_client: Arc<ClientConfig>,
    pub(crate) renewal_client: Arc<ClientConfig>,
}

impl Credentials {
    /// Returns an error that names the certificate's file.
    pub(crate) fn error(&self, problem: impl fmt::Display) -> TlsError {
        TlsError::in_file(&self.files[0], problem)
    }
}

impl FromFiles<3> for Credentials {
    const NAME: &'static str = "TLS files";

    fn parse(files: &[PathBuf; 3], [cert, key, ca]: &[Vec<u8>; 3]) -> Result<Self, TlsError> {
        let [cert_file, key_file, ca_file] = files;
        #[allow(
            deprecated,
            reason = "aws-lc-rs adds post-quantum key exchange, but minutes of build time too"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let chain = certificates(cert).map_err(|problem| TlsError::in_file(cert_file, problem))?;
        let certificate =
            Certificate::parse(&chain).map_err(|problem| TlsError::in_file(cert_file, problem))?;
        // The parser's error is omitted, because it may quote the file.
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| TlsError::in_file(key_file, "expected an unencrypted private key in PEM format"))?;
        let key = CertifiedKey::from_der(chain.clone(), key, &provider).map_err(|error| {
            let cert_file = cert_file.display();
            TlsError::in_file(
                key_file,
                format_args!(
                    "not a usable key for the certificate {cert_file}: {}",
                    describe(&error)
                ),
            )
        })?;
        let (roots, ca_validity) = roots(ca).map_err(|problem| TlsError::in_file(ca_file, problem))?;

        let resolver = Arc::new(SingleCertAndKey::from(key));
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let client_verifier = verifier.map_err(|error| TlsError::in_file(ca_file, error))?;
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_client_cert_verifier(client_verifier.clone())
            .with_cert_resolver(resolver.clone());
        server.alpn_protocols = vec![ALPN_HTTP2.to_vec(), ALPN_RENEWAL.to_vec()];
        let mut peer_client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring supports TLS 1.3")
            .with_root_certificates(roots.clone())
            .with_client_cert_resolver(resolver);
        // A resumed session skips the verification of certificates, and connections are long-lived anyway.
        server.send_tls13_tickets = 0;
        peer_client.resumption = Resumption::disabled();
        let mut grpc_client = peer_client.clone();
        grpc_client.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        let mut renewal_client = peer_client.clone();
        renewal_client.alpn_protocols = vec![ALPN_RENEWAL.to_vec()];
        Ok(Self {
            files: files.clone(),
            certificate,
            chain,
            roots,
            client_verifier,
            ca_validity,
            server: server.into(),
            grpc_client: grpc_client.into(),
            peer_client: peer_client.into(),
            renewal_client: renewal_client.into(),
        })
    }

    fn reload_warning(&self, previous: &Self) -> Option<String> {
        (previous.trusts(previous) && !self.trusts(previous)).then(|| {
format!(
                "the new CA bundle {} no longer trusts this process's previous certificate, so processes that still have \
                 one from that CA cannot connect; keep both CAs in every bundle until all certificates are renewed",
self.files[2].display())
})
    }

    fn warnings(&self) -> Vec<String> {
        let ([cert_file, _, ca_file], now) = (&self.files, SystemTime::now());
        let own = self.certificate.validity().expiry_notice(now);
        let own = own.map(|notice| format!("the certificate {} {notice}; renew it", cert_file.display()));
        let ca = self.ca_validity.expiry_notice(now);
        let ca = ca.map(|notice| format!("the newest CA in {} {notice}; rotate the CA", ca_file.display()));
        own.into_iter().chain(ca).collect()
    }
}

/// Parses at least one certificate.
pub(crate) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let parsed = parsed.ok().filter(|all| !all.is_empty());
    parsed.ok_or_else(|| "expected one or more certificates in PEM format".to_owned())
}

/// Parses a CA bundle. Also returns the validity of the CA that expires last.
fn roots(pem: &[u8]) -> Result<(Arc<RootCertStore>, Validity), String> {
    let (mut roots, mut validities) = (RootCertStore::empty(), Vec::new());
    for ca in certificates(pem)? {
        validities.push(Validity::of(&ca)?);
        roots
            .add(ca)
            .map_err(|error| format!("not a usable CA certificate: {}", describe(&error)))?;
    }
    let last = validities.into_iter().max_by_key(|validity| validity.not_after);
    Ok((roots.into(), last.expect("the bundle is not empty")))
}
