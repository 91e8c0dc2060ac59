//! The bank's client. It requests transfers and records the responses for the audit.

use std::time::Duration;

use prost::Message as _;
use synod::BoxError;
use synod_rigs::bank::{TransferRequest, TransferResponse, Verdict};
use tokio::task::JoinHandle;

use super::deployment::Deployment;

/// Where a transfer waits for the fault, and what it does afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    /// The initiator's branch and the handler's are both open.
    InHandler,
    /// Both branches are shared, and therefore open until the commit.
    Shared,
    /// The initiator's branch is open, and the other one is prepared.
    BeforeOwnPrepare,
    /// Both branches are prepared, so the commit is decided even if the databases are down.
    BeforeCommit,
    /// Both branches are prepared. An abort is delivered only once.
    BeforeAbort,
}

impl Hold {
    pub(super) const ALL: [Self; 5] = [
        Self::InHandler,
        Self::Shared,
        Self::BeforeOwnPrepare,
        Self::BeforeCommit,
        Self::BeforeAbort,
    ];

    pub(super) fn prepared_count(self) -> usize {
        match self {
            Self::InHandler | Self::Shared => 0,
            Self::BeforeOwnPrepare => 1,
            Self::BeforeCommit | Self::BeforeAbort => 2,
        }
    }
}

pub(super) struct Transfer<'a> {
    pub(super) initiator: usize,
    /// An instance of the other service.
    pub(super) callee: usize,
    pub(super) account: String,
    pub(super) deadline: Duration,
    /// Where the transfer waits, and the address of the gate.
    pub(super) hold: Option<(Hold, &'a str)>,
}

pub(super) struct Teller {
    http: reqwest::Client,
    /// The response to each transfer, by its number. `None` if the initiator died first.
    responses: Vec<JoinHandle<Option<TransferResponse>>>,
}

impl Teller {
    pub(super) fn new() -> Result<Self, BoxError> {
        let http = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0);
        Ok(Self {
            http: http.build()?,
            responses: Vec::new(),
        })
    }

    /// Starts a transfer. The receiver gets a copy of the response.
    pub(super) fn start(
        &mut self,
        deployment: &Deployment,
        transfer: Transfer<'_>,
    ) -> tokio::sync::oneshot::Receiver<TransferResponse> {
        let (number, initiator) = (self.responses.len(), transfer.initiator);
        let mut request = TransferRequest {
            transfer: number.to_string(),
            account: transfer.account,
            amount: number as u64 + 1,
            deadline_ms: transfer.deadline.as_millis().try_into().unwrap(),
            credit_at: deployment.route(initiator, transfer.callee),
            ..TransferRequest::default()
        };
        if let Some((hold, gate)) = transfer.hold {
            match hold {
                Hold::InHandler => request.credit_gate = gate.to_owned(),
                _ => request.decision_gate = gate.to_owned(),
            }
            if matches!(hold, Hold::BeforeCommit | Hold::BeforeAbort) {
                request.debit_at = deployment.route(initiator, initiator ^ 2);
            }
            request.is_shared = hold == Hold::Shared;
            request.is_debit_shared = hold == Hold::Shared;
            request.aborts = hold == Hold::BeforeAbort;
        }
        let url = format!("http://{}/transfer", deployment.address(initiator));
        let sending = self.http.post(url).body(request.encode_to_vec()).send();
        let (copy, receiver) = tokio::sync::oneshot::channel();
        self.responses.push(tokio::spawn(async move {
            let response = TransferResponse::decode(sending.await.ok()?.bytes().await.ok()?).unwrap();
            let _is_ignored = copy.send(response.clone());
            Some(response)
        }));
        receiver
    }

    /// Waits until every transfer has ended. Returns whether each committed, if its initiator responded.
    pub(super) async fn finish(self) -> Result<Vec<Option<bool>>, BoxError> {
        let mut results = Vec::new();
        for (number, response) in self.responses.into_iter().enumerate() {
            let response = tokio::time::timeout(synod_rigs::STEP_TIMEOUT, response).await;
            let response = response.map_err(|_| format!("transfer {number} never ended"))??;
            results.push(match response.as_ref().map(TransferResponse::verdict) {
                Some(Verdict::Unspecified) => return Err(format!("transfer {number}: {response:?}").into()),
                verdict => verdict.map(|verdict| verdict == Verdict::Committed),
            });
        }
        Ok(results)
    }
}
