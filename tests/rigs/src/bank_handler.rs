//! The implementation of the `Bank` service. A [`BankHost`] gives it a store and a transport: `test_service` with
//! redb and failpoints, the simulated network, or `bank_service` of the database tests.

use std::time::Duration;

use synod::resource::{ResourceError, ResourceManager};
use synod::stores::redb::{InsertResult, RedbDatabase, RedbTransaction};
use synod::{
    Attached, BoxError, BranchTransaction, Error, Gtid, IncomingCall, Participant, Transaction,
    TransactionHandle, TransactionOptions,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tonic::{Request, Response, Status};

use super::bank::bank_server::Bank;
use super::bank::{
    InspectRequest, InspectResponse, MoveRequest, MoveResponse, TransferRequest, TransferResponse, Verdict,
};
use super::{ACCOUNT_COUNT, ACCOUNTS, TRANSFERS, account};

/// What differs between the processes that run a bank service.
#[tonic::async_trait]
pub trait BankHost: Send + Sync + Sized + 'static {
    type Store: ResourceManager;

    /// Records one leg of a transfer, and returns the account's new balance.
    async fn record(tx: &mut BranchTransaction<Self::Store>, leg: &MoveRequest) -> Result<u64, BoxError>;

    /// Calls `Move` for a leg of `transfer`. A host that knows only one other service ignores `address`.
    async fn call(
        &self,
        txn: &Transaction,
        transfer: &TransferRequest,
        address: &str,
        leg: MoveRequest,
    ) -> Result<(), BoxError>;

    /// Runs [`BankHandler::work`] in a transaction, and [responds](respond) with its result.
    async fn initiate(bank: &BankHandler<Self>, request: TransferRequest) -> TransferResponse;
}

pub struct BankHandler<H: BankHost> {
    pub participant: Participant,
    pub database: Attached<H::Store>,
    pub host: H,
}

impl<H: BankHost> BankHandler<H> {
    /// Debits the account in this service, then credits it in the other.
    pub async fn work(&self, txn: &Transaction, request: &TransferRequest) -> Result<(), BoxError> {
        let credit = MoveRequest {
            transfer: request.transfer.clone(),
            account: request.account.clone(),
            amount: request.amount.try_into()?,
            is_shared: request.is_shared,
            gate: request.credit_gate.clone(),
        };
        let debit = MoveRequest {
            amount: -credit.amount,
            is_shared: request.is_debit_shared,
            gate: String::new(),
            ..credit.clone()
        };
        match &*request.debit_at {
            "" => _ = self.book(txn, &debit).await?,
            address => self.host.call(txn, request, address, debit).await?,
        }
        // Each call is a separate branch, which would wait for the others' locks on a common account.
        let other_accounts = (0..ACCOUNT_COUNT)
            .map(account)
            .filter(|name| *name != request.account);
        for (index, account) in (0..request.extra_branch_count).zip(other_accounts) {
            let extra = MoveRequest {
                transfer: format!("{}/{index}", request.transfer),
                account,
                ..MoveRequest::default()
            };
            self.host.call(txn, request, &request.credit_at, extra).await?;
        }
        self.host.call(txn, request, &request.credit_at, credit).await
    }

    /// Records a leg in a branch of this service, and returns the new balance.
    pub async fn book(&self, txn: &TransactionHandle, leg: &MoveRequest) -> Result<u64, BoxError> {
        txn.independent_by(&leg.account)?;
        let mut tx = match leg.is_shared {
            true => txn.begin_shared(&self.database).await?,
            false => txn.begin(&self.database).await?,
        };
        let balance = H::record(&mut tx, leg).await?;
        wait_at(&leg.gate).await;
        tx.end();
        Ok(balance)
    }
}

