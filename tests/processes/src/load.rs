//! Transfers from many callers at once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::bank::bank_client::BankClient;
use super::bank::{TransferReply, TransferRequest, Verdict};
use super::eventually;
use super::office::Office;
use super::{ACCOUNT_COUNT, account};

/// The pause after a call that did not commit.
const PAUSE: Duration = Duration::from_millis(20);

/// Numbers the transfers of all loads, so that concurrent loads use distinct names.
static BEGUN_COUNT: AtomicUsize = AtomicUsize::new(0);

/// What callers were told, by transfer. A call that broke off has no answer.
pub type Answers = BTreeMap<String, Option<TransferReply>>;

/// Callers in the background of a test.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    callers: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Shared {
    answers: Mutex<Answers>,
    is_over: AtomicBool,
    deadline_ms: u64,
}

impl Load {
    /// Starts `caller_count` callers at an office. Each works on accounts of its own, so that they meet nobody's locks, and
    /// makes one transfer after the other.
    pub fn start(office: &Office, caller_count: usize, deadline_ms: u64) -> Self {
        assert!(caller_count <= ACCOUNT_COUNT, "each caller has an account");
        let shared = Arc::new(Shared {
            deadline_ms,
            ..Shared::default()
        });
        let mut callers = JoinSet::new();
        for caller in 0..caller_count {
            callers.spawn(call(office.client(), caller, caller_count, shared.clone()));
        }
        Self { shared, callers }
    }

    /// How many transfers callers were told are committed.
    pub fn committed_count(&self) -> usize {
        let answers = self.shared.answers.lock().unwrap();
        let committed = |reply: &&TransferReply| reply.verdict() == Verdict::Committed;
        answers.values().flatten().filter(committed).count()
    }

    /// Waits for `more` further commits.
    pub async fn commits(&self, more: usize) {
        let wanted = self.committed_count() + more;
        eventually(&format!("{more} more commits under load"), async || {
            (self.committed_count() >= wanted).then_some(())
        })
        .await;
    }

    /// Waits for the answers to the last calls, and returns all.
    pub async fn stop(mut self) -> Answers {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let all = async { while self.callers.join_next().await.is_some() {} };
        tokio::time::timeout(super::STEP, all)
            .await
            .expect("the last calls are answered in time");
        std::mem::take(&mut *self.shared.answers.lock().unwrap())
    }
}

/// The account of a transfer that a load has made.
pub fn account_of(transfer: &str) -> String {
    let index = transfer.split('-').nth(1).and_then(|index| index.parse().ok());
    account(index.expect("a load's transfers are named load-ACCOUNT-NUMBER"))
}

async fn call(
    mut bank: BankClient<tonic::transport::Channel>,
    caller: usize,
    step: usize,
    shared: Arc<Shared>,
) {
    // A transaction in doubt keeps its account locked, so the caller goes on with the next account of its own.
    let mut index = caller;
    while !shared.is_over.load(Ordering::Relaxed) {
        let number = BEGUN_COUNT.fetch_add(1, Ordering::Relaxed);
        let transfer = format!("load-{index}-{number}");
        let request = TransferRequest {
            transfer: transfer.clone(),
            account: account(index),
            amount: 1,
            deadline_ms: shared.deadline_ms,
            extra_branch_count: 0,
            is_open: false,
        };
        let answer = bank.transfer(request).await.ok().map(tonic::Response::into_inner);
        if answer
            .as_ref()
            .is_none_or(|reply| reply.verdict() != Verdict::Committed)
        {
            index = if index + step < ACCOUNT_COUNT {
                index + step
            } else {
                caller
            };
            sleep(PAUSE).await;
        }
        shared.answers.lock().unwrap().insert(transfer, answer);
    }
}
