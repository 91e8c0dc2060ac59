//! The driver: the event loop that owns the replica's sans-I/O core, feeds it inputs and executes its
//! effects. It makes no protocol decisions.
//!
//! The inputs are peer messages, client requests, write completions and the time; the outputs are peer
//! messages, responses and log writes. Before each write, the driver drains all pending input so that one
//! sync covers it all: group commit without a timer. The replica has no lock; other tasks reach it through
//! bounded channels.

mod reads;
#[cfg(test)]
mod tests;
mod writes;

use crate::error_text::format_error;
use crate::log::Storage;
use crate::peer_transport::{PeerEvent, PeerProcess, PeerRegistry, PeerSender, SendResult};
use crate::sessions::{SessionEvent, SessionRegistry, shutting_down};
use crate::status::{self, DriverStats, ReplicaStatus};
use futures::stream::FuturesUnordered;
use reads::CompletedFetch;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;
use synod_coordinator_core::effects::{Effects, GroupCommit, Notice, Synced, Unsynced};
use synod_coordinator_core::paxos::{Envelope, Slot};
use synod_coordinator_core::replica::{Replica, ReplicaInput, RoleName};
use synod_coordinator_core::stats::LatencyHistogram;
use synod_proto::environment::{Clocks, WallClock};
use synod_proto::ids::{ProcessNonce, ReplicaId, SessionId};
use synod_proto::net::DenialLog;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use writes::{InFlightWrite, LogState, completion};

/// Maximum number of inputs per step. Bounds how long a flood of input can delay a write.
const MAX_INPUTS: usize = 8_192;

/// Maximum number of processes connected under one replica id: the peer, its successor, and a clone or two.
const MAX_CLAIMANTS: usize = 4;

/// If the timer fires later than this, the driver polls its connections before advancing the replica's time.
/// Otherwise a peer could appear silent only because this process was paused or starting.
const MAX_LATENESS: Duration = Duration::from_millis(50);

/// Time that a drain waits for the in-flight write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Time that a leader that shuts down waits for a console, if one has followed its history within that time.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);

/// Time that other consoles get once one has all of the history. Each asks every 100 ms.
const HISTORY_GRACE: Duration = Duration::from_millis(200);

pub(crate) struct DriverChannels {
    pub(crate) peers: mpsc::Receiver<PeerEvent>,
    pub(crate) sessions: mpsc::Receiver<SessionEvent>,
}

/// Health status: whether clients can reach a leader through this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaHealth {
    /// The replica is a serving leader, or follows a leader.
    Serving,
    NotServing,
}

/// Fatal error: the log can no longer be written, and the process must exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageFailure(pub(crate) String);

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) struct Driver {
    id: ReplicaId,
    replica: Replica,
    group: GroupCommit,
    storage: Storage,
    writing: Option<InFlightWrite>,
    reading: FuturesUnordered<BoxFuture<CompletedFetch>>,
    checkpoint_tasks: FuturesUnordered<BoxFuture<Option<ReplicaInput>>>,
    log_state: LogState,
    clock: Clocks,
    peer_connections: BTreeMap<PeerProcess, PeerSender>,
    registry: PeerRegistry,
    /// The slot of the last membership change that `registry` was given.
    members_changed_at: Slot,
    sessions: SessionRegistry,
    /// The clients' addresses, for logging denials. An entry remains until the step that closes its session has
    /// run, so that a client cannot hide its address by disconnecting right after a request.
    client_addresses: BTreeMap<SessionId, SocketAddr>,
    closing_sessions: Vec<SessionId>,
    denials: DenialLog,
    inputs: Vec<ReplicaInput>,
    /// Swapped with `inputs` at each step to avoid allocating a new buffer. Empty between steps.
    stepped: Vec<ReplicaInput>,
    leader: Option<ReplicaId>,
    /// When a console last received a page of this replica's history.
    followed_at: Option<Instant>,
    sync_latency: LatencyHistogram,
    health: watch::Sender<ReplicaHealth>,
}

