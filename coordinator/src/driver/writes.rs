//! The driver's writes to the log, one at a time: when one begins, what waits for it, and what happens if it fails.

use super::{BoxFuture, Driver, StorageBroken};
use crate::error_text::chain;
use crate::log::LogError;
use std::sync::Arc;
use std::time::Duration;
use synod_coordinator_core::durable::Batch;
use synod_coordinator_core::effects::GroupCommit;
use synod_coordinator_core::replica::{Input, WriteFailure};

/// The pause before a write that found no room is tried again. Each try asks the file system for a whole segment.
const ROOM_PAUSE: Duration = Duration::from_secs(1);

/// The most bytes of values that may wait behind a write: what 100,000 transactions a second bring in twelve seconds.
const BACKLOG_BYTES_MAX: usize = 64 << 20;

/// A write that is under way. The batch is kept for another try, should there be no room for it.
pub(super) struct Writing {
    batch: Arc<Batch>,
    ended: BoxFuture<Result<(), LogError>>,
}

/// Whether the log can be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogState {
    Writable,
    /// The write under way waits for room.
    Full,
    /// The write under way takes very long.
    Slow,
    /// Nothing is written any more, and nothing is sent that waits for a write.
    Broken,
}

impl LogState {
    /// Whether a write has failed, which is reported at once.
    pub(super) fn has_failed(self) -> bool {
        matches!(self, Self::Full | Self::Broken)
    }
}

impl Driver {
    /// Starts the next write, if there is one and the disk is free. A follower writes on the driver's own thread, and
    /// waits: it only appends, syncs and acknowledges, and its sockets meanwhile gather the next batch. A leader goes
    /// on serving.
    pub(super) fn write(&mut self) {
        if self.log_state == LogState::Broken || self.writing.is_some() {
            return;
        }
        let Some(batch) = self.group.next_write() else {
            return;
        };
        let is_following = self.replica.leader().is_some_and(|leader| leader != self.own);
        let written = is_following.then(|| self.storage.append_now(&batch)).flatten();
        if let Some(Ok(())) = written {
            return self.on_synced();
        }
        let batch = Arc::new(batch);
        let ended: BoxFuture<_> = match written {
            Some(failed) => Box::pin(std::future::ready(failed)),
            None => Box::pin(self.storage.append(batch.clone())),
        };
        self.writing = Some(Writing { batch, ended });
    }

    pub(super) fn on_written(
        &mut self,
        batch: Arc<Batch>,
        result: Result<(), LogError>,
    ) -> Result<(), StorageBroken> {
        match result {
            Ok(()) => {
                if matches!(self.log_state, LogState::Full | LogState::Slow) {
                    self.log_state = LogState::Writable;
                    tracing::info!(replica = %self.own, "the log can be written again; this replica goes on");
                    self.inputs.push(Input::RoomAgain);
                }
                self.on_synced();
                Ok(())
            }
            Err(error) if error.is_full() => {
                self.on_full(&error);
                let ended = Box::pin(self.storage.append_after(ROOM_PAUSE, batch.clone()));
                self.writing = Some(Writing { batch, ended });
                Ok(())
            }
            Err(error) => {
                let text = chain(&error);
                tracing::error!(replica = %self.own, %text, "the log cannot be written; this replica acknowledges nothing more");
                self.log_state = LogState::Broken;
                // Nobody can know whether the batch is on disk, so nothing that waits for a write may ever be sent.
                self.group = GroupCommit::default();
                self.inputs.push(Input::WriteFailed {
                    text: text.clone(),
                    kind: WriteFailure::Broken,
                });
                self.advance();
                Err(StorageBroken(text))
            }
        }
    }

    /// The disk is full: nothing was written, so nothing is lost, and the write is tried again.
    fn on_full(&mut self, error: &LogError) {
        if self.log_state == LogState::Full {
            return;
        }
        self.log_state = LogState::Full;
        let text = format!(
            "{}; {}, and this replica goes on by itself",
            chain(error),
            error.remedy()
        );
        tracing::error!(replica = %self.own, %text, "read-only: the log has no room");
        self.inputs.push(Input::WriteFailed {
            text,
            kind: WriteFailure::Full,
        });
    }

    /// If the disk hangs, the replica becomes read-only: its memory must not fill, and it must not go on leading.
    pub(super) fn look_at_backlog(&mut self) {
        let is_behind = self.writing.is_some() && self.group.waiting_bytes() >= BACKLOG_BYTES_MAX;
        if self.log_state != LogState::Writable || !is_behind {
            return;
        }
        self.log_state = LogState::Slow;
        let text = format!(
            "a write to the log has not ended, and {} MiB more wait: find out whether the disk hangs. Once it writes, this replica goes on by itself",
            BACKLOG_BYTES_MAX >> 20
        );
        tracing::error!(replica = %self.own, %text, "read-only: the log's disk is too slow");
        self.inputs.push(Input::WriteFailed {
            text,
            kind: WriteFailure::Full,
        });
    }

    /// Sends everything that waited for the write that has just ended.
    fn on_synced(&mut self) {
        self.log_write_count += 1;
        for synced in self.group.on_synced() {
            self.send_gated(synced);
        }
    }
}

/// Resolves when the write under way has ended. While there is none, never resolves.
pub(super) async fn ended(writing: &mut Option<Writing>) -> (Arc<Batch>, Result<(), LogError>) {
    let Some(write) = writing else {
        return std::future::pending().await;
    };
    let result = (&mut write.ended).await;
    let batch = write.batch.clone();
    *writing = None;
    (batch, result)
}
