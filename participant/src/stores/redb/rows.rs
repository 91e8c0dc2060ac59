//! Row changes that the writer applies for each request, within one redb transaction.

use ::redb::{ReadableTable, Table, TableDefinition, WriteTransaction};
use synod_proto::codec;
use synod_proto::ids::{BranchId, ClusterId, UnixMillis};
use synod_proto::session::Outcome;

use super::format::{
    self, AccessError, ByteTable, FENCE, IDENTITY, INTENTS, MARKER, NAME_CLUSTER_ID, NAME_HOME,
    NAME_RESOURCE, NAME_WATERMARK, OutcomeMarker, PREPARED, PreparedRow, WriteIntent,
};
use super::locks::{LockKey, LockOwner};
use super::outbox::tables::delete_messages;
use super::outbox::write::{PUBLICATIONS, publish};
use super::snapshot::{is_unfinished, next_watermark};
use super::state::{RedbBranchPhase, RedbCore};
use super::system_tables::append_audit_record;
use crate::resource::{FinishResult, ResourceError, ResourceIdentity, Watermark};
use crate::stores::{Rebind, check_cluster_id};

/// Maximum number of markers deleted by one `forget`, so that other requests can run between batches.
pub(super) const MAX_FORGET_ROWS: usize = 10_000;

/// The result of one change in a batch. The inner error rejects only that change, and the outer one closes the store.
pub(super) type WriteResult<T> = Result<Result<T, ResourceError>, AccessError>;

type WritableByteTable<'tx> = Table<'tx, &'static [u8], &'static [u8]>;

/// The tables of one write batch. Every method validates before it writes, so a rejected request changes
/// nothing.
pub(super) struct RedbWriteBatch<'tx> {
    core: &'tx RedbCore,
    tx: &'tx WriteTransaction,
    identity: Table<'tx, &'static str, &'static [u8]>,
    prepared: WritableByteTable<'tx>,
    marker: WritableByteTable<'tx>,
    now: UnixMillis,
    pub(super) is_dirty: bool,
}

impl<'tx> RedbWriteBatch<'tx> {
    pub(super) fn open(core: &'tx RedbCore, tx: &'tx WriteTransaction) -> Result<Self, AccessError> {
        Ok(Self {
            core,
            tx,
            identity: tx.open_table(IDENTITY)?,
            prepared: tx.open_table(PREPARED)?,
            marker: tx.open_table(MARKER)?,
            now: core.now(),
            is_dirty: false,
        })
    }

    pub(super) fn prepare(&mut self, owner: LockOwner, row: &PreparedRow) -> WriteResult<()> {
        let branch = row.context.branch;
        // Check in the transaction that writes the row, so that no `forget` can run in between.
        let watermark = self.watermark()?;
        if branch.gtid.began_at() < watermark {
            return Ok(Err(ResourceError::BelowWatermark { watermark }));
        }
        if let Err(rejected) = check_cluster_id(self.cluster_id()?, row.context.cluster_id) {
            return Ok(Err(rejected));
        }
        match self.marker(&branch)? {
            // The abort arrived first, possibly in this same batch.
            Some(OutcomeMarker::Aborted { .. }) => return Ok(Err(ResourceError::Aborted { branch })),
            // Already committed. Preparing it again would apply it twice.
            Some(OutcomeMarker::Committed { .. }) => {
                return Ok(Err(ResourceError::Invalid(format!(
                    "branch {branch} has already committed; an execution id can be used only once"
                ))));
            }
            None => {}
        }
        if !self.core.state().is_active(owner) {
            return Ok(Err(ResourceError::Aborted { branch }));
        }
        self.prepared
            .insert(&format::branch_key(&branch)[..], &row.encode()[..])?;
        self.is_dirty = true;
        Ok(Ok(()))
    }

    pub(super) fn commit(&mut self, branch: &BranchId) -> WriteResult<FinishResult> {
        let key = format::branch_key(branch);
        let Some(row) = self.take_prepared(branch)? else {
            return self.commit_without_row(branch);
        };
        self.apply(&row.intents)?;
        // The commit marker is written atomically with the changes.
        self.marker.insert(
            &key[..],
            &codec::encode(&OutcomeMarker::Committed { at: self.now })[..],
        )?;
        self.is_dirty = true;
        Ok(Ok(FinishResult::Applied))
    }

