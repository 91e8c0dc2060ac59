//! The handlers of an inbox and a barrier.
//!
//! A script returns no rows. So the store first reads what is recorded, on a connection of its own. The `begin` script then fails
//! unless that still holds, and keeps the rows locked until the handler has ended.

use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::inbox::admit;
use synod_participant_core::step::barrier::{self, Action, StepState};
use synod_participant_core::step::{Phase, StepId};
use synod_proto::ids::{Gtid, UnixMillis};

use super::transaction::TransactionIdentity;
use super::{Driver, DriverDatabase, DriverTransaction, SqlDatabase};
use crate::inbox::Delivery;
use crate::inbox::store::{DedupState, InboxStore, Retention};
use crate::resource::ResourceError;
use crate::steps::barrier_store::{BarrierRow, BarrierStore};
use crate::stores::sql::scripts::{MessageIdentity, Record};
use crate::stores::sql::{Enlistment, with_timeout};

impl<S: SqlDatabase, D: Driver> InboxStore for DriverDatabase<S, D> {
    type Local = DriverTransaction<S, D>;
    type Base = S;

    /// No script could keep one handler's role and settings from the next.
    const MAX_BATCH_LEN: usize = 1;

    fn base(&self) -> &S {
        self.store()
    }

    fn connection_count(&self) -> usize {
        self.application_pool().slot_count
    }

    async fn begin_deliveries(
        &self,
        inbox: &str,
        deliveries: &[&Delivery],
        timeout: Duration,
    ) -> Result<(Self::Local, DedupState), ResourceError> {
        let identities = Vec::from_iter(deliveries.iter().copied().map(MessageIdentity::of));
        let find = async || {
            let found = self
                .store()
                .find_applied(inbox, &deliveries[0].topic, &identities)
                .await?;
            Ok::<_, ResourceError>(DedupState::new(deliveries, &found.digests, found.horizon))
        };
        let mut state = find().await?;
        loop {
            let new = deliveries
                .iter()
                .zip(&state.is_new)
                .filter(|(_, is_new)| **is_new);
            let new = Vec::from_iter(new.map(|(&delivery, _)| delivery.clone()));
            let is_rejected = |delivery| admit(delivery, state.horizon, false).is_err();
            if new.is_empty() || state.conflict.is_some() || new.iter().any(is_rejected) {
                return Ok((DriverTransaction::without_work(), state));
            }
            let error = match self.begin_handler(Record::Messages(inbox, &new), timeout).await {
                Ok(tx) => return Ok((tx, state)),
                Err(error) => error,
            };
            // Another process may have applied one of the messages meanwhile.
            if std::mem::replace(&mut state, find().await?) == state {
                return Err(error);
            }
        }
    }

    async fn transaction_of(&self, inbox: &str, delivery: &Delivery) -> Result<Option<Gtid>, ResourceError> {
        self.store().transaction_of(inbox, delivery).await
    }

    async fn share(_tx: &mut Self::Local) -> Result<bool, ResourceError> {
        Ok(false)
    }

    async fn commit_local(tx: Self::Local) -> Result<(), ResourceError> {
        let Some(identity) = tx.identity().cloned() else {
            return Ok(());
        };
        let elapsed = tx.end().await?;
        identity.confirm_after(elapsed).await
    }

    async fn prune(&self, inbox: &str, retention: Retention) -> Result<u64, ResourceError> {
        self.store().prune(inbox, retention).await
    }
}

impl<S: SqlDatabase, D: Driver> BarrierStore for DriverDatabase<S, D> {
    async fn lock_step(
        &self,
        barrier: &str,
        id: StepId,
        timeout: Duration,
    ) -> Result<(Self::Local, Option<BarrierRow>, UnixMillis), ResourceError> {
        let find = async || {
            let (_unlocked, row, horizon) = self.store().lock_step(barrier, id, timeout).await?;
            Ok::<_, ResourceError>((row, horizon))
        };
        let mut found = find().await?;
        loop {
            let (row, horizon) = found.clone();
            let Some(next) = next_row(id, row.as_ref(), horizon) else {
                return Ok((DriverTransaction::without_work(), row, horizon));
            };
            let error = match self
                .begin_handler(Record::Barrier(barrier, id, &next), timeout)
                .await
            {
                Ok(tx) => return Ok((tx, row, horizon)),
                Err(error) => error,
            };
            // Another request may have changed the step meanwhile.
            if std::mem::replace(&mut found, find().await?) == found {
                return Err(error);
            }
        }
    }

    async fn commit_step(
        &self,
        mut tx: Self::Local,
        barrier: &str,
        id: StepId,
        row: BarrierRow,
    ) -> Result<(), ResourceError> {
        let enlistment = tx
            .identity()
            .expect("a step that can change is locked")
            .enlistment;
        tx.replace_end(
            self.store()
                .handler_scripts(enlistment, Record::Barrier(barrier, id, &row)),
        );
        Self::commit_local(tx).await
    }

    async fn prune_steps(&self, barrier: &str, retention: Duration) -> Result<u64, ResourceError> {
        self.store().prune_steps(barrier, retention).await
    }
}

/// Returns a row that can follow the step's current one, or `None` if no request can change the step. The `begin` script is the
/// same for all such rows.
fn next_row(id: StepId, row: Option<&BarrierRow>, horizon: UnixMillis) -> Option<BarrierRow> {
    let state = row.map(|row| row.state);
    let phase = match state {
        Some(StepState::Tried) => Phase::Cancel,
        _ => Phase::Try,
    };
    let Ok(Action::Run(state)) = barrier::admit(id, phase, state, true, horizon) else {
        return None;
    };
    Some(BarrierRow {
        state,
        output: Bytes::new(),
        try_digest: Bytes::new(),
        end_digest: Bytes::new(),
    })
}

impl<S: SqlDatabase, D: Driver> DriverDatabase<S, D> {
    async fn begin_handler(
        &self,
        record: Record<'_>,
        timeout: Duration,
    ) -> Result<DriverTransaction<S, D>, ResourceError> {
        let store = self.store();
        store.admit_handlers().await?;
        let connection = self
            .application_pool()
            .acquire(None, store.acquire_timeout())
            .await?;
        let enlistment = Enlistment::new(self.fingerprint().await?, timeout);
        let identity = TransactionIdentity {
            store: store.clone(),
            enlistment,
            branch: None,
        };
        let scripts = store.handler_scripts(enlistment, record);
        with_timeout(DriverTransaction::begin(connection, identity, scripts)).await
    }
}
