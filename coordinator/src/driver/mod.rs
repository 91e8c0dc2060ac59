//! The driver: the task that owns the replica's core, gives it input and carries out its effects. It decides nothing.
//!
//! Envelopes, requests, synced writes and the time go in; envelopes, answers and writes come out. Before each write the
//! driver takes all input that has arrived, so that one sync serves it all: group commit without a timer. There is no
//! lock around the replica: all other tasks reach it through bounded channels.

mod reads;
#[cfg(test)]
mod tests;
mod writes;

use crate::error_text::chain;
use crate::log::Storage;
use crate::peer_transport::{LinkEvent, LinkSender, Peer, Sent};
use crate::sessions::{SessionEvent, Sessions, shutting_down};
use crate::status::{self, ReplicaStatus};
use futures::stream::FuturesUnordered;
use reads::Read;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;
use synod_coordinator_core::effects::{Effects, GroupCommit, Notice, Synced, Unsynced};
use synod_coordinator_core::paxos::Envelope;
use synod_coordinator_core::replica::{Input, Replica, RoleName};
use synod_proto::environment::{Clocks, WallClock};
use synod_proto::ids::{ProcessNonce, ReplicaId};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use writes::{LogState, Writing, ended};

/// The most inputs that the replica takes in one step. Bounds how long a flood of input delays a write.
const INPUT_COUNT_MAX: usize = 8_192;

/// The most processes that may be connected as one peer: the peer, its successor, and a copy or two of them.
const CLAIMANT_COUNT_MAX: usize = 4;

/// If the timer fires later than this, the driver reads its connections before it tells the replica the time: a peer
/// was not silent only because this process slept or was starting.
const LATENESS_MAX: Duration = Duration::from_millis(50);

/// How long a drain waits for the write that is under way.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Events {
    pub(crate) links: mpsc::Receiver<LinkEvent>,
    pub(crate) sessions: mpsc::Receiver<SessionEvent>,
}

/// Whether clients find a leader through this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The replica leads and serves, or follows a leader.
    Serving,
    NotServing,
}

/// The log can no longer be written. The process must end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageBroken(pub(crate) String);

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub(crate) struct Driver {
    own: ReplicaId,
    replica: Replica,
    group: GroupCommit,
    storage: Storage,
    writing: Option<Writing>,
    reading: FuturesUnordered<BoxFuture<Read>>,
    checkpoint_tasks: FuturesUnordered<BoxFuture<Option<Input>>>,
    log_state: LogState,
    clock: Clocks,
    links: BTreeMap<Peer, LinkSender>,
    sessions: Sessions,
    inputs: Vec<Input>,
    /// Empty between steps. Each step swaps it with `inputs`, since a new buffer for each step would cost time.
    stepped: Vec<Input>,
    leader: Option<ReplicaId>,
    /// Batches written and synced since the start.
    log_write_count: u64,
    health: watch::Sender<Health>,
}

impl Driver {
    pub(crate) fn new(
        own: ReplicaId,
        replica: Replica,
        storage: Storage,
        wall: WallClock,
        health: watch::Sender<Health>,
    ) -> Self {
        Self {
            own,
            replica,
            group: GroupCommit::default(),
            storage,
            writing: None,
            reading: FuturesUnordered::new(),
            checkpoint_tasks: FuturesUnordered::new(),
            log_state: LogState::Writable,
            clock: Clocks::new(wall),
            links: BTreeMap::new(),
            sessions: Sessions::default(),
            inputs: Vec::new(),
            stepped: Vec::new(),
            leader: None,
            log_write_count: 0,
            health,
        }
    }

    /// Runs until `shutdown`, or until the log breaks. Ends every session before it returns.
    ///
    /// # Errors
    /// The log cannot be written, for another reason than a full disk.
    pub(crate) async fn run(
        &mut self,
        events: &mut Events,
        shutdown: &CancellationToken,
    ) -> Result<(), StorageBroken> {
        let started = self.replica.start(self.clock.now());
        self.route(started);
        self.advance();
        let mut result = self.serve(events, shutdown).await;
        if result.is_ok() {
            result = self.drain().await;
        }
        self.sessions.close_all(&shutting_down());
        result
    }

    /// Closes the log. When this returns, nothing touches the directory any more.
    ///
    /// # Errors
    /// The last write failed. A failure that was reported before, such as a full disk, is not returned again.
    pub(crate) async fn close(self) -> Result<(), StorageBroken> {
        let result = self.storage.stop().await;
        if self.log_state.has_failed() {
            return Ok(());
        }
        result.map_err(|error| StorageBroken(chain(&error)))
    }

