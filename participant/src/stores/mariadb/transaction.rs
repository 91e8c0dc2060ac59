//! The MariaDB transaction handle passed to user code.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::MySqlConnection;

use super::{MariaDbInner, messages, termination};
use crate::resource::BranchContext;
use crate::stores::sql::{BranchName, PooledConnection};

/// A local MariaDB transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct MariaDbTransaction {
    connection: Option<PooledConnection<MySqlConnection>>,
    pub(super) store: Arc<MariaDbInner>,
    /// `None` outside a branch.
    pub(super) branch: Option<(BranchContext, BranchName)>,
    /// For each new inbox message, the statement that records it as applied. Runs after the message's handler
    /// returns.
    pub(super) applied: VecDeque<String>,
}

impl std::fmt::Debug for MariaDbTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MariaDbTransaction")
            .field("branch", &self.branch)
            .finish_non_exhaustive()
    }
}

impl MariaDbTransaction {
    pub(super) fn new(
        connection: PooledConnection<MySqlConnection>,
        store: Arc<MariaDbInner>,
        branch: Option<(BranchContext, BranchName)>,
    ) -> Self {
        Self {
            connection: Some(connection),
            store,
            branch,
            applied: VecDeque::new(),
        }
    }

    /// Returns the connection for the library's own statements, which are probed.
    pub(super) fn pooled(&mut self) -> &mut PooledConnection<MySqlConnection> {
        self.connection
            .as_mut()
            .expect("the connection is present until taken")
    }

    /// Returns the connection. The caller is responsible for ending the transaction.
    pub(super) fn into_connection(mut self) -> PooledConnection<MySqlConnection> {
        self.connection
            .take()
            .expect("the connection is present until taken")
    }
}

impl Deref for MariaDbTransaction {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        self.connection
            .as_deref()
            .expect("the connection is present until taken")
    }
}

impl DerefMut for MariaDbTransaction {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.connection
            .as_deref_mut()
            .expect("the connection is present until taken")
    }
}

impl Drop for MariaDbTransaction {
    fn drop(&mut self) {
        let text = match &self.branch {
            Some((context, name)) => {
                self.store.remove_working(&context.branch);
                super::rollback_sql(name)
            }
            None => format!("{}; {}", messages::ROLLBACK, termination::withdraw_sql()),
        };
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(connection.roll_back(text));
        }
    }
}
