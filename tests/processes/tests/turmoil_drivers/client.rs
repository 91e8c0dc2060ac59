//! The client host: requests transfers from the services, sometimes times out, and retries under the same
//! transfer name.

use std::time::Duration;

use futures::future::join_all;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank::{TransferRequest, TransferResponse, Verdict};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::bank_service;
use crate::history::TransferHistory;
use crate::plan::PlannedTransfer;

/// Backoff between two attempts of a transfer.
const BACKOFF: Duration = Duration::from_millis(150);

/// Issues every call of the plan at its scheduled time, and returns when all have finished.
pub async fn run(calls: Vec<PlannedTransfer>, history: TransferHistory) {
    let channels = [bank_service::channel(1), bank_service::channel(2)];
    let call = |call: PlannedTransfer| {
        let client = BankClient::new(channels[call.service - 1].clone());
        let history = history.clone();
        async move {
            sleep(Duration::from_millis(call.at_ms)).await;
            request_transfer(client, &call, &history).await
        }
    };
    join_all(calls.into_iter().map(call)).await;
}

/// Retries until the transfer commits or the plan's attempt limit is reached. Returns the last response.
pub async fn request_transfer(
    mut client: BankClient<Channel>,
    call: &PlannedTransfer,
    history: &TransferHistory,
) -> Option<Verdict> {
    let mut last = None;
    for attempt in 1..=call.max_attempts {
        let request = TransferRequest {
            transfer: call.transfer.clone(),
            account: call.account.clone(),
            amount: call.amount,
            deadline_ms: call.deadline_ms,
            is_shared: call.is_shared,
            ..TransferRequest::default()
        };
        let call_timeout = Duration::from_millis(call.timeout_ms);
        let response = timeout(call_timeout, client.transfer(request)).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the client timed out")));
        match response.map(tonic::Response::into_inner) {
            Ok(reply) => {
                let verdict = reply.verdict();
                let TransferResponse { gtid, .. } = reply;
                history.entries().replies.push((gtid, verdict));
                last = Some(verdict);
                if verdict == Verdict::Committed {
                    break;
                }
            }
            Err(status) => {
                tracing::debug!(transfer = %call.transfer, %status, "a call failed");
                history.entries().failed_call_count += 1;
                last = None;
            }
        }
        if attempt < call.max_attempts {
            sleep(BACKOFF).await;
        }
    }
    last
}
