//! How to open a connection: the current credentials and primary, and the application's `after_connect` hook.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use sqlx::pool::PoolOptions;
use sqlx::{Connection, Database, Pool};
use synod_proto::secrets;
use tokio::time::{Instant, sleep};

use super::timeouts::{SLOW_STEP_TIMEOUT, is_timeout, within_connect_timeout};
use super::url::{DatabaseUrl, Host, LoginProtocol, TlsLevel};
use crate::confinement;
use crate::error::sql::{is_connection_limit, is_rejected_login};
use crate::error::text::explain_certificate;
use crate::resource::ResourceError;
use crate::stores::sql::connection::SqlxConnection;
use crate::url_parameters::UrlError;

/// How often the URL is read without a login. The sqlx pool has no hook that runs before it connects.
const CREDENTIALS_INTERVAL: Duration = Duration::from_secs(1);

/// How often the primary is looked up for the sqlx pool, if the URL has several hosts.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

type Hook<C> = dyn Fn(&mut C) -> BoxFuture<'_, Result<(), sqlx::Error>> + Send + Sync;

/// The application's callback for new connections, if it has one.
pub(in crate::stores) struct AfterConnect<C>(Option<Arc<Hook<C>>>);

impl<C: Connection + 'static> AfterConnect<C> {
    pub(in crate::stores) fn new(
        hook: impl Fn(&mut C) -> BoxFuture<'_, Result<(), sqlx::Error>> + Send + Sync + 'static,
    ) -> Self {
        Self(Some(Arc::new(hook)))
    }

    #[cfg(feature = "postgres")]
    pub(in crate::stores) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub(in crate::stores) fn run<'c>(&self, connection: &'c mut C) -> BoxFuture<'c, Result<(), sqlx::Error>> {
        match &self.0 {
            Some(hook) => hook(connection),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

impl<C> Default for AfterConnect<C> {
    fn default() -> Self {
        Self(None)
    }
}

impl<C> Clone for AfterConnect<C> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<C> std::fmt::Debug for AfterConnect<C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Some(..)" } else { "None" })
    }
}

/// Opens the connections of one database.
pub(in crate::stores) struct DatabaseConnector<C: Connection> {
    driver: LoginProtocol<C>,
    /// The pool for the application's work outside global transactions.
    pub(in crate::stores) pool: Pool<C::Database>,
    /// Takes the place of the application's own pool in confined work.
    guarded_pool: OnceLock<Pool<C::Database>>,
    /// `None` if the application has given the pool. Its current options then apply.
    source: Option<UrlSource<C>>,
    pub(in crate::stores) after_connect: AfterConnect<C>,
    has_logged_in: AtomicBool,
    user: Mutex<CurrentUser>,
    /// The failure that was logged last, until a login succeeds.
    last_failure: Mutex<Option<String>>,
    /// The URL as it was read before the last successful login, unless the server has since rejected one.
    verified_url: Mutex<Option<String>>,
}

/// The URL's latest user that could log in.
struct CurrentUser {
    name: String,
    /// `None` for the first.
    since: Option<Instant>,
}

/// A URL that is read again for each login.
struct UrlSource<C: Connection> {
    /// The URL, or `@FILE`.
    setting: String,
    /// The first URL's path and TLS level. A half-written file can be a valid URL that lacks them.
    path: String,
    tls_level: TlsLevel,
    target: Mutex<PoolTarget<C>>,
}

/// The host of the last login, and the options that the pool was given for it.
struct PoolTarget<C: Connection> {
    address: String,
    options: Arc<C::Options>,
}

impl<C: SqlxConnection> DatabaseConnector<C> {
    pub(in crate::stores) fn from_pool(
        driver: LoginProtocol<C>,
        pool: &Pool<C::Database>,
        after_connect: &AfterConnect<C>,
    ) -> Result<Self, ResourceError> {
        driver
            .checked_tls_level(&pool.connect_options())
            .map_err(ResourceError::Invalid)?;
        Ok(Self::new(driver, pool, after_connect))
    }