impl Driver {
    pub(crate) fn new(
        id: ReplicaId,
        replica: Replica,
        storage: Storage,
        wall: WallClock,
        health: watch::Sender<ReplicaHealth>,
        registry: PeerRegistry,
    ) -> Self {
        Self {
            registry,
            members_changed_at: replica.machine().members().changed_at(),
            id,
            replica,
            group: GroupCommit::default(),
            storage,
            writing: None,
            reading: FuturesUnordered::new(),
            checkpoint_tasks: FuturesUnordered::new(),
            log_state: LogState::Writable,
            clock: Clocks::new(wall),
            peer_connections: BTreeMap::new(),
            sessions: SessionRegistry::default(),
            client_addresses: BTreeMap::new(),
            closing_sessions: Vec::new(),
            denials: DenialLog::default(),
            inputs: Vec::new(),
            stepped: Vec::new(),
            leader: None,
            followed_at: None,
            sync_latency: LatencyHistogram::default(),
            health,
        }
    }

    /// Runs until `shutdown` is cancelled or the log fails. Closes every session before returning.
    ///
    /// # Errors
    ///
    /// Fails if a log write fails for a reason other than a full disk.
    pub(crate) async fn run(
        &mut self,
        events: &mut DriverChannels,
        shutdown: &CancellationToken,
    ) -> Result<(), StorageFailure> {
        let started = self.replica.start(self.clock.now());
        self.route(started);
        self.advance();
        let mut result = self.serve(events, shutdown).await;
        if result.is_ok() {
            result = self.drain().await;
        }
        self.sessions.close_all(&shutting_down());
        if result.is_ok() && self.followed_at.is_some_and(|at| at.elapsed() < HISTORY_TIMEOUT) {
            hand_over_history(&self.replica, &mut events.sessions).await;
        }
        result
    }

    /// Closes the log. Once this returns, the data directory is no longer accessed.
    ///
    /// # Errors
    ///
    /// Fails if the last write failed. A failure that was already reported, such as a full disk, is not
    /// returned again.
    pub(crate) async fn close(self) -> Result<(), StorageFailure> {
        let result = self.storage.stop().await;
        if self.log_state.has_failed() {
            return Ok(());
        }
        result.map_err(|error| StorageFailure(format_error(&error)))
    }