    /// Handles a commit for a branch that is not prepared. Absence proves nothing; only a marker does.
    fn commit_without_row(&self, branch: &BranchId) -> WriteResult<FinishResult> {
        let detail = match self.marker(branch)? {
            Some(OutcomeMarker::Committed { .. }) => return Ok(Ok(FinishResult::AlreadyApplied)),
            Some(OutcomeMarker::Aborted { at }) => {
                format!("the branch was rolled back at {} ms since the Unix epoch", at.0)
            }
            None if matches!(
                self.core.state().branches.get(branch),
                Some(RedbBranchPhase::Working(_))
            ) =>
            {
                return Ok(Err(ResourceError::Busy { branch: *branch }));
            }
            None if branch.gtid.began_at() < self.watermark()? => {
                "neither prepared nor marked as committed; it is below the watermark, so its marker \
                 may have been deleted"
                    .into()
            }
            None => "neither prepared nor marked as committed in this database".into(),
        };
        Ok(Ok(FinishResult::Unknown(detail)))
    }

    pub(super) fn abort(&mut self, branch: &BranchId) -> WriteResult<FinishResult> {
        let was_prepared = self.take_prepared(branch)?.is_some();
        if !was_prepared {
            match self.marker(branch)? {
                Some(OutcomeMarker::Aborted { .. }) => return Ok(Ok(FinishResult::AlreadyApplied)),
                Some(OutcomeMarker::Committed { at }) => {
                    let detail = format!("the branch was committed at {} ms since the Unix epoch", at.0);
                    return Ok(Ok(FinishResult::Unknown(detail)));
                }
                // Work below the watermark is rejected anyway, so no marker is needed to stop a late prepare.
                None if branch.gtid.began_at() < self.watermark()? => {
                    return Ok(Ok(FinishResult::AlreadyApplied));
                }
                None => {}
            }
        }
        // Write the marker even for a branch that never ran here (an *empty rollback*), to reject a late
        // prepare.
        self.marker.insert(
            &format::branch_key(branch)[..],
            &codec::encode(&OutcomeMarker::Aborted { at: self.now })[..],
        )?;
        self.is_dirty = true;
        Ok(Ok(FinishResult::Applied))
    }

    pub(super) fn commit_local(
        &mut self,
        owner: LockOwner,
        intents: &[(LockKey, WriteIntent)],
    ) -> WriteResult<()> {
        if !self.core.state().is_active(owner) {
            return Ok(Err(ResourceError::Closed));
        }
        self.apply(intents)?;
        self.is_dirty = true;
        Ok(Ok(()))
    }

    pub(super) fn bind(&mut self, cluster_id: ClusterId) -> WriteResult<ResourceIdentity> {
        match self.cluster_id()? {
            Some(found) if found != cluster_id => {
                return Ok(Err(ResourceError::ForeignClusterId {
                    expected: cluster_id,
                    found,
                }));
            }
            Some(_) => {}
            None => {
                self.identity.insert(NAME_CLUSTER_ID, &cluster_id.0[..])?;
                self.is_dirty = true;
            }
        }
        Ok(Ok(self.bound_to(cluster_id)))
    }

    fn bound_to(&self, cluster_id: ClusterId) -> ResourceIdentity {
        let state = self.core.state();
        let identity = state.identity.as_ref().expect("an open store has an identity");
        ResourceIdentity {
            resource: identity.resource,
            cluster_id: Some(cluster_id),
        }
    }

    pub(super) fn rebind(&mut self, rebind: &Rebind) -> WriteResult<ResourceIdentity> {
        if let Err(rejected) = check_cluster_id(self.cluster_id()?, rebind.from) {
            return Ok(Err(rejected));
        }
        let mut in_doubt = Vec::new();
        for row in self.prepared.iter()? {
            in_doubt.push(format::parse_branch_key("synod:prepared", row?.0.value())?);
        }
        if let Some(rejected) = rebind.outcomes_error(&in_doubt) {
            return Ok(Err(rejected));
        }
        for (branch, outcome) in &rebind.outcomes {
            let finished = match outcome {
                Outcome::Committed => self.commit(branch)?,
                Outcome::Aborted => self.abort(branch)?,
            };
            assert!(matches!(finished, Ok(FinishResult::Applied)), "it was prepared");
        }
        self.identity.insert(NAME_CLUSTER_ID, &rebind.to.0[..])?;
        // The watermark and fencing tokens belong to the old coordinator.
        self.identity.remove(NAME_WATERMARK)?;
        self.tx.delete_table(ByteTable::new(FENCE))?;
        append_audit_record(self.tx, self.now, &rebind.audit_record(), &[])?;
        self.is_dirty = true;
        Ok(Ok(self.bound_to(rebind.to)))
    }

    pub(super) fn record_path(&mut self) -> Result<(), AccessError> {
        if let Some(home) = self.core.options.home() {
            self.identity.insert(NAME_HOME, home.as_bytes())?;
            self.is_dirty = true;
        }
        Ok(())
    }

