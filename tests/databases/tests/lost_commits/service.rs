//! A service with one database, and an operator's view of its coordinator.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::Value;
use synod::locks::FencingToken;
use synod::resource::FencingStore;
use synod::{
    Attached, Gtid, Participant, ParticipantBuilder, Transaction, TransactionHandle, TransactionOptions,
};
use synod_rigs::cluster::{Cluster, REPLICAS};
use synod_rigs::eventually;

use crate::retry_until_ok;

pub(super) const DEADLINE: Duration = Duration::from_secs(240);

pub(super) struct Service<S: FencingStore> {
    pub(super) participant: Participant,
    pub(super) database: Attached<S>,
}

pub(super) fn builder(cluster: &Cluster) -> ParticipantBuilder {
    let addresses = REPLICAS.map(|id| cluster.address(id));
    Participant::builder()
        .coordinators(addresses)
        .shutdown_timeout(Duration::ZERO)
}

impl<S: FencingStore> Service<S> {
    pub(super) async fn start(cluster: &Cluster, store: S) -> Self {
        let participant = builder(cluster).connect().await.unwrap();
        let database = participant.attach(store).await.unwrap();
        Self {
            participant,
            database,
        }
    }

    pub(super) fn begin(&self) -> Transaction {
        let options = TransactionOptions::default().deadline(DEADLINE);
        self.participant
            .begin_with(options.visibility_timeout(Duration::ZERO))
            .unwrap()
    }

    /// Writes a row of the transaction's own, in a way that all engines have.
    pub(super) async fn write(&self, txn: &TransactionHandle) -> Result<(), synod::BoxError> {
        let mut tx = txn.begin(&self.database).await?;
        self.database
            .record_token(&mut tx, &txn.gtid().to_string(), FencingToken(1))
            .await?;
        tx.end();
        Ok(())
    }

    /// Writes in a call from another service. The branch is prepared when this returns.
    pub(super) async fn prepare(&self, txn: &TransactionHandle) -> Result<(), synod::BoxError> {
        let call = txn.start_call(&Method::POST, "stock")?;
        let accepted = self
            .participant
            .accept_call(&Method::POST, &call.headers())?
            .unwrap();
        let incoming = accepted.join();
        let (written, headers) = accepted.serve(self.write(&incoming), |_| None).await;
        written??;
        Ok(call.complete(StatusCode::OK, &headers)?)
    }

    /// Commits a transaction with a branch in both services, as soon as they reach their databases.
    pub(super) async fn commit_with(&self, callee: &Service<impl FencingStore>) {
        let gtid = eventually("a new transaction commits", async || {
            let txn = self.begin();
            callee.prepare(&txn).await.ok()?;
            self.write(&txn).await.ok()?;
            Some(txn.commit().await.ok()?.gtid())
        })
        .await;
        self.await_state(gtid, "committed").await;
        callee.await_state(gtid, "committed").await;
    }

    pub(super) async fn state(&self, gtid: Gtid) -> &'static str {
        let prepared = retry_until_ok(async || self.database.in_doubt().await).await;
        let committed = retry_until_ok(async || self.database.committed(&[gtid]).await).await;
        match prepared.iter().any(|one| one.context.branch.gtid == gtid) {
            true => "prepared",
            false if committed.is_empty() => "absent",
            false => "committed",
        }
    }

    pub(super) async fn await_state(&self, gtid: Gtid, expected: &str) {
        let what = format!("the branch is {expected}");
        eventually(&what, async || self.state(gtid).await == expected).await;
    }
}

/// Runs an operator's command, and returns whether it has succeeded.
pub(super) async fn operate(cluster: &Cluster, command: &[&str]) -> bool {
    let audited = [command, &["--author", "ada", "--reason", "checked"]].concat();
    cluster.cli(&audited).await.0 == Some(0)
}

/// Repeats the command, because a new leader must first collect the services' reports.
pub(super) async fn operate_until_accepted(cluster: &Cluster, command: &[&str]) {
    eventually("the command is accepted", async || {
        operate(cluster, command).await
    })
    .await;
}

/// Waits until `synod restore check` lists this many losses and transactions, and has heard from every database.
pub(super) async fn await_report(cluster: &Cluster, loss_count: usize, transaction_count: usize) -> Value {
    eventually("the report is complete", async || {
        let (_, report) = cluster.cli(&["restore", "check"]).await;
        let counts =
            ["losses", "transactions", "unreported"].map(|list| report[list].as_array().map(Vec::len));
        (counts == [loss_count, transaction_count, 0].map(Some)).then_some(report)
    })
    .await
}

pub(super) async fn hazard_count(cluster: &Cluster) -> u64 {
    cluster.status(cluster.leader().await).await.unwrap().hazard_count
}

pub(super) async fn await_hazards(cluster: &Cluster, count: u64) {
    let what = format!("there are {count} hazards");
    eventually(&what, async || hazard_count(cluster).await == count).await;
}
