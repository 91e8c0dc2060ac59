//! The step workload: the bank's services also run TCC steps at a provider, as initiators and in calls. Their confirms
//! and cancels are one more queue of the messaging workload, whose operator requeues their dead letters.
//!
//! Steps need a branch, so the database that is rolled back to earlier states has none (D7).

mod checker;

use super::Workload;
use super::bank::BankWorkload;
use crate::actors::ActorId;
use crate::actors::databases::RowState;
use crate::actors::provider::Provider;
use crate::actors::service::{ConsumerSetup, STEP_TOPICS, ServiceSetup, SharedStepHistory, StepSetup};
use crate::checkers::CheckKind;
use crate::checkers::outcomes::branch_of;
use crate::faults::{FaultSchedule, client_links};
use crate::rng::pick;
use crate::schedule::Micros;
use crate::world::World;
use checker::BranchFate;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_coordinator_core::random::Random;
use synod_participant_core::relay::RelayOptions;
use synod_proto::ids::{BranchId, ResourceId};

/// In one of this many seeds with messages, the services also run steps.
const DRAWN_EVERY: u64 = 2;

/// The coverage points that any thousand seeds must reach.
pub const REQUIRED: &[&str] = &[
    "branch voted to abort because its intent was taken",
    "cancel after a failed try",
    "cancel after a successful try",
    "cancel waited for that of a later step",
    "cancel without try",
    "cancellation failed",
    "cancelled after its release",
    "cancelled at the deadline",
    "cancelled at the deadline after a crash",
    "cancelled although the transaction committed",
    "canceller found an intent taken",
    "canceller skipped an in-doubt intent",
    "cancels ordered across branches",
    "cancels ordered within a branch",
    "confirm",
    "confirm rejected permanently",
    "duplicate confirm or cancel",
    "failure of a required step ignored",
    "intent could not be inserted",
    "optional step failed",
    "response to a try lost",
    "step not awaited",
    "steps confirmed in the application's branch",
    "try after cancel",
    "try lost",
    "try outlasted the deadline",
    "try rejected",
    "try timed out",
];

pub(super) fn are_drawn(seed: u64) -> bool {
    stream(seed, 0).between(1, DRAWN_EVERY) == 1
}

/// The step workload. It uses the bank's services, and adds only the provider.
#[derive(Debug)]
pub struct StepWorkload {
    seed: u64,
    /// The services with a database.
    services: Vec<ActorId>,
    provider: ActorId,
    history: SharedStepHistory,
}

impl StepWorkload {
    /// Enables steps in a bank with messages, whose first service has the id `first`. The workload must be added right
    /// after the bank.
    pub(crate) fn within(bank: &mut BankWorkload, first: u32) -> Self {
        let (provider, history) = (ActorId(first + bank.actor_count()), SharedStepHistory::default());
        bank.steps = Some((provider, history.clone()));
        Self {
            seed: bank.seed,
            services: (first..first + bank.service_count).map(ActorId).collect(),
            provider,
            history,
        }
    }

    pub(crate) fn history(&self) -> SharedStepHistory {
        self.history.clone()
    }
}

/// Returns an independent random stream per concern.
fn stream(seed: u64, concern: u64) -> Random {
    Random::new(seed ^ 0x73_7465_7073 ^ (concern << 40))
}

/// Adds steps to a service, if it has a database and an outbox.
pub(super) fn enable(setup: &mut ServiceSetup, provider: ActorId, history: &SharedStepHistory) {
    let (Some(_), Some(messages)) = (setup.store, &mut setup.messages) else {
        return;
    };
    let mut random = stream(setup.seed, 1);
    messages.consumers.push(
        ConsumerSetup {
            name: "steps".to_string(),
            to: provider,
            topics: &STEP_TOPICS,
            options: RelayOptions {
                max_attempts: 2,
                max_backoff: Duration::from_secs(2),
                reserves_runs: true,
                awaits_completion: false,
                ..RelayOptions::default()
            },
            timeout_us: random.between(500_000, 2_000_000),
            relay_count: pick(&mut random, &[1, 1, 2]),
            has_cut_off_relay: false,
            may_discard: false,
        }
        .sometimes_shareable(),
    );
    setup.steps = Some(StepSetup {
        provider,
        peer_skew_ms: pick(&mut random, &[None, Some(0), Some(1_000), Some(4_000)]),
        history: history.clone(),
    });
}

impl Workload for StepWorkload {
    fn actor_count(&self) -> u32 {
        1
    }

    fn machine_count(&self) -> u32 {
        0
    }

    fn populate(&mut self, world: &mut World) {
        let id = world.add_actor(Provider::new(self.history.clone()));
        assert_eq!(id, self.provider, "the provider follows the bank");
    }

    /// A service is not idle while it has an intent or an outbox row, so none is left at this point.
    fn check_final(&self, world: &World) -> CheckKind {
        checker::check(&self.history.borrow(), |resource, branch| {
            fate_of(world, resource, branch)
        })
    }

    fn counts(&self) -> (&'static str, BTreeMap<&'static str, u64>) {
        let mut counts = self.history.borrow().counts.clone();
        for point in checker::coverage(&self.history.borrow()) {
            *counts.entry(point).or_default() += 1;
        }
        ("steps", counts)
    }

    fn faults(&self, _first: u32, length: Micros) -> FaultSchedule {
        let mut random = stream(self.seed, 2);
        let cuts = |&service: &ActorId| {
            client_links::draw_calls(
                &mut random,
                &[service, self.provider],
                (length, length / 4 + 50_000),
            )
        };
        self.services.iter().flat_map(cuts).collect()
    }
}

/// Looks a branch up in the log, including the records that the coordinator has forgotten.
fn fate_of(world: &World, resource: ResourceId, branch: BranchId) -> BranchFate {
    let named = world.checkers.outcomes.committed_branches(branch.gtid);
    let mut named = named.unwrap_or_default().iter();
    if !named.any(|named| branch_of(branch.gtid, named) == branch) {
        return BranchFate::Aborted;
    }
    // A manual rollback can fail.
    let is_rolled_back = world.databases.state(resource, branch) == Some(RowState::Aborted);
    match world.databases.is_manual_rollback(branch) && is_rolled_back {
        true => BranchFate::RolledBackManually,
        false => BranchFate::Committed,
    }
}
