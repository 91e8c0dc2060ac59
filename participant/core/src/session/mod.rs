//! The participant's side of the coordinator session (the decision and completion phases).
//!
//! Invariants:
//! - A request is resent to each new leader with the same id and content until one responds. If it times out
//!   first, the caller receives "in doubt" if a replica may still act on it, and "not executed" otherwise.
//! - A branch that voted to commit ends only through its outcome: the session inquires and waits.
//! - A commit is acknowledged only with the resource manager's proof of commit; see `CommitEvidence` in
//!   `branches/delivery.rs`.
//! - A branch that cannot be finished does not delay other branches. Retries use capped exponential backoff
//!   with jitter.
//! - The first outcome delivered to a branch is final.
//! - Nothing is finished on a database's server before that was inspected for lost commits.
//!
//! | file | contents |
//! |---|---|
//! | `types.rs` | inputs, effects, configuration |
//! | `connection.rs` | replica selection, attachment, cluster id |
//! | `probe.rs` | detection of a silent leader, and the search for its successor |
//! | `outage.rs` | rejection of new work while there is no leader |
//! | `inspection.rs` | detection of a database's lost commits, and its held branches |
//! | `requests.rs` | requests and their responses |
//! | `reports.rs` | delivered messages and cancelled steps, for the leader's history |
//! | `waits.rs` | reports for the deadlock detector, and its victims |
//! | `shutdown.rs` | what a shutdown waits for |
//! | `branches/mod.rs` | in-doubt branches: listings, inquiries |
//! | `branches/delivery.rs` | deliveries, resource manager results, acknowledgements |
//!
//! The driver calls [`Session::step`] for every input and when [`Session::next_timeout`] is reached. It
//! executes the effects in order and feeds their results back as inputs.

mod branches;
mod connection;
mod inspection;
mod outage;
mod probe;
mod reports;
mod requests;
mod shutdown;
mod types;
mod waits;

pub use requests::proves_completion;
pub use types::CoordinatorOutage;
pub use types::{
    CallerReply, CallerRequest, ConnectionId, RequestError, RequestTicket, SessionConfig, SessionEffect,
    SessionIgnoreReason, SessionInput, SessionNotice, SessionQueueSizes, UnfinishedBranch,
};
pub use waits::WAIT_REPEAT_INTERVAL;

use crate::store::Watermark;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use branches::{AttachmentState, ResourceState, TrackedBranch};
use connection::{Acceptance, SessionConnection};
use core::hash::{Hash, Hasher};
use outage::Availability;
use probe::LeaderMonitor;
use reports::PendingReports;
use requests::PendingRequest;
use synod_proto::ids::{BranchId, ClusterId, Gtid, InstanceId, RequestId, ResourceId, UnixMillis};
use synod_proto::random::Random;
use synod_proto::session::{Rejection, SessionRequest, SessionResponse};
use synod_proto::time::{Now, Timers, Timestamp};
use types::Lifecycle;
use waits::ReportedWait;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum SessionTimer {
    Connection,
    Monitor,
    Request(RequestId),
    Branch(BranchId),
    List(ResourceId),
    Inspection(ResourceId),
    Restore,
    Reports,
    StepInquiry(Gtid),
}

#[derive(Clone, Debug)]
pub struct Session {
    config: SessionConfig,
    random: Random,
    timers: Timers<SessionTimer>,
    connection: SessionConnection,
    monitor: LeaderMonitor,
    availability: Availability,
    /// The coordinator's cluster id, from the first database or leader that reported one. All later ones must
    /// match.
    cluster_id: Option<ClusterId>,
    /// Number of times the coordinator was restored from backup: the highest count reported by a leader or a
    /// database.
    restore_count: u32,
    /// See [`SessionResponse::Attached`].
    lost_up_to: Option<UnixMillis>,
    /// Announced to every leader, so that it can route messages to this process.
    instance: InstanceId,
    /// The last observed connection status, for error messages.
    last_status: String,
    request_count: u64,
    requests: BTreeMap<RequestId, PendingRequest>,
    tickets: BTreeMap<RequestTicket, RequestId>,
    /// The [`CallerRequest::AwaitApplied`] requests of each transaction that has unfinished branches here.
    awaiting_applied: BTreeMap<Gtid, Vec<RequestId>>,
    resources: BTreeMap<ResourceId, ResourceState>,
    branches: BTreeMap<BranchId, TrackedBranch>,
    /// The subset of `branches` that is known only from a delivery: the database has neither the branch nor its
    /// commit marker. Any service can make up such branches, so there is a separate limit.
    missing: BTreeSet<BranchId>,
    /// Transactions known to be decided. This is only an optimization; the set is bounded and evicts the
    /// oldest first.
    decided: BTreeSet<Gtid>,
    reports: PendingReports,
    /// The waits that were last reported to a leader.
    waits: BTreeMap<BranchId, ReportedWait>,
    lifecycle: Lifecycle,
}

