//! One run of a service process: the real session core, driven by the world. This module only moves data and
//! time; the cores make all decisions.

use super::deadlock::fail_victim;
use super::ignored::{name_of_ignored, name_of_notice};
use super::messages::Messaging;
use super::process_state::{CallResponse, ProcessState, TaskActions};
use super::store::SimStore;
use super::tasks::{SimExecutor, VirtualClock};
use crate::actors::{ActorContext, ActorId, ActorMessage};
use crate::schedule::Micros;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use synod::resource::{FinishResult, ResourceManager};
use synod_participant_core::loss::{Inspection, ServerId};
use synod_participant_core::session::{
    ConnectionId, Session, SessionConfig, SessionEffect, SessionInput, SessionNotice,
};
use synod_participant_core::{Now, Timestamp};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{BranchId, Gtid, InstanceId, ReplicaId, ResourceId, SessionId};
use synod_proto::limits::MAX_REPLICAS;
use synod_proto::session::{Outcome, Rejection, SessionResponse};

/// More loop iterations than this without time advancing indicate an infinite loop.
const MAX_ROUNDS: usize = 10_000;

/// More tasks than a service of this size can legitimately have; exceeding it indicates a leak.
const MAX_TASKS: usize = 2_000;

/// Timer token of the process.
pub(super) const WAKE: u64 = 1;
/// Timers with tokens from this value on signal that a stream has opened.
const OPENED_FLOOR: u64 = 1 << 32;

#[derive(Debug)]
pub(super) struct SimServiceProcess {
    pub(super) state: Rc<ProcessState>,
    tasks: SimExecutor,
    stream: Option<(ConnectionId, SessionId)>,
    probes: Vec<(ConnectionId, SessionId)>,
    is_ready: bool,
    wake_at: Option<Micros>,
    /// Invariant violations.
    pub(super) violations: Vec<String>,
}

fn address(replica: ReplicaId) -> String {
    format!("http://replica-{}:1", replica.0)
}

fn replica(address: &str) -> Option<ReplicaId> {
    let number = address.strip_prefix("http://replica-")?.strip_suffix(":1")?;
    number.parse().ok().map(ReplicaId)
}

impl SimServiceProcess {
    pub(super) fn new(
        ctx: &mut ActorContext<'_>,
        setup: &super::ServiceSetup,
        clock: VirtualClock,
        store: Option<SimStore>,
        messages: Option<Rc<Messaging>>,
    ) -> Self {
        clock.set(ctx);
        let config = SessionConfig {
            // Shorter than the defaults, so that they expire within a run.
            hazard_timeout: Duration::from_secs(5),
            outage_grace: Duration::from_secs(2),
            // Low enough for a run to reach these limits.
            max_pending_requests: 64,
            max_decided_gtids: 16,
            ..SessionConfig::new(setup.replicas.iter().map(|one| address(*one)).collect())
        };
        let session = Session::new(config, InstanceId(ctx.random.bytes16()), ctx.random.next_u64());
        let seed = ctx.random.next_u64();
        Self {
            state: Rc::new(ProcessState::new(
                ctx.own, clock, session, store, messages, setup, seed,
            )),
            tasks: SimExecutor::default(),
            stream: None,
            probes: Vec::new(),
            is_ready: false,
            wake_at: None,
            violations: Vec::new(),
        }
    }

    /// Returns whether the process is ready to serve calls.
    pub(super) fn is_serving(&self) -> bool {
        let state = &self.state;
        state.cluster_id.get().is_some() && (state.store.is_none() || state.is_attached.get())
    }

    pub(super) fn on_response(&mut self, session: SessionId, response: SessionResponse) {
        let mut streams = self.stream.iter().chain(&self.probes).copied();
        let Some((connection, _)) = streams.find(|(_, current)| *current == session) else {
            return;
        };
        let leader = match &response {
            SessionResponse::Rejected {
                rejection: Rejection::NotLeader { leader },
                ..
            } => leader.map(address),
            _ => None,
        };
        self.state.input(SessionInput::Received {
            connection,
            response,
            leader,
        });
    }

