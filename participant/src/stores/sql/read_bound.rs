//! A queue's [`ReadBound`] on PostgreSQL. MySQL does not tell a query which transactions its snapshot excludes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use synod_participant_core::relay::{QueueSnapshot, ReadBound};
use synod_proto::ids::Sequence;

/// A queue with more dead letters, retries and held keys has no bound, because every read would have to check them all.
pub(in crate::stores) const MAX_BLOCKERS: usize = 1024;

/// Limits the transactions that have begun since any has ended. Subtransactions can make them many.
const MAX_NEW_TRANSACTIONS: u64 = 4096;

/// A bound is rebuilt this often, which finds rows that an operator has inserted with old sequence numbers.
const MAX_AGE: Duration = Duration::from_secs(60);

/// A bound, and the conditions under which it holds.
#[cfg_attr(not(feature = "postgres"), expect(dead_code))]
pub(in crate::stores) struct ServerBound {
    pub(in crate::stores) bound: ReadBound,
    /// Identifies the server's run and the table's storage, and must be the same.
    pub(in crate::stores) server: String,
    /// Unix time in microseconds. A connection that is older proves that the server has not crashed since.
    pub(in crate::stores) observed_at: u64,
    expires_at: Instant,
}

/// What a poll does about its queue's bound.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "postgres"), expect(dead_code))]
pub(in crate::stores) enum BoundUse<'a> {
    None,
    /// It starts at the known bound, if there is one, and finds the next.
    Advance(Option<&'a ServerBound>),
}

/// The result of a poll, as JSON.
#[derive(Deserialize)]
struct PolledSnapshot {
    /// Whether the previous bound still held.
    is_valid: bool,
    server: String,
    observed_at: u64,
    last_sequence: u64,
    /// The running transactions are these, and those from `xmax` up to but excluding `next_xid`.
    xip: Vec<u64>,
    xmax: u64,
    next_xid: u64,
    blockers: Vec<u64>,
}

impl ServerBound {
    /// Returns the bound after a poll that used `previous`.
    pub(in crate::stores) fn advance(
        previous: Option<Arc<Self>>,
        first_sendable: Option<Sequence>,
        polled: &str,
    ) -> Option<Arc<Self>> {
        let polled: PolledSnapshot = serde_json::from_str(polled).ok()?;
        let previous = previous.filter(|_| polled.is_valid);
        if polled.blockers.len() > MAX_BLOCKERS {
            return None;
        } else if polled.next_xid > polled.xmax + MAX_NEW_TRANSACTIONS {
            return previous;
        }
        let snapshot = QueueSnapshot {
            first_sendable,
            last_sequence: Sequence(polled.last_sequence),
            running: polled
                .xip
                .into_iter()
                .chain(polled.xmax..polled.next_xid)
                .collect(),
            blockers: polled.blockers,
        };
        Some(Arc::new(Self {
            bound: ReadBound::new(previous.as_ref().map(|previous| &previous.bound), snapshot),
            server: polled.server,
            observed_at: polled.observed_at,
            expires_at: previous.map_or_else(|| Instant::now() + MAX_AGE, |previous| previous.expires_at),
        }))
    }

    pub(in crate::stores) fn is_expired(&self) -> bool {
        self.expires_at <= Instant::now()
    }
}
