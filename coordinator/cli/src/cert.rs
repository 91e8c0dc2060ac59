//! `synod cert`: a certificate authority in a directory, for deployments that have none.
//!
//! ```text
//! ca-N.crt, ca-N.key   a CA; all of them are trusted, and the one with the highest N issues
//! roles.toml           a roles file to start from
//! ROLE/NAME/           tls.crt, tls.key and ca.crt of spiffe://DOMAIN/ROLE/NAME
//! ```

use crate::exit::{CliError, ExitKind};
use crate::output::{duration, join, print};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use synod_proto::auth::{AuthError, Role, SPIFFE_SCHEME};
use synod_tls::TlsFiles;
use synod_tls::issue::{self, Authority, KeyedCertificate, Visibility, write_file};

const DAY: Duration = Duration::from_secs(86_400);

/// Validity of a CA, and thus the maximum for a certificate.
const CA_DAYS: u32 = 3_650;

const ROLES: [Role; 4] = [Role::Replica, Role::Service, Role::Operator, Role::ReadOnly];

#[derive(Debug, clap::Args)]
pub(super) struct CertArgs {
    /// The directory of the CA and of the certificates that it has issued.
    #[arg(long, global = true, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
    #[command(subcommand)]
    subcommand: CertSubcommand,
}

#[derive(Debug, clap::Subcommand)]
enum CertSubcommand {
    /// Create a CA, and a roles file for the certificates that it will issue.
    Init {
        /// The SPIFFE trust domain, such as the cluster name.
        #[arg(value_parser = segment)]
        domain: String,
    },
    /// Issue or renew the certificate of spiffe://DOMAIN/ROLE/NAME, in DIR/ROLE/NAME.
    Issue(IssueArgs),
    /// Begin a CA rotation: create a CA that issues from now on, and add it to every ca.crt.
    AddCa,
    /// Finish a CA rotation: remove the old CA from every ca.crt. Every certificate must have been renewed.
    DropCa,
}

#[derive(Debug, clap::Args)]
struct IssueArgs {
    #[arg(value_parser = role())]
    role: Role,
    /// The name of the service or person, or of the replicas that share the certificate.
    #[arg(value_parser = segment)]
    name: String,
    /// The DNS names and IP addresses at which the holder accepts connections. Required for a replica, and for a
    /// service with a gRPC inbox or admin service [default: those of the previous certificate].
    #[arg(long = "host", value_name = "LIST", value_delimiter = ',', value_parser = host)]
    hosts: Vec<String>,
    /// Validity in days. A certificate never outlasts its CA.
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_DAYS)))]
    days: u32,
}

pub(super) fn run(args: CertArgs) -> Result<ExitKind, CliError> {
    let text = match args.subcommand {
        CertSubcommand::Init { domain } => init(&args.dir, &domain)?,
        CertSubcommand::Issue(request) => CaDirectory::open(args.dir)?.issue(request)?,
        CertSubcommand::AddCa => CaDirectory::open(args.dir)?.add_ca()?,
        CertSubcommand::DropCa => CaDirectory::open(args.dir)?.drop_ca()?,
    };
    print(&format!("{text}\n"))?;
    Ok(ExitKind::Success)
}

fn init(dir: &Path, domain: &str) -> Result<String, CliError> {
    if !ca_numbers(dir, "crt")?.is_empty() {
        return Err(failed(format!(
            "`{}` already has a CA; to rotate it, run `synod cert add-ca`",
            dir.display()
        )));
    }
    let roles = dir.join("roles.toml");
    if !roles.exists() {
        let comment = "# The identities that have each role. To lock one out, replace its wildcard with the others' names.\n";
        let rules = ROLES.map(|role| format!("{role} = [\"{SPIFFE_SCHEME}{domain}/{role}/*\"]\n"));
        write_file(&roles, &[comment, &rules.concat()].concat(), Visibility::Public)?;
    }
    let key = create_ca(dir, domain)?;
    Ok(format!(
        "created a CA for {SPIFFE_SCHEME}{domain} and {}; keep {} secret, and off the servers",
        roles.display(),
        key.display()
    ))
}

/// A directory with at least one CA.
struct CaDirectory {
    dir: PathBuf,
    /// The CA that issues.
    newest: Authority,
    /// The trust domain, without a scheme.
    domain: String,
    /// The numbers of the CAs that a rotation has not dropped yet.
    older: Vec<u32>,
}

