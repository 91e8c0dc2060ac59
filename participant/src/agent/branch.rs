//! The branches that an application runs in one scope.
//!
//! The reply that opens the scope *offers* a branch on each database, so that enlisting needs no request. An offer becomes part
//! of the transaction when the SDK reports it: with its first call, or at the end of the work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::database::{AgentDatabase, ExternalBranch, TERMINATION_GRACE};
use super::failure::FailureReply;
use super::protocol::BranchReports;
use super::reply::ScriptSet;
use super::service::Service;
use crate::session::WorkGuard;
use crate::transaction::TransactionHandle;

/// Each offer costs a few kilobytes in every scope, so further databases need the request `branch`.
const MAX_OFFERS: usize = 8;

/// A rollback that takes longer is left to the periodic listing of prepared branches.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(super) struct ScopeBranch {
    pub(super) database: Arc<dyn AgentDatabase>,
    pub(super) branch: Arc<ExternalBranch>,
}

pub(super) struct ScopeBranches {
    txn: TransactionHandle,
    pub(super) opened_at: Instant,
    /// By the name of their database.
    offered: BTreeMap<String, (ScopeBranch, WorkGuard)>,
    pub(super) begun: Vec<ScopeBranch>,
}

impl ScopeBranches {
    pub(super) fn new(txn: &TransactionHandle) -> Self {
        Self {
            txn: txn.clone(),
            opened_at: Instant::now(),
            offered: BTreeMap::new(),
            begun: Vec::new(),
        }
    }

    /// Returns the scripts for each database. It waits for none, because the work may not need the one that is down.
    pub(super) fn offer(&mut self, service: &Service) -> BTreeMap<String, Option<ScriptSet>> {
        let mut offer = |database: &Arc<dyn AgentDatabase>| {
            if self.offered.len() == MAX_OFFERS {
                return None;
            }
            let (branch, work) = database.offer_branch(&self.txn)?;
            let offered = ScopeBranch {
                database: database.clone(),
                branch,
            };
            let scripts = offered.scripts().ok()?;
            self.offered.insert(database.name(), (offered, work));
            Some(scripts)
        };
        let databases = service.databases();
        let offers = databases.entries().map(|entry| {
            let scripts = entry.served.as_ref().and_then(|served| offer(&served.database));
            (entry.name().to_owned(), scripts)
        });
        offers.collect()
    }

    /// Returns the names of the databases on which a branch is known to fail.
    pub(super) fn rejected(&self, service: &Service) -> Vec<String> {
        let databases = service.databases();
        let rejected = databases
            .open()
            .into_iter()
            .filter(|database| database.would_reject(&self.txn));
        rejected.map(|database| database.name()).collect()
    }

    /// Gives a scope without branches an empty one, for whose commit its hooks can wait.
    pub(super) async fn ensure_one(&self, service: &Service) -> Result<(), FailureReply> {
        if !self.begun.is_empty() {
            return Ok(());
        }
        let database = service.databases().open().first().copied().cloned();
        let database = database.ok_or_else(|| {
            FailureReply::retry("a callee's after-commit hooks need an agent with an open database")
        })?;
        Ok(database.add_marker(&self.txn).await?)
    }

    /// Serves `branch`, which replaces the offer.
    pub(super) async fn begin(
        &mut self,
        database: &Arc<dyn AgentDatabase>,
    ) -> Result<ScriptSet, FailureReply> {
        let name = database.name();
        if self.find(&name).is_some() {
            return Err(FailureReply::invalid(format!(
                "this scope has enlisted another connection to the database `{name}`; use that one, or name the other \
                 database"
            )));
        }
        self.offered.remove(&name);
        let begun = ScopeBranch {
            database: database.clone(),
            branch: database
                .begin_branch(&self.txn, None, Some(Duration::ZERO))
                .await?,
        };
        self.begun.push(begun.clone());
        begun.scripts()
    }

