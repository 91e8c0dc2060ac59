//! The bank: transfers over the library's real participant and the real redb store, in a simulated cluster.

use std::collections::BTreeMap;
use synod_coordinator_core::replica::Limits;
use synod_simulator::actors::ActorId;
use synod_simulator::actors::service::ServiceFault;
use synod_simulator::faults::Fault;
use synod_simulator::run::{Draw, play_with};
use synod_simulator::trace::Detail;
use synod_simulator::workloads::Sizes;
use synod_simulator::workloads::bank::Bank;

/// Plays a bank alone, for 20 seconds in each of some seeds, and returns the counts of its points.
fn play(seed_count: u64, adapt: impl Fn(&mut Draw)) -> BTreeMap<&'static str, u64> {
    let mut counts = BTreeMap::new();
    for seed in 1..=seed_count {
        let mut draw = Draw::new(seed, Detail::Hash);
        draw.plan.clear();
        draw.faults_us = 20_000_000;
        draw.is_long = false;
        // Some seeds have a full register instead of a bank.
        draw.sizes = Sizes::draw(seed);
        draw.limits.register_count_max = Limits::default().register_count_max;
        draw.setup.lines.loss_ppm = 0;
        adapt(&mut draw);
        let bank = Bank::new(seed, draw.sizes.bank);
        let books = bank.books();
        let (result, _world) = play_with(&draw, vec![Box::new(bank)]);
        result.unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
        for (what, count) in books.take().counts {
            *counts.entry(what).or_default() += count;
        }
    }
    counts
}

fn strike_every(draw: &mut Draw, pause_us: u64, fault: impl Fn(u64, ActorId) -> Fault) {
    draw.plan = (1..draw.faults_us / pause_us)
        .map(|number| {
            let service = ActorId(u32::try_from(number).expect("few") % draw.sizes.bank);
            (number * pause_us, fault(number, service))
        })
        .collect();
}

/// T4, T5: without faults most transfers commit, and each does all that it was asked for.
#[test]
fn a_bank_in_peace_does_what_it_is_asked_for() {
    let counts = play(6, |_| {});
    assert!(counts["committed"] > 60, "{counts:?}");
    for what in ["vote: read-only", "a call taken out by name", "refused to commit"] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

/// T2, T8: calls that are lost and repeated, services that crash at any moment, in the middle of a write above all.
#[test]
fn calls_come_again_and_services_crash_in_the_middle_of_a_write() {
    let counts = play(6, |draw| {
        draw.setup.lines.loss_ppm = 30_000;
        strike_every(draw, 1_300_000, |number, service| match number % 3 {
            0 => Fault::Service(service, ServiceFault::CrashAtOperation(number % 11 + 1)),
            1 => Fault::Service(service, ServiceFault::FailAtOperation(number % 7 + 1)),
            _ => Fault::CrashActor(service),
        });
    });
    for what in [
        "committed",
        "a call executed again",
        "a start with prepared branches",
        "power lost in the middle of a write",
        "a store opened again by its process",
    ] {
        assert!(counts.contains_key(what), "{what}: {counts:?}");
    }
}

/// T8: a branch that somebody rolled back behind the library's back is reported as a hazard, and never acknowledged;
/// the operator settles it.
#[test]
fn a_branch_rolled_back_by_hand_is_a_hazard() {
    let counts = play(4, |draw| {
        strike_every(draw, 150_000, |number, service| {
            Fault::Service(service, ServiceFault::RollBackByHand(number))
        });
    });
    assert!(counts.contains_key("a hazard noticed"), "{counts:?}");
}
