//! Incrementally frees the delivery state of a leader that stepped down. Dropping millions of entries at once
//! would take longer than an election.

use super::Deliveries;
use super::unfinished::CommitDelivery;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use synod_proto::ids::{BranchId, Gtid};

/// Number of entries freed per step.
const FREED_COUNT: usize = 4096;

#[derive(Clone, Debug, Default)]
pub(crate) struct DeferredDrop {
    unfinished: Vec<BTreeMap<Gtid, CommitDelivery>>,
    waiting: Vec<BTreeSet<BranchId>>,
}

impl DeferredDrop {
    pub(in crate::leader) fn of(deliveries: Deliveries) -> Self {
        let resources = deliveries.resources.into_values();
        Self {
            unfinished: Vec::from([deliveries.unfinished]),
            waiting: resources.map(|resource| resource.waiting).collect(),
        }
    }

    pub(crate) fn add(&mut self, mut other: Self) {
        self.unfinished.append(&mut other.unfinished);
        self.waiting.append(&mut other.waiting);
    }

    pub(crate) fn free_some(&mut self) {
        for _ in 0..FREED_COUNT {
            if let Some(unfinished) = self.unfinished.last_mut() {
                if unfinished.pop_first().is_none() {
                    self.unfinished.pop();
                }
            } else if let Some(waiting) = self.waiting.last_mut() {
                if waiting.pop_first().is_none() {
                    self.waiting.pop();
                }
            } else {
                return;
            }
        }
    }
}
