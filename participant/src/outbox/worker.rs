//! Drives the relay core of one queue: runs its operations on the tables and its runs on the sink.

use std::convert::Infallible;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures::future::{BoxFuture, Fuse, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use synod_participant_core::relay::{
    self, CompletionQuery, Incomplete, Operation, QueuedMessage, RelayOptions, RelayResults, RunId,
};
use synod_participant_core::step::Phase;
use synod_proto::text::{redact_urls, truncate_text};
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};

use super::consumer::ReadObserver;
use super::poller::{Poller, QueueLease};
use super::send_spans::SendSpans;
use super::sink::{DynSink, KafkaInspection, catch_panic};
use super::store::{DeliveryRecorder, OutboxTables, Queue};
use super::{Consumer, Delivery, SendError};
use crate::error::text::error_message;
use crate::random::random_u64;
use crate::resource::{CoordinatorLink, ResourceError};
use crate::risk::{self, AcceptanceTable, RiskWatch, Usage};

/// A failing message is logged at this attempt, which the default backoff reaches after a few seconds.
const LOGGED_ATTEMPT: u32 = 5;

/// Interval at which a worker without other events asks whether its relay is failing.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// A message that this process cannot relay is postponed for this long, in which another one takes the lease.
const DELAY_WITHOUT_COORDINATOR: Duration = Duration::from_secs(5);

const NO_COORDINATOR: &str = "the relay has no coordinator, so it leaves the messages of Synod transactions to one that has; \
                              configure the coordinator in an agent, or attach the database in a Rust service";

const SESSION_ENDED: &str =
    "the relay's participant has shut down, so it leaves the messages of Synod transactions to another relay";

pub(super) struct QueueWorker {
    queue: Queue,
    sink: Arc<dyn DynSink>,
    options: RelayOptions,
    timeout: Duration,
    read_observer: Option<ReadObserver>,
    recorder: Arc<DeliveryRecorder>,
    /// Set once the sink's destination may be used (T36).
    risk_watch: OnceCell<RiskWatch>,
    coordinator_warning: Once,
}

/// The result of a successful [`Operation`].
enum OperationOutput {
    SinkReady,
    Read(Vec<QueuedMessage>),
    Written,
}

/// The error that is recorded for operators.
#[derive(Default)]
struct ErrorReport {
    /// `None` before the first report, because a previous relay may have left an error.
    logged: Option<String>,
    is_recorded: bool,
}

type OperationResult = (Option<OperationOutput>, ErrorReport);

impl QueueWorker {
    pub(super) fn new(queue: Queue, consumer: &Consumer, tables: &dyn OutboxTables) -> Self {
        let (recorder, has_other_processes) = (tables.recorder(), tables.hint_channel().is_some());
        let options = RelayOptions {
            is_shareable: consumer.options.is_shareable && has_other_processes,
            awaits_completion: queue.step_phase(&[]).is_none(),
            ..consumer.options.clone()
        };
        // A series that starts at 0 shows the first delivery as an increase.
        recorder
            .counts()
            .by_consumer
            .entry(queue.consumer.clone())
            .or_default();
        Self {
            recorder: recorder.clone(),
            risk_watch: OnceCell::new(),
            coordinator_warning: Once::new(),
            queue,
            sink: consumer.sink.clone(),
            options,
            timeout: consumer.timeout,
            read_observer: consumer.read_observer.clone(),
        }
    }

    pub(super) fn new_lease(&self) -> Arc<QueueLease> {
        QueueLease::new(&self.options)
    }

    /// Relays the partitions that the poller assigns.
    pub(super) async fn run(self: Arc<Self>, poller: Arc<Poller>, lease: Arc<QueueLease>) -> Infallible {
        loop {
            let Err(panic) = crate::panic::catch(self.relay(&poller, &lease)).await;
            tracing::error!(
                consumer = self.queue.consumer,
                topic = self.queue.topic,
                panic,
                "the relay panicked; restarting it"
            );
            sleep(HEALTH_INTERVAL).await;
        }
    }