    pub(super) fn on_session_lost(&mut self, session: SessionId) {
        let is_lost = |(_, current): &mut (_, SessionId)| *current == session;
        let probe = self.probes.extract_if(.., is_lost).next();
        if let Some((connection, _)) = probe.or_else(|| self.stream.take_if(is_lost)) {
            let reason = "the stream broke".to_string();
            self.state.input(SessionInput::Lost { connection, reason });
        }
    }

    pub(super) fn on_call_response(&self, number: u64, response: CallResponse) {
        self.state.on_call_response(number, response);
    }

    pub(super) fn on_wake(&mut self, ctx: &ActorContext<'_>, token: u64) {
        if token == WAKE {
            self.wake_at = self.wake_at.filter(|at| *at > ctx.now);
        } else if let Some((connection, _)) = self.stream
            && token == OPENED_FLOOR + connection.0
        {
            self.state.input(SessionInput::Opened { connection });
        }
    }

    /// Makes all progress that is possible now.
    pub(super) fn turn(&mut self, ctx: &mut ActorContext<'_>) {
        self.state.clock.set(ctx);
        let now = Now {
            monotonic: Timestamp(ctx.now),
            wall: ctx.wall,
        };
        for round in 0.. {
            assert!(round < MAX_ROUNDS, "a service is stuck in an infinite loop");
            let mut has_run = self.tasks.poll() | self.state.shared_branches.on_time(&self.state);
            if let Some(messages) = &self.state.messages {
                messages.pump(&self.state);
            }
            if let Some(steps) = &self.state.steps {
                steps.pump(&self.state);
            }
            let TaskActions {
                inputs,
                messages_to_send,
                spawned,
            } = self.state.take_outgoing();
            has_run |= !inputs.is_empty() || !spawned.is_empty();
            messages_to_send
                .into_iter()
                .for_each(|(to, actor_message)| ctx.send(to, actor_message));
            spawned.into_iter().for_each(|task| self.tasks.spawn(task));
            let mut effects = Vec::new();
            for input in inputs {
                effects.extend(self.state.core.borrow_mut().step(now, input));
            }
            let is_due = |state: &ProcessState| {
                state
                    .core
                    .borrow()
                    .next_timeout()
                    .is_some_and(|at| at <= now.monotonic)
            };
            if is_due(&self.state) {
                effects.extend(self.state.core.borrow_mut().step(now, SessionInput::Tick));
                has_run = true;
            }
            for effect in effects {
                self.apply(ctx, effect);
            }
            if !has_run {
                break;
            }
        }
        if self.tasks.len() > MAX_TASKS {
            self.violations
                .push(format!("{} tasks are pending in one service", self.tasks.len()));
        }
        self.schedule_wake(ctx);
    }

    fn schedule_wake(&mut self, ctx: &mut ActorContext<'_>) {
        let core = self.state.core.borrow().next_timeout().map(|at| at.0);
        let shared_timeout = self.state.shared_branches.next_timeout();
        let next = core
            .into_iter()
            .chain(shared_timeout)
            .chain(
                self.state
                    .messages
                    .iter()
                    .filter_map(|messages| messages.next_timeout()),
            )
            .chain(self.state.clock.next_wake())
            .min();
        if let Some(next) = next
            && self.wake_at.is_none_or(|at| next < at)
        {
            self.wake_at = Some(next);
            ctx.wake_after(next.saturating_sub(ctx.now), WAKE);
        }
    }

