//! Workloads: what services do with a cluster while faults strike it. A workload is a file with its actors, its
//! checker, its faults and the points that runs must reach. Add a new one to [`of`] and [`Sizes`].

pub mod bank;
pub mod locks;
pub mod messages;
pub mod scripted;
pub mod stranger;

use crate::checkers::Check;
use crate::checkers::points::Point;
use crate::faults;
use crate::run::Draw;
use crate::schedule::Micros;
use crate::world::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

pub trait Workload: fmt::Debug {
    /// How many services it consists of. Those that count in its size come first.
    fn actor_count(&self) -> u32;

    /// How many of them, the first ones, run on machines that may stand still and have lines that may fail. The others
    /// are people with a console.
    fn machine_count(&self) -> u32 {
        self.actor_count()
    }

    /// How many of them, the first ones, have a database, in which they may be in doubt: some are cut off for long.
    fn database_count(&self) -> u32 {
        0
    }

    /// How many of them, the first ones, call each other: such calls are cut.
    fn caller_count(&self) -> u32 {
        0
    }

    /// Adds its services to a world; their ids follow each other.
    fn populate(&mut self, world: &mut World);

    /// What must hold once the world has come to rest.
    fn check_final(&self, _world: &World) -> Check {
        Ok(())
    }

    /// How often its services reached the points that they name, and the group of these points.
    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("", BTreeMap::new())
    }

    /// Faults that strike its services, beside those that strike any; drawn from a stream of its own. `first`: the
    /// number of its first service.
    fn faults(&self, _first: u32, _length: Micros) -> faults::Plan {
        Vec::new()
    }
}

/// How large the workloads are that a run can do without.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sizes {
    /// How many databases the bank has; a service without one and an operator come on top. 0: there is no bank.
    pub bank: u32,
    /// Whether the bank's services send each other messages.
    pub has_messages: bool,
    /// Services that contend for locks.
    pub locks: u32,
}

impl Sizes {
    /// Draws each size from a stream of its own.
    pub fn draw(seed: u64) -> Self {
        Self {
            bank: bank::draw_size(seed),
            has_messages: messages::are_drawn(seed),
            locks: locks::draw_size(seed),
        }
    }
}

/// The workloads of a run, in the order of their services.
pub fn of(draw: &Draw) -> Vec<Box<dyn Workload>> {
    let (seed, sizes) = (draw.setup.seed, draw.sizes);
    let mut bank = bank::Bank::new(seed, sizes.bank);
    let first_of_bank = draw.participant_count + draw.initiator_count;
    let messages = sizes
        .has_messages
        .then(|| messages::Messages::between(&mut bank, first_of_bank));
    let mut all: Vec<Box<dyn Workload>> = vec![Box::new(scripted::Scripted::new(draw))];
    if sizes.bank > 0 {
        all.push(Box::new(bank));
    }
    all.push(Box::new(stranger::OneStranger));
    if let Some(messages) = messages {
        all.push(Box::new(messages));
    }
    if sizes.locks > 0 {
        all.push(Box::new(locks::Lockers::new(draw)));
    }
    all
}

/// The points of workloads that any thousand seeds must reach.
pub fn required() -> impl Iterator<Item = Point> {
    let groups = [
        ("bank", bank::REQUIRED),
        ("messages", messages::REQUIRED),
        ("locks", locks::REQUIRED),
    ];
    groups
        .into_iter()
        .flat_map(|(group, names)| names.iter().map(move |name| (group, *name)))
}
