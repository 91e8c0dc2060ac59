//! Mutual TLS and authorization as an application sees them, against real servers in this process.

mod messages;
mod session;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use synod::tls::{Roles, Tls};
use synod_tls::issue::{Authority, Visibility, write_file};
use tempfile::TempDir;

const DAY: Duration = Duration::from_secs(86_400);

/// The first segment of a name such as `service/orders` is its role.
const ROLES: &str = r#"
replica = ["spiffe://test/replica/*"]
service = ["spiffe://test/service/*"]
operator = ["spiffe://test/operator/*"]
read-only = ["spiffe://test/read-only/*"]
"#;

/// A test's CA, and the directory of its certificates and its roles file.
struct Certificates {
    directory: TempDir,
    ca: Authority,
}

impl Certificates {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let this = Self {
            directory,
            ca: authority(),
        };
        this.write_roles(ROLES);
        this
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn roles(&self) -> Roles {
        Roles::load(self.path("roles.toml")).unwrap()
    }

    fn write_roles(&self, roles: &str) {
        write_file(&self.path("roles.toml"), roles, Visibility::Public).unwrap();
    }

    fn valid(&self, name: &str) -> Tls {
        self.issue(name, &self.ca, tomorrow())
    }

    fn expired(&self) -> Tls {
        self.issue("operator/expired", &self.ca, SystemTime::now() - DAY)
    }

    fn foreign(&self) -> Tls {
        self.issue("operator/foreign", &authority(), tomorrow())
    }

    fn issue(&self, name: &str, issuer: &Authority, expires_at: SystemTime) -> Tls {
        self.write(name, name, issuer, expires_at);
        Tls::from_dir(self.path(name)).unwrap()
    }

    /// Writes a certificate for `name` to the directory `dir`, with a bundle of this CA and the issuer.
    fn write(&self, dir: &str, name: &str, issuer: &Authority, expires_at: SystemTime) {
        let identity = identity(name).parse().unwrap();
        let certificate = issuer.issue(&identity, &["127.0.0.1".to_owned()], expires_at);
        let bundle = [&self.ca, issuer].map(|ca| ca.files().cert.as_str()).concat();
        certificate.unwrap().write_to(&self.path(dir), &bundle).unwrap();
    }
}

fn authority() -> Authority {
    Authority::create("test", tomorrow()).unwrap()
}

fn identity(name: &str) -> String {
    format!("spiffe://test/{name}")
}

fn tomorrow() -> SystemTime {
    SystemTime::now() + DAY
}
