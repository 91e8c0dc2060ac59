//! The conformance kit on stores that several processes have open at once, as with a database server. Four of them keep
//! the contract. Two break it as some servers do, and three as clients do that rely on their own memory.

use crate::redb_support::conformance::{self as kit, CLAIMS};
use crate::server_support::{Remembered, Remembering};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use synod::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, ResourceError, ResourceManager,
    Watermark,
};
use synod::stores::redb::{RedbOptions, RedbResource, RedbTransaction};
use synod::{BoxError, BranchId, Lineage};
use synod_conformance::{Check, Claims, Harness, Instances, MemoryDisk, PowerLoss, Rule};

/// What a server does with a branch while the connection that prepared it lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WhileAttached {
    /// Any connection can finish the branch, as with PostgreSQL.
    Finishes,
    /// It answers that nobody else can finish the branch yet.
    IsBusy,
    /// It says that there is no such branch, as MariaDB does (T8).
    SaysUnknown,
    /// It lists the branch on no other connection.
    ListsNothing,
}

/// One database on a server that many processes are connected to.
#[derive(Default)]
struct Server {
    disk: MemoryDisk,
    /// Open while the server runs.
    store: Mutex<Option<RedbResource>>,
    sessions: Arc<Mutex<Sessions>>,
}

/// Which connection has prepared each branch.
type Sessions = BTreeMap<BranchId, Weak<()>>;

struct Session {
    while_attached: WhileAttached,
    store: RedbResource,
    sessions: Arc<Mutex<Sessions>>,
    own: Arc<()>,
}

impl Session {
    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap()
    }

    /// Whether another connection has prepared the branch, and still lives.
    fn is_held_elsewhere(&self, branch: &BranchId) -> bool {
        let holder = self.sessions().get(branch).and_then(Weak::upgrade);
        holder.is_some_and(|holder| !Arc::ptr_eq(&holder, &self.own))
    }

    /// What this server says of a branch that is held elsewhere; `None` where that makes no difference.
    fn answer(&self, branch: &BranchId) -> Option<Result<Effect, ResourceError>> {
        if !self.is_held_elsewhere(branch) {
            return None;
        }
        match self.while_attached {
            WhileAttached::IsBusy => Some(Err(ResourceError::Busy { branch: *branch })),
            WhileAttached::SaysUnknown => Some(Ok(Effect::Unknown("no such branch".into()))),
            WhileAttached::Finishes | WhileAttached::ListsNothing => None,
        }
    }
}

impl ResourceManager for Session {
    type Transaction = Box<RedbTransaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<RedbTransaction>, ResourceError> {
        self.store.begin(context).await
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<RedbTransaction>,
    ) -> Result<Prepared, ResourceError> {
        let prepared = self.store.prepare(context, tx).await?;
        self.sessions().insert(context.branch, Arc::downgrade(&self.own));
        Ok(prepared)
    }

    async fn commit(&self, branch: &BranchId, proof: u64) -> Result<Effect, ResourceError> {
        match self.answer(branch) {
            Some(answer) => answer,
            None => self.store.commit(branch, proof).await,
        }
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        match self.answer(branch) {
            Some(answer) => answer,
            None => self.store.abort(branch).await,
        }
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        self.store.status(branch).await
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let mut listed = self.store.in_doubt().await?;
        if self.while_attached == WhileAttached::ListsNothing {
            listed.retain(|one| !self.is_held_elsewhere(&one.context.branch));
        }
        Ok(listed)
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        self.store.identity(bind).await
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        self.store.forget(watermark).await
    }
}

struct OnServer(WhileAttached);

impl Harness for OnServer {
    type Store = Session;
    type Database = Server;

    fn claims(&self) -> Claims {
        Claims {
            instances: Instances::Many,
            ..CLAIMS
        }
    }

    async fn create(&self, _check: &str) -> Result<Server, BoxError> {
        Ok(Server::default())
    }

    async fn open(&self, server: &Server) -> Result<Session, ResourceError> {
        let mut running = server.store.lock().unwrap();
        let store = match &*running {
            Some(store) => store.clone(),
            None => {
                let disk = server.disk.clone();
                RedbOptions::default().open_backend(move || disk.backend())?
            }
        };
        *running = Some(store.clone());
        Ok(Session {
            while_attached: self.0,
            store,
            sessions: server.sessions.clone(),
            own: Arc::new(()),
        })
    }