    async fn relay(&self, poller: &Poller, lease: &QueueLease) -> Infallible {
        let mut assigned = lease.assigned.subscribe();
        let mut hints = poller.tables.hints().subscribe(&self.queue.topic);
        let mut health = tokio::time::interval(HEALTH_INTERVAL);
        health.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let clock = &lease.clock;
        let mut core = relay::Relay::new(clock.now(), self.options.clone(), random_u64());
        let (mut runs, mut queries) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut operation = Fuse::<BoxFuture<'_, OperationResult>>::terminated();
        let (mut report, mut was_reassigned) = (ErrorReport::default(), false);
        loop {
            let now = clock.now();
            let partitions = *assigned.borrow_and_update();
            core.on_assigned(now, partitions);
            core.set_max_concurrent_runs(self.sink.max_concurrent_runs());
            let is_failing = core.is_failing(now);
            lease.record_status(&core, now);
            while let Some(query) = core.poll_completion_query() {
                queries.push(self.query_completion(query).map(move |result| (query, result)));
            }
            while let Some((id, run)) = core.poll_run(now) {
                runs.push(self.send(id, run));
            }
            if let Some(next) = core.poll_operation(now) {
                report.is_recorded &= !std::mem::take(&mut was_reassigned);
                operation = self
                    .perform_and_report(poller, next, std::mem::take(&mut report))
                    .boxed()
                    .fuse();
            }
            tokio::select! {
                Some(first) = runs.next() => {
                    let now = clock.now();
                    let others = std::iter::from_fn(|| runs.next().now_or_never().flatten());
                    let mut delivered = Vec::new();
                    for (id, result) in [first].into_iter().chain(others) {
                        for QueuedMessage { gtid, delivery, .. } in core.delivered_by(id, &result) {
                            delivered.extend(self.queue.published_message(*gtid, &delivery.id, &delivery.key));
                        }
                        core.on_sent(now, id, result);
                    }
                    self.recorder.report(delivered);
                }
                Some(first) = queries.next() => {
                    let others = std::iter::from_fn(|| queries.next().now_or_never().flatten());
                    for (query, result) in [first].into_iter().chain(others) {
                        core.on_completion(clock.now(), query, &result);
                    }
                }
                (output, updated) = &mut operation => {
                    report = updated;
                    match output {
                        Some(OperationOutput::SinkReady) => core.on_sink_ready(),
                        Some(OperationOutput::Read(messages)) => core.on_read(clock.now(), messages),
                        Some(OperationOutput::Written) => core.on_written(clock.now()),
                        None => core.on_operation_failed(clock.now()),
                    }
                }
                Ok(()) = hints.changed() => core.on_published(clock.now()),
                () = lease.ready.notified() => core.on_ready(clock.now()),
                _ = assigned.changed() => was_reassigned = true,
                _ = health.tick(), if !partitions.is_empty() || is_failing => {}
                () = clock.sleep_until(core.next_timeout()) => {}
            }
        }
    }

    async fn query_completion(&self, query: CompletionQuery) -> Result<(), Incomplete> {
        if let Some(CoordinatorLink(session)) = self.recorder.link() {
            // A relay outlives the session in every graceful shutdown, so that deserves no warning.
            let after_shutdown = || Incomplete {
                reason: SESSION_ENDED.to_owned(),
                age: Duration::ZERO,
                has_coordinator: false,
            };
            let result = session.query_completion(query).await;
            return result.unwrap_or_else(|| Err(after_shutdown()));
        }
        let Queue { consumer, topic } = &self.queue;
        self.coordinator_warning
            .call_once(|| tracing::warn!(consumer, topic, "{NO_COORDINATOR}"));
        Err(Incomplete {
            reason: NO_COORDINATOR.to_owned(),
            age: DELAY_WITHOUT_COORDINATOR,
            has_coordinator: false,
        })
    }

    async fn send(&self, id: RunId, run: Vec<Delivery>) -> (RunId, Result<(), SendError>) {
        let spans = SendSpans::start(&self.queue.consumer, &run);
        let count_of = |phase| {
            let has_phase = |one: &&Delivery| {
                self.queue
                    .step_phase(&one.key)
                    .is_some_and(|(_, own)| own == phase)
            };
            run.iter().filter(has_phase).count() as u64
        };
        let (count, confirm_count, cancel_count) = (
            run.len() as u64,
            count_of(Phase::Confirm),
            count_of(Phase::Cancel),
        );
        let sending = timeout(self.timeout, catch_panic(self.sink.clone().send(run)));
        let timed_out = |_| Err(SendError::unavailable(self.timeout_message()));
        let sent = spans
            .run(sending.map(|sent| sent.unwrap_or_else(timed_out)))
            .await;
        if sent.is_ok() {
            let mut counts = self.recorder.counts();
            *counts.by_consumer.entry(self.queue.consumer.clone()).or_default() += count;
            counts.confirm_count += confirm_count;
            counts.cancel_count += cancel_count;
        }
        (id, sent)
    }

