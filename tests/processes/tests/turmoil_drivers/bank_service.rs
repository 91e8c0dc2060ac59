//! A simulated bank service: the real participant library and session, a redb file, and a server that
//! participates in the other service's transactions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::{BoxError, Error, Gtid, Participant, Resource, RetryOptions, Transaction, TransactionOptions};
use synod_conformance::MemoryDisk as Disk;
use synod_processes::bank::bank_client::BankClient;
use synod_processes::bank::bank_server::{Bank, BankServer};
use synod_processes::bank::{
    InspectRequest, InspectResponse, MoveRequest, MoveResponse, TransferRequest, TransferResponse, Verdict,
};
use synod_processes::transfer_leg::{apply_leg, serve_move};
use synod_proto::environment::WallClock;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::history::{TransferAttempt, TransferHistory};
use crate::net;
use crate::replica::COORDINATORS;
use crate::store::{self, BlockingStore};

pub const PORT: u16 = 9_000;

/// Time that a commit waits before it is in doubt. Kept short, so that leader changes trigger it.
const OUTCOME_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Maximum number of transactions that an initiator begins for one transfer.
const MAX_ATTEMPTS: u32 = 3;

pub fn host(service: usize) -> String {
    format!("service-{service}")
}

/// Startup parameters of a service, reused after each crash.
#[derive(Clone, Debug)]
pub struct BankHostConfig {
    pub service: usize,
    pub disk: Disk,
    pub clock: WallClock,
    pub history: TransferHistory,
    /// Whether the initiator wrongly reports an in-doubt commit as committed.
    pub guesses: bool,
}

struct SimulatedBankHandler {
    number: usize,
    participant: Participant,
    database: Resource<BlockingStore>,
    other: Channel,
    history: TransferHistory,
    guesses: bool,
}

/// Returns a channel to a service. Its timeouts are short, because the server may be killed or partitioned at
/// any time.
pub fn channel(service: usize) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}:{PORT}", host(service))).unwrap();
    net::lazy_channel(
        &endpoint
            .connect_timeout(Duration::from_secs(1))
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(1))
            .keep_alive_while_idle(true),
    )
}

/// Runs the service's process. Only a fault ends it.
pub async fn run(start: BankHostConfig) -> turmoil::Result {
    let participant = Participant::builder()
        .coordinators(COORDINATORS)
        .outcome_timeout(OUTCOME_TIMEOUT)
        .clock(start.clock.clone())
        .connector(net::connector())
        .connect_lazy()?;
    let redb = store::open(&start.disk, start.clock.clone())?;
    let database = participant.attach(BlockingStore(redb)).await?;
    let service = SimulatedBankHandler {
        number: start.service,
        participant: participant.clone(),
        database,
        other: channel(3 - start.service),
        history: start.history,
        guesses: start.guesses,
    };
    Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(2)))
        .http2_keepalive_timeout(Some(Duration::from_secs(2)))
        .layer(participant.grpc_layer())
        .add_service(BankServer::new(service))
        .serve_with_incoming(net::listen(PORT).await?)
        .await?;
    Ok(())
}

impl SimulatedBankHandler {
    /// Runs the work of one transaction. On a retry, records the previous transaction as abandoned.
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
            self.history.record_abandoned(earlier);
        }
        self.record_begin(gtid, request, amount);
        let mut tx = txn.begin(&self.database).await?;
        apply_leg(&mut tx, &request.transfer, &request.account, -amount).await?;
        tx.end();
        let mut there = Request::new(MoveRequest {
            transfer: request.transfer.clone(),
            account: request.account.clone(),
            amount,
            is_shared: request.is_shared,
        });
        there.set_timeout(Duration::from_millis(request.deadline_ms));
        txn.client(&self.other, BankClient::new).r#move(there).await?;
        Ok(())
    }

    /// Returns the initiator's result after its last attempt, and whether the commit was in doubt.
    async fn final_result(&self, error: BoxError) -> (Verdict, String, bool) {
        let error = match error.downcast::<Error>() {
            Ok(error) => *error,
            // No commit was requested, so the transfer has no effect.
            Err(error) => return (Verdict::Rejected, error.to_string(), false),
        };
        match error {
            Error::InDoubt(_) if self.guesses => (Verdict::Committed, String::new(), true),
            Error::InDoubt(in_doubt) => match in_doubt.resolve().await {
                Ok(_committed) => (Verdict::Committed, String::new(), true),
                Err(error @ Error::Aborted { .. }) => (Verdict::Aborted, error.to_string(), true),
                Err(error) => (Verdict::Unspecified, error.to_string(), true),
            },
            error @ Error::Aborted { .. } => (Verdict::Aborted, error.to_string(), false),
            error @ Error::Mismatch { .. } => (Verdict::Unspecified, error.to_string(), false),
            error => (Verdict::Rejected, error.to_string(), false),
        }
    }

    fn record_begin(&self, gtid: Gtid, request: &TransferRequest, amount: i64) {
        let attempt = TransferAttempt {
            transfer: request.transfer.clone(),
            service: self.number,
            account: request.account.clone(),
            amount,
            is_shared: request.is_shared,
            reported: None,
            was_in_doubt: false,
        };
        self.history.record_begin(gtid, attempt);
    }
}

#[tonic::async_trait]
impl Bank for SimulatedBankHandler {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveResponse>, Status> {
        serve_move(&self.database, request).await
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        let request = request.into_inner();
        let amount =
            i64::try_from(request.amount).map_err(|_| Status::invalid_argument("the amount is too large"))?;
        let deadline = Duration::from_millis(request.deadline_ms);
        let options = RetryOptions::default()
            .max_attempts(MAX_ATTEMPTS)
            // The service resolves in-doubt commits itself, so that the history records them.
            .resolve_timeout(Duration::ZERO)
            .transaction(TransactionOptions::default().deadline(deadline));
        let latest = Mutex::new(None);
        let work = |txn| self.work(txn, &request, amount, &latest);
        let (verdict, text, was_in_doubt) = match self.participant.transaction_with(options, work).await {
            Ok(((), _committed)) => (Verdict::Committed, String::new(), false),
            Err(error) => self.final_result(error).await,
        };
        let gtid = latest
            .into_inner()
            .unwrap()
            .expect("at least one attempt was made");
        tracing::info!(%gtid, ?verdict, %text, was_in_doubt, transfer = %request.transfer, "transfer finished");
        self.history.record_result(gtid, verdict, was_in_doubt);
        Ok(Response::new(TransferResponse {
            gtid: gtid.to_string(),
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
