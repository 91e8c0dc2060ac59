//! Where a read of a queue may start.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::Sequence;

/// What one statement has found out about a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueSnapshot {
    /// The first message that may be sent.
    pub first_sendable: Option<Sequence>,
    /// The highest sequence number drawn so far.
    pub last_sequence: Sequence,
    /// The transactions that are not visible in the snapshot, including all that had an id when `last_sequence` was read.
    pub running: Vec<u64>,
    /// The dead letters, as `2 * sequence + 1`, and the other rows that block their key, as `2 * sequence`.
    pub blockers: Vec<u64>,
}

/// A lower bound on the sequence numbers of the messages that a queue may send.
///
/// Without it, each read in a multi-version database steps over the rows that wait behind a blocked key, and over the
/// deleted rows that an old snapshot keeps alive. A message can appear below a position in only two ways, so the bound
/// lists both, and each read checks the lists in its own snapshot:
///
/// - A transaction that was running, or prepared, commits. Like PgQ, the bound compares the running transactions of
///   consecutive snapshots.
/// - A row that blocked its key no longer does, because its retry is due or it was delivered, requeued or discarded.
///
/// A transaction must therefore have its id before it draws a sequence number. The store discards the bound if the
/// database may have returned to an earlier state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadBound {
    /// The bound, while all `writers` are running and all `blockers` remain.
    pub start: Sequence,
    /// The running transactions, each with the lowest sequence number that it can have drawn.
    pub writers: BTreeMap<u64, Sequence>,
    /// See [`QueueSnapshot::blockers`].
    pub blockers: Vec<u64>,
    /// See [`QueueSnapshot::last_sequence`].
    pub last_sequence: Sequence,
}

impl ReadBound {
    /// Returns the bound after a snapshot. `previous` is the one with which the snapshot was taken, if it was still valid.
    #[must_use]
    pub fn new(previous: Option<&Self>, snapshot: QueueSnapshot) -> Self {
        let floor = |xid| {
            previous.map_or(Sequence(0), |previous| {
                *previous.writers.get(&xid).unwrap_or(&previous.last_sequence)
            })
        };
        Self {
            start: snapshot
                .first_sendable
                .unwrap_or(Sequence(snapshot.last_sequence.0 + 1)),
            writers: snapshot
                .running
                .into_iter()
                .map(|xid| (xid, floor(xid)))
                .collect(),
            blockers: snapshot.blockers,
            last_sequence: snapshot.last_sequence,
        }
    }

    /// Returns where a read may start, given the running transactions and the blockers of its own snapshot. An SQL store
    /// evaluates the same within its query.
    #[must_use]
    pub fn start_in(&self, running: &[u64], blockers: &[u64]) -> Sequence {
        let ended = self.writers.iter().filter(|(xid, _)| !running.contains(xid));
        let unblocked = self.blockers.iter().filter(|blocker| !blockers.contains(blocker));
        let floors = ended
            .map(|(_, &floor)| floor)
            .chain(unblocked.map(|blocker| Sequence(blocker / 2)));
        floors.fold(self.start, Sequence::min)
    }
}