    fn timeout_message(&self) -> String {
        format!("the sink did not respond within {:?}", self.timeout)
    }

    async fn perform_and_report(
        &self,
        poller: &Poller,
        operation: Operation,
        mut report: ErrorReport,
    ) -> OperationResult {
        let performed = crate::panic::catch(self.perform(poller, operation)).await;
        let performed = performed.unwrap_or_else(|panic| Err(format!("the relay panicked: {panic}")));
        let error = truncate_text(performed.as_ref().err().cloned().unwrap_or_default());
        let Queue { consumer, topic } = &self.queue;
        if report.logged.as_ref() != Some(&error) {
            match (error.is_empty(), &report.logged) {
                (false, _) => tracing::warn!(consumer, topic, error, "cannot relay messages; retrying"),
                (true, Some(_)) => tracing::info!(consumer, topic, "relaying messages again"),
                (true, None) => {}
            }
            report.is_recorded = false;
        }
        if !report.is_recorded {
            report.is_recorded = poller
                .tables
                .report(&poller.name, &self.queue, &error)
                .await
                .is_ok();
        }
        report.logged = Some(error);
        (performed.ok(), report)
    }

    async fn perform(&self, poller: &Poller, operation: Operation) -> Result<OperationOutput, String> {
        match operation {
            Operation::CheckSink => {
                let checked = timeout(self.timeout, self.sink.ready(&self.queue.topic)).await;
                let checked = checked.map_err(|_| self.timeout_message())?;
                checked.map_err(|error| redact_urls(&error_message(&*error)))?;
                let admitting = || self.admit_destination(poller.tables.acceptances());
                let admitted = self.risk_watch.get_or_try_init(admitting).await;
                admitted.map_err(|error| redact_urls(&error.to_string()))?;
                Ok(OperationOutput::SinkReady)
            }
            Operation::Read(request) => {
                let read = poller.tables.read(&self.queue, &request).await;
                let messages = read.map_err(|error| format!("cannot read the outbox: {error}"))?;
                if let Some(observe) = &self.read_observer {
                    messages.iter().for_each(|message| observe(&message.delivery));
                }
                Ok(OperationOutput::Read(messages))
            }
            Operation::Write(results) => {
                let written = poller.tables.write_results(&self.queue, &results).await;
                written.map_err(|error| format!("cannot update the outbox: {error}"))?;
                self.log_failures(&results);
                Ok(OperationOutput::Written)
            }
        }
    }

    async fn admit_destination(&self, table: Arc<dyn AcceptanceTable>) -> Result<RiskWatch, ResourceError> {
        let (sink, queue) = (self.sink.clone(), self.queue.clone());
        risk::admit(move || assess_destination(table.clone(), sink.clone(), queue.clone())).await
    }

    /// Logs each dead letter, and one of the messages that keep failing.
    fn log_failures(&self, results: &RelayResults) {
        let Queue { consumer, topic } = &self.queue;
        let (dead, retried): (Vec<_>, Vec<_>) = results
            .failed
            .iter()
            .partition(|(_, failure)| failure.retry_after.is_none());
        for (row, failure) in dead {
            let (id, reason) = (&row.id, &failure.reason);
            tracing::warn!(consumer, topic, id, reason, "a message has become a dead letter");
        }
        if let Some((row, failure)) = retried
            .iter()
            .find(|(_, failure)| failure.attempt_count == LOGGED_ATTEMPT && !failure.reason.is_empty())
        {
            let (id, reason) = (&row.id, &failure.reason);
            tracing::warn!(consumer, topic, id, reason, "a message keeps failing; retrying");
        }
    }
}

async fn assess_destination(
    table: Arc<dyn AcceptanceTable>,
    sink: Arc<dyn DynSink>,
    Queue { consumer, topic }: Queue,
) -> Result<(), ResourceError> {
    let Some(KafkaInspection {
        kafka_topic,
        findings,
    }) = sink.inspect(&topic).await
    else {
        return Ok(());
    };
    let usage = Usage::KafkaTopic {
        kafka_topic,
        consumer,
        topic,
    };
    risk::assess(&*table, &usage, findings).await
}
