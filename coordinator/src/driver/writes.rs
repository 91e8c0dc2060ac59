//! The driver's log writes, issued one at a time: scheduling, release of gated messages, and failure
//! handling.

use super::{BoxFuture, Driver, StorageFailure};
use crate::error_text::format_error;
use crate::log::LogError;
use std::sync::Arc;
use std::time::Duration;
use synod_coordinator_core::durable::WriteBatch;
use synod_coordinator_core::effects::GroupCommit;
use synod_coordinator_core::replica::{ReplicaInput, WriteFailure};

/// Delay before retrying a write that failed on a full disk. Each attempt allocates a whole segment.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Maximum bytes of values queued behind a write: 12 s of load at 100,000 transactions per second.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// An in-flight write. The batch is kept for a retry in case the disk is full.
pub(super) struct InFlightWrite {
    batch: Arc<WriteBatch>,
    completion: BoxFuture<Result<Duration, LogError>>,
}

/// Write availability of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogState {
    Writable,
    /// The in-flight write is waiting for disk space.
    Full,
    /// The in-flight write is stalled.
    Slow,
    /// A write failed. Nothing more is written, and no gated message is sent.
    Failed,
}

impl LogState {
    /// Returns whether a write has failed. Such a failure is reported when it occurs.
    pub(super) fn has_failed(self) -> bool {
        matches!(self, Self::Full | Self::Failed)
    }
}

impl Driver {
    /// Starts the next write, if one is pending and none is in flight. A follower writes synchronously on the
    /// driver's thread: it only appends, syncs and acknowledges, while its socket buffers collect the next
    /// batch. A leader writes asynchronously and keeps serving.
    pub(super) fn write(&mut self) {
        if self.log_state == LogState::Failed || self.writing.is_some() {
            return;
        }
        let Some(batch) = self.group.next_write() else {
            return;
        };
        let is_following = self.replica.leader().is_some_and(|leader| leader != self.id);
        let written = is_following.then(|| self.storage.append_now(&batch)).flatten();
        if let Some(Ok(latency)) = written {
            return self.on_synced(latency);
        }
        let batch = Arc::new(batch);
        let completion: BoxFuture<_> = match written {
            Some(failed) => Box::pin(std::future::ready(failed)),
            None => Box::pin(self.storage.append(batch.clone())),
        };
        self.writing = Some(InFlightWrite { batch, completion });
    }

    pub(super) fn on_written(
        &mut self,
        batch: Arc<WriteBatch>,
        result: Result<Duration, LogError>,
    ) -> Result<(), StorageFailure> {
        match result {
            Ok(latency) => {
                if matches!(self.log_state, LogState::Full | LogState::Slow) {
                    self.log_state = LogState::Writable;
                    tracing::info!(replica = %self.id, "the log is writable again; resuming");
                    self.inputs.push(ReplicaInput::WritesResumed);
                }
                self.on_synced(latency);
                Ok(())
            }
            Err(error) if error.is_full() => {
                self.on_full(&error);
                let completion = Box::pin(self.storage.append_after(DISK_FULL_RETRY_DELAY, batch.clone()));
                self.writing = Some(InFlightWrite { batch, completion });
                Ok(())
            }
            Err(error) => {
                let text = format_error(&error);
                tracing::error!(replica = %self.id, %text, "log write failed; this replica stops acknowledging");
                self.log_state = LogState::Failed;
                // It is unknown whether the batch is durable, so no gated message may ever be sent.
                self.group = GroupCommit::default();
                self.inputs.push(ReplicaInput::WriteFailed {
                    text: text.clone(),
                    kind: WriteFailure::Broken,
                });
                self.advance();
                Err(StorageFailure(text))
            }
        }
    }

    /// Handles a full disk. Nothing was written, so nothing is lost, and the write is retried.
    fn on_full(&mut self, error: &LogError) {
        if self.log_state == LogState::Full {
            return;
        }
        self.log_state = LogState::Full;
        let text = format!(
            "{}; {}, and this replica resumes automatically",
            format_error(error),
            error.advice()
        );
        tracing::error!(replica = %self.id, %text, "read-only: no space for the log");
        self.inputs.push(ReplicaInput::WriteFailed {
            text,
            kind: WriteFailure::Full,
        });
    }

    /// Makes the replica read-only if the disk hangs, so that it neither exhausts its memory nor remains the
    /// leader.
    pub(super) fn check_backlog(&mut self) {
        let is_behind = self.writing.is_some() && self.group.waiting_bytes() >= MAX_BACKLOG_BYTES;
        if self.log_state != LogState::Writable || !is_behind {
            return;
        }
        self.log_state = LogState::Slow;
        let text = format!(
            "a log write has not completed, and {} MiB more are queued; check whether the disk hangs. \
             This replica resumes automatically once the write completes",
            MAX_BACKLOG_BYTES >> 20
        );
        tracing::error!(replica = %self.id, %text, "read-only: the log's disk is too slow");
        self.inputs.push(ReplicaInput::WriteFailed {
            text,
            kind: WriteFailure::Full,
        });
    }

    /// Sends the messages that were gated on the completed write.
    fn on_synced(&mut self, latency: Duration) {
        self.sync_latency.record(latency);
        for synced in self.group.on_synced() {
            self.send_gated(synced);
        }
    }
}

/// Resolves when the in-flight write completes. Stays pending if there is none.
pub(super) async fn completion(
    writing: &mut Option<InFlightWrite>,
) -> (Arc<WriteBatch>, Result<Duration, LogError>) {
    let Some(write) = writing else {
        return std::future::pending().await;
    };
    let result = (&mut write.completion).await;
    let batch = write.batch.clone();
    *writing = None;
    (batch, result)
}
