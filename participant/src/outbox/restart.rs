//! How a worker rebuilds its core from the store: when this process begins to relay; after a panic, which may
//! have
//! left anything half done; and after a failed change by an operator, which may be in the store.

use super::worker::{ConsumerWorker, WorkerState};
use crate::resource::ResourceError;

impl ConsumerWorker {
    /// Has the core built again. Until then it is not used.
    pub(super) fn reset(&self) {
        self.is_initialized.send_replace(false);
        self.to_read.notify_one();
    }

    /// Another process relays from now on.
    pub(super) fn end(&self) {
        self.reset();
        self.state().end_streams("another process relays the messages");
    }

    /// Returns when the core is ready for streams.
    pub(super) async fn initialized(&self) {
        // This cannot fail: the worker has the sender.
        let _ = self
            .is_initialized
            .subscribe()
            .wait_for(|has_begun| *has_begun)
            .await;
    }

    /// One of the store's tasks has panicked, or runs again. What it had taken from the core is lost.
    pub(super) fn on_task_panicked(&self, last_error: fn(&mut WorkerState) -> &mut String, panic: String) {
        if !panic.is_empty() {
            self.reset();
        }
        *last_error(&mut self.state()) = panic;
    }

    /// A relay's task has panicked, or runs again.
    pub(super) fn on_relay_panicked(&self, panic: String) {
        let mut state = self.state();
        if state.streams.is_empty() && !panic.is_empty() {
            state.last_error = panic;
        }
    }

    /// Builds the core if that is due. To be called between two reads.
    pub(super) async fn ensure_initialized(&self) -> Result<(), ResourceError> {
        let mut turn = self.ownership.clone();
        while !*self.is_initialized.borrow() {
            if turn.wait_for(|has_turn| *has_turn).await.is_err() {
                // The outbox is gone, and with it this task in a moment.
                std::future::pending::<()>().await;
            }
            // A change of the store that is under way is told to the core first.
            let mut writer = self.writer.lock().await;
            let seed = crate::random::random_u64();
            let (relay, resource) = writer.begin(self.consumer.options.clone(), seed).await?;
            {
                let mut state = self.state();
                state.end_streams("the relay begins again with what the store has");
                (state.relay, state.resource) = (relay, resource);
                self.is_initialized.send_replace(true);
            }
            // Another process has relayed since, or does now: what was read is old.
            if let Ok(true) = turn.has_changed() {
                self.end();
                continue;
            }
            tracing::info!(consumer = %self.consumer.name, "the relay begins with what the store has");
        }
        Ok(())
    }
}
