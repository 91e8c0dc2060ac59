//! The bank service's host for the process tests: redb, gRPC, and an initiator with failpoints.

use std::pin::pin;

use synod::{BoxError, BranchTransaction, Error, Transaction};
use synod_rigs::Failpoint;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank::{MoveRequest, TransferRequest, TransferResponse};
use synod_rigs::bank_handler::{BankHandler, BankHost, record_in_redb, respond};
use tonic::transport::Channel;

use crate::failpoints::Failpoints;
use crate::store::PausingStore;

pub(crate) struct PausingHost {
    pub(crate) other: Channel,
    pub(crate) failpoints: Failpoints,
}

#[tonic::async_trait]
impl BankHost for PausingHost {
    type Store = PausingStore;

    async fn record(tx: &mut BranchTransaction<PausingStore>, leg: &MoveRequest) -> Result<u64, BoxError> {
        record_in_redb(tx, leg).await
    }

    async fn call(
        &self,
        txn: &Transaction,
        _: &TransferRequest,
        _: &str,
        leg: MoveRequest,
    ) -> Result<(), BoxError> {
        txn.client(&self.other, BankClient::new).r#move(leg).await?;
        Ok(())
    }

    async fn initiate(bank: &BankHandler<Self>, request: TransferRequest) -> TransferResponse {
        let txn = bank.participant.begin_with(request.options()).unwrap();
        let (gtid, failpoints) = (txn.gtid(), &bank.host.failpoints);
        if let Err(error) = bank.work(&txn, &request).await {
            // No commit was requested, so the transfer has no effect even if the abort is lost.
            let _outcome = txn.abort("the work failed").await;
            return respond(gtid, Err(error.to_string().into())).await;
        }
        failpoints.pause_at(Failpoint::BeforeInitiatorPrepare, gtid).await;
        let requested = bank.database.commit_requested(gtid);
        let mut commit = pin!(txn.commit());
        let result = tokio::select! {
            biased;
            Ok(()) = requested => {
                failpoints.pause_at(Failpoint::AfterCommitRequest, gtid).await;
                commit.await
            }
            result = &mut commit => result,
        };
        if matches!(result, Err(Error::InDoubt(_))) {
            failpoints.pause_at(Failpoint::BeforeResolve, gtid).await;
        }
        respond(gtid, result.map(drop).map_err(Into::into)).await
    }
}
