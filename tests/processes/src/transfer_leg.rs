//! One leg (debit or credit) of a transfer, shared by the bank services of the process tests and of the
//! simulated network.

use synod::resource::ResourceManager;
use synod::stores::redb::{InsertResult, RedbTransaction};
use synod::{IncomingCall, Resource};
use tonic::{Request, Response, Status};

use super::bank::{MoveRequest, MoveResponse};
use super::{ACCOUNTS, TRANSFERS};

/// Records the transfer leg and returns the new balance. Applying the same transfer twice fails (T2).
pub async fn apply_leg(
    tx: &mut RedbTransaction,
    transfer: &str,
    account: &str,
    amount: i64,
) -> Result<u64, Status> {
    let amount_bytes = amount.to_be_bytes().to_vec();
    if tx.insert(TRANSFERS, transfer, amount_bytes).await? == InsertResult::AlreadyExists {
        return Err(Status::already_exists(format!("{transfer} is already recorded")));
    }
    let balance = tx.get_u64_for_update(ACCOUNTS, account).await?;
    let balance = balance.ok_or_else(|| Status::not_found(format!("no account {account}")))?;
    let balance = balance
        .checked_add_signed(amount)
        .ok_or_else(|| Status::out_of_range("insufficient funds"))?;
    tx.put_u64(ACCOUNTS, account, balance).await?;
    Ok(balance)
}

/// Handles `Bank.Move`, in an ordinary branch or in a shared branch.
pub async fn serve_move<R>(
    database: &Resource<R>,
    request: Request<MoveRequest>,
) -> Result<Response<MoveResponse>, Status>
where
    R: ResourceManager<Transaction = Box<RedbTransaction>>,
{
    let txn = IncomingCall::of(&request)?;
    let leg = request.into_inner();
    let mut tx = match leg.is_shared {
        true => txn.begin_shared(database).await?,
        false => txn.begin(database).await?,
    };
    let balance = apply_leg(&mut tx, &leg.transfer, &leg.account, leg.amount).await?;
    tx.end();
    Ok(Response::new(MoveResponse { balance }))
}
