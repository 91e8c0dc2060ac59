//! Runs the conformance kit on stores that several processes share, as with a database server. Four satisfy
//! the contract. Two violate it as some servers do, and three as clients that rely on process-local state do.

use crate::redb_support::conformance::{self as kit, CLAIMS};
use crate::server_support::{CachedState, CachingClientHarness};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use synod::resource::{
    BranchContext, BranchState, FinishResult, InDoubtBranch, PrepareResult, ResourceError, ResourceIdentity,
    ResourceManager, Watermark,
};
use synod::stores::redb::{RedbDatabase, RedbOptions, RedbTransaction};
use synod::{BoxError, BranchId, ClusterId};
use synod_conformance::{Check, Claims, ContractRule, Harness, InstanceSupport, MemoryDisk, PowerLoss};

/// Server behavior for a prepared branch while the connection that prepared it is still open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttachedBranchBehavior {
    /// Any connection can finish the branch, as in PostgreSQL.
    Finishes,
    /// Other connections get a busy error.
    IsBusy,
    /// Other connections get an unknown-branch result, as in MariaDB (T8).
    ReturnsUnknown,
    /// Other connections do not see the branch in the in-doubt list.
    ListsNothing,
}

/// A simulated database server that many processes connect to.
#[derive(Default)]
struct FakeDatabaseServer {
    disk: MemoryDisk,
    /// The open store, while the server is running.
    store: Mutex<Option<RedbDatabase>>,
    sessions: Arc<Mutex<BranchOwners>>,
}

/// Maps each branch to the connection that prepared it.
type BranchOwners = BTreeMap<BranchId, Weak<()>>;

struct FakeConnection {
    while_attached: AttachedBranchBehavior,
    store: RedbDatabase,
    sessions: Arc<Mutex<BranchOwners>>,
    own: Arc<()>,
}

impl FakeConnection {
    fn sessions(&self) -> MutexGuard<'_, BranchOwners> {
        self.sessions.lock().unwrap()
    }

    /// Returns whether the branch was prepared by another connection that is still open.
    fn is_held_elsewhere(&self, branch: &BranchId) -> bool {
        let holder = self.sessions().get(branch).and_then(Weak::upgrade);
        holder.is_some_and(|holder| !Arc::ptr_eq(&holder, &self.own))
    }

    /// Returns the server's result for a branch held by another connection, or `None` if the operation
    /// proceeds normally.
    fn override_result(&self, branch: &BranchId) -> Option<Result<FinishResult, ResourceError>> {
        if !self.is_held_elsewhere(branch) {
            return None;
        }
        match self.while_attached {
            AttachedBranchBehavior::IsBusy => Some(Err(ResourceError::Busy { branch: *branch })),
            AttachedBranchBehavior::ReturnsUnknown => {
                Some(Ok(FinishResult::Unknown("no such branch".into())))
            }
            AttachedBranchBehavior::Finishes | AttachedBranchBehavior::ListsNothing => None,
        }
    }
}

impl ResourceManager for FakeConnection {
    type Transaction = Box<RedbTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        self.store.begin(context).await
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<PrepareResult, ResourceError> {
        let prepared = self.store.prepare(context, tx).await?;
        self.sessions().insert(context.branch, Arc::downgrade(&self.own));
        Ok(prepared)
    }

    async fn commit(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        match self.override_result(branch) {
            Some(override_result) => override_result,
            None => self.store.commit(branch).await,
        }
    }

    async fn abort(&self, branch: &BranchId) -> Result<FinishResult, ResourceError> {
        match self.override_result(branch) {
            Some(override_result) => override_result,
            None => self.store.abort(branch).await,
        }
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.store.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let mut listed = self.store.in_doubt().await?;
        if self.while_attached == AttachedBranchBehavior::ListsNothing {
            listed.retain(|one| !self.is_held_elsewhere(&one.context.branch));
        }
        Ok(listed)
    }

    async fn identity(&self, bind: Option<ClusterId>) -> Result<ResourceIdentity, ResourceError> {
        self.store.identity(bind).await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        self.store.forget(watermark).await
    }
}

struct ServerHarness(AttachedBranchBehavior);

impl Harness for ServerHarness {
    type Store = FakeConnection;
    type Database = FakeDatabaseServer;

    fn claims(&self) -> Claims {
        Claims {
            instances: InstanceSupport::Many,
            ..CLAIMS
        }
    }

    async fn create(&self, _check: &str) -> Result<FakeDatabaseServer, BoxError> {
        Ok(FakeDatabaseServer::default())
    }

