//! The lock workload: services that contend for a few locks.
//! [`LockChecker`](crate::checkers::locks::LockChecker) checks the locks against the log in every run; this
//! workload checks the holders' view according to their own clocks.

use super::Workload;
use super::scripted::resource;
use crate::actors::lock_client::{LockClient, LockHistory, SharedLockHistory};
use crate::checkers::{CheckKind, Violation};
use crate::rng::random_u32;
use crate::run::RunSpec;
use crate::world::World;
use std::collections::BTreeMap;
use synod_coordinator_core::random::Random;

/// One in this many seeds includes the lock workload.
const DRAWN_EVERY: u64 = 3;

/// Leases tolerate clock rates that differ by one eighth. Two clocks that each drift by this much differ by
/// less.
const MAX_TOLERATED_DRIFT_PPM: u32 = 50_000;

/// The coverage points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "commit that requires a lock",
    "lease expired by its holder's clock",
    "lease ended",
    "lease id taken",
    "lock granted",
    "resource written",
    "stale token rejected",
];

pub(super) fn draw_size(seed: u64) -> u32 {
    let mut random = Random::new(seed ^ 0x6c6f_636b_7300);
    match random.between(1, DRAWN_EVERY) {
        1 => random_u32(&mut random, 2, 4),
        _ => 0,
    }
}

#[derive(Debug)]
pub(super) struct LockWorkload {
    seed: u64,
    count: u32,
    history: SharedLockHistory,
}

impl LockWorkload {
    pub(super) fn new(spec: &RunSpec) -> Self {
        let (replicas, services) = spec.setup.max_drift_ppm;
        let mut history = LockHistory::default();
        history.is_drift_bounded = replicas.max(services) <= MAX_TOLERATED_DRIFT_PPM;
        Self {
            seed: spec.setup.seed,
            count: spec.sizes.locks,
            history: SharedLockHistory::new(history.into()),
        }
    }
}

impl Workload for LockWorkload {
    fn actor_count(&self) -> u32 {
        self.count
    }

    fn populate(&mut self, world: &mut World) {
        let mut random = Random::new(self.seed ^ 0x6c6f_636b_7301);
        let names = ["stock/bolt", "stock/nut", "closing"].map(|name| name.parse().expect("a name"));
        for _ in 0..self.count {
            let work_count = random.between(3, 30);
            let replicas = world.replicas();
            let history = self.history.clone();
            world.add_actor(LockClient::new(
                replicas,
                history,
                names.to_vec(),
                resource(0),
                work_count,
            ));
        }
    }

    fn check_final(&self, _: &World) -> CheckKind {
        match &self.history.borrow().violation {
            Some(text) => Err(Violation(text.clone()).by("locks")),
            None => Ok(()),
        }
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("locks", self.history.borrow().counts.clone())
    }
}
