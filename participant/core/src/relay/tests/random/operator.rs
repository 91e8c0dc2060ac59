//! The model's operators. They change the store, and the relay hears of that later.

use super::store::AttemptHistory;
use super::{RelayModel, StoreChange};
use alloc::vec;
use alloc::vec::Vec;

impl RelayModel {
    pub(super) fn operate(&mut self) {
        match self.below(8) {
            _ if self.faults_stopped => self.resolve_dead_letter(),
            0 => self.drop_topic(),
            1 => self.readmit(),
            _ => self.resolve_dead_letter(),
        }
    }

    fn one_of(&mut self, positions: &[u64]) -> Option<u64> {
        let count = positions.len() as u64;
        (count > 0).then(|| positions[usize::try_from(self.below(count)).unwrap()])
    }

    /// Requeues a dead letter, or discards it.
    fn resolve_dead_letter(&mut self) {
        let dead = self.store.pending.iter().filter(|(_, attempts)| attempts.is_dead);
        let dead: Vec<u64> = dead.map(|(position, _)| *position).collect();
        let Some(position) = self.one_of(&dead) else {
            return;
        };
        let done = if self.below(2) == 0 {
            self.store.pending.insert(position, AttemptHistory::default());
            let (row, watermark) = (self.store.row(position), self.store.advance());
            StoreChange::Requeued(row, watermark)
        } else {
            let row = self.store.row(position);
            self.store.remove(position);
            self.store.discarded.insert(position);
            StoreChange::Discarded(vec![row], self.store.advance())
        };
        self.unreported.push_back(done);
    }

    /// Drops the messages of a topic that the consumer has not had since the relay's process began.
    fn drop_topic(&mut self) {
        if let Some(topic) = self.retired {
            let (dead, watermark) = self.store.drop_topic(topic);
            self.unreported.push_back(StoreChange::Discarded(dead, watermark));
        }
    }

    /// The consumer's database is lost. An older copy or a new database replaces it, and is readmitted.
    fn readmit(&mut self) {
        let found = core::mem::take(&mut self.backup);
        self.crash_consumer();
        // Like the driver: writes all answers of the earlier database before the relay forgets that database.
        while !self.unreported.is_empty() {
            self.report_change();
        }
        while let Some(settlement) = self.poll_settlement() {
            let watermark = self.store.settle(&settlement);
            self.relay.on_acks_written(self.now, &settlement, watermark);
        }
        self.relay.on_readmitted(self.now);
        let lost = core::mem::replace(&mut self.consumer, found);
        self.lost_effects.extend(lost.effects);
        self.readmitted_count += 1;
    }

    /// The relay hears of a change in the store. Several tasks report such changes, so they may come in any order.
    pub(super) fn report_change(&mut self) {
        if self.unreported.is_empty() {
            return;
        }
        let at = self.below(self.unreported.len() as u64);
        let one = self
            .unreported
            .remove(usize::try_from(at).unwrap())
            .expect("below");
        match one {
            StoreChange::Settled(settlement, None) => self.relay.on_acks_write_failed(settlement),
            StoreChange::Settled(settlement, Some(watermark)) => {
                self.relay.on_acks_written(self.now, &settlement, watermark);
            }
            StoreChange::Requeued(row, watermark) => self.relay.on_requeued(self.now, &row, watermark),
            StoreChange::Discarded(rows, watermark) => {
                for row in &rows {
                    self.relay.on_discarded(self.now, row, watermark.clone());
                }
            }
        }
    }
}
