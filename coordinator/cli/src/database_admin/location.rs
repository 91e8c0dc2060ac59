//! The database argument: a URL or a redb file. It may contain a password, so no message repeats it.

use crate::exit::{CliError, ExitKind};
use clap::error::{ContextKind, ContextValue};
use std::fmt;
use std::path::Path;
use synod::resource::ResourceError;
use synod::stores::mysql::{MySqlOptions, MySqlResource};
use synod::stores::postgres::{PostgresOptions, PostgresResource};
use synod::stores::redb::{RedbFile, RedbResource};

/// Options that locate a service's database.
#[derive(clap::Args)]
pub(crate) struct LocationArgs {
    /// The service's database, with the service's role: a `postgres://` or `mysql://` URL, or the redb file of
    /// a stopped service. For TLS, add `?sslmode=verify-full` (PostgreSQL) or `?ssl-mode=verify_identity`
    /// (MySQL, MariaDB), and `&ssl-ca=FILE` for a private certificate authority.
    #[arg(value_name = "URL", env = "SYNOD_DATABASE_URL", hide_env_values = true)]
    database: String,
    /// The PostgreSQL schema of Synod's tables [default: the first in the role's `search_path`].
    #[arg(long, value_name = "NAME")]
    schema: Option<String>,
}

pub(super) enum Location<'a> {
    Postgres(PostgresOptions, &'a str),
    MySql(MySqlOptions, &'a str),
    Redb(&'a Path),
}

pub(crate) enum Store {
    Postgres(PostgresResource),
    MySql(MySqlResource),
    Redb(RedbResource),
}

impl LocationArgs {
    pub(crate) fn new(database: String, schema: Option<String>) -> Self {
        Self { database, schema }
    }

    /// See [`Location::open`].
    pub(crate) async fn open(&self) -> Result<Store, CliError> {
        Ok(self.parse()?.open().await?)
    }

    pub(super) fn parse(&self) -> Result<Location<'_>, CliError> {
        let usage = |text| CliError::new(ExitKind::Usage, text);
        let database = self.database.as_str();
        let url = database.split_once("://");
        if let Some((_, rest)) = url {
            check_password_position(rest).map_err(usage)?;
        }
        // A limit of one branch passes the startup checks on every server that the service can use.
        match (url.map(|(scheme, _)| scheme), &self.schema) {
            (Some("postgres" | "postgresql"), schema) => {
                let options = PostgresOptions::default().max_connections(1);
                let options = schema.iter().fold(options, PostgresOptions::schema);
                Ok(Location::Postgres(options, database))
            }
            (_, Some(_)) => Err(usage("`--schema` applies only to a `postgres://` URL")),
            (Some("mysql" | "mariadb"), None) => Ok(Location::MySql(
                MySqlOptions::default().max_connections(1),
                database,
            )),
            (None, None) if Path::new(database).is_file() => Ok(Location::Redb(Path::new(database))),
            (_, None) => Err(usage(
                "the database is neither a `postgres://` or `mysql://` URL nor an existing redb file",
            )),
        }
    }
}

impl fmt::Debug for LocationArgs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocationArgs").finish_non_exhaustive()
    }
}

impl Location<'_> {
    /// Opens the database. Fails, and creates nothing, unless a service has opened it before.
    pub(super) async fn open(self) -> Result<Store, ResourceError> {
        Ok(match self {
            Self::Postgres(options, url) => Store::Postgres(options.open_existing(url).await?),
            Self::MySql(options, url) => Store::MySql(options.open_existing(url).await?),
            Self::Redb(path) => {
                drop(RedbFile::open(path)?.snapshot()?);
                Store::Redb(RedbResource::open(path)?)
            }
        })
    }
}

/// Rejects a URL in which the driver would take a password for something that it prints: a database name, or
/// an unknown parameter. `rest` follows the scheme.
fn check_password_position(rest: &str) -> Result<(), &'static str> {
    let (_, after_host) = rest.split_once(['/', '?', '#']).unwrap_or_default();
    if after_host.contains('@') {
        return Err(
            "the URL has an `@` after its host; percent-encode `/`, `?`, `#` and `@` in the password \
                    and in parameters",
        );
    }
    let (_, query) = rest.split_once('?').unwrap_or_default();
    let mut names = query.split('&').filter_map(|pair| Some(pair.split_once('=')?.0));
    if names.any(|name| name != "password" && name.to_ascii_lowercase().contains("pass")) {
        return Err("the URL has an unsupported password parameter, such as `sslpassword`; remove it");
    }
    Ok(())
}

/// Removes credentials from a usage error, which quotes the argument that is misplaced.
pub(crate) fn redact_urls(mut error: clap::Error) -> clap::Error {
    for kind in [
        ContextKind::InvalidArg,
        ContextKind::InvalidSubcommand,
        ContextKind::InvalidValue,
    ] {
        if let Some(ContextValue::String(argument)) = error.get(kind)
            && let Some((scheme, rest)) = argument.split_once("://")
            && rest.contains(['@', '?'])
        {
            let redacted = format!("{scheme}://…");
            // The tips and the value parser's message may quote the argument too.
            let text = error.render().to_string().replace(argument, &redacted);
            error = clap::Error::raw(error.kind(), text.trim_start_matches("error: "));
        }
    }
    error
}