#[tonic::async_trait]
impl<H: BankHost> Bank for BankHandler<H> {
    async fn r#move(&self, request: Request<MoveRequest>) -> Result<Response<MoveResponse>, Status> {
        let txn = IncomingCall::of(&request)?;
        let balance = self.book(&txn, request.get_ref()).await;
        let balance = balance.map_err(synod::grpc::status)?;
        Ok(Response::new(MoveResponse { balance }))
    }

    async fn transfer(
        &self,
        request: Request<TransferRequest>,
    ) -> Result<Response<TransferResponse>, Status> {
        Ok(Response::new(H::initiate(self, request.into_inner()).await))
    }

    async fn inspect(&self, _: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        Ok(Response::new(InspectResponse {
            in_doubt_count: u32::try_from(self.participant.in_doubt().len()).unwrap_or(u32::MAX),
            resource: self.database.id().0.to_vec(),
        }))
    }
}

impl TransferRequest {
    pub fn deadline(&self) -> Duration {
        Duration::from_millis(self.deadline_ms)
    }

    pub fn options(&self) -> TransactionOptions {
        TransactionOptions::default().deadline(self.deadline())
    }
}

/// Returns the response to a transfer whose transaction ended with `result`. Resolves a commit that is in doubt.
pub async fn respond(gtid: Gtid, result: Result<(), BoxError>) -> TransferResponse {
    let (result, was_in_doubt) = match result.map_err(|error| error.downcast::<Error>().map(|error| *error)) {
        Err(Ok(Error::InDoubt(in_doubt))) => (in_doubt.resolve().await.map(drop).map_err(Ok), true),
        result => (result, false),
    };
    let (verdict, text) = match result {
        Ok(()) => (Verdict::Committed, String::new()),
        Err(Ok(error @ Error::Aborted { .. })) => (Verdict::Aborted, error.to_string()),
        Err(Ok(error)) if was_in_doubt || matches!(error, Error::Unknown { .. } | Error::Mismatch { .. }) => {
            (Verdict::Unspecified, error.to_string())
        }
        // No commit was requested, so the transfer has no effect.
        Err(Ok(error)) => (Verdict::Rejected, error.to_string()),
        Err(Err(error)) => (Verdict::Rejected, error.to_string()),
    };
    TransferResponse {
        gtid: gtid.to_string(),
        verdict: verdict.into(),
        text,
        was_in_doubt,
    }
}

/// Connects to a gate, unless its address is empty, and waits until the test closes the connection.
pub async fn wait_at(gate: &str) {
    if !gate.is_empty()
        && let Ok(mut gate) = TcpStream::connect(gate).await
    {
        let _is_closed = gate.read_u8().await;
    }
}

/// Creates the accounts in a redb file, unless a previous run has already done so.
pub async fn open_accounts(redb: &RedbDatabase, names: &[String], balance: u64) -> Result<(), ResourceError> {
    if redb.snapshot()?.get(ACCOUNTS, &*names[0])?.is_some() {
        return Ok(());
    }
    let mut tx = redb.begin_local()?;
    for name in names {
        tx.put_u64(ACCOUNTS, name, balance).await?;
    }
    tx.commit().await
}

/// Implements [`BankHost::record`] for redb. Recording the same transfer twice fails (T2).
pub async fn record_in_redb(tx: &mut RedbTransaction, leg: &MoveRequest) -> Result<u64, BoxError> {
    let (transfer, account, amount) = (&*leg.transfer, &*leg.account, leg.amount);
    if tx
        .insert(TRANSFERS, transfer, amount.to_be_bytes().to_vec())
        .await?
        == InsertResult::AlreadyExists
    {
        return Err(Status::already_exists(format!("{transfer} is already recorded")).into());
    }
    let balance = tx.get_u64_for_update(ACCOUNTS, account).await?;
    let balance = balance.ok_or_else(|| Status::not_found(format!("no account {account}")))?;
    let balance = balance.checked_add_signed(amount);
    let balance = balance.ok_or_else(|| Status::out_of_range("insufficient funds"))?;
    tx.put_u64(ACCOUNTS, account, balance).await?;
    Ok(balance)
}
