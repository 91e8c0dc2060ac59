//! Counts the scheduled faults that have an effect, since a run in which no fault applied has tested nothing.
//! Only faults with an immediate effect are counted here; the others are counted where their effect appears.

use super::World;
use crate::actors::service::ServiceFault;
use crate::faults::Fault;
use crate::host::DiskHealth;
use crate::network::NetworkConditions;
use crate::schedule::Micros;
use std::collections::BTreeSet;
use synod_proto::ids::ReplicaId;

/// The parts of the world that faults change immediately.
#[derive(PartialEq)]
pub(super) struct WorldSnapshot {
    machines: Vec<HostSnapshot>,
    cut: Vec<(ReplicaId, ReplicaId)>,
    conditions: NetworkConditions,
    drained: BTreeSet<ReplicaId>,
    swapped: Option<(ReplicaId, ReplicaId)>,
    /// Start count and wall clock offset of each service.
    services: Vec<(u64, i64)>,
}

#[derive(PartialEq)]
struct HostSnapshot {
    start_count: u64,
    paused_until: Option<Micros>,
    disk: DiskHealth,
    wall_offset_ms: i64,
}

/// Returns the coverage point that is counted if the fault has an effect.
pub(super) fn coverage_point(fault: &Fault) -> Option<&'static str> {
    Some(match fault {
        Fault::Crash(..) => "crash",
        Fault::CrashLeader(_) => "leader crash",
        Fault::CrashActor(_) => "service crash",
        Fault::Start(_) => "start",
        Fault::Drain(_) => "drain",
        Fault::Pause(..) => "pause",
        Fault::Cut(..) => "one-way cut",
        Fault::Topology(_) => "partition",
        Fault::IsolateLeader(_) => "leader isolated in one direction",
        Fault::Heal => "partition healed",
        Fault::Network(_) => "network conditions changed",
        Fault::WallClock(..) => "replica clock skew",
        Fault::Service(_, ServiceFault::WallClock(_)) => "service clock skew",
        Fault::SlowDisk(..) => "slow disk",
        Fault::Rollback(_) => "data directory rolled back",
        Fault::Swap(..) => "data directories swapped",
        _ => return None,
    })
}

impl World {
    pub(super) fn snapshot(&self) -> WorldSnapshot {
        let machines = self.hosts.values().map(|host| HostSnapshot {
            // A crash is visible in `paused_until`, which is `None` without a process.
            start_count: host.start_count,
            paused_until: host.process.as_ref().map(|process| process.paused_until),
            disk: host.disk,
            wall_offset_ms: host.clocks.wall_offset_ms,
        });
        let all = self.replicas();
        // A replica has no link to itself, so cutting it has no effect.
        let pairs = all.iter().flat_map(|from| all.iter().map(|to| (*from, *to)));
        let is_cut = |(from, to): &(ReplicaId, ReplicaId)| from != to && !self.network.is_open(*from, *to);
        let services = self.actors.values();
        WorldSnapshot {
            machines: machines.collect(),
            cut: pairs.filter(is_cut).collect(),
            conditions: self.network.conditions,
            drained: self.drained.clone(),
            swapped: self.swapped,
            services: services
                .map(|cast| (cast.start_count, cast.wall_offset_ms))
                .collect(),
        }
    }
}
