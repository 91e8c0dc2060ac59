//! Has workers apply the messages of a topic, and verifies that they have (T24).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_participant_core::inbox::{BatchError, InboxAction, decide};
use tokio_util::sync::CancellationToken;

use super::app_error::AppError;
use super::duplicates::{DuplicateFinder, StoredRow};
use super::queue::{JobQueue, JobResult};
use super::reply::JobDescription;
use crate::error::BoxError;
use crate::inbox::transactional::limit_rate_of_steps;
use crate::inbox::{Delivery, ExternalHandler, variant};
use crate::outbox::SendError;
use crate::stores::sql::scripts::MessageIdentity;

pub(super) struct TopicHandler {
    queue: Arc<JobQueue>,
    duplicates: DuplicateFinder,
    /// See [`ExternalHandler::completion`].
    running: Mutex<BTreeMap<MessageIdentity, CancellationToken>>,
}

/// Lists messages as running until it is dropped.
struct RunningMessages<'a> {
    handler: &'a TopicHandler,
    messages: &'a [MessageIdentity],
    completion: CancellationToken,
}

impl Drop for RunningMessages<'_> {
    fn drop(&mut self) {
        self.handler.duplicates.forget(self.messages);
        let mut running = self.handler.running();
        for message in self.messages {
            running.remove(message);
        }
        self.completion.cancel();
    }
}

#[tonic::async_trait]
impl ExternalHandler for TopicHandler {
    async fn apply(&self, deliveries: &[&Delivery]) -> Result<usize, BatchError> {
        let identities = Vec::from_iter(deliveries.iter().copied().map(MessageIdentity::of));
        // Two relays can send the same message at once. The scheduler then passes each copy alone.
        if BTreeSet::from_iter(&identities).len() < identities.len() {
            return Err(message_error(SendError::rejected(
                "the message's id is not unique",
            )));
        }
        let _running = self.wait_for_turn(&identities).await;
        let rows = self.duplicates.find_recent(&identities).await.map_err(outage)?;
        let (mut messages, mut records) = (Vec::new(), Vec::new());
        for (&delivery, row) in deliveries.iter().zip(rows) {
            if let Some(record) = self.record_for(delivery, row).await? {
                messages.push(delivery.into());
                records.push(record);
            }
        }
        let duplicate_count = deliveries.len() - records.len();
        if !records.is_empty() {
            self.run(JobDescription::Messages(messages), records.into())
                .await?;
        }
        Ok(duplicate_count)
    }

    fn expect(&self, delivery: &Delivery) {
        self.duplicates.expect(delivery);
    }

    fn batch_len_limit(&self) -> usize {
        self.queue.batch_len_limit()
    }

    fn check_connected(&self) -> Result<(), BoxError> {
        self.queue.check_connected()
    }

    fn capacity(&self) -> usize {
        self.queue.capacity()
    }

    async fn underused_for(&self, period: Duration) {
        self.queue.underused_for(period).await;
    }

    fn completion(&self, delivery: &Delivery) -> Option<CancellationToken> {
        self.running().get(&MessageIdentity::of(delivery)).cloned()
    }
}

impl TopicHandler {
    pub(super) fn new(queue: Arc<JobQueue>, inbox: &str, topic: &str) -> Arc<Self> {
        Arc::new(Self {
            duplicates: DuplicateFinder::new(queue.database.clone(), inbox, topic),
            queue,
            running: Mutex::default(),
        })
    }

    /// Waits for earlier deliveries of the same messages, which a sender repeats when its own timeout expires.
    async fn wait_for_turn<'a>(&'a self, messages: &'a [MessageIdentity]) -> RunningMessages<'a> {
        loop {
            let earlier = {
                let mut running = self.running();
                let Some(earlier) = messages.iter().find_map(|message| running.get(message)) else {
                    let completion = CancellationToken::new();
                    running.extend(
                        messages
                            .iter()
                            .map(|message| (message.clone(), completion.clone())),
                    );
                    return RunningMessages {
                        handler: self,
                        messages,
                        completion,
                    };
                };
                earlier.clone()
            };
            earlier.cancelled().await;
        }
    }

    /// Returns the identity and the content under which a delivery is to be recorded, or `None` if it is a duplicate.
    async fn record_for(
        &self,
        delivery: &Delivery,
        mut row: StoredRow,
    ) -> Result<Option<Delivery>, BatchError> {
        let (mut record, mut is_variant) = (delivery.clone(), false);
        loop {
            let action = decide(delivery, row.compared_with(&record), row.horizon, is_variant);
            match action.map_err(message_error)? {
                InboxAction::Apply => return Ok(Some(record)),
                InboxAction::Skip => return self.await_applied(&record).await.map(|()| None),
                InboxAction::LookUpVariant => (record, is_variant) = (variant(delivery), true),
            }
            let identity = [MessageIdentity::of(&record)];
            row = self.duplicates.find_now(&identity).await.map_err(outage)?[0];
        }
    }

    /// Runs a job. Only a receipt or the deduplication rows prove that its messages are applied, whatever the worker reports.
    async fn run(&self, job: JobDescription, records: Arc<[Delivery]>) -> Result<(), BatchError> {
        let error = match self.queue.run(job, records.clone()).await {
            Ok(JobResult::Committed) => return Ok(()),
            Ok(JobResult::Succeeded) => message_error(SendError::rejected(
                "the handler reported success, but committed nothing; it must enlist its database",
            )),
            Ok(JobResult::Failed(error)) => classify(error),
            Ok(JobResult::Decided(gtid)) => {
                return self.queue.database.await_completion(gtid).await.map_err(outage);
            }
            Ok(JobResult::FailedInTransaction {
                error,
                may_have_run_step,
            }) => {
                limit_rate_of_steps(may_have_run_step).await;
                message_error(error)
            }
            Err(error) => message_error(error),
        };
        let identities = Vec::from_iter(records.iter().map(MessageIdentity::of));
        let rows = self.duplicates.find_now(&identities).await.map_err(outage)?;
        let is_applied =
            |(record, row): (&Delivery, StoredRow)| row.compared_with(record).proves_applied(record);
        if !records.iter().zip(rows).all(is_applied) {
            return Err(error);
        }
        for record in records.iter() {
            self.await_applied(record).await?;
        }
        Ok(())
    }

    /// Waits until the global transaction that has applied a message is complete, if there is one (T39).
    async fn await_applied(&self, record: &Delivery) -> Result<(), BatchError> {
        match self.queue.may_be_transactional() {
            true => self.queue.database.await_applied(record).await.map_err(outage),
            false => Ok(()),
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<MessageIdentity, CancellationToken>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn classify(error: AppError) -> BatchError {
    match error {
        error if error.is_outage() => outage(SendError::unavailable(error)),
        error if error.permanent => message_error(SendError::permanent(error)),
        error if error.timed_out => message_error(SendError::timed_out(error)),
        error if error.is_transient() => message_error(SendError::unavailable(error)),
        error => message_error(SendError::rejected(error)),
    }
}

/// Returns an error that any of a job's messages may have caused. If it has several, each then runs alone.
fn message_error(error: SendError) -> BatchError {
    BatchError {
        index: Some(0),
        error,
    }
}

/// Returns an error that no message has caused.
fn outage(error: SendError) -> BatchError {
    BatchError { index: None, error }
}