    async fn crash(&self, server: &Server) -> Result<(), BoxError> {
        server.disk.lose_power(PowerLoss::Lost);
        *server.store.lock().unwrap() = None;
        Ok(())
    }

    async fn work(&self, tx: &mut RedbTransaction, item: &str) -> Result<(), ResourceError> {
        kit::work(tx, item).await
    }

    async fn look(&self, tx: &mut RedbTransaction, item: &str) -> Result<u64, ResourceError> {
        kit::look(tx, item).await
    }

    async fn lock(&self, tx: &mut RedbTransaction, item: &str) -> Result<Option<u64>, ResourceError> {
        kit::lock(tx, item).await
    }

    async fn fail(&self, tx: &mut RedbTransaction) -> Option<Result<(), ResourceError>> {
        kit::fail(tx).await
    }

    async fn effect(&self, session: &Session, item: &str) -> Result<u64, BoxError> {
        kit::effect(&session.store, item)
    }
}

#[tokio::test]
async fn a_server_that_lets_anybody_finish_passes() {
    synod_conformance::run(&OnServer(WhileAttached::Finishes))
        .await
        .assert_passed();
}

#[tokio::test]
async fn a_server_that_is_busy_while_the_preparing_session_is_attached_passes() {
    synod_conformance::run(&OnServer(WhileAttached::IsBusy))
        .await
        .assert_passed();
}

#[tokio::test]
async fn processes_that_ask_the_database_pass() {
    synod_conformance::run(&Remembering(Remembered::Nothing))
        .await
        .assert_passed();
}

#[tokio::test]
async fn a_server_that_keeps_no_rows_about_outcomes_passes() {
    synod_conformance::run(&Remembering(Remembered::NoOutcomes))
        .await
        .assert_passed();
}

/// Expects that only this check fails, and for this reason.
async fn is_found<H: Harness>(harness: H, check: Check, rule: Rule, step: &str, found: &str) {
    let report = synod_conformance::run(&harness).await;
    let failed: Vec<_> = report.failed().collect();
    let [(only, failure)] = failed[..] else {
        panic!("it fails other checks than it should\n{report}");
    };
    assert_eq!(only, check, "\n{report}");
    let is_its_own = failure.rule == rule && failure.step.contains(step) && failure.found.contains(found);
    assert!(is_its_own, "it was found for another reason\n{report}");
}

#[tokio::test]
async fn unknown_while_the_preparing_session_is_attached_is_found() {
    let (server, check) = (
        OnServer(WhileAttached::SaysUnknown),
        Check::AnotherInstanceFinishes,
    );
    let step = "beside the one that prepared";
    is_found(server, check, Rule::Must(9), step, "Unknown").await;
}

#[tokio::test]
async fn a_branch_that_only_its_own_session_lists_is_found() {
    let (server, check) = (
        OnServer(WhileAttached::ListsNothing),
        Check::AnotherInstanceFinishes,
    );
    let step = "beside the one that prepared";
    is_found(server, check, Rule::Must(12), step, "[]").await;
}

#[tokio::test]
async fn locks_in_a_processs_memory_are_found() {
    let (processes, check) = (Remembering(Remembered::Locks), Check::InstancesHeedEachOther);
    let step = "work on an item that another instance works on";
    is_found(processes, check, Rule::Must(4), step, "in effect 1 time(s)").await;
}

/// Traps C9.
#[tokio::test]
async fn aborts_in_a_processs_memory_are_found() {
    let (processes, check) = (Remembering(Remembered::Aborts), Check::InstancesHeedEachOther);
    let step = "prepare after another instance has aborted the branch";
    is_found(processes, check, Rule::Must(7), step, "Durable").await;
}

/// T13.
#[tokio::test]
async fn a_watermark_in_a_processs_memory_is_found() {
    let (processes, check) = (Remembering(Remembered::Watermark), Check::InstancesHeedEachOther);
    let step = "prepare of what began below the watermark that another instance was told";
    is_found(processes, check, Rule::Must(2), step, "it succeeds").await;
}
