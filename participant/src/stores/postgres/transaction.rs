//! The local transaction that users work with.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use sqlx::PgConnection;

use super::messages::UNGUARD;
use super::{Inner, roll_back_text};
use crate::resource::BranchContext;
use crate::stores::sql::Lent;

/// A local transaction on a connection of sqlx's, to which it dereferences. Dropping it rolls it back.
pub struct PostgresTransaction {
    connection: Option<Lent<PgConnection>>,
    pub(super) store: Arc<Inner>,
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
        connection: Lent<PgConnection>,
        store: Arc<Inner>,
        context: Option<BranchContext>,
    ) -> Self {
        Self {
            connection: Some(connection),
            store,
            context,
        }
    }

    /// Takes the connection. The caller must end the transaction.
    pub(super) fn hand_over(mut self) -> Lent<PgConnection> {
        self.connection.take().expect("held until it is handed over")
    }
}

impl Deref for PostgresTransaction {
    type Target = PgConnection;

    fn deref(&self) -> &PgConnection {
        self.connection.as_deref().expect("held until it is handed over")
    }
}

impl DerefMut for PostgresTransaction {
    fn deref_mut(&mut self) -> &mut PgConnection {
        self.connection
            .as_deref_mut()
            .expect("held until it is handed over")
    }
}

impl Drop for PostgresTransaction {
    fn drop(&mut self) {
        if let Some(context) = &self.context {
            self.store.forget_working(&context.branch);
        }
        // Without a runtime the connection is closed, and the server rolls back.
        if let Some(connection) = self.connection.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let text = match &self.context {
                Some(_) => roll_back_text(),
                None => format!("{}; {UNGUARD}", roll_back_text()),
            };
            runtime.spawn(connection.roll_back(text));
        }
    }
}
