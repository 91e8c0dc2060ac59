//! The queue of a connection pool. A *slot* is the right to use one connection.
//!
//! The oldest transaction gets the next slot. A callee, whose transaction may already hold locks and connections, therefore
//! goes before new work. A transaction that would wait too long is refused at once.
//!
//! What is too long depends on the queue, as in CoDel (Nichols and Jacobson, *Controlling Queue Delay*, 2012). A burst makes
//! a queue that soon empties, so its transactions may wait. Under overload the queue never empties. Such a *standing* queue
//! delays every transaction without adding a commit, so it admits only those whose wait is short.
//!
//! The SDKs implement the same rules, which `participant/sdk/protocol.md` specifies.

use alloc::collections::{BTreeMap, VecDeque};
use core::time::Duration;
use synod_proto::ids::{Gtid, UnixMillis};
use synod_proto::time::Timestamp;

/// Time without a grant after which the waiters may be in a deadlock.
pub const STALL_TIME: Duration = Duration::from_millis(25);

/// Time for which a pool keeps a slot for callees after one of them was a deadlock's victim.
pub const RESERVATION_TIME: Duration = Duration::from_secs(5);

/// A transaction is refused if it would wait for more than this fraction of its time limit. The estimate lags behind a
/// growing queue, and the transaction still needs time for its work.
const BURST_WAIT_DIVISOR: u32 = 4;

/// The same for a standing queue.
const STANDING_WAIT_DIVISOR: u32 = 20;

/// A queue is flooded once it has admitted this many requests without becoming empty, and has served at most half of them. Time
/// alone could not tell an overload from a burst that arrives slowly, until the queue held seconds of work.
const MAX_BURST_SIZE: usize = 200;

/// Number of grants that are remembered beyond one per waiter, so that the estimate survives a burst.
const SPARE_GRANT_TIMES: usize = 1024;

/// The holders of a pool's slots and its waiters, each with a value of the driver.
#[derive(Debug)]
pub struct SlotQueue<T> {
    slot_count: usize,
    holders: BTreeMap<SlotTicket, T>,
    waiters: BTreeMap<SlotTicket, T>,
    /// When the queue last became non-empty, followed by the time of each grant since.
    grant_times: VecDeque<Timestamp>,
    /// Whether the queue has outgrown a burst since it was last empty. See [`MAX_BURST_SIZE`].
    is_flooded: bool,
    ticket_count: u64,
    /// See [`reserve_for_callees`](Self::reserve_for_callees).
    reserved_until: Timestamp,
}

/// Identifies a request for a slot. Lower tickets are served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlotTicket {
    began_at: UnixMillis,
    gtid: Option<Gtid>,
    number: u64,
    is_initiator: bool,
}

impl SlotTicket {
    /// Sets whether the request comes from the transaction's initiator, as opposed to a callee or other work.
    #[must_use]
    pub const fn of_initiator(self, is_initiator: bool) -> Self {
        Self { is_initiator, ..self }
    }
}

impl<T> SlotQueue<T> {
    #[must_use]
    pub const fn new(slot_count: usize) -> Self {
        Self {
            slot_count,
            holders: BTreeMap::new(),
            waiters: BTreeMap::new(),
            grant_times: VecDeque::new(),
            is_flooded: false,
            ticket_count: 0,
            reserved_until: Timestamp(0),
        }
    }

    /// Returns the ticket for a request. Work outside a global transaction counts as one that begins at `wall`.
    pub fn issue_ticket(&mut self, wall: UnixMillis, gtid: Option<Gtid>) -> SlotTicket {
        self.ticket_count += 1;
        SlotTicket {
            began_at: gtid.map_or(wall, Gtid::began_at),
            gtid,
            number: self.ticket_count,
            is_initiator: false,
        }
    }

    #[must_use]
    pub fn has_free_slot(&self) -> bool {
        self.holders.len() < self.slot_count
    }

    /// Returns whether a request would get a slot without waiting.
    #[must_use]
    pub fn can_grant(&self, now: Timestamp, ticket: SlotTicket) -> bool {
        self.has_free_slot() && (!ticket.is_initiator || self.admits_initiator(now))
    }

    /// Returns whether to refuse a transaction that can wait for at most `time_limit`. Its expected wait is the time that
    /// the pool has just taken to serve as many waiters as are ahead of it.
    #[must_use]
    pub fn is_overloaded(&self, now: Timestamp, ticket: SlotTicket, time_limit: Duration) -> bool {
        let passes_initiators = !ticket.is_initiator && !self.admits_initiator(now);
        let older = self.waiters.range(..ticket);
        let ahead_count = match passes_initiators {
            true => older.filter(|(waiter, _)| !waiter.is_initiator).count(),
            false => older.count(),
        };
        // A short queue behind slow holders is no overload.
        if ahead_count < self.slot_count.max(1) {
            return false;
        }
        let since = self.grant_times[self.grant_times.len().saturating_sub(ahead_count + 1)];
        let tolerable_wait = match self.is_standing(now, time_limit) {
            true => time_limit / STANDING_WAIT_DIVISOR,
            false => time_limit / BURST_WAIT_DIVISOR,
        };
        now.duration_since(since) > tolerable_wait
    }

