//! An intruder with a valid service, read-only or replica certificate, and the operator who assigns databases.
//!
//! The intruder overhears every request, so it knows the ids of databases, branches, instances and leases as
//! soon as the leader does. It attacks in rounds of one session each: right after a request, to race it, and at
//! random times, to find state that has lasted. It leaves out what the threat model allows, such as a service
//! aborting a transaction by its gtid.

mod forgeries;

use super::{SimEvent, World};
use crate::actors::SessionTransport;
use crate::checkers::CheckKind;
use crate::checkers::authorization::{AuthorizationChecker, check_no_effect};
use crate::clocks::true_wall;
use crate::identities::{intruder, service_of, successor};
use crate::rng::pick;
use crate::run::resource;
use crate::schedule::Micros;
use forgeries::{Forger, OWN_DATABASE, Target, reports};
use std::collections::VecDeque;
use std::mem::discriminant;
use synod_coordinator_core::random::Random;
use synod_proto::auth::{Role, Subject};
use synod_proto::command::Decide;
use synod_proto::ids::{Gtid, ReplicaId, ResourceId, SessionId};
use synod_proto::locks::{LockCommand, LockServiceRequest};
use synod_proto::session::{OperatorAction, SessionRequest};

/// Range of the delay between two rounds at random times.
const PAUSE_US: (Micros, Micros) = (100_000, 1_500_000);

/// The intruder reacts to one in this many requests, and to every other one that opens a brief opportunity.
const REACTS_EVERY: u64 = 12;

/// The operator hands the first scripted database over in one of this many rounds.
const HANDOVER_EVERY: u64 = 12;

/// Copying a leader is expensive, so only one in this many rounds is checked that way, after as many initial ones.
const COMPARED_EVERY: u64 = 16;

/// Number of rounds for which a session stays open to receive what it should not.
const MAX_SESSIONS: usize = 4;

#[derive(Debug)]
pub(super) struct Intruder {
    random: Random,
    /// The latest target of each kind.
    targets: Vec<Target>,
    sessions: VecDeque<SessionId>,
    round_count: u64,
}

/// An event of the intruder.
#[derive(Clone, Debug)]
pub(crate) struct Intrusion(Option<(Target, bool)>);

impl World {
    /// Authenticates every session, and starts the intruder. Must be called before any session is opened.
    pub fn authenticate(&mut self, checker: AuthorizationChecker) {
        assert!(self.sessions.is_empty(), "a cluster has no mixed mode");
        self.checkers.authorization = Some(checker);
        self.intruder = Some(Intruder {
            random: Random::new(self.setup.seed ^ 0x696e_7472_7564),
            targets: Vec::new(),
            sessions: VecDeque::new(),
            round_count: 0,
        });
        self.schedule
            .after(PAUSE_US.1, SimEvent::Intrusion(Intrusion(None)));
    }

    /// Lets the intruder learn from a service's request, and sometimes race it.
    pub(super) fn overhear(&mut self, session: SessionId, request: &SessionRequest) {
        let (Some(intruder), Some(checker)) = (&mut self.intruder, &self.checkers.authorization) else {
            return;
        };
        let Some(target) = target_of(request) else { return };
        let is_brief = match &target {
            Target::Database(resource) => checker.owner(*resource).is_none(),
            Target::Branch(_, _, instance) => instance.is_some(),
            Target::Lease(..) | Target::Replica(_) => false,
        };
        if intruder
            .random
            .between(1, if is_brief { 2 } else { REACTS_EVERY })
            == 1
        {
            // The first to attach a database or to request a lease owns it. The library treats a denial as
            // final, so only scripted services, whose sessions are unordered, can recover from losing that race.
            let may_win = self.sessions[&session].transport == SessionTransport::Unordered;
            let intrusion = Intrusion(Some((target.clone(), may_win)));
            self.schedule.after(0, SimEvent::Intrusion(intrusion));
        }
        intruder
            .targets
            .retain(|known| discriminant(known) != discriminant(&target));
        intruder.targets.push(target);
    }

    pub(super) fn on_intrusion(&mut self, Intrusion(reaction): Intrusion) -> CheckKind {
        let mut intruder = self.intruder.take().expect("the world has an intruder");
        let is_healed = !self.healings.is_empty();
        let round = match reaction {
            Some((target, may_win)) => Some((target, may_win && !is_healed)),
            None => {
                let random = &mut intruder.random;
                let pause = random.between(PAUSE_US.0, PAUSE_US.1);
                self.schedule.after(pause, SimEvent::Intrusion(Intrusion(None)));
                self.assign_databases(!is_healed && random.between(1, HANDOVER_EVERY) == 1);
                let mut targets = intruder.targets.clone();
                targets.push(Target::Replica(pick(random, &self.replicas())));
                (!is_healed).then(|| (pick(random, &targets), false))
            }
        };
        let result = match round {
            Some((target, may_win)) if self.checkers.log.reference().cluster_id().is_some() => {
                self.attack(&mut intruder, &target, may_win)
            }
            _ => Ok(()),
        };
        self.intruder = Some(intruder);
        result
    }

