//! Keeps a message from overtaking the global transaction that published it (T38).
//!
//! The message's row is visible as soon as its own branch has committed, and its handler may look for the writes of another
//! branch. So a lane is sent only once the driver has reported each of its transactions as *complete*: committed in all of its
//! databases. That normally takes milliseconds, for which the lane stays in memory.
//!
//! Otherwise the first message of an incomplete transaction is postponed, which holds back its key, takes it out of the reads,
//! and shows the reason to operators. The relay keeps watching the transaction, and ends the delay when it completes.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::ids::Gtid;
use synod_proto::time::Timestamp;

use super::{Failure, Lane, Relay, RowId};

/// A message is postponed by its transaction's age, within these bounds. It waits that long only if no relay is watching.
const MIN_DELAY: Duration = Duration::from_secs(1);
pub const MAX_COMPLETION_DELAY: Duration = Duration::from_secs(30);

/// Maximum number of incomplete transactions that a relay watches.
const MAX_WATCHED_COUNT: usize = 1024;

/// How long a relay that cannot ask a coordinator offers its lease. It outlasts the delay of the messages.
const YIELD_WITHOUT_COORDINATOR: Duration = Duration::from_secs(60);

/// Asks the driver whether a transaction is complete. It responds exactly once, with [`Relay::on_completion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompletionQuery {
    /// Messages are waiting in memory, so respond within a fraction of a second.
    Check(Gtid),
    /// Respond when the transaction completes, or after about [`MAX_COMPLETION_DELAY`].
    Watch(Gtid),
}

impl CompletionQuery {
    #[must_use]
    pub fn gtid(self) -> Gtid {
        let (Self::Check(gtid) | Self::Watch(gtid)) = self;
        gtid
    }
}

/// A transaction that is not known to be complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incomplete {
    /// What its messages wait for.
    pub reason: String,
    /// The time since it began.
    pub age: Duration,
    /// False if this process has no coordinator to ask.
    pub has_coordinator: bool,
}

/// The lanes and rows that wait for their transactions.
#[derive(Clone, Debug, Default)]
pub(super) struct Completions {
    queries: VecDeque<CompletionQuery>,
    /// By their number, each with the transactions about which it has had no response.
    lanes: BTreeMap<u64, (Lane, BTreeSet<Gtid>)>,
    last_lane: u64,
    /// The numbers of the lanes that wait for each check in progress.
    checks: BTreeMap<Gtid, Vec<u64>>,
    /// For each watch in progress, the postponed rows with the state that makes them due.
    watches: BTreeMap<Gtid, BTreeMap<RowId, Failure>>,
}

impl Completions {
    pub(super) fn lanes(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.values().map(|(lane, _)| lane)
    }

    pub(super) fn take_lanes(&mut self) -> impl Iterator<Item = Lane> + use<> {
        core::mem::take(&mut self.lanes)
            .into_values()
            .map(|(lane, _)| lane)
    }

    /// Forgets the postponed rows, whose state another relay may now change.
    pub(super) fn forget_rows(&mut self) {
        self.watches.values_mut().for_each(BTreeMap::clear);
    }
}

impl Relay {
    /// Returns the next query for the driver.
    pub fn poll_completion_query(&mut self) -> Option<CompletionQuery> {
        self.completions.queries.pop_front()
    }

    /// Handles the response to a query. A transaction that the coordinator has forgotten is complete.
    pub fn on_completion(&mut self, now: Timestamp, query: CompletionQuery, result: &Result<(), Incomplete>) {
        match query {
            CompletionQuery::Check(gtid) => {
                for number in self.completions.checks.remove(&gtid).unwrap_or_default() {
                    self.on_checked(now, number, gtid, result);
                }
            }
            CompletionQuery::Watch(gtid) => {
                let rows = self.completions.watches.remove(&gtid).unwrap_or_default();
                if result.is_ok() {
                    rows.into_iter()
                        .for_each(|(row, due)| self.replace_failure(row, due));
                }
            }
        }
    }

    /// Passes a lane on to the sink once its transactions are complete.
    pub(super) fn await_completion(&mut self, lane: Lane) {
        let mut gtids = BTreeSet::new();
        if self.options.awaits_completion {
            gtids.extend(lane.messages.iter().filter_map(|message| message.gtid));
        }
        if gtids.is_empty() {
            return self.admit(lane);
        }
        let completions = &mut self.completions;
        for message in &lane.messages {
            if let Some(rows) = message.gtid.and_then(|gtid| completions.watches.get_mut(&gtid)) {
                rows.remove(&message.row_id());
            }
        }
        completions.last_lane += 1;
        for &gtid in &gtids {
            let lanes = completions.checks.entry(gtid).or_insert_with(|| {
                completions.queries.push_back(CompletionQuery::Check(gtid));
                Vec::new()
            });
            lanes.push(completions.last_lane);
        }
        completions.lanes.insert(completions.last_lane, (lane, gtids));
    }

    fn on_checked(&mut self, now: Timestamp, number: u64, gtid: Gtid, result: &Result<(), Incomplete>) {
        let Some((mut lane, mut unanswered)) = self.completions.lanes.remove(&number) else {
            return;
        };
        unanswered.remove(&gtid);
        if let Err(incomplete) = result {
            self.cut_off(now, &mut lane, gtid, incomplete);
        }
        if lane.messages.is_empty() {
            self.end_lane(&lane);
        } else if unanswered.is_empty() {
            self.admit(lane);
        } else {
            self.completions.lanes.insert(number, (lane, unanswered));
        }
    }

    /// Postpones a lane's first message of the transaction, and drops it with those behind it.
    fn cut_off(&mut self, now: Timestamp, lane: &mut Lane, gtid: Gtid, incomplete: &Incomplete) {
        let mut gtids = lane.messages.iter().map(|message| message.gtid);
        let Some(position) = gtids.position(|other| other == Some(gtid)) else {
            return;
        };
        let rest = lane.messages.split_off(position);
        rest.iter().for_each(|message| self.release(message));
        let (message, delay) = (&rest[0], incomplete.age.clamp(MIN_DELAY, MAX_COMPLETION_DELAY));
        self.replace_failure(
            message.row_id(),
            message.postponement(incomplete.reason.clone(), delay),
        );
        self.unwritten = self.unwritten | lane.partition;
        let Completions { queries, watches, .. } = &mut self.completions;
        if !incomplete.has_coordinator {
            self.yield_until = now.plus_duration(YIELD_WITHOUT_COORDINATOR);
        } else if watches.len() < MAX_WATCHED_COUNT || watches.contains_key(&gtid) {
            let rows = watches.entry(gtid).or_insert_with(|| {
                queries.push_back(CompletionQuery::Watch(gtid));
                BTreeMap::new()
            });
            rows.insert(
                message.row_id(),
                message.postponement(String::new(), Duration::ZERO),
            );
        }
    }
}