    fn new(driver: LoginProtocol<C>, pool: &Pool<C::Database>, after_connect: &AfterConnect<C>) -> Self {
        Self {
            driver,
            pool: pool.clone(),
            guarded_pool: OnceLock::new(),
            source: None,
            after_connect: after_connect.clone(),
            has_logged_in: AtomicBool::new(false),
            user: Mutex::new(CurrentUser {
                name: (driver.user)(&pool.connect_options()).to_owned(),
                since: None,
            }),
            last_failure: Mutex::default(),
            verified_url: Mutex::default(),
        }
    }

    /// Reads a URL or `@FILE`, creates a pool for it, and starts to [follow](Self::maintain) it. Does not connect.
    pub(in crate::stores) fn from_url(
        driver: LoginProtocol<C>,
        setting: &str,
        after_connect: &AfterConnect<C>,
        is_pool_used: bool,
    ) -> Result<Arc<Self>, ResourceError> {
        let mut url = DatabaseUrl::read(&driver, setting).map_err(|error| match error {
            UrlError::Malformed(text) if secrets::is_file(setting) => ResourceError::Unavailable(text.into()),
            error => ResourceError::Invalid(error.to_string()),
        })?;
        let Host { address, options } = url.hosts.remove(0);
        let connector = Arc::new_cyclic(|connector| {
            let pool = Self::pool_options(driver, connector, after_connect).connect_lazy_with(options);
            let options = pool.connect_options();
            Self {
                source: Some(UrlSource {
                    setting: setting.to_owned(),
                    path: url.path,
                    tls_level: url.tls_level,
                    target: Mutex::new(PoolTarget { address, options }),
                }),
                ..Self::new(driver, &pool, after_connect)
            }
        });
        tokio::spawn(Self::maintain(Arc::downgrade(&connector), is_pool_used));
        Ok(connector)
    }

    /// Returns the pool for the application. Confined work gets no connection from it (T30).
    pub(in crate::stores) fn pool(&self) -> &Pool<C::Database> {
        match self.source.is_none() && confinement::is_confined() {
            true => self.guarded_pool.get_or_init(|| guarded_copy(&self.pool)),
            false => &self.pool,
        }
    }

    /// Connects and logs in, within `timeout` for each host. Does not run the application's callback.
    pub(super) async fn log_in(&self, timeout: Duration) -> Result<C, sqlx::Error> {
        let connection = self
            .try_log_in(timeout)
            .await
            .map_err(|error| self.on_failure(error))?;
        self.has_logged_in.store(true, Ordering::Relaxed);
        if lock(&self.last_failure).take().is_some() {
            tracing::info!("logins to the database succeed again");
        }
        Ok(connection)
    }

    /// Returns whether this process has reason to expect that its next login succeeds.
    #[cfg(feature = "agent")]
    pub(in crate::stores) fn is_url_verified(&self) -> bool {
        let source = self.source.as_ref();
        let current = source.and_then(|source| secrets::read_url(&source.setting).ok());
        current.is_some() && current == *lock(&self.verified_url)
    }

    /// Returns the pool's options, which follow the URL and the primary.
    pub(in crate::stores) fn current_options(&self) -> C::Options {
        (self.driver.without_tls_cache)(&self.pool.connect_options())
    }

    pub(in crate::stores) fn user_name(&self) -> String {
        lock(&self.user).name.clone()
    }

    async fn try_log_in(&self, timeout: Duration) -> Result<C, sqlx::Error> {
        let read_at = Instant::now();
        let Some(url) = self.read_url().map_err(io::Error::other)? else {
            return within_connect_timeout(timeout, C::connect_with(&self.current_options())).await;
        };
        let connection = match url.selects_primary {
            true => self.log_in_to_primary(url.hosts, timeout).await?,
            false => within_connect_timeout(timeout, C::connect_with(&url.hosts[0].options)).await?,
        };
        *lock(&self.verified_url) = Some(url.text);
        let mut user = lock(&self.user);
        if user.name != url.user && user.since < Some(read_at) {
            tracing::info!(
                user = url.user,
                "replacing the connections of the previous database user"
            );
            *user = CurrentUser {
                name: url.user,
                since: Some(read_at),
            };
        }
        Ok(connection)
    }