    async fn open(&self, server: &FakeDatabaseServer) -> Result<FakeConnection, ResourceError> {
        let mut running = server.store.lock().unwrap();
        let store = match &*running {
            Some(store) => store.clone(),
            None => {
                let disk = server.disk.clone();
                RedbOptions::default().open_backend(move || disk.backend())?
            }
        };
        *running = Some(store.clone());
        Ok(FakeConnection {
            while_attached: self.0,
            store,
            sessions: server.sessions.clone(),
            own: Arc::new(()),
        })
    }

    async fn crash(&self, server: &FakeDatabaseServer) -> Result<(), BoxError> {
        server.disk.lose_power(PowerLoss::Lost);
        *server.store.lock().unwrap() = None;
        Ok(())
    }

    async fn work(&self, tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
        kit::work(tx, item).await
    }

    async fn read(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
        kit::read_item(tx, item).await
    }

    async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
        kit::lock(tx, item).await
    }

    async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
        kit::fail(tx).await
    }

    async fn effect(&self, session: &FakeConnection, item: &str) -> Result<u64, BoxError> {
        kit::effect(&session.store, item)
    }
}

#[tokio::test]
#[ignore = "long"]
async fn server_that_lets_any_connection_finish_passes() {
    synod_conformance::run(&ServerHarness(AttachedBranchBehavior::Finishes))
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "long"]
async fn a_server_that_is_busy_while_the_preparing_session_is_attached_passes() {
    synod_conformance::run(&ServerHarness(AttachedBranchBehavior::IsBusy))
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "long"]
async fn processes_without_local_state_pass() {
    synod_conformance::run(&CachingClientHarness(CachedState::Nothing))
        .await
        .assert_passed();
}

#[tokio::test]
#[ignore = "long"]
async fn server_without_outcome_rows_passes() {
    synod_conformance::run(&CachingClientHarness(CachedState::NoOutcomes))
        .await
        .assert_passed();
}

/// Asserts that only `check` fails, and for the given reason.
async fn assert_detected<H: Harness>(harness: H, check: Check, rule: ContractRule, step: &str, found: &str) {
    let report = synod_conformance::run(&harness).await;
    let failed: Vec<_> = report.failed().collect();
    let [(only, failure)] = failed[..] else {
        panic!("an unexpected set of checks failed\n{report}");
    };
    assert_eq!(only, check, "\n{report}");
    let matches_expected =
        failure.rule == rule && failure.step.contains(step) && failure.found.contains(found);
    assert!(
        matches_expected,
        "the fault was detected for the wrong reason\n{report}"
    );
}

#[tokio::test]
#[ignore = "long"]
async fn unknown_while_preparing_connection_is_open_is_detected() {
    let (server, check) = (
        ServerHarness(AttachedBranchBehavior::ReturnsUnknown),
        Check::AnotherInstanceFinishes,
    );
    let step = "while the preparing instance is running";
    assert_detected(server, check, ContractRule::Must(9), step, "Unknown").await;
}

#[tokio::test]
#[ignore = "long"]
async fn branch_listed_only_on_its_own_connection_is_detected() {
    let (server, check) = (
        ServerHarness(AttachedBranchBehavior::ListsNothing),
        Check::AnotherInstanceFinishes,
    );
    let step = "while the preparing instance is running";
    assert_detected(server, check, ContractRule::Must(12), step, "[]").await;
}

#[tokio::test]
#[ignore = "long"]
async fn process_local_locks_are_detected() {
    let (processes, check) = (
        CachingClientHarness(CachedState::Locks),
        Check::InstancesAreConsistent,
    );
    let step = "update an item that another instance is updating";
    assert_detected(
        processes,
        check,
        ContractRule::Must(4),
        step,
        "1 committed update(s)",
    )
    .await;
}

/// Failure mode C9.
#[tokio::test]
#[ignore = "long"]
async fn process_local_aborts_are_detected() {
    let (processes, check) = (
        CachingClientHarness(CachedState::Aborts),
        Check::InstancesAreConsistent,
    );
    let step = "prepare after another instance has aborted the branch";
    assert_detected(processes, check, ContractRule::Must(7), step, "Durable").await;
}

/// T13.
#[tokio::test]
#[ignore = "long"]
async fn process_local_watermark_is_detected() {
    let (processes, check) = (
        CachingClientHarness(CachedState::Watermark),
        Check::InstancesAreConsistent,
    );
    let step = "prepare a branch that began below the watermark set by another instance";
    assert_detected(processes, check, ContractRule::Must(2), step, "success").await;
}
