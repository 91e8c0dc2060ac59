//! Database URLs. sqlx accepts any scheme, knows only one host, and ignores the parameters that it does not know.

use futures::future::BoxFuture;
use sqlx::Connection;
use sqlx_core::percent_encoding::percent_decode_str;
use synod_proto::secrets;

use crate::resource::ResourceError;
use crate::url_parameters::UrlError::{self, Malformed};
use crate::url_parameters::{self, Parameter};

pub(in crate::stores) const TARGET_SESSION_ATTRS: &str = "target_session_attrs";

/// The parameters that override a URL's host.
const ADDRESS_PARAMETERS: [&str; 4] = ["host", "hostaddr", "port", "socket"];

/// The parameters that name a file, and the level below which sqlx may connect without it.
const TLS_FILES: [(&str, TlsLevel); 6] = [
    ("sslrootcert", TlsLevel::Verified),
    ("sslcert", TlsLevel::Required),
    ("sslkey", TlsLevel::Required),
    ("ssl-ca", TlsLevel::Verified),
    ("ssl-cert", TlsLevel::Required),
    ("ssl-key", TlsLevel::Required),
];

/// What a TLS mode guarantees, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::stores) enum TlsLevel {
    Optional,
    Required,
    /// The server's certificate and name are checked.
    Verified,
}

/// The names and percent-encoded values of a URL's parameters.
pub(in crate::stores) type Parameters<'a> = [(&'static str, &'a str)];