    /// See [`Identify`](crate::stores::Identify). `new_id` is given for a copy.
    pub(super) fn identify(&mut self, new_id: Option<[u8; 16]>, audit: &str) -> Result<(), AccessError> {
        self.record_path()?;
        if let Some(id) = new_id {
            self.identity.insert(NAME_RESOURCE, &id[..])?;
            self.identity.remove(NAME_CLUSTER_ID)?;
            self.identity.remove(NAME_WATERMARK)?;
            self.prepared.retain(|_, _| false)?;
            self.marker.retain(|_, _| false)?;
            for table in [FENCE, INTENTS] {
                self.tx.delete_table(ByteTable::new(table))?;
            }
            delete_messages(self.tx)?;
        }
        self.work(|tx, now| append_audit_record(tx, now, audit, &[]))
    }

    pub(super) fn forget(&mut self, watermark: &Watermark) -> Result<u64, AccessError> {
        let known = self.watermark()?;
        let up_to = next_watermark(known, watermark.up_to);
        if up_to != known {
            self.identity.insert(NAME_WATERMARK, &up_to.0.to_be_bytes()[..])?;
            self.is_dirty = true;
        }
        let end = format::watermark_key(watermark.up_to);
        let mut deleted = Vec::new();
        for row in self.marker.range::<&[u8]>(..&end[..])? {
            if deleted.len() == MAX_FORGET_ROWS {
                break;
            }
            let branch = format::parse_branch_key("synod:marker", row?.0.value())?;
            if !is_unfinished(watermark, branch.gtid) {
                deleted.push(branch);
            }
        }
        for branch in &deleted {
            self.marker.remove(&format::branch_key(branch)[..])?;
            self.is_dirty = true;
        }
        Ok(deleted.len() as u64)
    }

    fn apply(&mut self, intents: &[(LockKey, WriteIntent)]) -> Result<(), AccessError> {
        for table_intents in intents.chunk_by(|(a, _), (b, _)| a.table == b.table) {
            if &*table_intents[0].0.table == PUBLICATIONS {
                let publications = table_intents.iter().filter_map(|(_, intent)| match intent {
                    WriteIntent::Put(publication) => Some(&publication[..]),
                    WriteIntent::Lock | WriteIntent::Delete => None,
                });
                publish(self.tx, publications)?;
                continue;
            }
            if table_intents
                .iter()
                .all(|(_, intent)| *intent == WriteIntent::Lock)
            {
                continue;
            }
            let mut table = self
                .tx
                .open_table(TableDefinition::<&[u8], &[u8]>::new(&table_intents[0].0.table))?;
            for (key, intent) in table_intents {
                match intent {
                    WriteIntent::Lock => {}
                    WriteIntent::Put(value) => drop(table.insert(&key.key[..], &value[..])?),
                    WriteIntent::Delete => drop(table.remove(&key.key[..])?),
                }
            }
        }
        Ok(())
    }

    /// Runs an arbitrary change to the system tables.
    pub(super) fn work<T>(
        &mut self,
        work: impl FnOnce(&WriteTransaction, UnixMillis) -> Result<T, AccessError>,
    ) -> Result<T, AccessError> {
        self.is_dirty = true;
        work(self.tx, self.now)
    }

    fn take_prepared(&mut self, branch: &BranchId) -> Result<Option<PreparedRow>, AccessError> {
        match self.prepared.remove(&format::branch_key(branch)[..])? {
            None => Ok(None),
            Some(row) => Ok(Some(PreparedRow::decode(row.value())?)),
        }
    }

    fn marker(&self, branch: &BranchId) -> Result<Option<OutcomeMarker>, AccessError> {
        match self.marker.get(&format::branch_key(branch)[..])? {
            None => Ok(None),
            Some(marker) => Ok(Some(OutcomeMarker::decode(marker.value())?)),
        }
    }

    fn identity_value<const N: usize>(&self, name: &'static str) -> Result<Option<[u8; N]>, AccessError> {
        let value = self.identity.get(name)?;
        Ok(value
            .map(|value| format::array(name, value.value()))
            .transpose()?)
    }

    fn watermark(&self) -> Result<UnixMillis, AccessError> {
        let up_to = self.identity_value(NAME_WATERMARK)?;
        Ok(UnixMillis(up_to.map_or(0, u64::from_be_bytes)))
    }

    fn cluster_id(&self) -> Result<Option<ClusterId>, AccessError> {
        Ok(self.identity_value(NAME_CLUSTER_ID)?.map(ClusterId))
    }
}
