//! A payment provider that records its requests, and fails on demand. `tests/databases` uses it too.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::outbox::{Admin, QueueStatus, SendError};
use synod::resource::ResourceError;
use synod::steps::StepStore;
use synod::steps::{Phase, Step, StepContext, Steps, StepsBuilder};
use synod::{Attached, BoxError};
use tokio::time::{sleep, timeout};

const TOPIC: &str = "steps:orders";

/// The number of rejections after which a confirm or cancel becomes a dead letter.
pub const MAX_ATTEMPTS: usize = 3;

#[derive(Clone, Default)]
pub struct Provider {
    requests: Arc<Mutex<Vec<Request>>>,
    faults: Arc<Mutex<BTreeMap<String, Fault>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An error that says nothing about its cause.
    Unclassified,
    Retryable,
    Rejected,
    Permanent,
    Panic,
    Hang,
}

struct Request {
    /// The phase and the step's input, as in `try a`.
    name: String,
    step: StepContext,
    has_effect: bool,
}

impl Provider {
    /// Starts configuring the steps of a service that has no step yet, and retries quickly.
    pub fn builder<S: StepStore>(database: &Attached<S>) -> StepsBuilder<S> {
        Steps::builder(database, "orders").delivery(|consumer| {
            let consumer = consumer.max_attempts(MAX_ATTEMPTS.try_into().unwrap());
            consumer.backoff(Duration::from_millis(5), Duration::from_millis(20))
        })
    }

    pub async fn open<S: StepStore>(&self, database: &Attached<S>) -> Steps<S> {
        Self::builder(database).step(self.clone()).open().await.unwrap()
    }

    /// Makes the requests with this name fail until they are [repaired](Self::repair).
    pub fn fail(&self, name: &str, fault: Fault) {
        self.faults.lock().unwrap().insert(name.to_owned(), fault);
    }

    pub fn repair(&self) {
        self.faults.lock().unwrap().clear();
    }

    /// Returns the contexts of all requests with this name, including failed and repeated ones.
    pub fn requests(&self, name: &str) -> Vec<StepContext> {
        let requests = self.requests.lock().unwrap();
        let named = requests.iter().filter(|request| request.name == name);
        named.map(|request| request.step.clone()).collect()
    }

    /// Returns the names of the requests that took effect, in order and separated by commas.
    pub fn effects(&self) -> String {
        let requests = self.requests.lock().unwrap();
        let effects = requests.iter().filter(|request| request.has_effect);
        Vec::from_iter(effects.map(|request| &*request.name)).join(", ")
    }

    pub async fn wait_for_requests(&self, name: &str, count: usize) {
        self.wait_until(name, async || self.requests(name).len() >= count)
            .await;
    }

    /// Waits until the database has no intent and no pending message, so that no request can follow. Returns the
    /// [effects](Self::effects).
    pub async fn idle<S: StepStore>(&self, database: &Attached<S>) -> String {
        let store = &**database;
        // In this order, because an intent turns into a message.
        let has_no_intent = async || {
            store
                .list_intents(TOPIC, None)
                .await
                .is_ok_and(|all| all.is_empty())
        };
        self.wait_until("no intent", has_no_intent).await;
        let admin = Admin::outbox(store);
        let is_done =
            |status: &QueueStatus| !status.queue.topic.starts_with(TOPIC) || status.pending_count == 0;
        let has_no_message = async || admin.status().await.is_ok_and(|all| all.iter().all(is_done));
        self.wait_until("no pending message", has_no_message).await;
        self.effects()
    }

    /// The timeout is shorter than the tests' deadlines, so that an expired deadline cannot be what cancels a step.
    async fn wait_until(&self, what: &str, is_reached: impl AsyncFn() -> bool) {
        let reached = async {
            while !is_reached().await {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let reached = timeout(Duration::from_secs(60), reached).await;
        assert!(
            reached.is_ok(),
            "timed out waiting for: {what}; effects: {}",
            self.effects()
        );
    }

    async fn on_request(&self, phase: Phase, step: StepContext, input: &str) -> Result<(), BoxError> {
        assert_eq!(step.idempotency_key, step.id.idempotency_key(phase));
        let name = format!("{phase:?} {input}").to_lowercase();
        let fault = self.faults.lock().unwrap().get(&name).copied();
        {
            let mut requests = self.requests.lock().unwrap();
            let is_duplicate = requests
                .iter()
                .any(|known| known.has_effect && known.step == step);
            // A try takes effect even if it fails, and is never a valid duplicate.
            let has_effect = phase == Phase::Try || (fault.is_none() && !is_duplicate);
            requests.push(Request {
                name,
                step,
                has_effect,
            });
        }
        match fault {
            None => Ok(()),
            Some(Fault::Unclassified) => Err("404 from https://user:secret@provider/pay?key=secret".into()),
            Some(Fault::Retryable) => Err(ResourceError::Unavailable("the provider is down".into()).into()),
            Some(Fault::Rejected) => Err(SendError::rejected("the amount is invalid").into()),
            Some(Fault::Permanent) => Err(SendError::permanent("the authorization has expired").into()),
            Some(Fault::Panic) => panic!("a bug in the step"),
            Some(Fault::Hang) => std::future::pending().await,
        }
    }
}

impl Step for Provider {
    const NAME: &str = "payment";
    type Input = String;
    /// The step's id.
    type Output = String;
    type Error = BoxError;

    async fn on_try(&self, step: StepContext, input: &String) -> Result<String, BoxError> {
        let output = step.id.to_string();
        self.on_request(Phase::Try, step, input).await.map(|()| output)
    }

    async fn on_confirm(&self, step: StepContext, input: String, output: String) -> Result<(), BoxError> {
        assert_eq!(output, step.id.to_string());
        self.on_request(Phase::Confirm, step, &input).await
    }

    async fn on_cancel(&self, step: StepContext, input: String) -> Result<(), BoxError> {
        self.on_request(Phase::Cancel, step, &input).await
    }
}