    /// Adds the offers that the SDK has taken to the transaction, withdraws the others, and records the receipts.
    pub(super) async fn on_reported(&mut self, reports: BranchReports) -> Result<(), FailureReply> {
        let mut result = Ok(());
        for (name, report) in reports {
            let start = Duration::from_micros(report.start_us);
            let age = self.opened_at.elapsed().saturating_sub(start);
            result = result.and(self.accept_offer(&name, Some(age)).await);
            match (self.reported(&name), report.receipt) {
                (Ok(begun), Some(receipt)) => begun.branch.on_receipt(&receipt),
                (Ok(_), None) => {}
                (Err(failure), _) => result = result.and(Err(failure)),
            }
        }
        for (offered, _) in std::mem::take(&mut self.offered).into_values() {
            self.txn.withdraw_offer(offered.branch.context.branch);
        }
        result
    }

    /// Returns the branch that the SDK has named, whether it is begun or only offered.
    pub(super) fn reported(&self, name: &str) -> Result<&ScopeBranch, FailureReply> {
        let offered = self.offered.get(name).map(|(offered, _)| offered);
        self.find(name).or(offered).ok_or_else(|| {
            FailureReply::invalid(format!(
                "the SDK reported a branch on `{name}`, but has no valid scripts for it"
            ))
        })
    }

    /// Returns whether one of the reported branches may have a snapshot that its later reads see.
    pub(super) async fn may_have_snapshot(&self, reports: &BranchReports) -> Result<bool, FailureReply> {
        for (name, report) in reports {
            let ScopeBranch { database, branch } = self.reported(name)?;
            let has_statements = report.has_statements != Some(false);
            if database
                .scripts()
                .may_have_snapshot(branch.enlistment.tag, has_statements)
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds the remaining offers to the transaction. If the SDK has not reported, it may have taken any, and they need the abort.
    pub(super) async fn assume_all_taken(&mut self) {
        while let Some(name) = self.offered.keys().next().cloned() {
            _ = self.accept_offer(&name, None).await;
        }
    }

    /// Rolls back the branches that have not voted. That continues if the result is dropped. `has_ended` says that the
    /// application has sent `end`, and so has finished with its connections.
    pub(super) fn roll_back(&self, has_ended: bool) -> JoinHandle<Vec<()>> {
        let offered = self.offered.values().map(|(offered, _)| offered);
        let all = self.begun.iter().chain(offered).cloned();
        tokio::spawn(join_all(all.map(|one| one.roll_back(has_ended))))
    }

    async fn accept_offer(&mut self, name: &str, age: Option<Duration>) -> Result<(), FailureReply> {
        let Some((offered, work)) = self.offered.remove(name) else {
            return Ok(());
        };
        drop(work);
        self.begun.push(offered.clone());
        let ScopeBranch { database, branch } = offered;
        database.begin_branch(&self.txn, Some(branch), age).await?;
        Ok(())
    }

    fn find(&self, name: &str) -> Option<&ScopeBranch> {
        self.begun.iter().find(|begun| begun.database.name() == name)
    }
}

impl ScopeBranch {
    fn scripts(&self) -> Result<ScriptSet, FailureReply> {
        let Self { database, branch } = self;
        let store = database.scripts();
        let scripts = match branch.is_read_only {
            true => store.read_only_scripts(branch.enlistment, &branch.context),
            false => store.branch_scripts(branch.enlistment, &branch.context)?,
        };
        Ok(ScriptSet {
            receipt: Some(branch.receipt_terms.query(store)),
            ..database.describe(scripts)
        })
    }

    async fn roll_back(self, has_ended: bool) {
        let id = self.branch.context.branch;
        if !has_ended {
            // A prepared branch has left its connection, and need not wait.
            let grace = sleep(TERMINATION_GRACE);
            let listed = timeout(TERMINATION_GRACE, self.database.prepared()).await;
            if !matches!(listed, Ok(Ok(prepared)) if prepared.contains(&id)) {
                grace.await;
            }
        }
        let rolled_back = timeout(ROLLBACK_TIMEOUT, self.database.roll_back(&self.branch)).await;
        if !matches!(rolled_back, Ok(Ok(()))) {
            tracing::debug!(branch = %id, ?rolled_back, "cannot roll back; recovery will");
        }
    }
}
