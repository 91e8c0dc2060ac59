//! Workloads: the load that services put on a cluster while faults are injected. A workload is a file with
//! its actors, checker, faults and required coverage points. Add a new one to [`for_run`] and [`WorkloadSizes`].

pub mod authorization;
pub mod bank;
pub mod instances;
pub mod locks;
pub mod messages;
pub mod observer;
pub mod scripted;
pub mod steps;

use crate::checkers::CheckKind;
use crate::checkers::coverage::CoveragePoint;
use crate::faults;
use crate::run::RunSpec;
use crate::schedule::Micros;
use crate::world::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

pub trait Workload: fmt::Debug {
    /// Returns the number of actors. Those that count towards the workload's size come first.
    fn actor_count(&self) -> u32;

    /// Returns how many of the first actors run on machines that can be paused and whose links can fail. The
    /// rest are human operators.
    fn machine_count(&self) -> u32 {
        self.actor_count()
    }

    /// Returns how many of the first actors have a database and can therefore be in doubt. Some of them get
    /// long outages.
    fn database_count(&self) -> u32 {
        0
    }

    /// Returns how many of the first actors call each other. Links between them can be cut.
    fn caller_count(&self) -> u32 {
        0
    }

    /// Adds the actors to a world, with consecutive ids.
    fn populate(&mut self, world: &mut World);

    /// Checks the final invariants once the world has converged.
    fn check_final(&self, _world: &World) -> CheckKind {
        Ok(())
    }

    /// Returns the name of the workload's coverage group and its counters.
    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        ("", BTreeMap::new())
    }

    /// Generates faults specific to this workload, from a separate random stream. `first` is the id of its
    /// first actor.
    fn faults(&self, _first: u32, _length: Micros) -> faults::FaultSchedule {
        Vec::new()
    }
}

/// Sizes of the optional workloads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadSizes {
    /// Number of bank databases, or 0 for no bank. A bank also has a service without a database and an
    /// operator.
    pub bank: u32,
    /// Whether the bank's services send each other messages.
    pub has_messages: bool,
    /// Whether they also run steps, which requires messages.
    #[serde(default)]
    pub has_steps: bool,
    /// Number of services that contend for locks.
    pub locks: u32,
    /// Number of instances that share one scripted database, or 0 for no such database.
    #[serde(default)]
    pub instances: u32,
    /// Whether clients are authenticated, and an intruder attacks them.
    #[serde(default)]
    pub has_intruder: bool,
}

impl WorkloadSizes {
    /// Draws each size from a separate random stream.
    pub fn draw(seed: u64) -> Self {
        Self {
            bank: bank::draw_size(seed),
            has_messages: messages::are_drawn(seed),
            has_steps: messages::are_drawn(seed) && steps::are_drawn(seed),
            locks: locks::draw_size(seed),
            instances: instances::draw_size(seed),
            has_intruder: authorization::is_drawn(seed),
        }
    }
}

/// Returns the workloads of a run, in the order of their actor ids.
pub fn for_run(draw: &RunSpec) -> Vec<Box<dyn Workload>> {
    let (seed, sizes) = (draw.setup.seed, draw.sizes);
    let mut bank = bank::BankWorkload::new(seed, sizes.bank);
    let first_of_bank = draw.participant_count + draw.initiator_count;
    let messages = sizes
        .has_messages
        .then(|| messages::MessagingWorkload::between(&mut bank, first_of_bank));
    let steps = sizes
        .has_steps
        .then(|| steps::StepWorkload::within(&mut bank, first_of_bank));
    let mut all: Vec<Box<dyn Workload>> = vec![Box::new(scripted::ScriptedWorkload::new(draw))];
    if sizes.bank > 0 {
        all.push(Box::new(bank));
    }
    if let Some(steps) = steps {
        all.push(Box::new(steps));
    }
    all.push(Box::new(observer::ObserverWorkload));
    if let Some(messages) = messages {
        all.push(Box::new(messages));
    }
    if sizes.locks > 0 {
        all.push(Box::new(locks::LockWorkload::new(draw)));
    }
    if sizes.instances > 0 {
        all.push(Box::new(instances::InstancesWorkload::new(draw)));
    }
    if sizes.has_intruder {
        all.push(Box::new(authorization::AuthorizationWorkload));
    }
    all
}

/// Returns the workloads' coverage points that any thousand seeds must reach.
pub fn required() -> impl Iterator<Item = CoveragePoint> {
    let groups = [
        ("bank", bank::REQUIRED),
        ("messages", messages::REQUIRED),
        ("steps", steps::REQUIRED),
        ("locks", locks::REQUIRED),
        ("routing", instances::REQUIRED),
        ("authorization", authorization::REQUIRED),
        ("denied", authorization::DENIED),
    ];
    groups
        .into_iter()
        .flat_map(|(group, names)| names.iter().map(move |name| (group, *name)))
}