impl Session {
    /// Creates a session that connects on its first step. The seed is used only for retry jitter.
    ///
    /// # Panics
    ///
    /// Panics if the configuration has no address.
    #[must_use]
    pub fn new(config: SessionConfig, instance: InstanceId, seed: u64) -> Self {
        assert!(
            !config.addresses.is_empty(),
            "a session requires at least one address"
        );
        let mut timers = Timers::new();
        timers.set(SessionTimer::Connection, Timestamp(0));
        Self {
            config,
            random: Random::new(seed),
            timers,
            connection: SessionConnection::new(),
            monitor: LeaderMonitor::default(),
            availability: Availability::Starting(None),
            cluster_id: None,
            restore_count: 0,
            lost_up_to: None,
            instance,
            last_status: String::from("no replica has been reached yet"),
            request_count: 0,
            requests: BTreeMap::new(),
            tickets: BTreeMap::new(),
            awaiting_applied: BTreeMap::new(),
            resources: BTreeMap::new(),
            branches: BTreeMap::new(),
            missing: BTreeSet::new(),
            decided: BTreeSet::new(),
            reports: PendingReports::default(),
            waits: BTreeMap::new(),
            lifecycle: Lifecycle::Running,
        }
    }

    /// Returns the time at which the session must next be stepped, absent other input.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }

    /// Processes one input and any timers that are due at `now`.
    pub fn step(&mut self, now: Now, input: SessionInput) -> Vec<SessionEffect> {
        let mut effects = Vec::new();
        match input {
            SessionInput::Opened { connection } if self.is_probe(connection) => {}
            SessionInput::Lost { connection, .. } | SessionInput::Denied { connection, .. }
                if self.is_probe(connection) =>
            {
                self.close_probe(connection, &mut effects);
            }
            SessionInput::Opened { connection } => self.on_opened(connection, &mut effects),
            SessionInput::Lost { connection, .. } | SessionInput::Denied { connection, .. }
                if !self.connection.is_open(connection) =>
            {
                effects.push(SessionEffect::Ignored(SessionIgnoreReason::StaleConnection));
            }
            SessionInput::Lost { reason, .. } => self.reconnect(now, reason, None, &mut effects),
            SessionInput::Denied { reason, .. } => {
                self.on_session_rejected(now, &Rejection::Denied { text: reason }, None, &mut effects);
            }
            SessionInput::Received {
                connection,
                response,
                leader,
            } => {
                self.on_received(now, connection, response, leader, &mut effects);
            }
            SessionInput::Request {
                ticket,
                body,
                timeout,
            } => self.on_request(now, ticket, body, timeout, &mut effects),
            SessionInput::Abandon { ticket } => self.on_abandon(ticket, &mut effects),
            SessionInput::Attach {
                resource,
                restore_count,
                server,
            } => self.on_attach(now, resource, restore_count, server, &mut effects),
            SessionInput::ServerSeen { resource, server } => {
                self.on_server_seen(resource, Some(server), &mut effects);
            }
            SessionInput::Inspected {
                resource,
                server,
                inspection,
                found,
            } => self.on_inspected(now, resource, server, inspection, found, &mut effects),
            SessionInput::RestoreRecorded {
                resource,
                restore_count,
            } => self.on_restore_recorded(now, resource, restore_count, &mut effects),
            SessionInput::Started { branch } => self.on_started(branch, &mut effects),
            SessionInput::Prepared { resource, context } => {
                self.on_prepared(now, resource, &context, &mut effects);
            }
            // Without a stream the vote is lost. The next leader resends Prepare and receives the same vote.
            SessionInput::Voted(vote) => {
                self.send(SessionRequest::Voted(vote), &mut effects);
            }
            SessionInput::Progress(progress) => {
                self.send(SessionRequest::Progress(progress), &mut effects);
            }
            SessionInput::Waiting(report) => self.on_waiting(now, report, &mut effects),
            SessionInput::Claimed(report) => {
                self.send(SessionRequest::Claimed(report), &mut effects);
            }
            SessionInput::MessagesDelivered { resource, messages } => {
                self.on_messages_delivered(now, resource, messages);
            }
            SessionInput::StepCancelled {
                gtid,
                resource,
                deadline,
            } => self.on_step_cancelled(now, gtid, resource, deadline),
            SessionInput::Ended { branch } => self.on_ended(branch, &mut effects),
            SessionInput::Listed { resource, branches } => {
                self.on_listed(now, resource, branches, &mut effects);
            }
            SessionInput::ListingSkipped { resource } => self.on_listing_skipped(now, resource, &mut effects),
            SessionInput::Detach { resource } => self.on_detach(now, resource, &mut effects),
            SessionInput::Finished {
                branch,
                outcome,
                finished,
            } => {
                self.on_finished(now, branch, outcome, finished, &mut effects);
            }
            SessionInput::Proved {
                resource,
                query_id,
                branches,
            } => {
                for branch in branches {
                    self.send(SessionRequest::Acknowledge { branch, resource }, &mut effects);
                }
                self.send(SessionRequest::Proved { resource, query_id }, &mut effects);
            }
            SessionInput::AddressesUpdated(addresses) => self.on_addresses_updated(addresses),
            SessionInput::Drain => self.on_drain(now, &mut effects),
            SessionInput::Close => {
                self.send_reports(now, &mut effects);
                self.on_close(&mut effects);
            }
            SessionInput::Tick => {}
        }
        while let Some(timer) = self.timers.pop_due(now.monotonic) {
            match timer {
                SessionTimer::Connection => self.on_connection_timer(now, &mut effects),
                SessionTimer::Monitor => self.on_monitor_timer(now, &mut effects),
                SessionTimer::Request(request) => self.on_request_timer(now, request, &mut effects),
                SessionTimer::Branch(branch) => self.on_branch_timer(now, branch, &mut effects),
                SessionTimer::List(resource) => self.on_list_timer(now, resource, &mut effects),
                SessionTimer::Inspection(resource) => self.inspect(resource, &mut effects),
                SessionTimer::Restore => self.on_restore_timer(&mut effects),
                SessionTimer::Reports => self.send_reports(now, &mut effects),
                SessionTimer::StepInquiry(gtid) => self.on_step_inquiry_timer(now, gtid, &mut effects),
            }
        }
        self.monitor_leader(now);
        self.update_availability(now, &mut effects);
        effects
    }