    /// Returns whether a connection may belong to a previous user. That user is about to lose its privileges, but the
    /// server will not close its connections.
    pub(in crate::stores) fn is_outdated(&self, age: Duration) -> bool {
        lock(&self.user).since.is_some_and(|since| age > since.elapsed())
    }

    async fn log_in_to_primary(&self, hosts: Vec<Host<C>>, timeout: Duration) -> Result<C, sqlx::Error> {
        let (host, connection) = self.driver.find_primary(hosts, timeout).await?;
        if let Some((_, mut target)) = self.source() {
            if target.address != host.address {
                tracing::info!(host = host.address, "the database's primary is on another host");
            }
            self.retarget_pool(&mut target, &host);
        }
        Ok(connection)
    }

    /// Makes a failed login an outage, unless the configuration is fixed and has never worked.
    fn on_failure(&self, error: sqlx::Error) -> sqlx::Error {
        if is_connection_limit(&error) {
            return error;
        }
        if !is_timeout(&error) {
            *lock(&self.verified_url) = None;
        }
        let has_logged_in = self.has_logged_in.load(Ordering::Relaxed);
        let is_file = self
            .source
            .as_ref()
            .is_some_and(|source| secrets::is_file(&source.setting));
        let cause = describe(&error);
        if has_logged_in {
            self.log_failure(&cause);
        }
        match error {
            sqlx::Error::Io(_) => error,
            _ if has_logged_in || is_file => io::Error::other(format!("cannot log in: {cause}")).into(),
            sqlx::Error::Database(error) if is_rejected_login(&*error) => {
                sqlx::Error::Configuration(cause.into())
            }
            _ => error,
        }
    }

    fn log_failure(&self, error: &str) {
        let previous = lock(&self.last_failure).replace(error.to_owned());
        if previous.as_deref() != Some(error) {
            tracing::warn!(error, "cannot log in to the database");
        }
    }

    /// Returns the URL's source, unless the application has given the pool, or has since replaced its options.
    fn source(&self) -> Option<(&UrlSource<C>, MutexGuard<'_, PoolTarget<C>>)> {
        let source = self.source.as_ref()?;
        let target = lock(&source.target);
        Arc::ptr_eq(&target.options, &self.pool.connect_options()).then_some((source, target))
    }

    /// Reads the URL, and passes its credentials on to the pool. The host of the last login comes first.
    fn read_url(&self) -> Result<Option<DatabaseUrl<C>>, String> {
        let Some((source, mut target)) = self.source() else {
            return Ok(None);
        };
        let mut url = DatabaseUrl::read(&self.driver, &source.setting).map_err(|error| error.to_string())?;
        if url.path != source.path || url.tls_level < source.tls_level {
            let text = "the URL's file is incomplete, or now has another database or a weaker TLS mode; if that is \
                        intended, restart the process";
            return Err(text.to_owned());
        }
        url.check_tls_files()?;
        url.hosts.sort_by_key(|host| host.address != target.address);
        self.retarget_pool(&mut target, &url.hosts[0]);
        Ok(Some(url))
    }

    fn retarget_pool(&self, target: &mut PoolTarget<C>, host: &Host<C>) {
        // The application may have replaced the options while the files were read.
        if Arc::ptr_eq(&target.options, &self.pool.connect_options()) {
            self.pool.set_connect_options(host.options.clone());
            target.options = self.pool.connect_options();
            target.address.clone_from(&host.address);
        }
    }

