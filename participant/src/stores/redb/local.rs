//! Local transactions that are not part of a global transaction.

use std::ops::{Deref, DerefMut};

use super::RedbTransaction;
use super::format::byte_count;
use crate::resource::ResourceError;

/// A local transaction that is not part of a global transaction. Rolls back when dropped.
#[derive(Debug)]
pub struct LocalTransaction(pub(super) RedbTransaction);

impl Deref for LocalTransaction {
    type Target = RedbTransaction;

    fn deref(&self) -> &RedbTransaction {
        &self.0
    }
}

impl DerefMut for LocalTransaction {
    fn deref_mut(&mut self) -> &mut RedbTransaction {
        &mut self.0
    }
}

impl LocalTransaction {
    /// Commits the transaction, which is durable when this returns. Dropping the future after its first poll
    /// does not cancel the commit.
    ///
    /// # Errors
    /// On error the transaction is rolled back, except after [`ResourceError::Failed`]: it may then have
    /// committed, which can be checked once the store has reopened.
    pub async fn commit(self) -> Result<(), ResourceError> {
        self.0.check_can_commit()?;
        let store = self.0.store();
        if self.0.is_read_only() {
            return Ok(());
        }
        let (owner, intents) = self.0.into_intents();
        store
            .change(
                byte_count(&intents),
                move |rows| rows.commit_local(owner, &intents),
                move |state, _| state.release(owner),
            )
            .await
    }
}