    fn on_received(
        &mut self,
        now: Now,
        connection: ConnectionId,
        response: SessionResponse,
        leader: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        if self.is_probe(connection) {
            return self.on_probe_response(now, connection, &response, leader, effects);
        }
        if self.connection.serving() == Some(connection) && self.on_leader_message(now, &response, effects) {
            if let SessionResponse::Rejected {
                rejection: rejection @ Rejection::NotLeader { .. },
                ..
            } = &response
            {
                self.on_session_rejected(now, rejection, leader, effects);
            }
            return;
        }
        if !self.connection.accept_response(now, connection) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::StaleConnection));
        }
        // Until the session is attached, the replica may belong to another coordinator, so all other
        // responses are ignored.
        let is_attachment = matches!(
            response,
            SessionResponse::Attached { .. } | SessionResponse::Rejected { .. }
        );
        if self.connection.is_attaching(connection) && !is_attachment {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::StaleConnection));
        }
        match response {
            SessionResponse::Attached {
                request,
                cluster_id,
                restore_count,
                lost_up_to,
                witnesses,
            } => {
                let acceptance = Acceptance {
                    request,
                    cluster_id,
                    restore_count,
                    lost_up_to,
                    witnesses,
                };
                self.on_attached(now, connection, acceptance, effects);
            }
            SessionResponse::LossVerdicts(verdicts) => self.on_loss_verdicts(now, verdicts, effects),
            SessionResponse::Rejected { request, rejection } => {
                self.on_rejected(now, connection, request, rejection, leader, effects);
            }
            SessionResponse::Recorded { request, decision } => {
                self.on_reply(now, request, CallerReply::Recorded(decision), effects);
            }
            SessionResponse::Status { request, status } => {
                self.on_reply(now, request, CallerReply::Status(status), effects);
            }
            SessionResponse::Delivered { request, .. } => {
                self.on_reply(now, request, CallerReply::Delivered, effects);
            }
            SessionResponse::Locks { request, body } => {
                self.on_reply(now, request, CallerReply::Locks(body), effects);
            }
            SessionResponse::InquiryResponse { branch, result }
                if branch == branch.gtid.placeholder_branch() =>
            {
                self.on_step_inquiry_response(branch.gtid, result);
            }
            SessionResponse::InquiryResponse { branch, result } => {
                self.on_inquiry_response(now, branch, result, effects);
            }
            SessionResponse::Deliver {
                branch,
                resource,
                outcome,
            } => {
                self.on_deliver(now, branch, resource, outcome, effects);
            }
            SessionResponse::Watermark { resource, .. } | SessionResponse::Prove { resource, .. }
                if !self.resources.contains_key(&resource) =>
            {
                effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
            }
            // A database with a loss keeps its markers, which may prove another database's held branches.
            SessionResponse::Watermark { resource, .. }
                if self
                    .clearance(resource)
                    .is_none_or(|clearance| clearance.loss.is_some()) =>
            {
                effects.push(SessionEffect::Ignored(SessionIgnoreReason::Held));
            }
            SessionResponse::Watermark {
                resource,
                up_to,
                unfinished,
            } => {
                let watermark = Watermark { up_to, unfinished };
                effects.push(SessionEffect::Forget { resource, watermark });
            }
            SessionResponse::Prove {
                resource,
                query_id,
                gtids,
            } => effects.push(SessionEffect::Prove {
                resource,
                query_id,
                gtids,
            }),
            SessionResponse::Prepare {
                branch,
                resource,
                token,
                call_count,
            } => effects.push(SessionEffect::Prepare {
                branch,
                resource,
                token,
                call_count,
            }),
            SessionResponse::InitiatorLost { initiator, resources } => {
                self.on_initiator_lost(now, initiator, &resources, effects);
            }
            SessionResponse::Deadlock { branch, cycle } => self.on_deadlock(branch, cycle, effects),
            // This session never sends the corresponding requests.
            SessionResponse::Listed { .. }
            | SessionResponse::ListedInDoubt { .. }
            | SessionResponse::ListedHistory { .. }
            | SessionResponse::MembersChanged { .. } => {
                effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest));
            }
        }
    }

    // ---- getters ----

    /// Hashes the state that determines future behavior, so that a model checker can deduplicate states.
    /// Timestamps, backoff counters and the random generator are excluded; the order in which timers expire
    /// is included. The leader monitor is excluded because it never runs with a model's single address.
    pub fn hash_state<H: Hasher>(&self, state: &mut H) {
        (
            &self.timers,
            &self.connection,
            self.cluster_id,
            self.restore_count,
            self.lost_up_to,
        )
            .hash(state);
        (self.instance, self.request_count, &self.requests, &self.tickets).hash(state);
        (&self.resources, &self.branches, &self.decided, self.lifecycle).hash(state);
    }

    /// Returns the id of this run of the process.
    #[must_use]
    pub const fn instance(&self) -> InstanceId {
        self.instance
    }

    /// Returns the coordinator's cluster id, once a leader or a database has reported it.
    #[must_use]
    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Reports the cluster id to which a local database is bound. Returns the session's cluster id, which is
    /// the first one reported by a database or a leader.
    pub fn bind(&mut self, cluster_id: ClusterId) -> ClusterId {
        *self.cluster_id.get_or_insert(cluster_id)
    }

    /// Returns the coordinator's restore count, as far as this process knows.
    #[must_use]
    pub const fn restore_count(&self) -> u32 {
        self.restore_count
    }

    /// Returns whether the database is attached to the coordinator, which rejects commits involving any
    /// other.
    #[must_use]
    pub fn is_attached(&self, resource: ResourceId) -> bool {
        let known = self.resources.get(&resource);
        known.is_some_and(|known| known.attachment == AttachmentState::Attached)
    }

    /// Returns the reason why the coordinator rejected the database, unless it has attached it since.
    #[must_use]
    pub fn rejection(&self, resource: ResourceId) -> Option<&Rejection> {
        match &self.resources.get(&resource)?.attachment {
            AttachmentState::Rejected(rejection) => Some(rejection),
            AttachmentState::New | AttachmentState::Attached => None,
        }
    }

    /// Returns a human-readable description of the last observed connection status.
    #[must_use]
    pub fn last_status(&self) -> &str {
        &self.last_status
    }

    /// Returns whether the transaction is known to be decided, so that new work is too late. `false` is
    /// inconclusive.
    #[must_use]
    pub fn is_decided(&self, gtid: Gtid) -> bool {
        self.decided.contains(&gtid)
    }

    #[must_use]
    pub fn queue_sizes(&self) -> SessionQueueSizes {
        SessionQueueSizes {
            request_count: self.requests.len(),
            branch_count: self.branches.len(),
            decided_count: self.decided.len(),
        }
    }

    #[must_use]
    pub const fn queue_limits(&self) -> SessionQueueSizes {
        SessionQueueSizes {
            request_count: self.config.max_pending_requests,
            branch_count: self.config.max_branches,
            decided_count: self.config.max_decided_gtids,
        }
    }

    /// Returns every branch that is in doubt or whose outcome has not been applied yet.
    #[must_use]
    pub fn unfinished(&self, wall: UnixMillis) -> Vec<UnfinishedBranch> {
        self.branches
            .iter()
            .filter_map(|(branch, entry)| entry.unfinished(*branch, wall))
            .collect()
    }

    // ---- shared helpers ----

    fn next_request(&mut self) -> RequestId {
        self.request_count += 1;
        RequestId(self.request_count)
    }

    /// Sends a request on the attached stream. Returns `false` if there is none, in which case the caller's
    /// timer retries.
    fn send(&self, request: SessionRequest, effects: &mut Vec<SessionEffect>) -> bool {
        let is_serving = self.connection.serving().is_some();
        if is_serving {
            effects.push(SessionEffect::Send(request));
        }
        is_serving
    }
}

#[cfg(test)]
mod tests;
