//! Bank workload tests: transfers through the real participant library and the real redb resource manager in
//! a simulated cluster.

use crate::transactions::status;
use std::collections::BTreeMap;
use synod_coordinator_core::replica::Limits;
use synod_proto::ids::{ReplicaId, ResourceId};
use synod_proto::session::{CompletionStatus, Decision, OperatorAction, SessionRequest, TransactionStatus};
use synod_proto::text::AuditInfo;
use synod_simulator::actors::ActorId;
use synod_simulator::actors::service::{
    ServiceFault, ServiceSetup, SharedBankHistory, SimService, StoreProfile,
};
use synod_simulator::checkers::CheckKind;
use synod_simulator::faults::Fault;
use synod_simulator::run::{RunSpec, resource, simulate_with};
use synod_simulator::script::{TestSession, branch, commit, gtid, named, started};
use synod_simulator::trace::TraceDetail;
use synod_simulator::workloads::WorkloadSizes;
use synod_simulator::workloads::bank::BankWorkload;
use synod_simulator::world::{World, WorldSetup};

/// Runs only the bank workload for 20 s per seed, and returns its coverage counters.
fn run_seeds(seed_count: u64, adapt: impl Fn(&mut RunSpec)) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for seed in 1..=seed_count {
        let mut spec = RunSpec::new(seed, TraceDetail::Hash);
        spec.schedule.clear();
        spec.faults_us = 20_000_000;
        spec.awaits_watermark = false;
        // Some seeds have a full outcome table instead of a bank.
        spec.sizes = WorkloadSizes::draw(seed);
        spec.limits.max_outcomes = Limits::default().max_outcomes;
        spec.setup.client_network.loss_ppm = 0;
        adapt(&mut spec);
        let bank = BankWorkload::new(seed, spec.sizes.bank);
        let history = bank.history();
        let (result, _world) = simulate_with(&spec, vec![Box::new(bank)]);
        result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        for (what, count) in history.take().counts {
            *counts.entry(what).or_default() += count;
        }
    }
    counts
}

fn inject_every(spec: &mut RunSpec, pause_us: u64, fault: impl Fn(u64, ActorId) -> Fault) {
    spec.schedule = (1..spec.faults_us / pause_us)
        .map(|number| {
            let service = ActorId(u32::try_from(number).expect("few") % spec.sizes.bank);
            (number * pause_us, fault(number, service))
        })
        .collect();
}

/// Adds a service that runs this many transfers within its own database, about one per second.
pub(crate) fn add_service(world: &mut World, database: ResourceId, transfer_count: u64) -> SharedBankHistory {
    let history = SharedBankHistory::default();
    let profile = StoreProfile {
        quick_repair: true,
        hide_ppm: 0,
        max_disk_us: 300,
    };
    world.add_actor(SimService::new(ServiceSetup {
        replicas: world.replicas(),
        store: Some((database, profile)),
        transactions: (transfer_count, 2_000_000),
        banks: vec![(ActorId(world.actor_count()), database)],
        seed: 1,
        history: history.clone(),
        crash_point: None,
        messages: None,
        steps: None,
    }));
    history
}

