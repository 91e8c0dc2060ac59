//! One office's half of a transfer, for the offices of real processes and of the simulated network.

use synod::resource::ResourceManager;
use synod::stores::redb::{Inserted, RedbTransaction};
use synod::{BranchTransaction, Resource};
use tonic::{Request, Response, Status};

use super::bank::{MoveReply, MoveRequest};
use super::{ACCOUNTS, TRANSFERS};

/// Books the transfer, and returns the new balance. A second effect of the same transfer is refused (T2).
pub async fn book(
    tx: &mut RedbTransaction,
    transfer: &str,
    account: &str,
    amount: i64,
) -> Result<u64, Status> {
    let amount_bytes = amount.to_be_bytes().to_vec();
    if tx.insert(TRANSFERS, transfer, amount_bytes).await? == Inserted::Before {
        return Err(Status::already_exists(format!("{transfer} is booked already")));
    }
    let balance = tx.get_u64_for_update(ACCOUNTS, account).await?;
    let balance = balance.ok_or_else(|| Status::not_found(format!("no account {account}")))?;
    let balance = balance
        .checked_add_signed(amount)
        .ok_or_else(|| Status::out_of_range("not that much there"))?;
    tx.put_u64(ACCOUNTS, account, balance).await?;
    Ok(balance)
}

/// Serves `Bank.Move`, in an ordinary branch or in one that stays open until the commit.
pub async fn serve_move<R>(
    database: &Resource<R>,
    request: Request<MoveRequest>,
) -> Result<Response<MoveReply>, Status>
where
    R: ResourceManager<Transaction = Box<RedbTransaction>>,
{
    let is_open = request.get_ref().is_open;
    let work = async |mut tx: BranchTransaction<R>, asked: MoveRequest| {
        let balance = book(&mut tx, &asked.transfer, &asked.account, asked.amount).await?;
        Ok(MoveReply { balance })
    };
    match is_open {
        true => database.open_branch(request, work).await,
        false => database.branch(request, work).await,
    }
}
