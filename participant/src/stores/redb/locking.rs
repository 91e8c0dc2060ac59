//! Lock acquisition for a local transaction, and the ways it ends: its own error, an external abort, or
//! submission to the writer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use synod_proto::ids::BranchId;

use super::format::WriteIntent;
use super::locks::{LockKey, LockOwner, LockRequestResult};
use super::snapshot::Snapshot;
use super::state::RedbCore;
use super::transaction::{RedbTransaction, lock_key};
use super::{MAX_BRANCH_BYTES, MAX_LOCKS, RedbInner};
use crate::resource::{BranchContext, ResourceError};

impl RedbTransaction {
    /// Locks a key. An error rolls the transaction back.
    pub(super) async fn lock(&mut self, table: &str, key: &[u8]) -> Result<LockKey, ResourceError> {
        self.check_open()?;
        let key = lock_key(table, key).map_err(|error| self.fail(error))?;
        self.lock_checked(key).await
    }

    async fn lock_checked(&mut self, key: LockKey) -> Result<LockKey, ResourceError> {
        match self.try_lock(key).await {
            Ok(key) => Ok(key),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Locks a row in a system table.
    pub(super) async fn lock_system_row(
        &mut self,
        table: &'static str,
        key: &[u8],
    ) -> Result<LockKey, ResourceError> {
        self.check_open()?;
        let key = LockKey::new(table, key);
        self.lock_checked(key).await
    }

    /// Locks a row in a system table, unless another transaction holds the lock.
    pub(super) fn lock_system_row_if_free(
        &mut self,
        table: &'static str,
        key: &[u8],
    ) -> Result<Option<LockKey>, ResourceError> {
        self.check_open()?;
        let key = LockKey::new(table, key);
        let mut state = self.store.core.state();
        if !state.is_active(self.owner) {
            drop(state);
            return Err(self.end_error());
        }
        if state.request_lock(self.owner, &key).0 != LockRequestResult::Granted {
            state.withdraw(self.owner);
            return Ok(None);
        }
        self.intents.entry(key.clone()).or_insert(WriteIntent::Lock);
        Ok(Some(key))
    }

    /// Reads a row that this transaction has locked.
    pub(super) fn get_locked(&self, key: &LockKey) -> Result<Option<Bytes>, ResourceError> {
        match &self.intents[key] {
            WriteIntent::Put(value) => Ok(Some(value.clone())),
            WriteIntent::Delete => Ok(None),
            WriteIntent::Lock => self.core().snapshot()?.get(&key.table, &key.key),
        }
    }

    /// Locks and reads a row in a system table.
    pub(super) async fn get_system_row(
        &mut self,
        table: &'static str,
        key: &[u8],
    ) -> Result<Option<Bytes>, ResourceError> {
        let key = self.lock_system_row(table, key).await?;
        self.get_locked(&key)
    }

    /// Writes a row in a system table.
    pub(super) async fn put_system_row(
        &mut self,
        table: &'static str,
        key: &[u8],
        value: Bytes,
    ) -> Result<(), ResourceError> {
        let key = self.lock_system_row(table, key).await?;
        self.write(key, WriteIntent::Put(value))
    }

    /// Returns the number of rows locked so far.
    pub(super) fn intent_count(&self) -> usize {
        self.intents.len()
    }

    async fn try_lock(&mut self, key: LockKey) -> Result<LockKey, ResourceError> {
        let table = &*key.table.clone();
        if self.rejects_locks {
            return Err(ResourceError::Invalid(format!(
                "a read-only route cannot write or lock a row of `{table}`"
            )));
        }
        if self.intents.contains_key(&key) {
            return Ok(key);
        }
        if self.intents.len() >= MAX_LOCKS {
            return Err(ResourceError::Invalid(format!(
                "a branch can lock at most {MAX_LOCKS} rows"
            )));
        }
        if !self.checked_tables.contains(&key.table) {
            self.core().snapshot()?.check_table(table)?;
            self.checked_tables.insert(key.table.clone());
        }
        let timeout = self.lock_wait_limit()?;
        let (requested, woken) = {
            let mut state = self.core().state();
            if !state.is_active(self.owner) {
                drop(state);
                return Err(self.end_error());
            }
            state.request_lock(self.owner, &key)
        };
        match (requested, woken) {
            (LockRequestResult::Queued, Some(woken)) => self.wait(&key, woken, timeout).await?,
            (LockRequestResult::Deadlock, _) => {
                return Err(ResourceError::Deadlock {
                    table: table.to_owned(),
                    key: key.display_key(),
                });
            }
            (LockRequestResult::HeldBySibling(holder), _)
                if self.branch_id().is_some_and(|own| own.call == holder.call) =>
            {
                return Err(ResourceError::RepeatedCall {
                    table: table.to_owned(),
                    key: key.display_key(),
                });
            }
            (LockRequestResult::HeldBySibling(holder), _) => {
                return Err(ResourceError::LockedBySiblingBranch {
                    table: table.to_owned(),
                    key: key.display_key(),
                    holder,
                });
            }
            _ => {}
        }
        self.check_unchanged(&key)?;
        self.intents.insert(key.clone(), WriteIntent::Lock);
        Ok(key)
    }

    async fn wait(
        &self,
        key: &LockKey,
        woken: tokio::sync::oneshot::Receiver<()>,
        timeout: Duration,
    ) -> Result<(), ResourceError> {
        // The guard leaves the queue even if this future is dropped.
        let waiting = LockWaitGuard {
            core: self.core(),
            owner: self.owner,
        };
        match select(woken, (self.core().options.timer)(timeout)).await {
            Either::Left((Ok(()), _)) => Ok(()),
            Either::Left((Err(_), _)) => Err(self.end_error()),
            Either::Right(_) if !waiting.withdraw() => Ok(()),
            Either::Right(_) if timeout < self.core().options.lock_timeout => {
                Err(ResourceError::DeadlineExceeded)
            }
            Either::Right(_) => Err(ResourceError::LockTimeout {
                table: key.table.to_string(),
                key: key.display_key(),
                waited: timeout,
            }),
        }
    }

    /// Prevents lost updates: a row that was read before it was locked must not have changed in between.
    fn check_unchanged(&self, key: &LockKey) -> Result<(), ResourceError> {
        let Some(snapshot) = &self.snapshot else {
            return Ok(());
        };
        let was_read = self.read_keys.contains(key)
            || self
                .read_prefixes
                .iter()
                .any(|prefix| prefix.table == key.table && key.key.starts_with(&prefix.key));
        if was_read
            && snapshot.get(&key.table, &key.key)? != self.core().snapshot()?.get(&key.table, &key.key)?
        {
            return Err(ResourceError::Conflict {
                table: key.table.to_string(),
                key: key.display_key(),
            });
        }
        Ok(())
    }

    pub(super) fn write(&mut self, key: LockKey, intent: WriteIntent) -> Result<(), ResourceError> {
        let bytes = self.byte_count - self.intents[&key].byte_count() + intent.byte_count();
        if bytes > MAX_BRANCH_BYTES {
            let what = "values written by one branch";
            return Err(self.fail(ResourceError::TooLarge {
                what,
                bytes,
                max_bytes: MAX_BRANCH_BYTES,
            }));
        }
        self.byte_count = bytes;
        self.intents.insert(key, intent);
        Ok(())
    }

    /// Returns the maximum time to wait for a lock, given the lock timeout and the deadline.
    fn lock_wait_limit(&self) -> Result<Duration, ResourceError> {
        let core = self.core();
        let Some(context) = &self.branch else {
            return Ok(core.options.lock_timeout);
        };
        let left_ms = context.deadline.0.saturating_sub(core.now().0);
        if left_ms == 0 {
            return Err(ResourceError::DeadlineExceeded);
        }
        Ok(core.options.lock_timeout.min(Duration::from_millis(left_ms)))
    }

    pub(super) fn snapshot(&mut self) -> Result<&Snapshot, ResourceError> {
        if self.snapshot.is_none() {
            self.snapshot = Some(self.core().snapshot()?);
        }
        Ok(self.snapshot.as_ref().expect("just set"))
    }

    pub(super) fn check_open(&self) -> Result<(), ResourceError> {
        match &self.ended {
            None => Ok(()),
            Some(cause) => Err(ResourceError::RolledBack { cause: cause.clone() }),
        }
    }

    /// Rolls back immediately because of `error`, releasing the locks.
    pub(super) fn fail(&mut self, error: ResourceError) -> ResourceError {
        self.ended = Some(error.to_string());
        self.roll_back();
        error
    }

    pub(super) fn roll_back(&mut self) {
        self.intents.clear();
        self.core()
            .state()
            .roll_back(self.owner, self.branch_id().as_ref());
    }

    /// Returns the error for a transaction that was ended externally.
    fn end_error(&self) -> ResourceError {
        let error = self.core().state().closed_error();
        match (error, self.branch_id()) {
            (Some(error), _) => error,
            (None, Some(branch)) => ResourceError::Aborted { branch },
            // The store failed and has since been reopened.
            (None, None) => ResourceError::RolledBack {
                cause: "the store was reopened".into(),
            },
        }
    }

    pub(super) fn branch_id(&self) -> Option<BranchId> {
        self.branch.as_ref().map(|context| context.branch)
    }

    pub(super) fn core(&self) -> &RedbCore {
        &self.store.core
    }

    pub(super) fn store(&self) -> Arc<RedbInner> {
        self.store.clone()
    }

    pub(super) fn belongs_to(&self, store: &Arc<RedbInner>) -> bool {
        Arc::ptr_eq(&self.store, store)
    }

    pub(super) fn context(&self) -> Option<&BranchContext> {
        self.branch.as_ref()
    }

    /// Checks that the transaction can be prepared or committed. After an error the caller drops it, which rolls it
    /// back.
    pub(super) fn check_can_commit(&self) -> Result<(), ResourceError> {
        self.check_open()?;
        self.lock_wait_limit()?;
        if self.core().state().is_active(self.owner) {
            Ok(())
        } else {
            Err(self.end_error())
        }
    }

    /// Returns whether the transaction has neither written nor locked anything.
    pub(super) fn is_read_only(&self) -> bool {
        self.intents.is_empty()
    }

    /// Returns the write intents for the writer, which becomes responsible for releasing the locks.
    pub(super) fn into_intents(mut self) -> (LockOwner, Vec<(LockKey, WriteIntent)>) {
        self.is_submitted = true;
        (
            self.owner,
            std::mem::take(&mut self.intents).into_iter().collect(),
        )
    }
}

/// Guard that removes an owner from a lock's wait queue when dropped.
struct LockWaitGuard<'a> {
    core: &'a RedbCore,
    owner: LockOwner,
}

impl LockWaitGuard<'_> {
    /// Leaves the queue. Returns `false` if the lock was granted in the meantime.
    fn withdraw(&self) -> bool {
        self.core.state().withdraw(self.owner)
    }
}

impl Drop for LockWaitGuard<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}
