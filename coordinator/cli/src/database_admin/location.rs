//! The database argument: a URL or a redb file. It may contain a password, so no message repeats it.

use crate::exit::{CliError, ExitKind};
use percent_encoding::percent_decode_str;
use std::fmt;
use std::path::{Path, PathBuf};
use synod::grpc::{AdminAccess, AdminService};
use synod::resource::ResourceError;
use synod::stores::mysql::{MySqlDatabase, MySqlOptions};
use synod::stores::postgres::{PostgresDatabase, PostgresOptions};
use synod::stores::redb::{RedbDatabase, RedbFile};
use synod_proto::secrets;

/// Options that locate a service's database.
#[derive(clap::Args)]
pub(crate) struct LocationArgs {
    /// The service's database, with the service's login: a `postgres://` or `mysql://` URL, or the redb file of
    /// a stopped service. For TLS, add `?sslmode=verify-full` (PostgreSQL) or `?ssl-mode=verify_identity`
    /// (MySQL, MariaDB), and `&ssl-ca=FILE` for a private certificate authority. `@FILE` reads the URL from a
    /// file. Other local users can see a password on the command line.
    #[arg(value_name = "URL", env = "SYNOD_DATABASE_URL", hide_env_values = true)]
    database: String,
    /// The PostgreSQL schema of Synod's tables [default: synod].
    #[arg(long, value_name = "NAME")]
    schema: Option<String>,
    /// The database role that the service's logins share, if it has several.
    #[arg(long, env = "SYNOD_ROLE", value_name = "NAME")]
    role: Option<String>,
    /// Whether the server may have settings such as `fsync = off`. Only `synod dev` and the acceptance of that risk set it.
    #[arg(skip)]
    allows_data_loss: bool,
}

pub(super) enum Location {
    Postgres(PostgresOptions, String),
    MySql(MySqlOptions, String),
    Redb(PathBuf),
}

pub(crate) enum Store {
    Postgres(PostgresDatabase),
    MySql(MySqlDatabase),
    Redb(RedbDatabase),
}

impl Store {
    /// Returns an admin service for use in this process.
    pub(crate) fn admin_service(&self) -> AdminService {
        match self {
            Self::Postgres(store) => AdminService::new(store, AdminAccess::Insecure),
            Self::MySql(store) => AdminService::new(store, AdminAccess::Insecure),
            Self::Redb(store) => AdminService::new(store, AdminAccess::Insecure),
        }
    }
}

impl LocationArgs {
    pub(crate) fn new(database: String, schema: Option<String>, role: Option<String>) -> Self {
        Self {
            database,
            schema,
            role,
            allows_data_loss: false,
        }
    }

    pub(crate) fn allow_data_loss(mut self, is_allowed: bool) -> Self {
        self.allows_data_loss = is_allowed;
        self
    }

    /// Checks the options without connecting.
    pub(crate) fn check(&self) -> Result<(), CliError> {
        self.parse().map(drop)
    }

    /// See [`Location::open`].
    pub(crate) async fn open(&self) -> Result<Store, CliError> {
        Ok(self.parse()?.open().await?)
    }

    /// Opens the database as a starting service does, which creates or migrates Synod's tables.
    pub(crate) async fn initialize(&self) -> Result<Store, CliError> {
        Ok(match self.parse()? {
            Location::Postgres(options, url) => Store::Postgres(options.open(&url).await?),
            Location::MySql(options, url) => Store::MySql(options.open(&url).await?),
            Location::Redb(path) => Store::Redb(RedbDatabase::open(path)?),
        })
    }

    /// Returns the shared role, or else the URL's user.
    pub(super) fn grantee(&self) -> Option<String> {
        self.role.clone().or_else(|| {
            let url = secrets::read_url(&self.database).ok()?;
            let authority = url.split_once("://")?.1.split(['/', '?']).next()?;
            let user = authority.rsplit_once('@')?.0.split(':').next()?;
            (!user.is_empty()).then(|| percent_decode_str(user).decode_utf8_lossy().into_owned())
        })
    }

    pub(super) fn parse(&self) -> Result<Location, CliError> {
        let usage = |text: &str| CliError::new(ExitKind::Usage, text);
        let database = read_location(&self.database)?;
        let url = database.split_once("://");
        // The store reads the file again for each login, but a pipe can be read only once.
        let setting = match self.database.strip_prefix('@') {
            Some(path) if Path::new(path).is_file() => self.database.clone(),
            _ => database.clone(),
        };
        // A limit of one branch passes the startup checks on every server that the service can use.
        match (url.map(|(scheme, _)| scheme), &self.schema) {
            (Some("postgres" | "postgresql"), schema) => {
                let options = PostgresOptions::default().max_connections(1);
                let options = schema.iter().fold(options, PostgresOptions::schema);
                let options = self.role.iter().fold(options, PostgresOptions::role);
                let options = options.allow_data_loss(self.allows_data_loss);
                Ok(Location::Postgres(options, setting))
            }
            (_, Some(_)) => Err(usage("`--schema` applies only to a `postgres://` URL")),
            (Some("mysql" | "mariadb"), None) => {
                let options = MySqlOptions::default().max_connections(1);
                let options = self.role.iter().fold(options, MySqlOptions::role);
                let options = options.allow_data_loss(self.allows_data_loss);
                Ok(Location::MySql(options, setting))
            }
            (None, None) if Path::new(&database).is_file() => Ok(Location::Redb(database.into())),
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

impl Location {
    /// Opens the database. Fails, and creates nothing, unless a service has opened it before.
    async fn open(self) -> Result<Store, ResourceError> {
        Ok(match self {
            Self::Postgres(options, url) => Store::Postgres(options.open_existing(&url).await?),
            Self::MySql(options, url) => Store::MySql(options.open_existing(&url).await?),
            Self::Redb(path) => {
                drop(RedbFile::open(&path)?.snapshot()?);
                Store::Redb(RedbDatabase::open(path)?)
            }
        })
    }

    /// Like [`open`](Self::open), but accepts SQL tables of any version.
    pub(super) async fn open_for_recovery(self) -> Result<Store, ResourceError> {
        Ok(match self {
            Self::Postgres(options, url) => Store::Postgres(options.open_for_recovery(&url).await?),
            Self::MySql(options, url) => Store::MySql(options.open_for_recovery(&url).await?),
            file @ Self::Redb(_) => file.open().await?,
        })
    }
}

/// Returns the URL or the path that an argument stands for. Rejects the placeholders of the commands that Synod suggests.
pub(crate) fn read_location(argument: &str) -> Result<String, CliError> {
    let location = match argument {
        "URL" | "DATABASE" if !Path::new(argument).is_file() => Err(format!(
            "replace the placeholder {argument} with the database's URL, or with `@FILE` for a file that holds it"
        )),
        _ => secrets::read_url(argument),
    };
    location.map_err(|text| CliError::new(ExitKind::Usage, text))
}
