//! The changes to rows that the writer makes for each request, within one redb transaction.

use ::redb::{Database, ReadableTable, Table, TableDefinition, WriteTransaction};
use synod_proto::codec;
use synod_proto::ids::{BranchId, Lineage, UnixMillis};
use synod_proto::session::Outcome;

use super::format::{
    self, ByteTable, IDENTITY, Intent, MARKER, Marker, NAME_LINEAGE, NAME_WATERMARK, PREPARED, PreparedRow,
};
use super::locks::{LockKey, Owner};
use super::outbox::{self, NEW};
use super::snapshot::{is_unfinished, next_watermark};
use super::state::{Core, Stage};
use super::system_tables::record;
use super::{FENCE, RedbOptions};
use crate::resource::{Effect, Identity, ResourceError, Watermark};
use crate::stores::{Rebind, check_lineage};

/// The most marker rows that one `forget` deletes: the next one continues, and other requests get their turn in
/// between.
const FORGET_ROWS_MAX: usize = 10_000;

/// An error after which the store closes itself.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Redb(#[from] ::redb::Error),
    #[error(transparent)]
    Damaged(#[from] format::DamagedRow),
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<::redb::$error> for WriteError {
            fn from(error: ::redb::$error) -> Self {
                Self::Redb(error.into())
            }
        }
    )*};
}
from_redb!(StorageError, TableError, TransactionError, CommitError);

impl RedbOptions {
    /// A write transaction that is durable when its commit returns, and never half there.
    pub(super) fn begin_write(&self, database: &Database) -> Result<WriteTransaction, ::redb::Error> {
        let mut tx = database.begin_write()?;
        tx.set_durability(::redb::Durability::Immediate)?;
        tx.set_two_phase_commit(true);
        tx.set_quick_repair(self.quick_repair);
        Ok(tx)
    }
}

type ByteRows<'tx> = Table<'tx, &'static [u8], &'static [u8]>;

/// The rows during one batch. Every method checks first and changes then: a refused request has changed nothing.
pub(super) struct Rows<'tx> {
    core: &'tx Core,
    tx: &'tx WriteTransaction,
    identity: Table<'tx, &'static str, &'static [u8]>,
    prepared: ByteRows<'tx>,
    marker: ByteRows<'tx>,
    now: UnixMillis,
    pub(super) is_dirty: bool,
    /// A message has become visible.
    pub(super) has_published: bool,
}

impl<'tx> Rows<'tx> {
    pub(super) fn open(core: &'tx Core, tx: &'tx WriteTransaction) -> Result<Self, WriteError> {
        Ok(Self {
            core,
            tx,
            identity: tx.open_table(IDENTITY)?,
            prepared: tx.open_table(PREPARED)?,
            marker: tx.open_table(MARKER)?,
            now: core.now(),
            is_dirty: false,
            has_published: false,
        })
    }