    async fn serve(
        &mut self,
        events: &mut DriverChannels,
        shutdown: &CancellationToken,
    ) -> Result<(), StorageFailure> {
        let timer = sleep_until(Instant::now());
        tokio::pin!(timer);
        loop {
            let due = self.replica.next_timeout().map(|at| self.clock.instant(at));
            if let Some(due) = due
                && timer.deadline() != due
            {
                timer.as_mut().reset(due);
            }
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return Ok(()),
                (batch, result) = completion(&mut self.writing) => self.on_written(batch, result)?,
                Some((fetch, read)) = self.reading.next() => self.on_read(fetch, read),
                Some(input) = self.checkpoint_tasks.next() => self.inputs.extend(input),
                Some(event) = events.peers.recv() => self.on_peer_event(event),
                Some(event) = events.sessions.recv() => self.on_session(event),
                () = &mut timer, if due.is_some() => {
                    if timer.deadline().elapsed() > MAX_LATENESS {
                        // Let the peer connection tasks read their sockets and forward what has arrived.
                        for _ in 0..3 {
                            tokio::task::yield_now().await;
                        }
                    }
                }
            }
            self.drain_events(events);
            self.advance();
        }
    }

    fn drain_events(&mut self, events: &mut DriverChannels) {
        while self.inputs.len() < MAX_INPUTS
            && let Ok(event) = events.peers.try_recv()
        {
            self.on_peer_event(event);
        }
        while self.inputs.len() < MAX_INPUTS
            && let Ok(event) = events.sessions.try_recv()
        {
            self.on_session(event);
        }
    }

    fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Envelopes(envelopes) => self
                .inputs
                .extend(envelopes.into_iter().map(ReplicaInput::Envelope)),
            PeerEvent::Connected(peer, sender, address) => {
                let PeerProcess { replica, process } = peer;
                if let Some(old) = self.peer_connections.remove(&peer) {
                    old.replace();
                    self.inputs.push(ReplicaInput::PeerDisconnected {
                        peer: replica,
                        process,
                    });
                }
                if connections_to(&self.peer_connections, replica).count() >= MAX_CLAIMANTS {
                    return sender.replace();
                }
                let version = sender.version();
                self.peer_connections.insert(peer, sender);
                self.inputs.push(ReplicaInput::PeerConnected {
                    peer: replica,
                    process,
                    version,
                    address,
                });
            }
            PeerEvent::Disconnected(peer, sender) => {
                if self
                    .peer_connections
                    .get(&peer)
                    .is_some_and(|current| current.is(&sender))
                {
                    self.peer_connections.remove(&peer);
                    let PeerProcess { replica, process } = peer;
                    self.inputs.push(ReplicaInput::PeerDisconnected {
                        peer: replica,
                        process,
                    });
                }
            }
            PeerEvent::Refused(peer) => self.inputs.push(ReplicaInput::PeerRefused(peer)),
        }
    }

    fn on_session(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Opened(session, sender, address) => {
                self.sessions.open(session, sender);
                self.client_addresses
                    .extend(address.map(|address| (session, address)));
            }
            SessionEvent::Requests(session, principal, requests) => {
                let input = |request| ReplicaInput::Request {
                    session,
                    principal: principal.clone(),
                    request,
                };
                self.inputs.extend(requests.into_iter().map(input));
            }
            SessionEvent::Closed(session) => {
                self.sessions.close(session);
                self.closing_sessions.push(session);
                self.inputs.push(ReplicaInput::SessionClosed(session));
            }
            SessionEvent::Status(responder) => {
                let stats = DriverStats {
                    session_count: self.sessions.count(),
                    sync_latency: self.sync_latency.clone(),
                    denial_count: self.denials.count(),
                };
                let status = ReplicaStatus::new(&self.replica, stats);
                // A send error only means that the requester has gone away.
                let _ = responder.send(status);
            }
            SessionEvent::State(responder) => {
                let state = match self.replica.status().role {
                    RoleName::Serving => Ok(self.replica.machine().clone()),
                    _ => Err(self.replica.leader()),
                };
                let _ = responder.send(state);
            }
            SessionEvent::FollowHistory(since, after, responder) => {
                let page = self.replica.follow_history(since, after);
                self.followed_at = page.is_some().then(Instant::now).or(self.followed_at);
                let _ = responder.send(page.ok_or(self.replica.leader()));
            }
        }
    }

    /// Steps the replica until no input is left, and starts a write if one is pending.
    fn advance(&mut self) {
        loop {
            std::mem::swap(&mut self.inputs, &mut self.stepped);
            let effects = self.replica.step_many(self.clock.now(), self.stepped.drain(..));
            self.stepped.shrink_to(MAX_INPUTS);
            self.route(effects);
            // Messages that the replica sent to itself are its next input.
            if !self.inputs.is_empty() {
                continue;
            }
            // Flush messages to the peers before the local write, so that all replicas write in parallel.
            self.flush_peers();
            self.write();
            if !self.inputs.is_empty() {
                continue;
            }
            // A follower has written synchronously, so its response can be sent now.
            self.flush_peers();
            if !self.replica.has_deferred_work() {
                break;
            }
        }
        for session in self.closing_sessions.drain(..) {
            self.client_addresses.remove(&session);
        }
        let changed_at = self.replica.machine().members().changed_at();
        if changed_at != self.members_changed_at {
            self.members_changed_at = changed_at;
            self.registry.set_members(self.replica.member_addresses());
        }
        let leader = self.replica.leader();
        if leader != self.leader {
            self.leader = leader;
            self.publish_health();
        }
    }

    fn route(&mut self, mut effects: Effects<Unsynced>) {
        for envelope in effects.take_early() {
            self.send(envelope);
        }
        let mut responses = effects.take_responses();
        for one in responses.drain(..) {
            self.sessions.send(one);
        }
        self.replica.recycle_responses(responses);
        self.sessions.flush();
        for session in effects.take_closed_sessions() {
            let status = Status::unavailable(
                "this replica is no longer the leader, or a database of the session has a new owner; the \
                 request's result is unknown; retry it at the leader",
            );
            self.sessions.end(session, status);
        }
        if let Some(task) = effects.take_compaction() {
            self.checkpoint_tasks
                .push(Box::pin(self.storage.run_checkpoint_task(task)));
        }
        let notices = effects.take_notices();
        if self.log_state != LogState::Failed
            && let Some(synced) = self.group.push(effects)
        {
            self.send_gated(synced);
        }
        self.check_backlog();
        if !notices.is_empty() {
            notices.iter().for_each(|notice| self.log_notice(notice));
            self.publish_health();
        }
    }

    fn send_gated(&mut self, mut synced: Effects<Synced>) {
        for fetch in synced.take_fetches() {
            self.read(fetch);
        }
        for task in synced.take_checkpoint_tasks() {
            self.checkpoint_tasks
                .push(Box::pin(self.storage.run_checkpoint_task(task)));
        }
        for envelope in synced.into_gated() {
            self.send(envelope);
        }
    }

    fn flush_peers(&self) {
        self.peer_connections.values().for_each(PeerSender::flush);
    }

    fn send(&mut self, envelope: Envelope) {
        if envelope.to == self.id {
            return self.inputs.push(ReplicaInput::Envelope(envelope));
        }
        // Send to every process that claims the peer's id. Usually there is only one.
        let mut connections = connections_to(&self.peer_connections, envelope.to);
        let Some(first) = connections.next() else { return };
        let mut is_dropped = false;
        for other in connections {
            is_dropped |= other.send(envelope.message.clone()) == SendResult::Dropped;
        }
        is_dropped |= first.send(envelope.message) == SendResult::Dropped;
        if is_dropped {
            tracing::debug!(peer = %envelope.to, "dropped a message to a peer that is too far behind");
        }
    }

    /// Steps down, waits for the in-flight write, and sends the messages gated on it.
    async fn drain(&mut self) -> Result<(), StorageFailure> {
        tracing::info!(replica = %self.id, "draining");
        self.inputs.push(ReplicaInput::Drain);
        self.advance();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.writing.is_some() && !self.log_state.has_failed() {
            tokio::select! {
                (batch, result) = completion(&mut self.writing) => self.on_written(batch, result)?,
                () = sleep_until(deadline) => {
                    tracing::warn!(replica = %self.id, "timed out waiting for the in-flight log write");
                    return Ok(());
                }
            }
            self.advance();
        }
        Ok(())
    }

    fn publish_health(&self) {
        let status = self.replica.status();
        let health = if status.has_leader() && status.failure.is_none() {
            ReplicaHealth::Serving
        } else {
            ReplicaHealth::NotServing
        };
        self.health
            .send_if_modified(|published| std::mem::replace(published, health) != health);
    }

    fn log_notice(&self, notice: &Notice) {
        let replica = self.id;
        match notice {
            Notice::Leading(ballot) => tracing::info!(%replica, %ballot, "leading"),
            Notice::SteppedDown { reason } => tracing::info!(%replica, reason, "stepped down"),
            Notice::Following(leader) => tracing::info!(%replica, %leader, "following"),
            Notice::ReceivingSnapshot { from, slot } => {
                tracing::info!(%replica, %from, %slot, "too far behind the peers' logs; installing a snapshot");
            }
            Notice::CheckpointCorrupt => {
                tracing::warn!(%replica, "a checkpoint is unreadable and will be rewritten; the disk may be failing");
            }
            Notice::SnapshotInstalled { slot } => tracing::info!(%replica, %slot, "installed a snapshot"),
            Notice::Admitted => {
                tracing::info!(%replica, "admitted: the data directory is consistent with the peers' records");
            }
            Notice::NotAdmitted { contradiction } => {
                let status = self.replica.status();
                let advice = status::advice(&status, replica);
                if let Some(advice) = advice.as_ref().filter(|_| status.is_newcomer) {
                    return tracing::info!(%replica, reason = %contradiction, %advice, "not a member of the cluster");
                }
                let advice = advice.unwrap_or_else(|| "give this replica its own data directory".to_owned());
                tracing::error!(
                    %replica,
                    %contradiction,
                    %advice,
                    "not admitted: this replica is only a learner"
                );
            }
            Notice::DuplicateProcess { by } => tracing::warn!(
                %replica,
                peer = %by,
                "not admitted: the peer is still connected to another process of this replica; if two \
                 are running, stop one; if the other has just exited, the peer will detect that within \
                 seconds"
            ),
            Notice::DuplicatePeerProcess { peer } => tracing::warn!(
                %replica,
                %peer,
                "a second process claims this peer's id while the first is still connected; the second \
                 must wait and has no effect"
            ),
            Notice::NonMemberConnected { peer } => tracing::info!(
                %replica,
                %peer,
                "a non-member replica has connected; to add it, see `synod member list`"
            ),
            Notice::PeerContradicted { contradiction } => tracing::error!(
                %replica,
                %contradiction,
                "a peer is not admitted; see `contradiction`"
            ),
            Notice::CannotApply { slot, text } => {
                tracing::error!(%replica, %slot, %text, "cannot apply the next log entry; see `text`");
            }
            Notice::RaisingVersion(version) => tracing::info!(
                %replica,
                %version,
                "all replicas support this protocol version and the log now uses it; downgrading is no \
                 longer possible"
            ),
            Notice::PeerDiverged { peer, slot } => tracing::error!(
                %replica,
                %peer,
                %slot,
                "a peer's state diverges from this replica's for the same log; check whether a data \
                 directory was restored from a copy; a replica that differs from the majority reports \
                 this itself"
            ),
            Notice::Intervention { slot, text } => {
                tracing::info!(%replica, %slot, ?text, "operator action applied");
            }
            Notice::Conflict { from, slot, ballot } => {
                tracing::error!(
                    %replica,
                    peer = %from,
                    %slot,
                    %ballot,
                    "rejected a conflicting value for a slot: the peer's disk or software is faulty; \
                     stop the peer"
                );
            }
            Notice::SlotRepaired { slot } => {
                tracing::warn!(%replica, %slot, "repaired an unreadable log record; the disk may be failing");
            }
            Notice::ElectionTimeoutChanged { min_ms } => tracing::info!(
                min_ms,
                "changed the election timeout, which grows after repeated elections and then decays"
            ),
            Notice::ClockJumped { ahead_ms } => tracing::warn!(
                %replica,
                ahead_ms,
                "the local clock jumped forward and is distrusted for an hour; see `synod status`"
            ),
            Notice::ClocksUnconfirmed { ahead_ms } => tracing::error!(
                %replica,
                ahead_ms,
                "the clocks are implausibly far ahead of log time; correct them, or confirm them with \
                 `synod clock confirm`"
            ),
            Notice::Denied { session, denial } => {
                let (identity, address) = (
                    denial.identity.as_str(),
                    self.client_addresses.get(session).copied(),
                );
                self.denials
                    .record(Some(identity), denial.action.name(), address, &denial.text);
            }
            Notice::Loss(loss) => tracing::error!(
                %replica,
                database = ?loss.database.to_string(),
                span = %loss.span,
                "heuristic hazard: a database has lost commits that it had acknowledged; see `synod restore check`"
            ),
            Notice::Hazard { branch, text } => {
                // Escaped, like all text from clients, so that it cannot forge a line of the log.
                tracing::warn!(%replica, %branch, ?text, "heuristic hazard: a participant's database lost a branch or completed it unilaterally");
            }
        }
    }
}

/// Lets consoles fetch the end of the history. The peers elect a leader meanwhile, and other requests fail.
async fn hand_over_history(replica: &Replica, events: &mut mpsc::Receiver<SessionEvent>) {
    let mut deadline = Instant::now() + HISTORY_TIMEOUT;
    while let Ok(Some(event)) = timeout_at(deadline, events.recv()).await {
        match event {
            SessionEvent::FollowHistory(since, after, responder) => {
                let page = replica.follow_history(since, after);
                if page.is_none() {
                    deadline = deadline.min(Instant::now() + HISTORY_GRACE);
                }
                let _ = responder.send(page.ok_or(None));
            }
            SessionEvent::Opened(_, sender, _) => sender.close(shutting_down()),
            // A query fails if its event is dropped.
            _ => {}
        }
    }
}

/// Returns the connections to every process that claims this replica id.
fn connections_to(
    connections: &BTreeMap<PeerProcess, PeerSender>,
    replica: ReplicaId,
) -> impl Iterator<Item = &PeerSender> {
    let claimed_by = |process| PeerProcess { replica, process };
    let all = claimed_by(ProcessNonce(0))..=claimed_by(ProcessNonce(u64::MAX));
    connections.range(all).map(|(_, connection)| connection)
}