    fn apply(&mut self, ctx: &mut ActorContext<'_>, effect: SessionEffect) {
        match effect {
            SessionEffect::Connect { connection, address } => {
                self.disconnect(ctx);
                let Some(replica) = replica(&address) else {
                    self.violations.push(format!("no such address: {address}"));
                    return;
                };
                self.stream = Some((connection, ctx.open_stream(replica)));
                let delay = ctx.random.between(200, 2_000);
                ctx.wake_after(delay, OPENED_FLOOR + connection.0);
            }
            SessionEffect::Probe {
                connection,
                address,
                request,
            } => {
                self.state.count("replica probed");
                let Some(replica) = replica(&address).filter(|_| self.probes.len() < MAX_REPLICAS) else {
                    self.violations
                        .push(format!("an invalid probe, or too many: {address}"));
                    return;
                };
                let session = ctx.open_stream(replica);
                ctx.send_request(session, request);
                self.probes.push((connection, session));
            }
            SessionEffect::Disconnect { connection } => {
                for (_, session) in self.probes.extract_if(.., |(probe, _)| *probe == connection) {
                    ctx.close(session);
                }
                if self.stream.is_some_and(|(current, _)| current == connection) {
                    self.disconnect(ctx);
                }
            }
            SessionEffect::Send(request) => {
                if let Some((_, session)) = self.stream {
                    ctx.send_request(session, request);
                }
            }
            SessionEffect::Reply { ticket, reply } => self.state.on_reply(ticket, reply),
            SessionEffect::Inspect {
                resource,
                server,
                inspection,
            } => {
                self.tasks.spawn(Box::pin(inspect(
                    self.state.clone(),
                    resource,
                    server,
                    inspection,
                )));
            }
            SessionEffect::Finish {
                branch,
                resource,
                outcome,
            } => {
                self.tasks
                    .spawn(Box::pin(finish(self.state.clone(), branch, resource, outcome)));
            }
            SessionEffect::Cancel { branch } => {
                self.state.count("work cancelled by a decision");
                self.state.cancel(branch);
            }
            SessionEffect::FailVictim { branch, cycle } => fail_victim(&self.state, branch, cycle.0.len()),
            SessionEffect::List { resource, is_routine } => {
                self.tasks
                    .spawn(Box::pin(list(self.state.clone(), resource, is_routine)));
            }
            SessionEffect::Forget { resource, watermark } => {
                let state = self.state.clone();
                self.tasks.spawn(Box::pin(async move {
                    if let Some(store) = state.store.as_ref().filter(|store| store.resource == resource) {
                        // After a failure, the coordinator resends the watermark.
                        let _is_done = store.redb.forget(&watermark).await;
                    }
                }));
            }
            SessionEffect::Prove {
                resource,
                query_id,
                gtids,
            } => self
                .tasks
                .spawn(Box::pin(prove(self.state.clone(), resource, query_id, gtids))),
            SessionEffect::RecordRestore {
                resource,
                restore_count,
            } => {
                let state = self.state.clone();
                self.tasks.spawn(Box::pin(async move {
                    // After a failure, the session retries.
                    if let Some(store) = state.store.as_ref().filter(|store| store.resource == resource)
                        && let Ok(restore_count) = store.redb.record_restore_count(restore_count).await
                    {
                        state.input(SessionInput::RestoreRecorded {
                            resource,
                            restore_count,
                        });
                    }
                }));
            }
            SessionEffect::Ready(cluster_id) => {
                self.state.cluster_id.set(Some(cluster_id));
                if !std::mem::replace(&mut self.is_ready, true) && self.state.store.is_some() {
                    self.tasks.spawn(Box::pin(attach(self.state.clone())));
                }
            }
            SessionEffect::Attached { .. } => self.state.is_attached.set(true),
            SessionEffect::Prepare {
                branch,
                resource,
                token,
                call_count,
            } => self
                .state
                .shared_branches
                .prepare(&self.state, branch, resource, token, call_count),
            SessionEffect::Notice(notice) => {
                self.state.count(name_of_notice(&notice));
                if matches!(&notice, SessionNotice::Lost { reason, .. } if reason.ends_with("is the leader"))
                {
                    self.state.count("leader found by a probe");
                }
                // The database of a bank never goes back in time, whatever crashes.
                if let SessionNotice::Loss { resource, span } = notice {
                    self.violations
                        .push(format!("database {resource} reported a loss from {span}"));
                }
                if let SessionNotice::Contradiction { branch, first, .. } = notice {
                    self.violations.push(format!(
                        "branch {branch} first received {first} and then the opposite outcome"
                    ));
                }
            }
            SessionEffect::Ignored(reason) => self.state.count(name_of_ignored(reason)),
            SessionEffect::AttachmentRejected { .. } => self.state.count("database rejected"),
        }
    }

    fn disconnect(&mut self, ctx: &mut ActorContext<'_>) {
        if let Some((_, session)) = self.stream.take() {
            ctx.close(session);
        }
    }
}

