//! The worker's two tasks for the store: one reads what the core asks for, one writes results.

use std::sync::Arc;
use std::time::Duration;

use synod_participant_core::Timestamp;
use synod_participant_core::relay::Relay;

use super::queue::QueueWriter;
use super::worker::ConsumerWorker;
use super::{MAX_STORE_RETRY, STORE_RETRY_INITIAL};
use crate::resource::ResourceError;

/// Reads what the core asks for, and tells it the time.
pub(super) async fn read_rows(worker: Arc<ConsumerWorker>) {
    let mut retry = STORE_RETRY_INITIAL;
    loop {
        if let Err(error) = worker.ensure_initialized().await {
            worker.wait_to_read(&error, &mut retry).await;
            continue;
        }
        let request = worker.state().relay.poll_read();
        if let Some(request) = request {
            match worker.queue.find(&request).await {
                Ok(found) => {
                    retry = STORE_RETRY_INITIAL;
                    worker.set_store_error(|state| &mut state.read_error, String::new());
                    // The core's timers must fire even while there is always more to read.
                    worker.step(|relay, now| {
                        relay.on_rows(&found);
                        relay.on_timeout(now);
                    });
                }
                Err(error) => {
                    worker.state().relay.on_read_failed();
                    worker.wait_to_read(&error, &mut retry).await;
                }
            }
            continue;
        }
        let timeout = worker.state().relay.next_timeout();
        let due = async {
            match timeout {
                Some(at) => {
                    let delay = at.duration_since(Timestamp::default());
                    tokio::time::sleep_until(worker.started + delay).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => worker.step(Relay::on_timeout),
            () = worker.to_read.notified() => {}
        }
    }
}

/// Writes results: all that have gathered during the last write, in one local transaction.
pub(super) async fn settle(worker: Arc<ConsumerWorker>) {
    let mut retry = STORE_RETRY_INITIAL;
    loop {
        let written = {
            let mut writer = worker.writer.lock().await;
            worker.write_pending(&mut writer).await
        };
        match written {
            Ok(true) => {
                retry = STORE_RETRY_INITIAL;
                worker.set_store_error(|state| &mut state.write_error, String::new());
            }
            Ok(false) => worker.to_settle.notified().await,
            Err(error) => {
                let text = format!("results cannot be written: {error}");
                worker.set_store_error(|state| &mut state.write_error, text);
                tokio::time::sleep(retry).await;
                retry = (retry * 2).min(MAX_STORE_RETRY);
            }
        }
    }
}

impl ConsumerWorker {
    /// Writes what the core has gathered, and answers whether there was anything.
    pub(super) async fn write_pending(&self, writer: &mut QueueWriter) -> Result<bool, ResourceError> {
        if !*self.is_initialized.borrow() {
            return Ok(false);
        }
        let pending = self.state().relay.poll_acks();
        let Some(settlement) = pending else {
            return Ok(false);
        };
        let delivered_count = settlement.delivered.len();
        tracing::trace!(consumer = %self.consumer.name, delivered_count, "writes what came of attempts");
        match writer.settle(&settlement).await {
            Ok(watermark) => {
                self.step(|relay, now| relay.on_acks_written(now, &settlement, watermark));
                Ok(true)
            }
            Err(error) => {
                self.state().relay.on_acks_write_failed(settlement);
                Err(error)
            }
        }
    }

    /// After the store could not be read.
    async fn wait_to_read(&self, error: &ResourceError, retry: &mut Duration) {
        let text = format!("the outbox cannot be read: {error}");
        self.set_store_error(|state| &mut state.read_error, text);
        tokio::time::sleep(*retry).await;
        *retry = (*retry * 2).min(MAX_STORE_RETRY);
    }
}
