//! The service `Bank` of one office: moves money on its own accounts, and begins transfers to the other office.

use std::time::Duration;

use synod::resource::ResourceError;
use synod::stores::redb::RedbResource;
use synod::{BoxError, CommitError, Committed, Participant, Resource, Transaction, TransactionOptions};
use synod_processes::bank::bank_client::BankClient;
use synod_processes::bank::bank_server::Bank;
use synod_processes::bank::{
    LookReply, LookRequest, MoveReply, MoveRequest, TransferReply, TransferRequest, Verdict,
};
use synod_processes::half::{book, serve_move};
use synod_processes::{ACCOUNT_COUNT, ACCOUNTS, OPENING_BALANCE, Point, TRANSFERS, account};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::points::Points;
use crate::store::PausingStore;

pub(crate) struct Office {
    pub(crate) participant: Participant,
    pub(crate) database: Resource<PausingStore>,
    pub(crate) other: Channel,
    pub(crate) points: Points,
}

/// Opens the accounts, unless an earlier process has done so.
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

impl Office {
    /// Moves the money at this office, and then at the other.
    async fn work(&self, txn: &Transaction, request: &TransferRequest) -> Result<(), BoxError> {
        let amount = i64::try_from(request.amount)?;
        let TransferRequest {
            transfer, account, ..
        } = request.clone();
        txn.branch(&self.database, async move |mut tx| {
            book(&mut tx, &transfer, &account, -amount).await?;
            Ok(())
        })
        .await?;
        for index in 0..request.extra_branch_count {
            let row = format!("{}/{index}", request.transfer);
            txn.branch(&self.database, async move |mut tx| {
                Ok(tx.put(TRANSFERS, row, 0_i64.to_be_bytes().to_vec()).await?)
            })
            .await?;
        }
        let there = MoveRequest {
            transfer: request.transfer.clone(),
            account: request.account.clone(),
            amount,
            is_open: request.is_open,
        };
        txn.client(&self.other, BankClient::new).r#move(there).await?;
        Ok(())
    }

    async fn decide(&self, txn: Transaction) -> (Result<Committed, (Verdict, String)>, bool) {
        let gtid = txn.gtid();
        self.points.at(Point::Voted, gtid).await;
        let mut commit = Box::pin(txn.commit());
        // The first poll hands the request to the session (T7).
        let first = futures::poll!(&mut commit);
        self.points.at(Point::Requested, gtid).await;
        let answer = match first {
            std::task::Poll::Ready(answer) => answer,
            std::task::Poll::Pending => commit.await,
        };
        match answer {
            Ok(committed) => (Ok(committed), false),
            Err(CommitError::InDoubt(in_doubt)) => {
                self.points.at(Point::Doubted, gtid).await;
                let resolved = in_doubt.resolve().await.map_err(|error| match &error {
                    CommitError::Aborted { .. } => (Verdict::Aborted, error.to_string()),
                    _ => (Verdict::Unspecified, error.to_string()),
                });
                (resolved, true)
            }
            Err(error @ CommitError::Aborted { .. }) => (Err((Verdict::Aborted, error.to_string())), false),
            Err(error @ CommitError::Mismatch { .. }) => {
                (Err((Verdict::Unspecified, error.to_string())), false)
            }
            Err(error) => (Err((Verdict::Refused, error.to_string())), false),
        }
    }
}

#[tonic::async_trait]
impl Bank for Office {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveReply>, Status> {
        serve_move(&self.database, request).await
    }

    async fn transfer(&self, request: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        let request = request.into_inner();
        let options = TransactionOptions::default().deadline(Duration::from_millis(request.deadline_ms));
        let txn = self.participant.begin_with(options);
        let gtid = txn.gtid().to_string();
        let (verdict, text, was_in_doubt) = match self.work(&txn, &request).await {
            // The commit was never requested, so nothing takes effect, even if the abort is lost.
            Err(error) => {
                let _told = txn.abort("the work failed").await;
                (Verdict::Refused, error.to_string(), false)
            }
            Ok(()) => match self.decide(txn).await {
                (Ok(_committed), was_in_doubt) => (Verdict::Committed, String::new(), was_in_doubt),
                (Err((verdict, text)), was_in_doubt) => (verdict, text, was_in_doubt),
            },
        };
        Ok(Response::new(TransferReply {
            gtid,
            verdict: verdict.into(),
            text,
            was_in_doubt,
        }))
    }

    async fn look(&self, _: Request<LookRequest>) -> Result<Response<LookReply>, Status> {
        let in_doubt_count = u32::try_from(self.participant.in_doubt().len()).unwrap_or(u32::MAX);
        let resource = self.database.id().0.to_vec();
        Ok(Response::new(LookReply {
            in_doubt_count,
            resource,
        }))
    }
}
