//! An operator accepts another database for the consumer. What the earlier database has answered is written first. Its
//! later answers do not count.

use super::worker::ConsumerWorker;
use crate::resource::ResourceError;

/// Tells streams that began before a readmission from later ones.
#[derive(Debug, Default)]
pub(super) struct Readmission {
    /// How many readmissions have begun.
    count: u64,
    is_in_progress: bool,
}

/// When a stream began to ask for the consumer's database.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadmissionGeneration(u64);

impl Readmission {
    pub(super) fn admits(&self, began: ReadmissionGeneration) -> bool {
        !self.is_in_progress && self.count == began.0
    }
}

impl ConsumerWorker {
    /// To be called when a stream begins, before it asks for the consumer's database.
    pub(super) fn begin_stream(&self) -> ReadmissionGeneration {
        ReadmissionGeneration(self.state().readmission.count)
    }

    /// Forgets what is known of the consumer's database, on disk as well. Streams to it end: the next ones ask again.
    ///
    /// # Errors
    /// The store's: it may or may not be done.
    pub(super) async fn readmit(&self, author: &str, reason: &str) -> Result<(), ResourceError> {
        // Results that are being written now must not come after the readmission.
        let mut writer = self.writer.lock().await;
        self.begin_readmission();
        let readmitted = async {
            // Written later, these results would count as answers of the next database.
            while self.write_pending(&mut writer).await? {}
            writer.readmit(author, reason).await
        };
        let readmitted = readmitted.await;
        self.end_readmission(readmitted.is_ok());
        readmitted
    }

    /// Ends all streams: no more answers count for the consumer.
    fn begin_readmission(&self) {
        let closed = {
            let mut state = self.state();
            state.readmission.count += 1;
            state.readmission.is_in_progress = true;
            state.end_streams("the consumer was readmitted")
        };
        self.step(|relay, now| {
            for stream in closed {
                relay.on_stream_closed(now, stream);
            }
        });
    }

    fn end_readmission(&self, is_done: bool) {
        self.state().readmission.is_in_progress = false;
        if is_done {
            self.state().resource = None;
            self.step(|relay, now| relay.on_readmitted(now));
        }
    }
}
