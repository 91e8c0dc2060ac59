//! The real redb resource manager on an in-memory disk, and the checkers' view of its tables.

use super::process_state::ProcessState;
use super::tasks::VirtualClock;
use crate::actors::databases::{ModelDatabases, RowState};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{
    BranchContext, BranchState, InDoubtBranch, PrepareResult, ResourceError, ResourceManager,
};
use synod::stores::redb::{RedbDatabase, RedbOptions, RedbTransaction, Snapshot};
use synod_conformance::MemoryDisk;
use synod_proto::ids::{BranchId, ResourceId};

/// Size of redb's page cache; small, because the files are small and there are many runs.
const CACHE_BYTES: usize = 256 << 10;

/// Maximum latency of an operation on a healthy disk.
pub const MAX_HEALTHY_DISK_US: u64 = 5_000;

/// Behavior of a simulated database and its disk.
#[derive(Clone, Copy, Debug)]
pub struct StoreProfile {
    /// Whether redb saves its allocator state with every commit.
    pub quick_repair: bool,
    /// Share of prepared branches, in parts per million, that phase 2 temporarily reports as "unknown", like
    /// a database whose preparing connection is still open (T8). They are still listed as in doubt.
    pub hide_ppm: u64,
    /// Maximum latency of a disk operation.
    pub max_disk_us: u64,
}

pub(super) struct SimStore {
    pub(super) redb: RedbDatabase,
    pub(super) resource: ResourceId,
    hide_ppm: u64,
    /// Branches that are temporarily reported as unknown, and until when.
    hidden: RefCell<BTreeMap<BranchId, u64>>,
    /// Set once faults have stopped.
    pub(super) is_quiescing: Rc<Cell<bool>>,
    /// Branches modified since the last inspection.
    touched: RefCell<Vec<TouchedBranch>>,
}

/// A modified branch, and the state of its rows immediately afterwards.
struct TouchedBranch {
    branch: BranchId,
    context: Option<BranchContext>,
    seen: Option<ObservedBranch>,
}

/// The state of a branch according to the database's tables.
#[derive(Clone, Copy)]
struct ObservedBranch {
    state: Option<RowState>,
    is_forgotten: bool,
}

/// Opens the database on its disk, creating it if the disk is empty.
pub(super) fn open(
    disk: &MemoryDisk,
    clock: &VirtualClock,
    resource: ResourceId,
    quick_repair: bool,
) -> Result<RedbDatabase, ResourceError> {
    let (disk, walls, timers) = (disk.clone(), clock.clone(), clock.clone());
    RedbOptions::default()
        .inline()
        .cache_bytes(CACHE_BYTES)
        .quick_repair(quick_repair)
        .lock_timeout(Duration::from_millis(1_500))
        .clock(move || walls.wall())
        .timer(move |length| {
            let length = u64::try_from(length.as_micros()).unwrap_or(u64::MAX);
            Box::pin(timers.sleep(length))
        })
        .random(move |bytes| {
            bytes.copy_from_slice(&resource.0[..bytes.len()]);
            Ok(())
        })
        .open_backend(move || disk.backend())
}

impl SimStore {
    pub(super) fn new(
        redb: RedbDatabase,
        resource: ResourceId,
        profile: StoreProfile,
        is_quiescing: &Rc<Cell<bool>>,
    ) -> Self {
        Self {
            redb,
            resource,
            hide_ppm: profile.hide_ppm,
            hidden: RefCell::default(),
            is_quiescing: is_quiescing.clone(),
            touched: RefCell::default(),
        }
    }

    /// Returns whether the branch is temporarily reported as "unknown" although it is prepared and listed. A
    /// finished branch is always known because there is proof of it, also when the outcome is redelivered
    /// (T8); a branch that is neither listed nor known is a heuristic hazard (C11).
    pub(super) fn is_hidden(&self, process: &ProcessState, branch: BranchId) -> bool {
        let now = process.clock.now();
        let mut hidden = self.hidden.borrow_mut();
        let until = hidden.entry(branch).or_insert_with(|| {
            match process.happens(self.hide_ppm) && !self.is_quiescing.get() {
                true => now + process.random(|random| random.between(1_000, 8_000_000)),
                false => 0,
            }
        });
        now < *until && self.holds_prepared(branch)
    }

    fn holds_prepared(&self, branch: BranchId) -> bool {
        let state = self.redb.snapshot().and_then(|snapshot| snapshot.status(&branch));
        matches!(state, Ok(BranchState::Prepared))
    }

    pub(super) async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        let prepared = self.redb.prepare(context, tx).await;
        self.touch(context.branch, Some(context.clone()));
        prepared
    }

    pub(super) async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        self.redb.in_doubt().await
    }

    /// Records that a branch was modified and reads its rows immediately, since another write may fail the
    /// database before the turn ends.
    pub(super) fn touch(&self, branch: BranchId, context: Option<BranchContext>) {
        let seen = self.redb.snapshot().and_then(|snapshot| rows(&snapshot, branch));
        self.touched.borrow_mut().push(TouchedBranch {
            branch,
            context,
            seen: seen.ok(),
        });
    }

    /// Reads the rows of the modified branches and updates the checkers' model of the databases.
    pub(super) fn inspect_touched(&self, databases: &mut ModelDatabases) {
        let touched = self.touched.take();
        if touched.is_empty() {
            return;
        }
        let snapshot = self.redb.snapshot().ok();
        for one in touched {
            let now = snapshot
                .as_ref()
                .map(|snapshot| rows(snapshot, one.branch).expect("readable"));
            if let Some(rows) = now.or(one.seen) {
                observe(rows, self.resource, one.branch, one.context.as_ref(), databases);
            }
        }
    }

    /// Inspects every branch after the database is opened: known branches must still exist, and new ones may
    /// appear.
    pub(super) fn inspect_all(&self, databases: &mut ModelDatabases) {
        let snapshot = self.redb.snapshot().expect("a newly opened database is readable");
        for found in snapshot.in_doubt().expect("readable") {
            let branch = found.context.branch;
            inspect_branch(&snapshot, self.resource, branch, Some(&found.context), databases);
        }
        for branch in databases.branches(self.resource) {
            inspect_branch(&snapshot, self.resource, branch, None, databases);
        }
    }
}

fn inspect_branch(
    snapshot: &Snapshot,
    resource: ResourceId,
    branch: BranchId,
    context: Option<&BranchContext>,
    databases: &mut ModelDatabases,
) {
    let rows = rows(snapshot, branch).expect("readable");
    observe(rows, resource, branch, context, databases);
}

fn rows(snapshot: &Snapshot, branch: BranchId) -> Result<ObservedBranch, ResourceError> {
    let state = match snapshot.status(&branch)? {
        BranchState::Prepared => Some(RowState::Prepared),
        BranchState::Committed => Some(RowState::Committed),
        BranchState::Aborted => Some(RowState::Aborted),
        BranchState::Working | BranchState::Unknown => None,
    };
    Ok(ObservedBranch {
        state,
        is_forgotten: state.is_none() && branch.gtid.began_at() < snapshot.watermark()?,
    })
}

fn observe(
    rows: ObservedBranch,
    resource: ResourceId,
    branch: BranchId,
    context: Option<&BranchContext>,
    databases: &mut ModelDatabases,
) {
    if !rows.is_forgotten {
        databases.observe(resource, branch, context, rows.state);
    }
}