impl CaDirectory {
    fn open(dir: PathBuf) -> Result<Self, CliError> {
        let mut older = ca_numbers(&dir, "crt")?;
        let Some(number) = older.pop() else {
            return Err(failed(format!(
                "`{}` has no CA; create one with `synod cert init DOMAIN`, or specify its directory with --dir",
                dir.display()
            )));
        };
        let [cert_file, key_file] = ["crt", "key"].map(|extension| ca_file(&dir, number, extension));
        let (cert, key) = (read(&cert_file)?, read(&key_file)?);
        let unusable = |problem: &str| failed(format!("{}: {problem}", cert_file.display()));
        let newest = Authority::open(KeyedCertificate { cert, key });
        let newest = newest.map_err(|error| unusable(&error.to_string()))?;
        let domain = newest.trust_domain();
        let domain = domain.ok_or_else(|| unusable("this CA was not created by `synod cert`"))?;
        Ok(Self {
            domain: domain.as_str().trim_start_matches(SPIFFE_SCHEME).to_owned(),
            dir,
            newest,
            older,
        })
    }

    fn issue(&self, request: IssueArgs) -> Result<String, CliError> {
        let (role, name) = (request.role, request.name);
        let usage = |text: String| CliError::new(ExitKind::Usage, text);
        let identity = format!("{SPIFFE_SCHEME}{}/{role}/{name}", self.domain).parse();
        let identity = identity.map_err(|error: AuthError| usage(error.to_string()))?;
        let target = self.dir.join(role.to_string()).join(name);
        let previous = TlsFiles::in_dir(&target).cert;
        let hosts = match request.hosts.is_empty() && previous.exists() {
            true => issue::hosts(&read(&previous)?)
                .map_err(|error| failed(format!("{}: {error}", previous.display())))?,
            false => request.hosts,
        };
        if role == Role::Replica && hosts.is_empty() {
            let text =
                "a replica's certificate needs --host, with the hosts of the replicas that will use it";
            return Err(usage(text.to_owned()));
        }
        let now = SystemTime::now();
        let Ok(ca_validity) = self.newest.expires_at().duration_since(now) else {
            return Err(failed(
                "the CA has expired; create another with `synod cert add-ca`",
            ));
        };
        let validity = ca_validity.min(DAY * request.days);
        let issued = self.newest.issue(&identity, &hosts, now + validity)?;
        issued.write_to(&target, &self.bundle()?)?;
        let hosts = match hosts.is_empty() {
            true => String::new(),
            false => format!(" at {}", hosts.join(", ")),
        };
        let validity = duration(validity.as_secs() * 1_000);
        Ok(format!(
            "{}: {identity}{hosts}, valid for {validity}",
            target.display()
        ))
    }

    fn add_ca(self) -> Result<String, CliError> {
        // Trusting a forgotten CA is a risk, and so is skipping one that some machines have not received.
        if !self.older.is_empty() {
            return Err(failed(
                "a rotation is in progress; renew every certificate, and finish it with `synod cert drop-ca`",
            ));
        }
        let key = create_ca(&self.dir, &self.domain)?;
        let rotating = Self::open(self.dir)?;
        rotating.write_bundles(&rotating.bundle()?)?;
        Ok(format!(
            "added the CA of {} to every ca.crt; deploy them everywhere before you deploy a renewed certificate",
            key.display()
        ))
    }

    fn drop_ca(&self) -> Result<String, CliError> {
        if self.older.is_empty() {
            return Err(failed(
                "there is only one CA; a rotation begins with `synod cert add-ca`",
            ));
        }
        let mut stale = Vec::new();
        for dir in self.issued()? {
            if !self.newest.has_issued(&read(&TlsFiles::in_dir(&dir).cert)?) {
                stale.push(dir.display().to_string());
            }
        }
        if !stale.is_empty() {
            return Err(failed(format!(
                "certificates of the old CA remain in {}; renew each with `synod cert issue ROLE NAME`, or delete \
                 its directory",
                join(stale.into_iter())
            )));
        }
        // The old certificates go last, so that an interrupted run can be repeated.
        self.write_bundles(&self.newest.files().cert)?;
        for number in &self.older {
            let file = ca_file(&self.dir, *number, "crt");
            fs::remove_file(&file).map_err(|error| cannot("delete", &file, &error))?;
        }
        let key = |number: &u32| ca_file(&self.dir, *number, "key").display().to_string();
        Ok(format!(
            "removed the old CA from every ca.crt; deploy them everywhere, and delete {}",
            join(self.older.iter().map(key))
        ))
    }

