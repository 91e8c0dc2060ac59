//! The simulated network between replicas. It delays, reorders, drops, duplicates and replays messages, and
//! links can be cut in one direction.

use crate::schedule::Micros;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::random::Random;
use synod_proto::ids::ReplicaId;

/// Latency, loss and duplication on links that are not cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkConditions {
    /// Minimum and maximum delay of a message.
    pub delay_us: (Micros, Micros),
    /// Message loss rate, in parts per million.
    pub loss_ppm: u64,
    /// Message duplication rate, in parts per million.
    pub duplicate_ppm: u64,
    /// Maximum extra delay of a duplicate; a delay of seconds amounts to a replay of old traffic.
    pub max_replay_us: Micros,
}

impl NetworkConditions {
    /// A healthy local network.
    pub const HEALTHY: Self = Self {
        delay_us: (200, 600),
        loss_ppm: 0,
        duplicate_ppm: 0,
        max_replay_us: 0,
    };
    /// Constant latency, for scripted runs in which the order of events must not be random.
    pub const CONSTANT_LATENCY: Self = Self {
        delay_us: (500, 500),
        loss_ppm: 0,
        duplicate_ppm: 0,
        max_replay_us: 0,
    };
}

/// A scripted fault for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageFault {
    Lost,
    /// The message is duplicated, and the duplicate arrives this much later.
    Duplicated(Micros),
}

#[derive(Debug)]
pub struct Network {
    random: Random,
    pub conditions: NetworkConditions,
    cut: BTreeSet<(ReplicaId, ReplicaId)>,
    script: BTreeMap<u64, MessageFault>,
    sent_count: u64,
}

impl Network {
    /// Creates a network with its own random number generator.
    pub fn new(seed: u64, conditions: NetworkConditions) -> Self {
        Self {
            random: Random::new(seed),
            conditions,
            cut: BTreeSet::new(),
            script: BTreeMap::new(),
            sent_count: 0,
        }
    }

    /// Schedules a fault for the `number`-th message from now, counting from 0.
    pub fn set_message_fault(&mut self, number: u64, fault: MessageFault) {
        self.script.insert(self.sent_count + number, fault);
    }

    /// Returns the number of messages sent so far.
    pub fn sent_count(&self) -> u64 {
        self.sent_count
    }

    /// Cuts one direction of a link. Messages in flight are lost.
    pub fn cut(&mut self, from: ReplicaId, to: ReplicaId) {
        self.cut.insert((from, to));
    }

    /// Restores one direction of a link. Returns whether this made the link work in both directions.
    pub fn heal(&mut self, from: ReplicaId, to: ReplicaId) -> bool {
        self.cut.remove(&(from, to)) && !self.cut.contains(&(to, from))
    }

    pub fn is_open(&self, from: ReplicaId, to: ReplicaId) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// Sends a message and returns the delays after which it arrives: none, one or two.
    pub fn send(&mut self, from: ReplicaId, to: ReplicaId) -> Vec<Micros> {
        let number = self.sent_count;
        self.sent_count += 1;
        let conditions = self.conditions;
        let delay = self.random.between(conditions.delay_us.0, conditions.delay_us.1);
        let is_lost = self.happens(conditions.loss_ppm);
        let is_repeated = self.happens(conditions.duplicate_ppm);
        let replay = self.random.between(0, conditions.max_replay_us);
        if !self.is_open(from, to) {
            return Vec::new();
        }
        match self.script.remove(&number) {
            Some(MessageFault::Lost) => Vec::new(),
            Some(MessageFault::Duplicated(later)) => vec![delay, delay + later],
            None if is_lost => Vec::new(),
            None if is_repeated => vec![delay, delay + replay],
            None => vec![delay],
        }
    }

    fn happens(&mut self, ppm: u64) -> bool {
        self.random.between(0, 999_999) < ppm
    }
}
