//! The local transaction that users work with.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::MySqlConnection;

use super::{Inner, messages};
use crate::resource::BranchContext;
use crate::stores::sql::{BranchName, Lent};

/// A local transaction on a connection of sqlx's, to which it dereferences. Dropping it rolls it back.
pub struct MariaDbTransaction {
    connection: Option<Lent<MySqlConnection>>,
    pub(super) store: Arc<Inner>,
    /// `None` outside a branch.
    pub(super) branch: Option<(BranchContext, BranchName)>,
    /// For each message of an inbox, the statement that notes its effect. It runs when the message's handler has
    /// returned.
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
        connection: Lent<MySqlConnection>,
        store: Arc<Inner>,
        branch: Option<(BranchContext, BranchName)>,
    ) -> Self {
        Self {
            connection: Some(connection),
            store,
            branch,
            applied: VecDeque::new(),
        }
    }

    /// Takes the connection. The caller must end the transaction.
    pub(super) fn hand_over(mut self) -> Lent<MySqlConnection> {
        self.connection.take().expect("held until it is handed over")
    }
}

impl Deref for MariaDbTransaction {
    type Target = MySqlConnection;

    fn deref(&self) -> &MySqlConnection {
        self.connection.as_deref().expect("held until it is handed over")
    }
}

impl DerefMut for MariaDbTransaction {
    fn deref_mut(&mut self) -> &mut MySqlConnection {
        self.connection
            .as_deref_mut()
            .expect("held until it is handed over")
    }
}

impl Drop for MariaDbTransaction {
    fn drop(&mut self) {
        let text = match &self.branch {
            Some((context, name)) => {
                self.store.forget_working(&context.branch);
                super::rollback_text(name)
            }
            None => messages::ROLLBACK.to_owned(),
        };
        // Without a runtime the connection is closed, and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(connection.roll_back(text));
        }
    }
}