    async fn serve(
        &mut self,
        events: &mut Events,
        shutdown: &CancellationToken,
    ) -> Result<(), StorageBroken> {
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
                (batch, result) = ended(&mut self.writing) => self.on_written(batch, result)?,
                Some((fetch, read)) = self.reading.next() => self.on_read(fetch, read),
                Some(told) = self.checkpoint_tasks.next() => self.inputs.extend(told),
                Some(event) = events.links.recv() => self.on_link(event),
                Some(event) = events.sessions.recv() => self.on_session(event),
                () = &mut timer, if due.is_some() => {
                    if timer.deadline().elapsed() > LATENESS_MAX {
                        // Lets the links' tasks read their sockets, and hand over what has arrived.
                        for _ in 0..3 {
                            tokio::task::yield_now().await;
                        }
                    }
                }
            }
            self.take_all(events);
            self.advance();
        }
    }

    fn take_all(&mut self, events: &mut Events) {
        while self.inputs.len() < INPUT_COUNT_MAX
            && let Ok(event) = events.links.try_recv()
        {
            self.on_link(event);
        }
        while self.inputs.len() < INPUT_COUNT_MAX
            && let Ok(event) = events.sessions.try_recv()
        {
            self.on_session(event);
        }
    }

    fn on_link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Envelopes(envelopes) => self.inputs.extend(envelopes.into_iter().map(Input::Envelope)),
            LinkEvent::Connected(peer, sender) => {
                let Peer { replica, process } = peer;
                if let Some(old) = self.links.remove(&peer) {
                    old.replace();
                    self.inputs.push(Input::PeerDisconnected {
                        peer: replica,
                        process,
                    });
                }
                if links_to(&self.links, replica).count() >= CLAIMANT_COUNT_MAX {
                    return sender.replace();
                }
                let version = sender.version();
                self.links.insert(peer, sender);
                self.inputs.push(Input::PeerConnected {
                    peer: replica,
                    process,
                    version,
                });
            }
            LinkEvent::Disconnected(peer, sender) => {
                if self.links.get(&peer).is_some_and(|current| current.is(&sender)) {
                    self.links.remove(&peer);
                    let Peer { replica, process } = peer;
                    self.inputs.push(Input::PeerDisconnected {
                        peer: replica,
                        process,
                    });
                }
            }
        }
    }

    fn on_session(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Opened(session, sender) => self.sessions.open(session, sender),
            SessionEvent::Requests(session, requests) => {
                let input = |request| Input::Request { session, request };
                self.inputs.extend(requests.into_iter().map(input));
            }
            SessionEvent::Closed(session) => {
                self.sessions.close(session);
                self.inputs.push(Input::SessionClosed(session));
            }
            SessionEvent::Status(answer) => {
                let status = ReplicaStatus::new(&self.replica, self.sessions.count(), self.log_write_count);
                // An error: nobody waits for it any more, and there is nothing to do.
                let _ = answer.send(status);
            }
            SessionEvent::State(answer) => {
                let state = match self.replica.status().role {
                    RoleName::Serving => Ok(self.replica.machine().clone()),
                    _ => Err(self.replica.leader()),
                };
                let _ = answer.send(state);
            }
        }
    }

    /// Steps the replica until it has no more input, and starts a write if there is something to write.
    fn advance(&mut self) {
        loop {
            std::mem::swap(&mut self.inputs, &mut self.stepped);
            let effects = self.replica.step_many(self.clock.now(), self.stepped.drain(..));
            self.stepped.shrink_to(INPUT_COUNT_MAX);
            self.route(effects);
            // The replica's envelopes to itself are its next input.
            if !self.inputs.is_empty() {
                continue;
            }
            // The peers' envelopes leave before this replica writes, so that all disks work at the same time.
            self.flush_links();
            self.write();
            if !self.inputs.is_empty() {
                continue;
            }
            // A follower has written by now, and its answer can leave.
            self.flush_links();
            if !self.replica.has_postponed() {
                break;
            }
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
        let mut told = effects.take_told();
        for one in told.drain(..) {
            self.sessions.tell(one);
        }
        self.replica.reuse_told(told);
        self.sessions.flush();
        for session in effects.take_ended() {
            let status = Status::unavailable(
                "this replica no longer leads; the request may have taken effect or not: ask the leader again",
            );
            self.sessions.end(session, status);
        }
        if let Some(task) = effects.take_giving_up() {
            self.checkpoint_tasks
                .push(Box::pin(self.storage.run_checkpoint_task(task)));
        }
        let notices = effects.take_notices();
        if self.log_state != LogState::Broken
            && let Some(synced) = self.group.push(effects)
        {
            self.send_gated(synced);
        }
        self.look_at_backlog();
        if !notices.is_empty() {
            notices.iter().for_each(|notice| self.trace(notice));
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

    fn flush_links(&self) {
        self.links.values().for_each(LinkSender::flush);
    }

    fn send(&mut self, envelope: Envelope) {
        if envelope.to == self.own {
            return self.inputs.push(Input::Envelope(envelope));
        }
        // Every process that claims to be the peer gets the envelope. Mostly there is only one.
        let mut links = links_to(&self.links, envelope.to);
        let Some(first) = links.next() else { return };
        let mut is_dropped = false;
        for other in links {
            is_dropped |= other.send(envelope.message.clone()) == Sent::Dropped;
        }
        is_dropped |= first.send(envelope.message) == Sent::Dropped;
        if is_dropped {
            tracing::debug!(peer = %envelope.to, "dropped an envelope to a peer that is too far behind");
        }
    }

    /// Resigns, waits for the write that is under way, and sends everything that waited for that write.
    async fn drain(&mut self) -> Result<(), StorageBroken> {
        tracing::info!(replica = %self.own, "draining");
        self.inputs.push(Input::Drain);
        self.advance();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.writing.is_some() && !self.log_state.has_failed() {
            tokio::select! {
                (batch, result) = ended(&mut self.writing) => self.on_written(batch, result)?,
                () = sleep_until(deadline) => {
                    tracing::warn!(replica = %self.own, "the disk did not finish its write in time");
                    return Ok(());
                }
            }
            self.advance();
        }
        Ok(())
    }

    fn publish_health(&self) {
        let status = self.replica.status();
        let is_serving = match status.role {
            RoleName::Serving => true,
            RoleName::Follower => status.leader.is_some(),
            RoleName::Candidate | RoleName::Leading => false,
        };
        let health = if is_serving && status.failure.is_none() {
            Health::Serving
        } else {
            Health::NotServing
        };
        self.health
            .send_if_modified(|published| std::mem::replace(published, health) != health);
    }

    fn trace(&self, notice: &Notice) {
        let replica = self.own;
        match notice {
            Notice::Leading(ballot) => tracing::info!(%replica, %ballot, "leading"),
            Notice::SteppedDown { reason } => tracing::info!(%replica, reason, "stepped down"),
            Notice::Following(leader) => tracing::info!(%replica, %leader, "following"),
            Notice::TakingOver { from, slot } => {
                tracing::info!(%replica, %from, %slot, "this replica is too far behind the log of its peers: taking over a checkpoint");
            }
            Notice::CheckpointDamaged => {
                tracing::warn!(%replica, "a checkpoint cannot be read, and is made anew: the disk may be failing");
            }
            Notice::TookOver { slot } => tracing::info!(%replica, %slot, "took over a checkpoint"),
            Notice::Admitted => tracing::info!(%replica, "admitted: nothing contradicts the data directory"),
            Notice::NotAdmitted { contradiction } => {
                let advice = status::advice(&self.replica.status(), replica);
                let advice = advice.unwrap_or_else(|| "give this replica its own directory".to_owned());
                tracing::error!(
                    %replica,
                    %contradiction,
                    %advice,
                    "not admitted: this replica only learns"
                );
            }
            Notice::KeptOut { by } => tracing::warn!(
                %replica,
                peer = %by,
                "not admitted: the peer still hears another process of this replica; if two run, stop one; if the other has just \
                 ended, the peer will notice within seconds"
            ),
            Notice::PeerKeptOut { peer } => tracing::warn!(
                %replica,
                %peer,
                "a second process claims to be this peer, whose first process is still connected: the second has to wait, and changes nothing"
            ),
            Notice::NoMember { peer } => tracing::info!(
                %replica,
                %peer,
                "a replica that is no member has connected: `synod member add {peer} --author WHO --reason WHY` has it join"
            ),
            Notice::PeerContradicted { contradiction } => tracing::error!(
                %replica,
                %contradiction,
                "a peer takes no part: see `contradiction`"
            ),
            Notice::CannotApply { slot, text } => {
                tracing::error!(%replica, %slot, %text, "this replica cannot go on with the log: see `text`");
            }
            Notice::RaisingVersion(version) => tracing::info!(
                %replica,
                %version,
                "all replicas know this version of the protocol, and the log uses it from now on: an older program cannot be put back any more"
            ),
            Notice::PeerDiffers { peer, slot } => tracing::error!(
                %replica,
                %peer,
                %slot,
                "a peer has come to another state with the same log: was a directory put back from a copy? A replica that differs from most says so itself"
            ),
            Notice::Intervention { slot, text } => {
                tracing::info!(%replica, %slot, %text, "an operator intervened");
            }
            Notice::Conflict { from, slot, ballot } => {
                tracing::error!(
                    %replica,
                    peer = %from,
                    %slot,
                    %ballot,
                    "refused a second value for a slot: the peer's disk or program is broken; stop it"
                );
            }
            Notice::Restored { slot } => {
                tracing::warn!(%replica, %slot, "wrote a record anew that could not be read: the disk may be failing");
            }
            Notice::ClockLeapt { ahead_ms } => tracing::warn!(
                %replica,
                ahead_ms,
                "this machine's clock has leapt ahead of the time that passed, and is not believed for an hour: see `synod status`"
            ),
            Notice::ClocksUnconfirmed { ahead_ms } => tracing::error!(
                %replica,
                ahead_ms,
                "the clocks are too far ahead of the log to be believed: set them right, or confirm them with `synod clock confirm`"
            ),
            Notice::Hazard { branch, text } => {
                tracing::warn!(%replica, %branch, %text, "a participant's store lost or settled a branch");
            }
        }
    }
}

/// The links to every process that claims to be this replica.
fn links_to(links: &BTreeMap<Peer, LinkSender>, replica: ReplicaId) -> impl Iterator<Item = &LinkSender> {
    let claimed_by = |process| Peer { replica, process };
    let all = claimed_by(ProcessNonce(0))..=claimed_by(ProcessNonce(u64::MAX));
    links.range(all).map(|(_, link)| link)
}