    /// Returns the options of a pool that leaves a demoted primary. The check replaces sqlx's ping, so it adds no round trip.
    fn pool_options(
        driver: LoginProtocol<C>,
        connector: &Weak<Self>,
        after_connect: &AfterConnect<C>,
    ) -> PoolOptions<C::Database> {
        let (for_idle, for_new) = (connector.clone(), connector.clone());
        let hook = after_connect.clone();
        PoolOptions::<C::Database>::new()
            .test_before_acquire(false)
            .before_acquire(move |connection, metadata| {
                let connector = for_idle.upgrade();
                Box::pin(async move {
                    confinement::guard_pool().await;
                    if connector
                        .as_ref()
                        .is_some_and(|connector| connector.is_outdated(metadata.age))
                    {
                        return Ok(false);
                    }
                    let checked =
                        within_connect_timeout(SLOW_STEP_TIMEOUT, driver.require_writable(connection)).await;
                    if checked.is_err()
                        && let Some(connector) = connector
                    {
                        connector.refresh(true).await;
                    }
                    // After an error, unlike after `false`, sqlx does not wait for a silent server to close.
                    checked.map(|()| true)
                })
            })
            .after_connect(move |connection, _| {
                let (connector, hook) = (for_new.upgrade(), hook.clone());
                Box::pin(async move {
                    confinement::guard_pool().await;
                    if let Some(connector) = connector.filter(|connector| connector.selects_primary())
                        && driver.require_primary(connection).await.is_err()
                    {
                        *connection = connector.log_in(SLOW_STEP_TIMEOUT).await?;
                    }
                    hook.run(connection).await
                })
            })
    }

    fn selects_primary(&self) -> bool {
        matches!(self.read_url(), Ok(Some(url)) if url.selects_primary)
    }

    /// Reads the URL. Logs in if it has a new user, or if the primary is to be found among several hosts.
    async fn refresh(&self, finds_primary: bool) {
        let url = self.read_url().inspect_err(|problem| self.log_failure(problem));
        let Ok(Some(url)) = url else { return };
        let has_new_user = url.user != lock(&self.user).name;
        let needs_login = has_new_user || (finds_primary && url.hosts.len() > 1);
        if needs_login && let Ok(connection) = self.log_in(SLOW_STEP_TIMEOUT).await {
            let _is_closed = within_connect_timeout(SLOW_STEP_TIMEOUT, connection.close()).await;
        }
    }

    /// Follows the URL until the database is dropped, also while the library needs no new connection.
    async fn maintain(connector: Weak<Self>, is_pool_used: bool) {
        let mut discovered_at = Instant::now();
        loop {
            sleep(CREDENTIALS_INTERVAL).await;
            let Some(connector) = connector.upgrade() else {
                return;
            };
            let finds_primary = is_pool_used && discovered_at.elapsed() >= DISCOVERY_INTERVAL;
            connector.refresh(finds_primary).await;
            if finds_primary {
                discovered_at = Instant::now();
            }
        }
    }
}

/// Returns a pool like the application's own, to which sqlx cannot add a hook. A clone of it may still be used outside the confined
/// work, so each of its connections is taken from the original, whose hooks have set it up.
fn guarded_copy<DB: Database>(original: &Pool<DB>) -> Pool<DB> {
    let source = original.clone();
    let options = original.options().clone().min_connections(0);
    options
        .before_acquire(|_, _| {
            Box::pin(async {
                confinement::guard_pool().await;
                Ok(true)
            })
        })
        .after_connect(move |connection, _| {
            let source = source.clone();
            Box::pin(async move {
                confinement::guard_pool().await;
                let unused = std::mem::replace(connection, source.acquire().await?.detach());
                unused.close().await
            })
        })
        .connect_lazy_with((*original.connect_options()).clone())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the cause of a failed login, without sqlx's prefix.
pub(in crate::stores) fn describe(error: &sqlx::Error) -> String {
    let text = match error {
        sqlx::Error::Io(error) => error.to_string(),
        sqlx::Error::Database(error) => error.message().to_owned(),
        error => error.to_string(),
    };
    explain_certificate(&text).unwrap_or(text)
}
