//! An office of the bank: the real participant library over its session, a redb file, and a server that takes part in
//! the other office's transactions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::{
    BoxError, CommitError, Gtid, Participant, Resource, RetryError, RetryOptions, Transaction,
    TransactionOptions,
};
use synod_conformance::MemoryDisk as Disk;
use synod_processes::bank::bank_client::BankClient;
use synod_processes::bank::bank_server::{Bank, BankServer};
use synod_processes::bank::{
    LookReply, LookRequest, MoveReply, MoveRequest, TransferReply, TransferRequest, Verdict,
};
use synod_processes::half::{book, serve_move};
use synod_proto::environment::WallClock;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::ledger::{Attempt, Ledger};
use crate::net;
use crate::replica::COORDINATORS;
use crate::store::{self, BlockingStore};

pub const PORT: u16 = 9_000;

/// How long a commit waits before it is in doubt: short, so that a change of leaders matters.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How many transactions an initiator begins for one transfer.
const ATTEMPT_COUNT_MAX: u32 = 3;

pub fn host(office: usize) -> String {
    format!("office-{office}")
}

/// What an office is started with, also after a crash.
#[derive(Clone, Debug)]
pub struct Start {
    pub office: usize,
    pub disk: Disk,
    pub clock: WallClock,
    pub ledger: Ledger,
    /// Whether the initiator reports a commit in doubt as committed.
    pub guesses: bool,
}

struct Office {
    number: usize,
    participant: Participant,
    database: Resource<BlockingStore>,
    other: Channel,
    ledger: Ledger,
    guesses: bool,
}

/// The channel to an office. Its server may be killed or cut off at any time, so a silent one is given up soon.
pub fn channel(office: usize) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}:{PORT}", host(office))).unwrap();
    net::lazy_channel(
        &endpoint
            .connect_timeout(Duration::from_secs(1))
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(1))
            .keep_alive_while_idle(true),
    )
}

/// The office's process. It ends only by a fault.
pub async fn run(start: Start) -> turmoil::Result {
    let participant = Participant::builder()
        .coordinators(COORDINATORS)
        .outcome_timeout(OUTCOME_TIMEOUT)
        .clock(start.clock.clone())
        .connector(net::connector())
        .connect_lazy()?;
    let redb = store::open(&start.disk, start.clock.clone())?;
    let database = participant.attach(BlockingStore(redb)).await?;
    let office = Office {
        number: start.office,
        participant: participant.clone(),
        database,
        other: channel(3 - start.office),
        ledger: start.ledger,
        guesses: start.guesses,
    };
    Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(2)))
        .http2_keepalive_timeout(Some(Duration::from_secs(2)))
        .layer(participant.layer())
        .add_service(BankServer::new(office))
        .serve_with_incoming(net::listen(PORT).await?)
        .await?;
    Ok(())
}

impl Office {
    /// One transaction's work. If it runs again for a transfer, the transaction before is given up.
    async fn work(
        &self,
        txn: Arc<Transaction>,
        request: &TransferRequest,
        amount: i64,
        latest: &Mutex<Option<Gtid>>,
    ) -> Result<(), BoxError> {
        let gtid = txn.gtid();
        let earlier = latest.lock().unwrap().replace(gtid);
        if let Some(earlier) = earlier {
            self.ledger.given_up(earlier);
        }
        self.begun(gtid, request, amount);
        let (transfer, account) = (request.transfer.clone(), request.account.clone());
        txn.branch(&self.database, async move |mut tx| {
            book(&mut tx, &transfer, &account, -amount).await?;
            Ok(())
        })
        .await?;
        let mut there = Request::new(MoveRequest {
            transfer: request.transfer.clone(),
            account: request.account.clone(),
            amount,
            is_open: request.is_open,
        });
        there.set_timeout(Duration::from_millis(request.deadline_ms));
        txn.client(&self.other, BankClient::new).r#move(there).await?;
        Ok(())
    }

    /// The initiator's answer after its last attempt, and whether the commit was in doubt.
    async fn last_word(&self, error: RetryError) -> (Verdict, String, bool) {
        let source = match error {
            RetryError::Commit { source, .. } => source,
            // The commit was never requested, so nothing takes effect.
            error => return (Verdict::Refused, error.to_string(), false),
        };
        match source {
            CommitError::InDoubt(_) if self.guesses => (Verdict::Committed, String::new(), true),
            CommitError::InDoubt(in_doubt) => match in_doubt.resolve().await {
                Ok(_committed) => (Verdict::Committed, String::new(), true),
                Err(error @ CommitError::Aborted { .. }) => (Verdict::Aborted, error.to_string(), true),
                Err(error) => (Verdict::Unspecified, error.to_string(), true),
            },
            error @ CommitError::Aborted { .. } => (Verdict::Aborted, error.to_string(), false),
            error @ CommitError::Mismatch { .. } => (Verdict::Unspecified, error.to_string(), false),
            error => (Verdict::Refused, error.to_string(), false),
        }
    }

    fn begun(&self, gtid: Gtid, request: &TransferRequest, amount: i64) {
        let attempt = Attempt {
            transfer: request.transfer.clone(),
            office: self.number,
            account: request.account.clone(),
            amount,
            is_open: request.is_open,
            told: None,
            was_in_doubt: false,
        };
        self.ledger.begun(gtid, attempt);
    }
}

#[tonic::async_trait]
impl Bank for Office {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveReply>, Status> {
        serve_move(&self.database, request).await
    }

    async fn transfer(&self, request: Request<TransferRequest>) -> Result<Response<TransferReply>, Status> {
        let request = request.into_inner();
        let amount = i64::try_from(request.amount).map_err(|_| Status::invalid_argument("too much"))?;
        let deadline = Duration::from_millis(request.deadline_ms);
        let options = RetryOptions::default()
            .attempt_count_max(ATTEMPT_COUNT_MAX)
            // The office resolves a commit in doubt itself, so that the ledger records it.
            .resolve_timeout(Duration::ZERO)
            .transaction(TransactionOptions::default().deadline(deadline));
        let latest = Mutex::new(None);
        let work = |txn| self.work(txn, &request, amount, &latest);
        let (verdict, text, was_in_doubt) = match synod::retry(&self.participant, options, work).await {
            Ok(((), _committed)) => (Verdict::Committed, String::new(), false),
            Err(error) => self.last_word(error).await,
        };
        let gtid = latest.into_inner().unwrap().expect("there was an attempt");
        tracing::info!(%gtid, ?verdict, %text, was_in_doubt, transfer = %request.transfer, "told");
        self.ledger.told(gtid, verdict, was_in_doubt);
        Ok(Response::new(TransferReply {
            gtid: gtid.to_string(),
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