    /// Returns the databases that the intruder attached first to their services. With `hands_over`, also moves
    /// the first scripted database from its service to the successor, or back.
    fn assign_databases(&mut self, hands_over: bool) {
        let checker = self.authorization();
        let mut taken = checker.databases_of(&intruder(Role::Service));
        taken.retain(|id| *id != OWN_DATABASE);
        let handed_over = resource(0);
        let mut changes: Vec<(ResourceId, Subject)> = taken.iter().map(|id| (*id, service_of(*id))).collect();
        if hands_over && let Some(owner) = checker.owner(handed_over) {
            let candidates = [service_of(handed_over), successor()];
            let next = candidates.into_iter().find(|one| one.identity() != owner);
            changes.extend(next.map(|next| (handed_over, next)));
        }
        if !taken.is_empty() {
            self.checkers
                .coverage
                .hit("authorization", "intruder attached a database first");
        }
        for (id, owner) in changes {
            if let Some(leader) = self.serving() {
                self.intervene(
                    leader,
                    OperatorAction::SetOwner(id, owner.identity().clone()),
                    "it is theirs",
                );
            }
        }
    }

    /// Runs one round. With `may_win`, it also requests a database or lease that has no owner yet.
    fn attack(&mut self, state: &mut Intruder, target: &Target, may_win: bool) -> CheckKind {
        let random = &mut state.random;
        let role = pick(
            random,
            &[
                Role::Service,
                Role::Service,
                Role::Service,
                Role::ReadOnly,
                Role::Replica,
            ],
        );
        let leader = self.serving().filter(|_| random.between(0, 3) > 0);
        let replica = leader.unwrap_or_else(|| pick(random, &self.replicas()));
        let session = self.open_session_as(replica, intruder(role), SessionTransport::Stream);
        state.sessions.push_back(session);
        if state.sessions.len() > MAX_SESSIONS
            && let Some(oldest) = state.sessions.pop_front()
        {
            self.close_session(oldest);
            // The checkers have already seen the responses.
            self.take_responses(oldest);
        }

        let [_, _, _, _, _, _, unique @ ..] = random.bytes16();
        let mut forger = Forger::new(self, Gtid::new(true_wall(self.now()), unique));
        let (mut opening, mut unchecked) = (Vec::new(), Vec::new());
        if let (Role::Service, Target::Branch(branch, _, instance)) = (role, target) {
            // A service may announce any instance, and report any branch in the name of its own database. After a
            // restore the log does not say where a branch belongs, so the leader has to believe such a report.
            opening.push(forger.attach(Some(OWN_DATABASE), *instance, false));
            if self.checkers.log.reference().outcomes().lost().is_none() {
                unchecked = reports(*branch, OWN_DATABASE);
            }
        }
        let (checker, log) = (self.authorization(), &self.checkers.log);
        let requests = forger.against(target).into_iter();
        let (mut forbidden, permitted): (Vec<_>, Vec<_>) =
            requests.partition(|request| checker.is_forbidden(session, request, log));
        if may_win && matches!(target, Target::Database(_) | Target::Lease(..)) {
            unchecked.extend(permitted);
        }
        forbidden.retain(|_| random.between(0, 1) == 0);
        unchecked.retain(|_| random.between(0, 1) == 0);

        state.round_count += 1;
        if state.round_count <= COMPARED_EVERY || state.round_count.is_multiple_of(COMPARED_EVERY) {
            self.compare_leader(replica, session, &opening, &forbidden)?;
        }
        for request in [opening, forbidden, unchecked].concat() {
            self.send_request(session, request);
        }
        Ok(())
    }

    /// Checks that the requests would have no effect on the replica, if it is a leader that knows all owners.
    fn compare_leader(
        &mut self,
        id: ReplicaId,
        session: SessionId,
        opening: &[SessionRequest],
        forbidden: &[SessionRequest],
    ) -> CheckKind {
        let (host, decided_up_to) = (&self.hosts[&id], self.checkers.log.decided_up_to());
        let leader = host
            .replica()
            .filter(|one| one.machine().applied_up_to() == decided_up_to);
        // A sole voter counts a heartbeat round for every denial, instead of sharing one.
        let has_peers = self.checkers.log.quorum_count() > 1;
        let Some(leader) = leader.filter(|_| has_peers && self.serving() == Some(id)) else {
            return Ok(());
        };
        let (now, principal) = (
            host.clocks.read(self.now()),
            self.authorization().principal(session),
        );
        let result = check_no_effect(leader, now, (session, &principal), opening, forbidden);
        self.checkers
            .coverage
            .hit("authorization", "leader compared with a copy");
        result.map_err(|violation| violation.by("authorization"))
    }

    /// Returns the checker of a world with authentication.
    pub fn authorization(&self) -> &AuthorizationChecker {
        let checker = self.checkers.authorization.as_ref();
        checker.expect("the world has authentication")
    }
}

fn target_of(request: &SessionRequest) -> Option<Target> {
    Some(match request {
        SessionRequest::Attach { resources, .. } => Target::Database(resources.first()?.id),
        SessionRequest::Decide { command, .. } => {
            let decide = Decide::decode(command).ok()?;
            let named = decide.branches().first()?;
            Target::Branch(named.id(decide.gtid), named.resource, None)
        }
        SessionRequest::PrepareAndDecide { command, shared, .. } => {
            let (gtid, one) = (Decide::decode(command).ok()?.gtid, shared.first()?);
            Target::Branch(
                gtid.branch(one.call, one.execution),
                one.resource,
                Some(one.instance),
            )
        }
        SessionRequest::Inquire { branch, resource, .. } => Target::Branch(*branch, *resource, None),
        SessionRequest::Locks {
            body: LockServiceRequest::Command(command),
            ..
        } => match command {
            LockCommand::Grant(grant) => Target::Lease(grant.lease, None),
            LockCommand::Claim(claim) => {
                Target::Lease(claim.lease, Some((claim.id, claim.names.first()?.clone())))
            }
            _ => return None,
        },
        _ => return None,
    })
}
