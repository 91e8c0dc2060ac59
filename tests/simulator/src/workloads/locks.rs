//! Services that contend for a few locks. [`LockChecker`](crate::checkers::locks::LockChecker) compares the locks with
//! the log in every run; this workload checks what holders believe by their own clocks.

use super::Workload;
use super::scripted::resource;
use crate::actors::locker::{Books, Locker, SharedBooks};
use crate::chance::small;
use crate::checkers::{Check, Violation};
use crate::run::Draw;
use crate::world::World;
use std::collections::BTreeMap;
use synod_coordinator_core::random::Random;

/// In one of so many seeds there are locks.
const DRAWN_EVERY: u64 = 3;

/// Leases allow for clocks that differ by an eighth. Two clocks that are each off by this much differ by less.
const TIMELY_PPM_MAX: u32 = 50_000;

/// The points that any thousand seeds must reach.
pub(super) const REQUIRED: &[&str] = &[
    "a commit required a lock",
    "a lease lost by its holder's clock",
    "a lease over",
    "a lock granted",
    "a resource changed",
    "a stale token refused",
];

pub(super) fn draw_size(seed: u64) -> u32 {
    let mut random = Random::new(seed ^ 0x6c6f_636b_7300);
    match random.between(1, DRAWN_EVERY) {
        1 => small(&mut random, 2, 4),
        _ => 0,
    }
}

#[derive(Debug)]
pub(super) struct Lockers {
    seed: u64,
    count: u32,
    books: SharedBooks,
}

impl Lockers {
    pub(super) fn new(draw: &Draw) -> Self {
        let (replicas, services) = draw.setup.drift_ppm_max;
        let mut books = Books::default();
        books.is_timely = replicas.max(services) <= TIMELY_PPM_MAX;
        Self {
            seed: draw.setup.seed,
            count: draw.sizes.locks,
            books: SharedBooks::new(books.into()),
        }
    }
}

impl Workload for Lockers {
    fn actor_count(&self) -> u32 {
        self.count
    }

    fn populate(&mut self, world: &mut World) {
        let mut random = Random::new(self.seed ^ 0x6c6f_636b_7301);
        let names = ["stock/bolt", "stock/nut", "closing"].map(|name| name.parse().expect("a name"));
        for _ in 0..self.count {
            let work_count = random.between(3, 30);
            let replicas = world.replicas();
            let books = self.books.clone();
            world.add_actor(Locker::new(
                replicas,
                books,
                names.to_vec(),
                resource(0),
                work_count,
            ));
        }
    }

    fn check_final(&self, _: &World) -> Check {
        match &self.books.borrow().violation {
            Some(text) => Err(Violation(text.clone()).by("locks")),
            None => Ok(()),
        }
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("locks", self.books.borrow().counts.clone())
    }
}
