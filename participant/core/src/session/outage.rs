//! Detection of a coordinator outage. Without a leader, a prepared branch cannot learn its outcome and keeps
//! its locks, so new work is rejected once the session has had no leader for longer than an election takes.
//!
//! An outage only rejects work that has not begun. Requests are still resent, and branches still wait for
//! their outcomes.
//!
//! New work is also rejected in the first seconds after the coordinator was restored. Such a transaction looks like one whose
//! outcome was lost, so it could not commit, and its branches would wait for an operator.

use super::types::CoordinatorOutage;
use super::{Session, SessionEffect, SessionNotice, SessionTimer};
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::ids::UnixMillis;
use synod_proto::session::UNKNOWN_TIME;
use synod_proto::time::{Now, Timestamp};

/// Interval at which a restored coordinator is asked whether it has established the end of its lost range.
const RESTORE_POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Availability {
    /// No leader has attached the session yet. Holds the time of the first step.
    Starting(Option<Timestamp>),
    Attached,
    Reconnecting {
        since: Timestamp,
    },
    Outage,
}

impl Session {
    /// Returns the outage, if there is one. The driver must then reject new transactions, branches and calls.
    #[must_use]
    pub fn outage(&self) -> Option<CoordinatorOutage> {
        (self.availability == Availability::Outage).then(|| CoordinatorOutage {
            grace: self.config.outage_grace,
            last_status: self.last_status.clone(),
        })
    }

    /// Returns whether the session has a leader, or lost it within the grace period.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.is_shutting_down()
            && matches!(
                self.availability,
                Availability::Attached | Availability::Reconnecting { .. }
            )
    }

    /// Returns whether a transaction that begins at this time is too close to the coordinator's restore. The driver must reject it.
    #[must_use]
    pub fn is_in_lost_range(&self, began_at: UnixMillis) -> bool {
        self.lost_up_to.is_some_and(|up_to| began_at < up_to)
    }

    pub(super) fn on_lost_range(&mut self, now: Now, lost_up_to: Option<UnixMillis>) {
        self.lost_up_to = lost_up_to;
        if lost_up_to == Some(UNKNOWN_TIME) {
            let at = now.monotonic.plus_duration(RESTORE_POLL_INTERVAL);
            self.timers.set(SessionTimer::Restore, at);
        }
    }

    /// Without a stream, the next attachment asks.
    pub(super) fn on_restore_timer(&mut self, effects: &mut Vec<SessionEffect>) {
        if self.connection.serving().is_some() {
            let request = self.next_request();
            self.attach(request, Vec::new(), effects);
        }
    }

    /// Called after every step. It needs no timer of its own, because the connection timer keeps firing while
    /// there is no leader; an outage thus begins at most one attach timeout late.
    pub(super) fn update_availability(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        let before = self.availability;
        self.availability = match before {
            _ if self.connection.serving().is_some() => Availability::Attached,
            Availability::Starting(None) => Availability::Starting(Some(now.monotonic)),
            Availability::Attached => Availability::Reconnecting { since: now.monotonic },
            Availability::Starting(Some(since)) | Availability::Reconnecting { since }
                if now.monotonic >= since.plus_duration(self.config.outage_grace) =>
            {
                Availability::Outage
            }
            unchanged => unchanged,
        };
        if before != Availability::Outage {
            effects.extend(
                self.outage()
                    .map(SessionNotice::Outage)
                    .map(SessionEffect::Notice),
            );
        }
    }
}