    /// Returns the certificates of all CAs.
    fn bundle(&self) -> Result<String, CliError> {
        let certificate = |number: &u32| read(&ca_file(&self.dir, *number, "crt"));
        let older: Result<String, _> = self.older.iter().map(certificate).collect();
        Ok(older? + &self.newest.files().cert)
    }

    fn write_bundles(&self, bundle: &str) -> Result<(), CliError> {
        for dir in self.issued()? {
            write_file(&TlsFiles::in_dir(dir).ca, bundle, Visibility::Public)?;
        }
        Ok(())
    }

    /// Returns the directories of the issued certificates.
    fn issued(&self) -> Result<Vec<PathBuf>, CliError> {
        let mut issued = Vec::new();
        for role in ROLES {
            issued.extend(list(&self.dir.join(role.to_string()))?);
        }
        issued.retain(|dir| TlsFiles::in_dir(dir).cert.exists());
        Ok(issued)
    }
}

/// Creates a CA with the next number, and returns the path of its key. Never replaces a key.
fn create_ca(dir: &Path, domain: &str) -> Result<PathBuf, CliError> {
    let authority = Authority::create(domain, SystemTime::now() + DAY * CA_DAYS)?;
    let used = [ca_numbers(dir, "crt")?, ca_numbers(dir, "key")?].concat();
    let number = used.into_iter().max().unwrap_or(0).saturating_add(1);
    let key_file = ca_file(dir, number, "key");
    let write_key = || {
        let mut options = File::options();
        options
            .write(true)
            .create_new(true)
            .mode(Visibility::Private as u32);
        let mut file = options.open(&key_file)?;
        file.write_all(authority.files().key.as_bytes())?;
        file.sync_all()
    };
    write_key().map_err(|error| cannot("create", &key_file, &error))?;
    write_file(
        &ca_file(dir, number, "crt"),
        &authority.files().cert,
        Visibility::Public,
    )?;
    Ok(key_file)
}

fn ca_file(dir: &Path, number: u32, extension: &str) -> PathBuf {
    dir.join(format!("ca-{number}.{extension}"))
}

/// Returns the numbers of the CA files with an extension, in ascending order.
fn ca_numbers(dir: &Path, extension: &str) -> Result<Vec<u32>, CliError> {
    let number = |file: &PathBuf| -> Option<u32> {
        let number = file.file_stem()?.to_str()?.strip_prefix("ca-")?.parse().ok()?;
        (file.extension()? == extension).then_some(number)
    };
    let mut numbers: Vec<_> = list(dir)?.iter().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the sorted entries of a directory, or none if it does not exist.
fn list(dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let listed = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut entries: Vec<_> = match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|error| cannot("list", dir, &error))?,
    };
    entries.sort();
    Ok(entries)
}

fn read(file: &Path) -> Result<String, CliError> {
    synod_proto::files::read_text(file).map_err(|error| cannot("read", file, &error))
}

fn cannot(action: &str, path: &Path, error: &io::Error) -> CliError {
    failed(format!("cannot {action} `{}`: {error}", path.display()))
}

/// All problems with the directory have the exit code of an invalid TLS file.
fn failed(text: impl Into<String>) -> CliError {
    CliError::new(ExitKind::Configuration, text)
}

fn role() -> impl TypedValueParser<Value = Role> {
    let names = PossibleValuesParser::new(["replica", "service", "operator", "read-only"]);
    names.try_map(|name| {
        ROLES
            .into_iter()
            .find(|role| role.to_string() == name)
            .ok_or("not a role")
    })
}

/// Parses a name that is valid as a trust domain, as a segment of a SPIFFE ID, and as a file name.
fn segment(text: &str) -> Result<String, &'static str> {
    let is_alphanumeric = |one: char| one.is_ascii_lowercase() || one.is_ascii_digit();
    let is_valid = text.starts_with(is_alphanumeric)
        && text.len() <= 100
        && text
            .chars()
            .all(|one| is_alphanumeric(one) || "._-".contains(one));
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected 1 to 100 characters of a-z, 0-9, `.`, `_` and `-`, starting with a letter or digit")
}

fn host(text: &str) -> Result<String, &'static str> {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|one| one.is_ascii_alphanumeric() || "_-".contains(one))
    };
    let is_name = text.strip_prefix("*.").unwrap_or(text).split('.').all(is_label);
    (is_name || text.parse::<IpAddr>().is_ok())
        .then(|| text.to_owned())
        .ok_or("expected a DNS name or an IP address, without a port or brackets")
}