/// Binds the database and then attaches it, as `Participant::attach` does (T11).
async fn attach(state: Rc<ProcessState>) {
    let (Some(store), Some(cluster_id)) = (&state.store, state.cluster_id.get()) else {
        return;
    };
    while store.redb.identity(Some(cluster_id)).await.is_err() {
        state.clock.sleep(200_000).await;
    }
    let restore_count = loop {
        match store.redb.record_restore_count(0).await {
            Ok(restore_count) => break restore_count,
            Err(_) => state.clock.sleep(200_000).await,
        }
    };
    let resource = Database {
        id: store.resource,
        name: DatabaseName::new("books"),
    };
    state.input(SessionInput::Attach {
        resource,
        restore_count,
        // A process opens its database once.
        server: Some(ServerId::default()),
    });
}

async fn inspect(state: Rc<ProcessState>, resource: ResourceId, server: ServerId, inspection: Inspection) {
    let store = state.own_store();
    let ledger = store.redb.ledger().expect("redb is a built-in store");
    state.disk_latency().await;
    let found = ledger
        .inspect(inspection, state.clock.wall(), store.in_doubt())
        .await;
    state.input(SessionInput::Inspected {
        resource,
        server,
        inspection,
        found: found.map_err(|error| error.to_string()),
    });
}

async fn prove(state: Rc<ProcessState>, resource: ResourceId, query_id: u64, gtids: Vec<Gtid>) {
    if let Some(store) = state.store.as_ref().filter(|store| store.resource == resource)
        && let Ok(branches) = store.redb.committed(&gtids).await
    {
        state.input(SessionInput::Proved {
            resource,
            query_id,
            branches,
        });
    }
}

async fn finish(state: Rc<ProcessState>, branch: BranchId, resource: ResourceId, outcome: Outcome) {
    let finished = match state.store.as_ref().filter(|store| store.resource == resource) {
        None => Err(format!("the database {resource} is not attached")),
        Some(store) if store.is_hidden(&state, branch) => {
            state.count("prepared branch reported as unknown");
            Ok(match outcome {
                Outcome::Committed => {
                    FinishResult::Unknown("the connection that prepared it is still open".to_string())
                }
                // The next listing finds the branch again.
                Outcome::Aborted => FinishResult::Applied,
            })
        }
        Some(store) => {
            state.disk_latency().await;
            let effect = match outcome {
                Outcome::Committed => store.redb.commit(&branch).await,
                Outcome::Aborted => store.redb.abort(&branch).await,
            };
            store.touch(branch, None);
            state.disk_latency().await;
            match &effect {
                Ok(FinishResult::Applied) => {}
                Ok(FinishResult::AlreadyApplied) => state.count("outcome already applied"),
                Ok(FinishResult::Unknown { .. }) => state.count("branch unknown to its database"),
                Err(_) => state.count("phase 2 attempt failed"),
            }
            effect.map_err(|error| error.to_string())
        }
    };
    state.input(SessionInput::Finished {
        branch,
        outcome,
        finished,
    });
}

/// In one of every four periods of this length, the lease on the routine listings belongs to a process that does nothing.
const LISTING_LEASE_US: u64 = 5_000_000;

async fn list(state: Rc<ProcessState>, resource: ResourceId, is_routine: bool) {
    if is_routine && state.now().0 / LISTING_LEASE_US % 4 == 3 {
        state.count("listing left to another process");
        return state.input(SessionInput::ListingSkipped { resource });
    }
    let branches = match state.store.as_ref().filter(|store| store.resource == resource) {
        None => None,
        Some(store) => store.in_doubt().await.ok(),
    };
    state.input(SessionInput::Listed { resource, branches });
}

/// Response channels of the pending calls, by attempt id.
pub(super) type PendingCalls = BTreeMap<u64, futures::channel::mpsc::UnboundedSender<CallResponse>>;

/// Wraps a message to another service.
pub(super) fn to_service(to: ActorId, message: super::ServiceMessage) -> (ActorId, ActorMessage) {
    (to, ActorMessage::Service(Box::new(message)))
}