    pub(super) fn prepare(
        &mut self,
        owner: Owner,
        row: &PreparedRow,
    ) -> Result<Result<(), ResourceError>, WriteError> {
        let branch = row.context.branch;
        // Checked in the transaction that writes the row: no `forget` can come between the check and the row.
        let watermark = self.watermark()?;
        if branch.gtid.began_at() < watermark {
            return Ok(Err(ResourceError::BelowWatermark { watermark }));
        }
        if let Err(refused) = check_lineage(self.lineage()?, row.context.lineage) {
            return Ok(Err(refused));
        }
        match self.marker(&branch)? {
            // The abort came first, earlier in this very batch perhaps.
            Some(Marker::Aborted { .. }) => return Ok(Err(ResourceError::Aborted { branch })),
            // It took effect already. Another commit would apply it a second time.
            Some(Marker::Committed { .. }) => {
                return Ok(Err(ResourceError::Invalid(format!(
                    "branch {branch} has committed already: an execution id runs once"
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

    pub(super) fn commit(&mut self, branch: &BranchId) -> Result<Result<Effect, ResourceError>, WriteError> {
        let key = format::branch_key(branch);
        let Some(row) = self.take_prepared(branch)? else {
            return self.commit_without_row(branch);
        };
        self.apply(&row.intents)?;
        // The proof is in the same local transaction as the effect.
        self.marker
            .insert(&key[..], &codec::encode(&Marker::Committed { at: self.now })[..])?;
        self.is_dirty = true;
        Ok(Ok(Effect::Applied))
    }

    /// There is no such prepared branch, which proves nothing by itself. The marker row does.
    fn commit_without_row(&self, branch: &BranchId) -> Result<Result<Effect, ResourceError>, WriteError> {
        let detail = match self.marker(branch)? {
            Some(Marker::Committed { .. }) => return Ok(Ok(Effect::AlreadyApplied)),
            Some(Marker::Aborted { at }) => {
                format!("the branch was rolled back at {} ms since 1970", at.0)
            }
            None if matches!(self.core.state().branches.get(branch), Some(Stage::Working(_))) => {
                return Ok(Err(ResourceError::Busy { branch: *branch }));
            }
            None if branch.gtid.began_at() < self.watermark()? => {
                "neither prepared nor marked; its marker row may have been deleted, below the watermark"
                    .into()
            }
            None => "neither prepared nor marked as committed in this database".into(),
        };
        Ok(Ok(Effect::Unknown(detail)))
    }

    pub(super) fn abort(&mut self, branch: &BranchId) -> Result<Result<Effect, ResourceError>, WriteError> {
        let was_prepared = self.take_prepared(branch)?.is_some();
        if !was_prepared {
            match self.marker(branch)? {
                Some(Marker::Aborted { .. }) => return Ok(Ok(Effect::AlreadyApplied)),
                Some(Marker::Committed { at }) => {
                    let detail = format!("the branch was committed at {} ms since 1970", at.0);
                    return Ok(Ok(Effect::Unknown(detail)));
                }
                // No work begins below the watermark any more, so there is no late prepare to refuse.
                None if branch.gtid.began_at() < self.watermark()? => return Ok(Ok(Effect::AlreadyApplied)),
                None => {}
            }
        }
        // Also for a branch that never was here (an *empty abort*): the row refuses a late prepare.
        self.marker.insert(
            &format::branch_key(branch)[..],
            &codec::encode(&Marker::Aborted { at: self.now })[..],
        )?;
        self.is_dirty = true;
        Ok(Ok(Effect::Applied))
    }

    pub(super) fn local(
        &mut self,
        owner: Owner,
        intents: &[(LockKey, Intent)],
    ) -> Result<Result<(), ResourceError>, WriteError> {
        if !self.core.state().is_active(owner) {
            return Ok(Err(ResourceError::Closed));
        }
        self.apply(intents)?;
        self.is_dirty = true;
        Ok(Ok(()))
    }

    pub(super) fn bind(&mut self, lineage: Lineage) -> Result<Result<Identity, ResourceError>, WriteError> {
        match self.lineage()? {
            Some(found) if found != lineage => {
                return Ok(Err(ResourceError::ForeignLineage {
                    expected: lineage,
                    found,
                }));
            }
            Some(_) => {}
            None => {
                self.identity.insert(NAME_LINEAGE, &lineage.0[..])?;
                self.is_dirty = true;
            }
        }
        Ok(Ok(self.bound_to(lineage)))
    }

    fn bound_to(&self, lineage: Lineage) -> Identity {
        let state = self.core.state();
        let identity = state.identity.as_ref().expect("an open store has an identity");
        Identity {
            resource: identity.resource,
            lineage: Some(lineage),
        }
    }

    pub(super) fn rebind(&mut self, rebind: &Rebind) -> Result<Result<Identity, ResourceError>, WriteError> {
        if let Err(refused) = check_lineage(self.lineage()?, rebind.from) {
            return Ok(Err(refused));
        }
        let mut in_doubt = Vec::new();
        for row in self.prepared.iter()? {
            in_doubt.push(format::parse_branch_key("synod:prepared", row?.0.value())?);
        }
        if let Some(refused) = rebind.refuse(&in_doubt) {
            return Ok(Err(refused));
        }
        for (branch, outcome) in &rebind.settled {
            let settled = match outcome {
                Outcome::Committed => self.commit(branch)?,
                Outcome::Aborted => self.abort(branch)?,
            };
            assert!(matches!(settled, Ok(Effect::Applied)), "it was prepared");
        }
        self.identity.insert(NAME_LINEAGE, &rebind.to.0[..])?;
        // These rows are about the old coordinator's transactions and locks.
        self.identity.remove(NAME_WATERMARK)?;
        self.tx.delete_table(ByteTable::new(FENCE))?;
        record(self.tx, self.now, &rebind.record())?;
        self.is_dirty = true;
        Ok(Ok(self.bound_to(rebind.to)))
    }

    pub(super) fn forget(&mut self, watermark: &Watermark) -> Result<u64, WriteError> {
        let known = self.watermark()?;
        let up_to = next_watermark(known, watermark.up_to);
        if up_to != known {
            self.identity.insert(NAME_WATERMARK, &up_to.0.to_be_bytes()[..])?;
            self.is_dirty = true;
        }
        let end = format::watermark_key(watermark.up_to);
        let mut deleted = Vec::new();
        for row in self.marker.range::<&[u8]>(..&end[..])? {
            if deleted.len() == FORGET_ROWS_MAX {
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

    fn apply(&mut self, intents: &[(LockKey, Intent)]) -> Result<(), WriteError> {
        for of_table in intents.chunk_by(|(a, _), (b, _)| a.table == b.table) {
            if &*of_table[0].0.table == NEW {
                for (_, intent) in of_table {
                    if let Intent::Put(message) = intent {
                        outbox::publish(self.tx, message, self.now)?;
                        self.has_published = true;
                    }
                }
                continue;
            }
            if of_table.iter().all(|(_, intent)| *intent == Intent::Lock) {
                continue;
            }
            let mut table = self
                .tx
                .open_table(TableDefinition::<&[u8], &[u8]>::new(&of_table[0].0.table))?;
            for (key, intent) in of_table {
                match intent {
                    Intent::Lock => {}
                    Intent::Put(value) => drop(table.insert(&key.key[..], &value[..])?),
                    Intent::Delete => drop(table.remove(&key.key[..])?),
                }
            }
        }
        Ok(())
    }

    /// Any other change of Synod's own tables.
    pub(super) fn work<T>(
        &mut self,
        work: impl FnOnce(&WriteTransaction, UnixMillis) -> Result<T, WriteError>,
    ) -> Result<T, WriteError> {
        self.is_dirty = true;
        work(self.tx, self.now)
    }

    fn take_prepared(&mut self, branch: &BranchId) -> Result<Option<PreparedRow>, WriteError> {
        match self.prepared.remove(&format::branch_key(branch)[..])? {
            None => Ok(None),
            Some(row) => Ok(Some(PreparedRow::decode(row.value())?)),
        }
    }

    fn marker(&self, branch: &BranchId) -> Result<Option<Marker>, WriteError> {
        match self.marker.get(&format::branch_key(branch)[..])? {
            None => Ok(None),
            Some(marker) => Ok(Some(Marker::decode(marker.value())?)),
        }
    }

    fn own<const N: usize>(&self, name: &'static str) -> Result<Option<[u8; N]>, WriteError> {
        let value = self.identity.get(name)?;
        Ok(value
            .map(|value| format::array(name, value.value()))
            .transpose()?)
    }

    fn watermark(&self) -> Result<UnixMillis, WriteError> {
        let up_to = self.own(NAME_WATERMARK)?;
        Ok(UnixMillis(up_to.map_or(0, u64::from_be_bytes)))
    }

    fn lineage(&self) -> Result<Option<Lineage>, WriteError> {
        Ok(self.own(NAME_LINEAGE)?.map(Lineage))
    }
}
