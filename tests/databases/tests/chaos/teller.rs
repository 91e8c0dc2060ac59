//! The bank's client. It requests transfers and records the responses for the audit.

use std::collections::BTreeMap;
use std::time::Duration;

use synod::BoxError;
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
    responses: Vec<JoinHandle<Option<String>>>,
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
    ) -> tokio::sync::oneshot::Receiver<String> {
        let (number, initiator) = (self.responses.len(), transfer.initiator);
        let mut request = BTreeMap::from([
            ("name", number.to_string()),
            ("account", transfer.account),
            ("amount", (number + 1).to_string()),
            ("deadline_ms", transfer.deadline.as_millis().to_string()),
            ("credit", deployment.route(initiator, transfer.callee)),
        ]);
        if let Some((hold, gate)) = transfer.hold {
            let twin = ("debit", deployment.route(initiator, initiator ^ 2));
            let at = |key| (key, gate.to_owned());
            request.extend(match hold {
                Hold::InHandler => vec![at("handler_gate")],
                Hold::Shared => vec![at("gate"), ("shared", String::new())],
                Hold::BeforeOwnPrepare => vec![at("gate")],
                Hold::BeforeCommit => vec![at("gate"), twin],
                Hold::BeforeAbort => vec![at("gate"), twin, ("abort", String::new())],
            });
        }
        let url = format!("http://{}/transfer", deployment.address(initiator));
        let sending = self.http.post(url).json(&request).send();
        let (copy, receiver) = tokio::sync::oneshot::channel();
        self.responses.push(tokio::spawn(async move {
            let response = sending.await.ok()?.text().await.ok()?;
            let _is_ignored = copy.send(response.clone());
            Some(response)
        }));
        receiver
    }

    /// Waits until every transfer has ended. Returns whether each committed, if its initiator responded.
    pub(super) async fn finish(self) -> Result<Vec<Option<bool>>, BoxError> {
        let mut results = Vec::new();
        for (number, response) in self.responses.into_iter().enumerate() {
            let response = tokio::time::timeout(synod_processes::STEP_TIMEOUT, response).await;
            let response = response.map_err(|_| format!("transfer {number} never ended"))??;
            results.push(match response.as_deref() {
                None => None,
                Some("committed") => Some(true),
                Some(response) if response.starts_with("failed: ") => Some(false),
                Some(response) => return Err(format!("transfer {number}: {response}").into()),
            });
        }
        Ok(results)
    }
}