/// T4, T5: without faults most transfers commit, and each has all of its requested effects.
#[test]
fn transfers_commit_without_faults() {
    let counts = run_seeds(6, |_| {});
    assert!(counts["committed"] > 60, "{counts:?}");
    for what in ["vote: read-only", "call discarded", "commit rejected locally"] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

/// T2, T8: calls are lost and duplicated, and services crash at any time, especially during a write.
#[test]
fn transfers_survive_duplicate_calls_and_crashes_during_writes() {
    let counts = run_seeds(6, |spec| {
        spec.setup.client_network.loss_ppm = 30_000;
        inject_every(spec, 1_300_000, |number, service| match number % 3 {
            0 => Fault::Service(service, ServiceFault::CrashAtOperation(number % 11 + 1)),
            1 => Fault::Service(service, ServiceFault::FailAtOperation(number % 7 + 1)),
            _ => Fault::CrashActor(service),
        });
    });
    for what in [
        "committed",
        "duplicate execution",
        "restart with prepared branches",
        "power lost during a write",
        "database reopened without a restart",
    ] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

/// T8: a branch that was rolled back outside the library is reported as a heuristic hazard and never
/// acknowledged; the operator settles it.
#[test]
fn manually_rolled_back_branch_is_a_hazard() {
    let counts = run_seeds(4, |spec| {
        inject_every(spec, 150_000, |number, service| {
            Fault::Service(service, ServiceFault::ManualRollback(number))
        });
    });
    assert!(counts.contains_key("notice: heuristic hazard"), "{counts:?}");
}

/// T8: another service commits more branches than the victim tracks, none of which exists. The checkers verify
/// that none is acknowledged.
#[test] // Covers B24, T8.
fn made_up_branches_are_retried_slowly_until_an_operator_settles_them() -> CheckKind {
    let (mut world, _) = started(WorldSetup::scripted(1, 3), 0)?;
    let history = add_service(&mut world, resource(0), 20);
    let count = |what| history.borrow().counts.get(what).copied().unwrap_or(0);
    let attempts_within = |world: &mut World, length_us| {
        let before = count("branch unknown to its database");
        let result = world.run_for(length_us);
        result.map(|()| count("branch unknown to its database") - before)
    };
    world.run_for(1_000_000)?;
    let mut client = TestSession::at_leader(&mut world);
    let branches: Vec<_> = (0..64).map(|number| named(number, resource(0))).collect();
    let gtids: Vec<_> = (0..18).map(|number| gtid(&world, number, 0)).collect();
    let made_up = || {
        gtids
            .iter()
            .flat_map(|gtid| branches.iter().map(|one| branch(*gtid, one)))
    };
    // Without this, the checkers would take the hazards for spurious.
    made_up().for_each(|id| world.databases.note_manual_rollback(id));
    for gtid in &gtids {
        let proposal = commit(&world, *gtid, branches.clone());
        assert_eq!(client.decision(&mut world, &proposal)?, Decision::Committed);
    }

    world.run_for(90_000_000)?;
    assert!(world.databases.committed_count() > 0);
    assert_eq!(world.databases.prepared().count(), 0);
    let attempt_count = attempts_within(&mut world, 30_000_000)?;
    assert!(attempt_count < 150, "{attempt_count} attempts in 30 s");

    for gtid in &gtids {
        let TransactionStatus::Committed { branches, .. } = status(&mut world, &mut client, *gtid) else {
            panic!("{gtid} is not committed")
        };
        let mut deliveries = branches.iter().map(|one| &one.completion);
        assert!(deliveries.all(|one| matches!(one, CompletionStatus::Hazard(_))));
    }
    for id in made_up() {
        world.databases.note_settled(id);
        client.call(&mut world, |request| SessionRequest::Intervene {
            request,
            action: OperatorAction::Settle(id),
            audit_info: AuditInfo::new("ada", "made up"),
        })?;
    }
    world.run_for(20_000_000)?;
    assert_eq!(attempts_within(&mut world, 60_000_000)?, 0);
    Ok(())
}

/// Each replica is paused in turn, so the leader is among them.
#[test]
fn sessions_probe_for_the_successor_of_a_paused_leader() {
    let counts = run_seeds(4, |spec| {
        inject_every(spec, 3_000_000, |number, _| {
            Fault::Pause(ReplicaId(u8::try_from(number % 3).expect("small") + 1), 2_000_000)
        });
    });
    for what in ["committed", "replica probed", "leader found by a probe"] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

/// The graph is lost with each leader, and the reports with each broken stream.
#[test] // Covers T28.
fn deadlocks_are_resolved_despite_leader_changes_and_faulty_reports() {
    // Only about one seed in seven has a deadlock.
    let counts = run_seeds(32, |spec| {
        spec.setup.client_network.loss_ppm = 10_000;
        inject_every(spec, 1_500_000, |number, _| {
            Fault::Pause(ReplicaId(u8::try_from(number % 3).expect("small") + 1), 900_000)
        });
    });
    for what in [
        "committed",
        "deadlock between transactions resolved",
        "lock wait not reported",
        "lock wait reported late",
        "false lock wait reported",
        "victim ignores its error",
    ] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

#[test]
fn new_work_is_rejected_during_a_coordinator_outage() {
    let counts = run_seeds(4, |spec| {
        let pause = |replica| (1_000_000, Fault::Pause(ReplicaId(replica), 12_000_000));
        spec.schedule = (1..=3).map(pause).collect();
    });
    for what in [
        "committed",
        "notice: coordinator outage",
        "work rejected during an outage",
    ] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}
