//! The transaction handle passed to user code.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::MySqlConnection;

use super::{AUTOCOMMIT, MySqlInner, messages, termination, xid};
use crate::resource::BranchContext;
use crate::stores::sql::{BranchName, PooledConnection};

/// A local MySQL or MariaDB transaction. Dereferences to the sqlx connection, and rolls back when dropped.
pub struct MySqlTransaction {
    connection: Option<PooledConnection<MySqlConnection>>,
    pub(super) store: Arc<MySqlInner>,
    /// `None` outside a branch.
    pub(super) branch: Option<(BranchContext, BranchName)>,
    /// For each new inbox message or barrier request, the statement that records it as applied. Runs after its handler
    /// returns.
    pub(super) applied: VecDeque<String>,
}

impl std::fmt::Debug for MySqlTransaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MySqlTransaction")
            .field("branch", &self.branch)
            .finish_non_exhaustive()
    }
}

impl MySqlTransaction {
    pub(super) fn new(
        connection: PooledConnection<MySqlConnection>,
        store: Arc<MySqlInner>,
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

impl Deref for MySqlTransaction {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        self.connection
            .as_deref()
            .expect("the connection is present until taken")
    }
}

impl DerefMut for MySqlTransaction {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.connection
            .as_deref_mut()
            .expect("the connection is present until taken")
    }
}

impl Drop for MySqlTransaction {
    fn drop(&mut self) {
        let rollback = match &self.branch {
            Some((context, name)) => {
                self.store.remove_working(&context.branch);
                // `XA END` fails after a deadlock. The connection is then closed, which rolls back too.
                format!("XA END {0}; XA ROLLBACK {0}; {AUTOCOMMIT}", xid(name))
            }
            None => messages::ROLLBACK.to_owned(),
        };
        let text = format!("{rollback}; {}", termination::withdraw_sql(self.store.flavor));
        // Without a runtime, the connection is closed and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(connection.roll_back(text));
        }
    }
}
