//! Reads decided values from the log, for lagging replicas and for the scrubber.

use super::Driver;
use crate::log::ReadError;
use synod_coordinator_core::effects::Fetch;
use synod_coordinator_core::paxos::AcceptedValue;
use synod_coordinator_core::paxos::learner::MAX_CATCH_UP_BYTES;
use synod_coordinator_core::replica::ReplicaInput;

/// Maximum bytes of values read per fetch: the core's catch-up message size, with headroom.
const MAX_FETCH_BYTES: usize = 2 * MAX_CATCH_UP_BYTES;

/// A fetch requested by the replica, and its result.
pub(super) type CompletedFetch = (Fetch, Result<Vec<AcceptedValue>, ReadError>);

impl Driver {
    pub(super) fn read(&mut self, fetch: Fetch) {
        // A fetch that the replica addresses to itself is a scrub.
        let is_scrub = fetch.to == self.id;
        let range = fetch.first..=fetch.up_to;
        let read = self.storage.read_range(range, MAX_FETCH_BYTES, is_scrub);
        self.reading.push(Box::pin(async move { (fetch, read.await) }));
    }

    pub(super) fn on_read(&mut self, fetch: Fetch, read: Result<Vec<AcceptedValue>, ReadError>) {
        let values = match read {
            Ok(accepted) => fetch.contiguous_values(accepted),
            Err(error) => {
                tracing::warn!(first = %fetch.first, up_to = %fetch.up_to, %error, "cannot read decided values");
                // An error without a slot means that nothing was read and no value is known to be lost. The
                // peer will retry.
                let Some(slot) = error.slot() else { return };
                // Retry with only the slots before the unreadable one.
                if let Some(left) = fetch.before(slot) {
                    return self.read(left);
                }
                None
            }
        };
        self.inputs.push(ReplicaInput::Fetched { fetch, values });
    }
}
