//! Counts the planned faults that change something: a run in which no fault found anything to strike has tested
//! nothing. Only faults that change something at once are counted here. The others are counted where their effect
//! shows.

use super::World;
use crate::actors::service::ServiceFault;
use crate::faults::Fault;
use crate::host::Disk;
use crate::network::Weather;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_proto::ids::ReplicaId;

/// The parts of the world that faults change at once.
#[derive(PartialEq)]
pub(super) struct Snapshot {
    machines: Vec<Machine>,
    cut: Vec<(ReplicaId, ReplicaId)>,
    weather: Weather,
    drained: BTreeSet<ReplicaId>,
    swapped: Option<(ReplicaId, ReplicaId)>,
    /// The life and the wall clock of each service.
    services: Vec<(u64, i64)>,
}

#[derive(PartialEq)]
struct Machine {
    life: u64,
    paused_until: Option<Micros>,
    disk: Disk,
    wall_offset_ms: i64,
}

/// The point that is counted when the fault has changed something.
pub(super) fn point_of(fault: &Fault) -> Option<&'static str> {
    Some(match fault {
        Fault::Crash(..) => "a crash",
        Fault::CrashLeader(_) => "a crash of the leader",
        Fault::CrashActor(_) => "a crash of a service",
        Fault::Start(_) => "a start",
        Fault::Drain(_) => "a drain",
        Fault::Pause(..) => "a pause",
        Fault::Cut(..) => "a cut in one direction",
        Fault::Topology(_) => "a partition",
        Fault::Hush(_) => "a leader that is not heard, or hears nobody",
        Fault::Mend => "a network that is mended",
        Fault::Weather(_) => "other weather",
        Fault::WallClock(..) => "another wall clock",
        Fault::Service(_, ServiceFault::WallClock(_)) => "another wall clock of a service",
        Fault::SlowDisk(..) => "a slow disk",
        Fault::Rollback(_) => "a directory rolled back",
        Fault::Swap(..) => "swapped directories",
        _ => return None,
    })
}

impl World {
    pub(super) fn snapshot(&self) -> Snapshot {
        let machines = self.hosts.values().map(|host| Machine {
            // A crashed process shows in its pause: it has none.
            life: host.life,
            paused_until: host.process.as_ref().map(|process| process.paused_until),
            disk: host.disk,
            wall_offset_ms: host.clocks.wall_offset_ms,
        });
        let all = self.replicas();
        // A replica has no line to itself: a plan that cuts it changes nothing.
        let pairs = all.iter().flat_map(|from| all.iter().map(|to| (*from, *to)));
        let is_cut = |(from, to): &(ReplicaId, ReplicaId)| from != to && !self.network.is_open(*from, *to);
        let services = self.actors.values();
        Snapshot {
            machines: machines.collect(),
            cut: pairs.filter(is_cut).collect(),
            weather: self.network.weather,
            drained: self.drained.clone(),
            swapped: self.swapped,
            services: services.map(|cast| (cast.life, cast.wall_offset_ms)).collect(),
        }
    }
}