    /// Grants a slot if it [can](Self::can_grant), and otherwise queues the request.
    pub fn request(&mut self, now: Timestamp, ticket: SlotTicket, value: T) {
        if self.can_grant(now, ticket) {
            self.holders.insert(ticket, value);
            return;
        }
        if self.waiters.is_empty() {
            self.grant_times.clear();
            self.grant_times.push_back(now);
            self.is_flooded = false;
        }
        self.waiters.insert(ticket, value);
        let (grant_count, waiter_count) = (self.grant_times.len() - 1, self.waiters.len());
        self.is_flooded |= grant_count + waiter_count >= MAX_BURST_SIZE && waiter_count >= grant_count;
    }

    /// Gives up a slot or a place in the queue. Returns the waiter that now holds the slot, if any.
    pub fn release(&mut self, now: Timestamp, ticket: SlotTicket) -> Option<&mut T> {
        self.waiters.remove(&ticket);
        self.holders.remove(&ticket)?;
        self.grant_next(now)
    }

    /// Keeps initiators from holding all slots for [`RESERVATION_TIME`], after which the driver must call
    /// [`grant_next`](Self::grant_next).
    ///
    /// This follows a deadlock of a callee that was waiting here. If two services call each other, their queued initiators
    /// would otherwise fill both pools again after each victim.
    pub fn reserve_for_callees(&mut self, now: Timestamp) {
        self.reserved_until = now.plus_duration(RESERVATION_TIME);
    }

    /// Grants a free slot to the oldest waiter that may have it, and returns that waiter.
    pub fn grant_next(&mut self, now: Timestamp) -> Option<&mut T> {
        if !self.has_free_slot() {
            return None;
        }
        let admits_initiator = self.admits_initiator(now);
        let mut waiters = self.waiters.keys().copied();
        let next = waiters.find(|ticket| admits_initiator || !ticket.is_initiator)?;
        let value = self.waiters.remove(&next)?;
        self.grant_times.push_back(now);
        while self.grant_times.len() > self.waiters.len() + SPARE_GRANT_TIMES {
            self.grant_times.pop_front();
        }
        Some(self.holders.entry(next).or_insert(value))
    }

    /// Returns whether there are waiters, and none has got a slot for [`STALL_TIME`].
    #[must_use]
    pub fn is_stalled(&self, now: Timestamp) -> bool {
        let last_grant = self.grant_times.back().filter(|_| !self.waiters.is_empty());
        last_grant.is_some_and(|&at| now.duration_since(at) >= STALL_TIME)
    }

    /// Returns a transaction's waiting requests.
    pub fn waiters_of(&self, gtid: Gtid) -> impl Iterator<Item = &T> {
        let ticket = |number| SlotTicket {
            began_at: gtid.began_at(),
            gtid: Some(gtid),
            number,
            is_initiator: false,
        };
        self.waiters
            .range(ticket(0)..=ticket(u64::MAX))
            .map(|(_, value)| value)
    }

    pub fn holder_mut(&mut self, ticket: SlotTicket) -> Option<&mut T> {
        self.holders.get_mut(&ticket)
    }

    pub fn holders(&self) -> impl Iterator<Item = (SlotTicket, &T)> {
        self.holders.iter().map(|(ticket, value)| (*ticket, value))
    }

    /// Returns whether the queue, which must have waiters, is too large or too old for a burst.
    fn is_standing(&self, now: Timestamp, time_limit: Duration) -> bool {
        self.is_flooded || now.duration_since(self.grant_times[0]) > time_limit
    }

    fn admits_initiator(&self, now: Timestamp) -> bool {
        if now >= self.reserved_until {
            return true;
        }
        let initiator_count = self.holders.keys().filter(|ticket| ticket.is_initiator).count();
        initiator_count == 0 || initiator_count + 1 < self.slot_count
    }
}

/// Chooses the blocker that a waiter of a stalled pool reports (T28): the youngest holder, if every holder may itself be
/// waiting for another transaction. Otherwise a slot will become free, and the pool is only slow.
///
/// A holder of the waiter's own transaction is never the blocker, because it may be a parallel call that will finish.
pub fn pool_blocker(waiter: Gtid, holders: &[Gtid], may_be_blocked: impl Fn(Gtid) -> bool) -> Option<Gtid> {
    let youngest = holders.iter().copied().filter(|holder| *holder != waiter).max();
    youngest.filter(|_| holders.iter().copied().all(may_be_blocked))
}

#[cfg(test)]
mod tests;
