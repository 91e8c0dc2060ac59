//! A simulated bank service: the real participant library and session, a redb file, and a server that
//! participates in the other service's transactions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::{BoxError, BranchTransaction, Error, Gtid, Participant, RetryOptions, Transaction};
use synod_conformance::MemoryDisk as Disk;
use synod_proto::environment::WallClock;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank::bank_server::BankServer;
use synod_rigs::bank::{MoveRequest, TransferRequest, TransferResponse};
use synod_rigs::bank_handler::{BankHandler, BankHost, record_in_redb, respond};
use tonic::Request;
use tonic::transport::{Channel, Endpoint, Server};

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

/// Retries transfers, and records every attempt in the history.
struct SimulatedHost {
    config: BankHostConfig,
    other: Channel,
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
    let other = channel(3 - start.service);
    let service = BankHandler {
        participant: participant.clone(),
        database,
        host: SimulatedHost { config: start, other },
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

impl SimulatedHost {
    /// Records a new attempt, and the previous one as abandoned.
    fn record_begin(&self, gtid: Gtid, request: &TransferRequest, previous: Option<Gtid>) {
        if let Some(previous) = previous {
            self.config.history.record_abandoned(previous);
        }
        let attempt = TransferAttempt {
            transfer: request.transfer.clone(),
            service: self.config.service,
            account: request.account.clone(),
            amount: request.amount.cast_signed(),
            is_shared: request.is_shared,
            reported: None,
            was_in_doubt: false,
        };
        self.config.history.record_begin(gtid, attempt);
    }
}

#[tonic::async_trait]
impl BankHost for SimulatedHost {
    type Store = BlockingStore;

    async fn record(tx: &mut BranchTransaction<BlockingStore>, leg: &MoveRequest) -> Result<u64, BoxError> {
        record_in_redb(tx, leg).await
    }

    async fn call(
        &self,
        txn: &Transaction,
        transfer: &TransferRequest,
        _: &str,
        leg: MoveRequest,
    ) -> Result<(), BoxError> {
        let mut leg = Request::new(leg);
        leg.set_timeout(transfer.deadline());
        txn.client(&self.other, BankClient::new).r#move(leg).await?;
        Ok(())
    }

    async fn initiate(bank: &BankHandler<Self>, request: TransferRequest) -> TransferResponse {
        let options = RetryOptions::default()
            .max_attempts(MAX_ATTEMPTS)
            // The service resolves in-doubt commits itself, so that the history records them.
            .resolve_timeout(Duration::ZERO)
            .transaction(request.options());
        let (request, latest) = (&request, &Mutex::new(None));
        let work = |txn: Arc<Transaction>| async move {
            let previous = latest.lock().unwrap().replace(txn.gtid());
            bank.host.record_begin(txn.gtid(), request, previous);
            bank.work(&txn, request).await
        };
        let result = bank.participant.transaction_with(options, work).await.map(drop);
        let gtid = latest.lock().unwrap().expect("at least one attempt was made");
        let BankHostConfig { history, guesses, .. } = &bank.host.config;
        let response = match result {
            Err(error) if *guesses && matches!(error.downcast_ref(), Some(Error::InDoubt(_))) => {
                TransferResponse {
                    was_in_doubt: true,
                    ..respond(gtid, Ok(())).await
                }
            }
            result => respond(gtid, result).await,
        };
        tracing::info!(?response, transfer = %request.transfer, "transfer finished");
        history.record_result(gtid, response.verdict(), response.was_in_doubt);
        response
    }
}
