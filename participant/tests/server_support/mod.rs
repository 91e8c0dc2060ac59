//! A database server in memory. It stores numbers by name, and refuses a lock instead of waiting for it. Its faults are
//! processes that rely on their own memory where they should ask the database.
#![allow(unreachable_pub, reason = "shared by tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::support::coordinator::now;
use synod::resource::{
    BranchContext, BranchState, Effect, Identity, InDoubtBranch, Prepared, ResourceError, ResourceManager,
    Watermark,
};
use synod::{BoxError, BranchId, Lineage, ResourceId, UnixMillis};
use synod_conformance::{Claims, Harness, Instances};

/// What a process takes from its own memory: the state at its start, and its own changes since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remembered {
    Nothing,
    /// Nothing; and the database keeps no rows about outcomes, but the numbers of local transactions that committed, as PostgreSQL does.
    NoOutcomes,
    Locks,
    Aborts,
    Watermark,
}

#[derive(Clone)]
struct Content {
    identity: Identity,
    watermark: UnixMillis,
    numbers: BTreeMap<String, u64>,
    /// The branch that changed each item last. The item is locked until that branch is over.
    locks: BTreeMap<String, BranchId>,
    working: BTreeSet<BranchId>,
    prepared: BTreeMap<BranchId, (InDoubtBranch, BTreeMap<String, u64>)>,
    /// Whether each branch that is over has committed; `None` in a database without such rows.
    markers: Option<BTreeMap<BranchId, bool>>,
    /// How many local transactions were prepared: the number of the latest.
    transaction_count: u64,
    committed: BTreeSet<u64>,
}

impl Content {
    fn is_open(&self, branch: &BranchId) -> bool {
        self.working.contains(branch) || self.prepared.contains_key(branch)
    }

    fn marker(&self, branch: &BranchId) -> Option<bool> {
        self.markers.as_ref()?.get(branch).copied()
    }

    fn mark(&mut self, branch: &BranchId, is_committed: bool) {
        if let Some(markers) = &mut self.markers {
            markers.insert(*branch, is_committed);
        }
    }

    fn commit(&mut self, branch: &BranchId, proof: u64) -> Effect {
        match self.prepared.remove(branch) {
            Some((listed, writes)) => {
                self.numbers.extend(writes);
                self.committed.insert(listed.proof);
                self.mark(branch, true);
                Effect::Applied
            }
            None if self.committed.contains(&proof) => Effect::AlreadyApplied,
            None => unknown("not prepared"),
        }
    }

    fn abort(&mut self, branch: &BranchId) -> Effect {
        match self.marker(branch) {
            Some(true) => unknown("committed"),
            Some(false) => Effect::AlreadyApplied,
            None => {
                self.prepared.remove(branch);
                self.mark(branch, false);
                Effect::Applied
            }
        }
    }

    fn forget(&mut self, watermark: &Watermark) -> u64 {
        self.watermark = self.watermark.max(watermark.up_to);
        let Some(markers) = &mut self.markers else {
            return 0;
        };
        let before = markers.len();
        markers.retain(|branch, _| {
            branch.gtid.began_at() >= watermark.up_to || watermark.unfinished.contains(&branch.gtid)
        });
        (before - markers.len()) as u64
    }
}

fn unknown(detail: &str) -> Effect {
    Effect::Unknown(detail.to_owned())
}

/// The database, for as long as the server runs.
pub struct Server(Mutex<Arc<Mutex<Content>>>);

#[derive(Clone)]
pub struct Process {
    remembered: Remembered,
    database: Arc<Mutex<Content>>,
    own: Arc<Mutex<Content>>,
}

impl Process {
    fn database(&self) -> MutexGuard<'_, Content> {
        self.database.lock().unwrap()
    }

    /// Makes a change in the database, and in the process's own memory.
    fn change<T>(&self, change: impl Fn(&mut Content) -> T) -> T {
        change(&mut self.own.lock().unwrap());
        change(&mut self.database())
    }

    fn ask<T>(&self, what: Remembered, ask: impl FnOnce(&Content) -> T) -> T {
        if self.remembered == what {
            ask(&self.own.lock().unwrap())
        } else {
            ask(&self.database())
        }
    }

    /// Contract 2 and 7.
    fn check(&self, context: &BranchContext) -> Result<(), ResourceError> {
        let branch = context.branch;
        let invalid = |text: &str| ResourceError::Invalid(text.to_owned());
        let expected = context.lineage;
        match self.database().identity.lineage {
            None => return Err(invalid("not bound to a coordinator yet")),
            Some(found) if found != expected => {
                return Err(ResourceError::ForeignLineage { expected, found });
            }
            Some(_) => {}
        }
        let watermark = self.ask(Remembered::Watermark, |content| content.watermark);
        let is_aborted = |content: &Content| content.marker(&branch) == Some(false);
        if self.ask(Remembered::Aborts, is_aborted) {
            Err(ResourceError::Aborted { branch })
        } else if self.database().prepared.contains_key(&branch)
            || self.database().marker(&branch) == Some(true)
        {
            Err(invalid("an execution runs once"))
        } else if branch.gtid.began_at() < watermark {
            Err(ResourceError::BelowWatermark { watermark })
        } else if context.deadline <= now() {
            Err(ResourceError::DeadlineExceeded)
        } else {
            Ok(())
        }
    }
}

pub struct Transaction {
    process: Process,
    branch: BranchId,
    writes: BTreeMap<String, u64>,
}