/// The database-specific part of connecting.
pub(in crate::stores) struct LoginProtocol<C: Connection> {
    pub(in crate::stores) schemes: [&'static str; 2],
    pub(in crate::stores) needs_database: bool,
    pub(in crate::stores) parameters: &'static [Parameter],
    /// The parameter that asks for verified TLS.
    pub(in crate::stores) tls_advice: &'static str,
    /// Completes the options that sqlx has parsed.
    pub(in crate::stores) configure: fn(C::Options, &Parameters<'_>) -> Result<C::Options, String>,
    pub(in crate::stores) user: fn(&C::Options) -> &str,
    /// Returns `None` for the mode that checks the server's certificate, but not its name.
    pub(in crate::stores) tls_level: fn(&C::Options) -> Option<TlsLevel>,
    /// Copies options without the certificates and keys that sqlx has cached in them.
    pub(in crate::stores) without_tls_cache: fn(&C::Options) -> C::Options,
    /// An expression that is 1 if the server rejects writes.
    pub(in crate::stores) is_read_only: &'static str,
    /// Fails if the server is a replica, although it accepts writes.
    pub(in crate::stores) reject_replica: fn(&mut C) -> BoxFuture<'_, Result<(), ResourceError>>,
}

impl<C: Connection> LoginProtocol<C> {
    /// Rejects `verify-ca`. sqlx trusts the public CAs beside the given one, so anyone could get a certificate that passes.
    pub(super) fn checked_tls_level(&self, options: &C::Options) -> Result<TlsLevel, String> {
        (self.tls_level)(options).ok_or_else(|| {
            format!(
                "a TLS mode that verifies only the CA would accept every publicly trusted certificate; use {}",
                self.tls_advice
            )
        })
    }

    #[cfg(feature = "agent")]
    pub(in crate::stores) fn check_url(&self, url: &str) -> Result<(), ResourceError> {
        let parsed = DatabaseUrl::read(self, url).map(drop);
        parsed.map_err(|error| ResourceError::Invalid(error.to_string()))
    }
}

impl<C: Connection> Clone for LoginProtocol<C> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<C: Connection> Copy for LoginProtocol<C> {}

pub(super) struct DatabaseUrl<C: Connection> {
    /// Includes the password.
    pub(in crate::stores) text: String,
    /// Never empty.
    pub(super) hosts: Vec<Host<C>>,
    /// Whether a login must pass over a host that is not a writable primary.
    pub(super) selects_primary: bool,
    pub(in crate::stores) user: String,
    pub(super) path: String,
    pub(super) tls_level: TlsLevel,
    /// The parameter and the path of each certificate and key.
    tls_files: Vec<(&'static str, String)>,
}

pub(super) struct Host<C: Connection> {
    pub(super) address: String,
    pub(super) options: C::Options,
}

impl<C: Connection> DatabaseUrl<C> {
    /// Reads a URL or `@FILE`. For a PostgreSQL URL without a password, sqlx reads the password file.
    pub(in crate::stores) fn read(driver: &LoginProtocol<C>, setting: &str) -> Result<Self, UrlError> {
        let url = secrets::read("the database URL", setting).map_err(Malformed)?;
        let context = match setting.strip_prefix('@') {
            Some(path) => format!("invalid database URL in {path}"),
            None => "invalid database URL".to_owned(),
        };
        Self::parse(driver, &url).map_err(|error| match error {
            Malformed(text) => Malformed(format!("{context}: {text}")),
            UrlError::UnknownParameter(text) => UrlError::UnknownParameter(format!("{context}: {text}")),
        })
    }

    fn parse(driver: &LoginProtocol<C>, url: &str) -> Result<Self, UrlError> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        if !driver.schemes.contains(&scheme) {
            let scheme = driver.schemes[0];
            return Err(Malformed(format!(
                "expected the form `{scheme}://user@host/database`"
            )));
        }
        secrets::check_url(url).map_err(|text| Malformed(text.to_owned()))?;
        let parameters = url_parameters::parse(url, driver.parameters, driver.tls_advice)?;
        let (location, _) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = location.split_at(location.find('/').unwrap_or(location.len()));
        let (credentials, addresses) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        if driver.needs_database && path.len() <= 1 {
            return Err(Malformed(format!(
                "the URL names no database; expected `{scheme}://user@host/database`"
            )));
        }
        let selects_primary = selects_primary(addresses, &parameters).map_err(Malformed)?;

        let for_sqlx = parameters
            .iter()
            .filter(|(name, _)| *name != TARGET_SESSION_ATTRS);
        let query = Vec::from_iter(for_sqlx.map(|(name, value)| format!("{name}={value}"))).join("&");
        let has_host_parameter = parameters
            .iter()
            .any(|(name, _)| *name != "port" && ADDRESS_PARAMETERS.contains(name));
        let mut hosts = Vec::new();
        for address in addresses.split(',') {
            // sqlx needs a host after the credentials, even if a parameter replaces it.
            let lacks_host = (address.is_empty() || address.starts_with(':')) && has_host_parameter;
            let placeholder = if lacks_host { "localhost" } else { "" };
            let options = format!("{scheme}://{credentials}{placeholder}{address}{path}?{query}").parse();
            let options = options.map_err(|error| Malformed(explain(&error, driver.tls_advice)))?;
            hosts.push(Host {
                address: address.to_owned(),
                options: (driver.configure)(options, &parameters).map_err(Malformed)?,
            });
        }
        let tls_level = driver.checked_tls_level(&hosts[0].options).map_err(Malformed)?;
        Ok(Self {
            text: url.to_owned(),
            user: (driver.user)(&hosts[0].options).to_owned(),
            hosts,
            selects_primary,
            path: path.to_owned(),
            tls_level,
            tls_files: tls_files(&parameters, tls_level, driver.tls_advice).map_err(Malformed)?,
        })
    }

    /// Reports a missing or empty certificate or key. sqlx's own error would not name the file.
    pub(super) fn check_tls_files(&self) -> Result<(), String> {
        for (name, path) in &self.tls_files {
            secrets::read(&format!("`{name}`"), &format!("@{path}"))?;
        }
        Ok(())
    }
}

/// Checks the parameters that choose a server, and returns [`DatabaseUrl::selects_primary`].
fn selects_primary(addresses: &str, parameters: &Parameters<'_>) -> Result<bool, String> {
    let has_several = addresses.contains(',');
    if has_several && addresses.split(',').any(str::is_empty) {
        return Err("the list of hosts has an empty entry".to_owned());
    }
    let mut asks_for_primary = false;
    for &(name, value) in parameters {
        match (name, value) {
            (TARGET_SESSION_ATTRS, "read-write" | "primary") => asks_for_primary = true,
            (TARGET_SESSION_ATTRS, "any") => {}
            (TARGET_SESSION_ATTRS, _) => {
                return Err(format!("Synod needs the primary; use `{name}=read-write`"));
            }
            _ if ADDRESS_PARAMETERS.contains(&name) && (has_several || decode(value).contains(',')) => {
                return Err(format!(
                    "write several hosts as `user@host1:port,host2:port/database`, without the parameter `{name}`"
                ));
            }
            _ => {}
        }
    }
    Ok(has_several || asks_for_primary)
}

fn tls_files(
    parameters: &Parameters<'_>,
    level: TlsLevel,
    tls_advice: &str,
) -> Result<Vec<(&'static str, String)>, String> {
    let mut files = Vec::new();
    for &(name, value) in parameters {
        match TLS_FILES.iter().find(|(file, _)| *file == name) {
            Some(&(_, needed)) if level < needed => {
                return Err(format!("this TLS mode can ignore `{name}`; use {tls_advice}"));
            }
            Some(_) => files.push((name, decode(value))),
            None => {}
        }
    }
    Ok(files)
}

fn decode(value: &str) -> String {
    percent_decode_str(&value.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}

/// Returns the cause of a parser's error. sqlx calls the TLS mode `ssl_mode`, which no URL accepts.
fn explain(error: &sqlx::Error, tls_advice: &str) -> String {
    let cause = std::error::Error::source(error).unwrap_or(error).to_string();
    match cause.contains("ssl_mode") {
        true => format!("unknown TLS mode; use {tls_advice}"),
        false => cause,
    }
}
