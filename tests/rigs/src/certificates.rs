//! The CA, certificates and roles file of a test with TLS.
//!
//! A certificate has a name such as `service/orders`, which is both the path of its SPIFFE ID and its directory.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use synod_tls::issue::{Authority, KeyedCertificate, Visibility, write_file};

/// The name of the certificate with which a [`Cluster`](super::cluster::Cluster) runs the CLI and its own requests.
pub const OPERATOR: &str = "operator/ada";

/// The initial roles file. The first segment of a certificate's name is its role.
pub const ROLES: &str = r#"
replica = ["spiffe://test/replica/*"]
service = ["spiffe://test/service/*"]
operator = ["spiffe://test/operator/*"]
read-only = ["spiffe://test/read-only/*"]
"#;

/// A lifetime that no test reaches, and that causes no warning.
const LONG_LIFETIME: Duration = Duration::from_secs(86_400);

/// Issues the certificates of one test.
#[derive(Debug)]
pub struct Certificates {
    directory: PathBuf,
    /// The CA that issues the next certificate.
    pub authority: Authority,
    /// The CA bundle that is written with the next certificate.
    pub bundle: String,
    /// The expiry of the next certificate.
    pub expires_at: SystemTime,
}

impl Certificates {
    /// Creates a CA, and writes [`ROLES`] and the certificate [`OPERATOR`] under the test's `directory`.
    pub fn create(directory: &Path) -> Self {
        let authority = authority();
        let certificates = Self {
            directory: directory.to_owned(),
            bundle: authority.files().cert.clone(),
            expires_at: authority.expires_at(),
            authority,
        };
        write_roles(directory, ROLES);
        certificates.issue(OPERATOR, &[]);
        certificates
    }

    /// Returns a new certificate, which is also a server certificate for `hosts`.
    pub fn sign(&self, name: &str, hosts: &[String]) -> KeyedCertificate {
        let identity = identity(name).parse().expect("a valid identity");
        self.authority.issue(&identity, hosts, self.expires_at).unwrap()
    }

    /// Writes a new certificate and the bundle to the name's [directory](tls_dir), and returns that.
    pub fn issue(&self, name: &str, hosts: &[String]) -> PathBuf {
        let dir = tls_dir(&self.directory, name);
        self.sign(name, hosts).write_to(&dir, &self.bundle).unwrap();
        dir
    }

    /// Issues `replica/ID` for each replica, valid only for its own [host](replica_host).
    pub fn issue_replicas(&self, ids: &[u32]) {
        for id in ids {
            self.issue(&format!("replica/{id}"), &[replica_host(*id)]);
        }
    }
}

/// Creates a CA. All have the same name, so only a signature distinguishes their certificates.
pub fn authority() -> Authority {
    Authority::create("test", SystemTime::now() + LONG_LIFETIME).unwrap()
}

/// Returns the SPIFFE ID of a certificate.
pub fn identity(name: &str) -> String {
    format!("spiffe://test/{name}")
}

/// Returns the host of a replica with TLS. Each has its own, so that its certificate covers no other.
pub fn replica_host(id: u32) -> String {
    format!("127.0.0.{id}")
}

/// Returns the directory of a certificate under the test's `directory`.
pub fn tls_dir(directory: &Path, name: &str) -> PathBuf {
    directory.join("tls").join(name)
}

/// Returns the path of the roles file under the test's `directory`.
pub fn roles_file(directory: &Path) -> PathBuf {
    directory.join("tls/roles.toml")
}

/// Replaces the roles file under the test's `directory`.
pub fn write_roles(directory: &Path, roles: &str) {
    write_file(&roles_file(directory), roles, Visibility::Public).unwrap();
}
