//! Rolls a sender's database back to an earlier state. A database with branches is rolled back only in the scenarios
//! for T34, since that loses commits which the checkers expect.

use super::messages::Messaging;
use super::process_state::ProcessState;
use super::{SimService, committed_messages};
use crate::actors::ActorContext;
use std::rc::Rc;
use synod_conformance::PowerLoss;

impl SimService {
    pub(super) fn back_up(&mut self, ctx: &mut ActorContext<'_>) {
        // The task that restores lost subscriptions is not simulated.
        let Some((process, messages)) = self.healthy_sender().filter(|(_, messages)| messages.is_open())
        else {
            return;
        };
        self.backup = Some(self.disk.copy());
        messages.publish_now(&process);
        self.turn(ctx);
    }

    pub(super) fn restore(&mut self, ctx: &mut ActorContext<'_>) {
        if let Some((_, messages)) = self.switch_to_backup() {
            messages.count("sender restored from a backup");
            self.crash(ctx);
        }
    }

    pub(super) fn fail_over_if_due(&mut self, ctx: &mut ActorContext<'_>) {
        let is_sending = |(_, messages): (_, Rc<Messaging>)| messages.is_sending();
        if !self.is_failover_pending || !self.healthy_sender().is_some_and(is_sending) {
            return;
        }
        self.is_failover_pending = false;
        let Some((process, messages)) = self.switch_to_backup() else {
            return;
        };
        messages.count("sender failed over under its relays");
        process.clock.set(ctx);
        let redb = self
            .open_database(&process.clock)
            .expect("a sender has a database");
        messages.set_store(redb.expect("the backup is intact"), &self.disk);
        messages.publish_now(&process);
        self.turn(ctx);
    }

    /// Replaces the disk with the backup, if there is one. Transactions on the previous disk can no longer commit.
    fn switch_to_backup(&mut self) -> Option<(Rc<ProcessState>, Rc<Messaging>)> {
        let (process, messages) = self.healthy_sender()?;
        let committed = committed_messages(&messages.store()).ok()?;
        let backup = self.backup.take()?;
        messages.history().committed_before_rollback.extend(committed);
        self.disk.lose_power(PowerLoss::Lost);
        self.disk = backup;
        Some((process, messages))
    }

    /// Returns the running process, if its database has no branches and no failed write.
    fn healthy_sender(&self) -> Option<(Rc<ProcessState>, Rc<Messaging>)> {
        let process = &self.process.as_ref()?.state;
        let messages = process.messages.clone()?;
        (process.store.is_none() && !self.disk.has_failed()).then(|| (process.clone(), messages))
    }
}
