//! Limits the time of a topic's handlers, and remembers those that could not be cancelled.
//!
//! A handler that blocks its thread keeps running after its timeout. If each retry of its message started another one, they
//! would take all of the runtime's threads.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::Delivery;
use crate::outbox::SendError;

pub(super) struct HungHandlers {
    pub(super) handler_timeout: Duration,
    /// By the source and the id of their message.
    tasks: Mutex<BTreeMap<(String, String), AbortHandle>>,
}

impl HungHandlers {
    pub(super) fn new(handler_timeout: Duration) -> Self {
        Self {
            handler_timeout,
            tasks: Mutex::default(),
        }
    }

    /// Fails if the handler of an earlier attempt is still running.
    pub(super) fn check(&self, delivery: &Delivery) -> Result<(), SendError> {
        let mut tasks = self.tasks();
        tasks.retain(|_, task| !task.is_finished());
        if tasks.is_empty() || !tasks.contains_key(&identity_of(delivery)) {
            return Ok(());
        }
        Err(SendError::timed_out(
            "the handler of an earlier attempt has timed out, and is still blocking its thread; use \
             `tokio::task::spawn_blocking`, and give its blocking calls a timeout",
        ))
    }

    /// Runs a message's handler in a task of its own, so that it times out even if it blocks its thread.
    pub(super) fn run<Fut>(
        &self,
        delivery: &Delivery,
        handling: Fut,
    ) -> impl Future<Output = Result<(), SendError>> + use<'_, Fut>
    where
        Fut: Future<Output = Result<(), SendError>> + Send + 'static,
    {
        let identity = identity_of(delivery);
        async move {
            let mut task = AbortOnDropHandle::new(tokio::spawn(handling.in_current_span()));
            let Ok(joined) = timeout(self.handler_timeout, &mut task).await else {
                self.tasks().insert(identity, task.abort_handle());
                let limit = self.handler_timeout;
                return Err(SendError::timed_out(format!(
                    "the handler timed out after {limit:?}"
                )));
            };
            joined.unwrap_or_else(|error| Err(panicked(&crate::panic::panic_message(error))))
        }
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<(String, String), AbortHandle>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn panicked(message: &str) -> SendError {
    SendError::rejected(format!("the handler panicked: {message}"))
}

fn identity_of(delivery: &Delivery) -> (String, String) {
    (delivery.source.clone(), delivery.id.clone())
}
