//! Implementation of the `Bank` service: updates its own accounts and initiates transfers to the other bank
//! service.

use std::pin::pin;
use std::time::Duration;

use synod::resource::ResourceError;
use synod::stores::redb::RedbResource;
use synod::{BoxError, Committed, Error, Participant, Resource, Transaction, TransactionOptions};
use synod_processes::bank::bank_client::BankClient;
use synod_processes::bank::bank_server::Bank;
use synod_processes::bank::{
    InspectRequest, InspectResponse, MoveRequest, MoveResponse, TransferRequest, TransferResponse, Verdict,
};
use synod_processes::transfer_leg::{apply_leg, serve_move};
use synod_processes::{ACCOUNT_COUNT, ACCOUNTS, Failpoint, OPENING_BALANCE, account};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::failpoints::Failpoints;
use crate::store::PausingStore;

pub(crate) struct BankHandler {
    pub(crate) participant: Participant,
    pub(crate) database: Resource<PausingStore>,
    pub(crate) other: Channel,
    pub(crate) failpoints: Failpoints,
}

/// Creates the accounts, unless a previous run has already done so.
pub(crate) async fn open_accounts(redb: &RedbResource) -> Result<(), ResourceError> {
    if redb.snapshot()?.get(ACCOUNTS, account(0))?.is_some() {
        return Ok(());
    }
    let mut tx = redb.begin_local()?;
    for index in 0..ACCOUNT_COUNT {
        tx.put_u64(ACCOUNTS, &account(index), OPENING_BALANCE).await?;
    }
    tx.commit().await
}

impl BankHandler {
    /// Debits the account in this service, then credits it in the other.
    async fn work(&self, txn: &Transaction, request: &TransferRequest) -> Result<(), BoxError> {
        let amount = i64::try_from(request.amount)?;
        let mut tx = txn.begin(&self.database).await?;
        apply_leg(&mut tx, &request.transfer, &request.account, -amount).await?;
        tx.end();
        let mut other = txn.client(&self.other, BankClient::new);
        // Each call is a separate branch, which would wait for the others' locks on a common account.
        let other_accounts = (0..ACCOUNT_COUNT)
            .map(account)
            .filter(|name| *name != request.account);
        for (index, account) in (0..request.extra_branch_count).zip(other_accounts) {
            let extra = MoveRequest {
                transfer: format!("{}/{index}", request.transfer),
                account,
                amount: 0,
                is_shared: false,
            };
            other.r#move(extra).await?;
        }
        let there = MoveRequest {
            transfer: request.transfer.clone(),
            account: request.account.clone(),
            amount,
            is_shared: request.is_shared,
        };
        other.r#move(there).await?;
        Ok(())
    }

    async fn decide(&self, txn: Transaction) -> (Result<Committed, (Verdict, String)>, bool) {
        let gtid = txn.gtid();
        self.failpoints
            .pause_at(Failpoint::BeforeInitiatorPrepare, gtid)
            .await;
        let requested = self.database.commit_requested(gtid);
        let mut commit = pin!(txn.commit());
        let result = tokio::select! {
            biased;
            Ok(()) = requested => {
                self.failpoints.pause_at(Failpoint::AfterCommitRequest, gtid).await;
                commit.await
            }
            result = &mut commit => result,
        };
        match result {
            Ok(committed) => (Ok(committed), false),
            Err(Error::InDoubt(in_doubt)) => {
                self.failpoints.pause_at(Failpoint::BeforeResolve, gtid).await;
                let resolved = in_doubt.resolve().await.map_err(|error| match &error {
                    Error::Aborted { .. } => (Verdict::Aborted, error.to_string()),
                    _ => (Verdict::Unspecified, error.to_string()),
                });
                (resolved, true)
            }
            Err(error @ Error::Aborted { .. }) => (Err((Verdict::Aborted, error.to_string())), false),
            Err(error @ Error::Mismatch { .. }) => (Err((Verdict::Unspecified, error.to_string())), false),
            Err(error) => (Err((Verdict::Rejected, error.to_string())), false),
        }
    }
}

#[tonic::async_trait]
impl Bank for BankHandler {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveResponse>, Status> {
        serve_move(&self.database, request).await
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        let request = request.into_inner();
        let options = TransactionOptions::default().deadline(Duration::from_millis(request.deadline_ms));
        let txn = self.participant.begin_with(options);
        let gtid = txn.gtid().to_string();
        let (verdict, text, was_in_doubt) = match self.work(&txn, &request).await {
            // No commit was requested, so the transfer has no effect even if the abort is lost.
            Err(error) => {
                let _outcome = txn.abort("the work failed").await;
                (Verdict::Rejected, error.to_string(), false)
            }
            Ok(()) => match self.decide(txn).await {
                (Ok(_committed), was_in_doubt) => (Verdict::Committed, String::new(), was_in_doubt),
                (Err((verdict, text)), was_in_doubt) => (verdict, text, was_in_doubt),
            },
        };
        Ok(Response::new(TransferResponse {
            gtid,
            verdict: verdict.into(),
            text,
            was_in_doubt,
        }))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        let in_doubt_count = u32::try_from(self.participant.in_doubt().len()).unwrap_or(u32::MAX);
        let resource = self.database.id().0.to_vec();
        Ok(Response::new(InspectResponse {
            in_doubt_count,
            resource,
        }))
    }
}
