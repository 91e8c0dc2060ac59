//! How to open a connection: the application's current connect options and its `after_connect` hook.

use std::sync::Arc;

use futures::future::BoxFuture;
use sqlx::pool::PoolOptions;
use sqlx::{Connection, Database, Pool};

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

    /// Returns options for an sqlx pool that runs this callback too.
    pub(in crate::stores) fn pool_options<D: Database<Connection = C>>(&self) -> PoolOptions<D> {
        let hook = self.clone();
        PoolOptions::new().after_connect(move |connection, _| hook.run(connection))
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

/// Opens connections to the database of the application's pool.
pub(in crate::stores) struct Connector<C: Connection> {
    /// Reads the pool's options each time, because the application may change the password or the host.
    options: Box<dyn Fn() -> Arc<C::Options> + Send + Sync>,
    pub(super) after_connect: AfterConnect<C>,
}

impl<C: Connection + 'static> Connector<C> {
    pub(in crate::stores) fn new<D: Database<Connection = C>>(
        pool: &Pool<D>,
        after_connect: &AfterConnect<C>,
    ) -> Self {
        let pool = pool.clone();
        Self {
            options: Box::new(move || pool.connect_options()),
            after_connect: after_connect.clone(),
        }
    }

    /// Connects and logs in. Does not run the application's callback.
    pub(super) async fn log_in(&self) -> Result<C, sqlx::Error> {
        C::connect_with(&(self.options)()).await
    }
}

/// Returns whether the server refused a connection because the role, the database or the server has too many.
pub(super) fn is_connection_limit(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else {
        return false;
    };
    #[cfg(feature = "mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return [1040, 1203, 1226].contains(&error.number());
    }
    error.code().is_some_and(|code| code == "53300")
}