impl Transaction {
    fn number(&self, item: &str) -> u64 {
        let committed = || self.process.database().numbers.get(item).copied();
        self.writes.get(item).copied().or_else(committed).unwrap_or(0)
    }

    fn add_one(&mut self, item: &str) -> Result<(), ResourceError> {
        let (process, branch) = (&self.process, self.branch);
        let holder = process.ask(Remembered::Locks, |content| content.locks.get(item).copied());
        if holder.is_some_and(|holder| holder != branch && process.database().is_open(&holder)) {
            return Err(ResourceError::LockTimeout {
                table: "numbers".to_owned(),
                key: item.to_owned(),
                waited: Duration::ZERO,
            });
        }
        process.change(|content| content.locks.insert(item.to_owned(), branch));
        self.writes.insert(item.to_owned(), self.number(item) + 1);
        Ok(())
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        self.process.database().working.remove(&self.branch);
    }
}

impl ResourceManager for Process {
    type Transaction = Box<Transaction>;

    async fn begin(&self, context: &BranchContext) -> Result<Box<Transaction>, ResourceError> {
        self.check(context)?;
        self.database().working.insert(context.branch);
        Ok(Box::new(Transaction {
            process: self.clone(),
            branch: context.branch,
            writes: BTreeMap::new(),
        }))
    }

    async fn prepare(
        &self,
        context: &BranchContext,
        tx: Box<Transaction>,
    ) -> Result<Prepared, ResourceError> {
        self.check(context)?;
        if tx.writes.is_empty() {
            return Ok(Prepared::ReadOnly);
        }
        let proof = self.change(|content| {
            content.transaction_count += 1;
            content.transaction_count
        });
        let listed = InDoubtBranch {
            context: context.clone(),
            prepared_at: Some(now()),
            proof,
        };
        self.change(|content| {
            let prepared = (listed.clone(), tx.writes.clone());
            content.prepared.insert(context.branch, prepared);
        });
        Ok(Prepared::Durable { proof })
    }

    async fn commit(&self, branch: &BranchId, proof: u64) -> Result<Effect, ResourceError> {
        Ok(self.change(|content| content.commit(branch, proof)))
    }

    async fn abort(&self, branch: &BranchId) -> Result<Effect, ResourceError> {
        Ok(self.change(|content| content.abort(branch)))
    }

    async fn status(&self, branch: &BranchId) -> Result<BranchState, ResourceError> {
        let database = self.database();
        Ok(match database.marker(branch) {
            Some(true) => BranchState::Committed,
            Some(false) => BranchState::Aborted,
            None if database.prepared.contains_key(branch) => BranchState::Prepared,
            None if database.working.contains(branch) => BranchState::Working,
            None => BranchState::Unknown,
        })
    }

    async fn in_doubt(&self) -> Result<Vec<InDoubtBranch>, ResourceError> {
        let database = self.database();
        Ok(database
            .prepared
            .values()
            .map(|(listed, _)| listed.clone())
            .collect())
    }

    async fn identity(&self, bind: Option<Lineage>) -> Result<Identity, ResourceError> {
        match (bind, self.database().identity.lineage) {
            (Some(expected), Some(found)) if expected != found => {
                return Err(ResourceError::ForeignLineage { expected, found });
            }
            _ => {}
        }
        Ok(self.change(|content| {
            content.identity.lineage = content.identity.lineage.or(bind);
            content.identity.clone()
        }))
    }

    async fn forget(&self, watermark: &Watermark) -> Result<u64, ResourceError> {
        Ok(self.change(|content| content.forget(watermark)))
    }
}

pub struct Remembering(pub Remembered);

impl Harness for Remembering {
    type Store = Process;
    type Database = Server;

    fn claims(&self) -> Claims {
        Claims {
            items_are_independent: true,
            reads_repeat: false,
            looking_is_read_only: true,
            remembers_outcomes: self.0 != Remembered::NoOutcomes,
            instances: Instances::Many,
        }
    }

    async fn create(&self, _check: &str) -> Result<Server, BoxError> {
        let mut resource = ResourceId([0; 16]);
        getrandom::fill(&mut resource.0).unwrap();
        Ok(Server(Mutex::new(Arc::new(Mutex::new(Content {
            identity: Identity {
                resource,
                lineage: None,
            },
            watermark: UnixMillis(0),
            numbers: BTreeMap::new(),
            locks: BTreeMap::new(),
            working: BTreeSet::new(),
            prepared: BTreeMap::new(),
            markers: (self.0 != Remembered::NoOutcomes).then(BTreeMap::new),
            transaction_count: 0,
            committed: BTreeSet::new(),
        })))))
    }

    async fn open(&self, server: &Server) -> Result<Process, ResourceError> {
        let database = server.0.lock().unwrap().clone();
        let own = database.lock().unwrap().clone();
        Ok(Process {
            remembered: self.0,
            database,
            own: Arc::new(Mutex::new(own)),
        })
    }

    async fn crash(&self, server: &Server) -> Result<(), BoxError> {
        let mut database = server.0.lock().unwrap();
        let mut left = database.lock().unwrap().clone();
        left.working.clear();
        *database = Arc::new(Mutex::new(left));
        Ok(())
    }

    async fn work(&self, tx: &mut Transaction, item: &str) -> Result<(), ResourceError> {
        tx.add_one(item)
    }

    async fn look(&self, tx: &mut Transaction, item: &str) -> Result<u64, ResourceError> {
        Ok(tx.number(item))
    }

    async fn effect(&self, process: &Process, item: &str) -> Result<u64, BoxError> {
        Ok(process.database().numbers.get(item).copied().unwrap_or(0))
    }
}
