//! A limit on a pool's connections. It drives the core's [`SlotQueue`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_participant_core::Timestamp;
use synod_participant_core::slots::{RESERVATION_TIME, SlotQueue, SlotTicket};
use synod_proto::ids::{BranchId, Gtid};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::resource::IS_INITIATOR;
use crate::stores::sql::time::now;

pub(in crate::stores) struct Slots {
    queue: Mutex<SlotQueue<SlotState>>,
    created_at: Instant,
}

#[derive(Default)]
struct SlotState {
    branch: Option<BranchId>,
    /// Set while the request is waiting.
    granted: Option<oneshot::Sender<()>>,
    /// The id of the connection, once the holder has one.
    connection: Option<u64>,
    /// Whether a cancellation may still reach that connection.
    is_cancel_pending: bool,
}

/// The right to one connection, or a place in the queue for it. Dropping it gives that up.
pub(in crate::stores) struct PoolSlot {
    slots: Arc<Slots>,
    ticket: SlotTicket,
}

impl Slots {
    pub(in crate::stores) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::new(SlotQueue::new(count)),
            created_at: Instant::now(),
        })
    }

    /// Leaves no slot to grant. None may have been requested yet.
    pub(super) fn remove_all(&self) {
        *self.queue() = SlotQueue::new(0);
    }

    /// See [`SlotQueue::is_overloaded`].
    pub(in crate::stores) fn is_overloaded(&self, gtid: Gtid, time_limit: Duration) -> bool {
        let mut queue = self.queue();
        let ticket = issue_ticket(&mut queue, Some(gtid));
        queue.is_overloaded(self.now(), ticket, time_limit)
    }

    /// Waits for a slot. Cancel safe.
    pub(in crate::stores) async fn acquire(self: &Arc<Self>, branch: Option<BranchId>) -> PoolSlot {
        let (slot, granted) = {
            let mut queue = self.queue();
            let ticket = issue_ticket(&mut queue, branch.map(|branch| branch.gtid));
            let now = self.now();
            let (sender, receiver) = (!queue.can_grant(now, ticket)).then(oneshot::channel).unzip();
            let state = SlotState {
                branch,
                granted: sender,
                ..SlotState::default()
            };
            queue.request(now, ticket, state);
            (self.slot(ticket), receiver)
        };
        if let Some(granted) = granted {
            granted.await.expect("only this slot removes its request");
        }
        slot
    }

    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<PoolSlot> {
        let mut queue = self.queue();
        queue.has_free_slot().then(|| {
            let ticket = queue.issue_ticket(now(), None);
            queue.request(self.now(), ticket, SlotState::default());
            self.slot(ticket)
        })
    }

    /// See [`SlotQueue::reserve_for_callees`].
    pub(in crate::stores) fn reserve_for_callees(self: &Arc<Self>) {
        self.queue().reserve_for_callees(self.now());
        let slots = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(RESERVATION_TIME).await;
            if let Some(next) = slots.queue().grant_next(slots.now()) {
                next.wake();
            }
        });
    }

    /// See [`WaitSource::pool_holders`](crate::resource::WaitSource::pool_holders).
    pub(in crate::stores) fn holders_ahead_of(&self, waiter: BranchId) -> Option<Vec<Gtid>> {
        let queue = self.queue();
        queue
            .waiters_of(waiter.gtid)
            .find(|state| state.branch == Some(waiter))?;
        if !queue.is_stalled(self.now()) {
            return Some(Vec::new());
        }
        Some(
            queue
                .holders()
                .filter_map(|(_, state)| Some(state.branch?.gtid))
                .collect(),
        )
    }

    /// Returns the branch that uses the connection which the server knows by this id.
    #[cfg(feature = "postgres")]
    pub(in crate::stores) fn branch_on(&self, server_id: u64) -> Option<BranchId> {
        let is_match = |id: u64| id & u64::from(u32::MAX) == server_id;
        let queue = self.queue();
        let (_, state) = queue
            .holders()
            .find(|(_, state)| state.connection.is_some_and(is_match))?;
        state.branch
    }

    /// Marks the beginning or the confirmed end of a cancellation, and returns the id of the branch's connection. Until the
    /// end, that connection is not reused, so a late cancellation cannot reach the statement of another transaction.
    pub(in crate::stores) fn set_cancel_pending(&self, branch: BranchId, is_pending: bool) -> Option<u64> {
        let mut queue = self.queue();
        let (ticket, _) = queue.holders().find(|(_, state)| state.branch == Some(branch))?;
        let state = queue.holder_mut(ticket)?;
        state.is_cancel_pending = is_pending;
        state.connection
    }

    fn slot(self: &Arc<Self>, ticket: SlotTicket) -> PoolSlot {
        PoolSlot {
            slots: self.clone(),
            ticket,
        }
    }

    fn queue(&self) -> MutexGuard<'_, SlotQueue<SlotState>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Timestamp {
        Timestamp(0).plus_duration(self.created_at.elapsed())
    }
}

impl SlotState {
    fn wake(&mut self) {
        if let Some(granted) = self.granted.take() {
            // A waiter that has been cancelled is about to release the slot again.
            _ = granted.send(());
        }
    }
}

impl PoolSlot {
    pub(super) fn attach_connection(&self, id: u64) {
        if let Some(state) = self.slots.queue().holder_mut(self.ticket) {
            state.connection = Some(id);
        }
    }

    /// Keeps further cancellations from the slot's connection. Returns whether that can be reused.
    pub(super) fn detach_connection(&self) -> bool {
        self.slots.queue().holder_mut(self.ticket).is_some_and(|state| {
            state.connection = None;
            !state.is_cancel_pending
        })
    }
}

impl Drop for PoolSlot {
    fn drop(&mut self) {
        if let Some(next) = self.slots.queue().release(self.slots.now(), self.ticket) {
            next.wake();
        }
    }
}

fn issue_ticket(queue: &mut SlotQueue<SlotState>, gtid: Option<Gtid>) -> SlotTicket {
    let is_initiator = IS_INITIATOR.try_get().unwrap_or(false);
    queue.issue_ticket(now(), gtid).of_initiator(is_initiator)
}
