//! Detects lost initiators (T17): instances whose last session has ended, and that have not attached another
//! within a grace period.
//!
//! The leader does not know an initiator's transactions. It notifies the other sessions, whose branches then
//! inquire, and `inquiries` proposes the aborts. Sessions are grouped by [`InstanceTag`], because a gtid holds
//! no more than that, so instances with the same tag are lost only when all of them are.
//!
//! A new leader knows only the instances that attach to it. It cannot distinguish an initiator that failed
//! together with the previous leader from one that is still looking for the new one, so both keep their
//! deadlines.

use crate::effects::{Effects, Unsynced};
use alloc::collections::{BTreeMap, BTreeSet};
use core::hash::{Hash, Hasher};
use synod_proto::ids::{Gtid, InstanceTag, ResourceId, SessionId};
use synod_proto::limits::MAX_DEADLINE_MS;
use synod_proto::session::SessionResponse;

/// Time without a session after which an initiator is lost, in microseconds. A session whose stream breaks
/// usually reconnects within tens of milliseconds, but spends 2 s on a paused replica if it tries that first.
const GRACE_US: u64 = 2_500_000;

/// Maximum number of absent initiators, and of lost ones. Each heartbeat visits them all. The transactions of
/// an initiator that does not fit keep their deadlines.
const MAX_TRACKED: usize = 4096;

/// Number of notifications after which the other lost initiators wait for the next heartbeat. Each session gets one for each, so
/// the loss of half a large fleet would otherwise occupy the leader for seconds.
const MAX_NOTIFICATIONS_PER_HEARTBEAT: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(super) struct Initiators {
    /// Time for which this leader has run, counted in heartbeats. A pause of the leader, during which no
    /// initiator can attach, therefore does not use up the grace period.
    running_us: u64,
    sessions: BTreeMap<SessionId, InitiatorSession>,
    session_counts: BTreeMap<InstanceTag, usize>,
    /// Initiators in their grace period.
    absent: BTreeMap<InstanceTag, AbsentInitiator>,
    /// Lost initiators, with the `running_us` at which they were lost.
    lost: BTreeMap<InstanceTag, u64>,
}

#[derive(Clone, Debug)]
struct InitiatorSession {
    tag: InstanceTag,
    resources: BTreeSet<ResourceId>,
}

#[derive(Clone, Debug)]
struct AbsentInitiator {
    since_us: u64,
    /// The databases of its last session.
    resources: BTreeSet<ResourceId>,
}

/// For the model checker: excludes timers, and the sessions, which other parts of the leader's state cover.
impl Hash for Initiators {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.lost.keys().for_each(|tag| tag.hash(state));
    }
}

impl Initiators {
    /// Records an `Attach`. Only the first instance that a session announces counts.
    pub(super) fn on_attach(&mut self, session: SessionId, tag: InstanceTag, resources: &[ResourceId]) {
        let known = self.sessions.entry(session).or_insert_with(|| {
            *self.session_counts.entry(tag).or_default() += 1;
            self.absent.remove(&tag);
            self.lost.remove(&tag);
            let resources = BTreeSet::new();
            InitiatorSession { tag, resources }
        });
        known.resources.extend(resources);
    }

    pub(super) fn close_session(&mut self, session: SessionId) {
        let Some(InitiatorSession { tag, resources }) = self.sessions.remove(&session) else {
            return;
        };
        let count = self.session_counts.get_mut(&tag);
        let count = count.expect("every session is counted under its tag");
        *count -= 1;
        if *count > 0 {
            return;
        }
        self.session_counts.remove(&tag);
        if self.absent.len() < MAX_TRACKED {
            let since_us = self.running_us;
            self.absent.insert(tag, AbsentInitiator { since_us, resources });
        }
    }

    /// Notifies the sessions of each initiator whose grace period has ended.
    pub(super) fn on_heartbeat(&mut self, interval_us: u64, effects: &mut Effects<Unsynced>) {
        self.running_us += interval_us;
        let now_us = self.running_us;
        // By then, all of the initiator's transactions are past their deadlines.
        self.lost
            .retain(|_, since_us| now_us - *since_us < MAX_DEADLINE_MS * 1000);
        let mut notification_count = 0;
        self.absent.retain(|&initiator, absent| {
            if now_us - absent.since_us < GRACE_US || notification_count >= MAX_NOTIFICATIONS_PER_HEARTBEAT {
                return true;
            }
            notification_count += self.sessions.len();
            if self.lost.len() >= MAX_TRACKED {
                let oldest = self.lost.iter().min_by_key(|(_, since_us)| **since_us);
                let oldest = *oldest.expect("the map is full").0;
                self.lost.remove(&oldest);
            }
            self.lost.insert(initiator, now_us);
            for (session, other) in &self.sessions {
                let resources = other.resources.intersection(&absent.resources).copied().collect();
                effects.respond(*session, SessionResponse::InitiatorLost { initiator, resources });
            }
            false
        });
    }

    /// Returns whether the transaction's initiator is lost.
    pub(super) fn is_lost(&self, gtid: Gtid) -> bool {
        self.lost.contains_key(&gtid.initiator())
    }
}
