//! The PostgreSQL transaction handle passed to user code.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::PgConnection;

use super::messages::UNGUARD;
use super::{PostgresInner, rollback_sql};
use crate::resource::BranchContext;
use crate::stores::sql::PooledConnection;

/// A local PostgreSQL transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct PostgresTransaction {
    connection: Option<PooledConnection<PgConnection>>,
    pub(super) store: Arc<PostgresInner>,
    pub(super) context: Option<BranchContext>,
}

impl std::fmt::Debug for PostgresTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PostgresTransaction")
            .field("context", &self.context)
            .finish_non_exhaustive()
    }
}

impl PostgresTransaction {
    pub(super) fn new(
        connection: PooledConnection<PgConnection>,
        store: Arc<PostgresInner>,
        context: Option<BranchContext>,
    ) -> Self {
        Self {
            connection: Some(connection),
            store,
            context,
        }
    }

    /// Returns the connection for the library's own statements, which are probed.
    pub(super) fn pooled(&mut self) -> &mut PooledConnection<PgConnection> {
        self.connection
            .as_mut()
            .expect("the connection is present until taken")
    }

    /// Returns the connection. The caller is responsible for ending the transaction.
    pub(super) fn into_connection(mut self) -> PooledConnection<PgConnection> {
        self.connection
            .take()
            .expect("the connection is present until taken")
    }
}

impl Deref for PostgresTransaction {
    type Target = PgConnection;

    fn deref(&self) -> &PgConnection {
        self.connection
            .as_deref()
            .expect("the connection is present until taken")
    }
}

impl DerefMut for PostgresTransaction {
    fn deref_mut(&mut self) -> &mut PgConnection {
        self.connection
            .as_deref_mut()
            .expect("the connection is present until taken")
    }
}

impl Drop for PostgresTransaction {
    fn drop(&mut self) {
        if let Some(context) = &self.context {
            self.store.remove_working(&context.branch);
        }
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let text = match &self.context {
                Some(_) => rollback_sql(),
                None => format!("{}; {UNGUARD}", rollback_sql()),
            };
            runtime.spawn(connection.roll_back(text));
        }
    }
}
