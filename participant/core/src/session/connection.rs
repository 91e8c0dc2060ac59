//! The session's connection to a replica. The session follows leader hints, and otherwise tries each address
//! in turn with exponential backoff. On a new connection it attaches its databases and verifies the cluster
//! id and restore count. The replica that it has just left is tried last, because a silent one costs a timeout.
//!
//! After a restore from backup, a replica of the old cluster may come back and report outcomes that differ
//! from the restored cluster's. Every database therefore persists the restore count before the session
//! accepts anything else from the restored cluster, and sessions disconnect from a replica with a lower
//! count.

use super::branches::{AttachmentState, ResourceState};
use super::{ConnectionId, Session, SessionEffect, SessionIgnoreReason, SessionNotice, SessionTimer};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use core::time::Duration;
use synod_proto::database::Database;
use synod_proto::ids::{ClusterId, RequestId, ResourceId, UnixMillis};
use synod_proto::loss::Witness;
use synod_proto::session::{Rejection, SessionRequest};
use synod_proto::time::{Now, TimeoutScale, Timestamp};

/// Maximum number of leader hints followed without backoff. A fresh hint is almost always right, but replicas
/// that have missed an election can cause a redirect loop.
const MAX_REDIRECTS: u32 = 3;

/// Maximum backoff after a denial. Every attempt costs the replica a TLS handshake, and certificates and roles
/// take about this long to reload.
const MAX_DENIED_BACKOFF: Duration = Duration::from_secs(1);

/// Limit on the growth of the timeouts (L11). A silent connection must still be detected within the 10 s for which
/// rows may stay locked after an outage.
const MAX_TIMEOUT_FACTOR: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConnectionState {
    /// Disconnected until the connection timer fires.
    Waiting,
    /// The driver is opening the stream, bounded by the connection timer.
    Opening,
    /// `Attach` was sent; the wait is bounded by the connection timer.
    Attaching { request: RequestId },
    /// The replica is the leader and has attached the session.
    Serving { last_received: Timestamp },
}

/// The fields of [`SessionResponse::Attached`](synod_proto::session::SessionResponse::Attached).
#[derive(Clone, Debug, Hash)]
pub(super) struct Acceptance {
    pub(super) request: RequestId,
    pub(super) cluster_id: ClusterId,
    pub(super) restore_count: u32,
    pub(super) lost_up_to: Option<UnixMillis>,
    pub(super) witnesses: Vec<(ResourceId, Witness)>,
}

#[derive(Clone, Debug)]
pub(super) struct SessionConnection {
    state: ConnectionState,
    id: ConnectionId,
    /// Number of streams opened so far, including probes.
    opened_count: u64,
    address: String,
    /// The previous attached stream. Its late responses are accepted because they come from the same
    /// coordinator.
    previous: Option<ConnectionId>,
    /// The databases offered by each pending `Attach` request on this stream.
    attachments: BTreeMap<RequestId, Vec<ResourceId>>,
    /// The response to the first `Attach`, deferred until every database has recorded the restore.
    deferred_attach: Option<Acceptance>,
    /// Replica addresses learned from the last leader, excluding the configured ones.
    discovered: Vec<String>,
    next_address: usize,
    hint: Option<String>,
    hop_count: u32,
    attempt_count: u32,
    /// The address and reason of the last denial, until that replica responds differently. It stays in the
    /// status, where another replica's redirect or outage would otherwise hide it.
    denial: Option<(String, String)>,
    /// Start of the latest attempt to connect.
    attempted_at: Timestamp,
    pub(super) timeout_scale: TimeoutScale<MAX_TIMEOUT_FACTOR>,
}

/// For model checking; see [`Session::hash_state`].
impl Hash for SessionConnection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        core::mem::discriminant(&self.state).hash(state);
        (self.id, &self.address, self.previous, &self.attachments).hash(state);
        (&self.deferred_attach, &self.discovered, self.next_address).hash(state);
        (&self.hint, self.hop_count).hash(state);
    }
}

impl SessionConnection {
    pub(super) fn new() -> Self {
        Self {
            state: ConnectionState::Waiting,
            id: ConnectionId(0),
            opened_count: 0,
            address: String::new(),
            previous: None,
            attachments: BTreeMap::new(),
            deferred_attach: None,
            discovered: Vec::new(),
            next_address: 0,
            hint: None,
            hop_count: 0,
            attempt_count: 0,
            denial: None,
            attempted_at: Timestamp(0),
            timeout_scale: TimeoutScale::default(),
        }
    }

    /// Returns the attached stream on which requests may be sent, if any.
    pub(super) fn serving(&self) -> Option<ConnectionId> {
        matches!(self.state, ConnectionState::Serving { .. }).then_some(self.id)
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn next_id(&mut self) -> ConnectionId {
        self.opened_count += 1;
        ConnectionId(self.opened_count)
    }

    pub(super) fn last_received(&self) -> Timestamp {
        if let ConnectionState::Serving { last_received } = self.state {
            last_received
        } else {
            Timestamp(0)
        }
    }

    pub(super) fn is_open(&self, connection: ConnectionId) -> bool {
        connection == self.id && self.state != ConnectionState::Waiting
    }

    pub(super) fn is_attaching(&self, connection: ConnectionId) -> bool {
        connection == self.id && matches!(self.state, ConnectionState::Attaching { .. })
    }

    /// Returns whether to accept a response on this stream, and records the receive time if it is the
    /// attached stream.
    pub(super) fn accept_response(&mut self, now: Now, connection: ConnectionId) -> bool {
        if let ConnectionState::Serving { last_received } = &mut self.state
            && connection == self.id
        {
            *last_received = now.monotonic;
            return true;
        }
        self.is_attaching(connection) || self.previous == Some(connection)
    }
}

impl Session {
    /// Returns the factor by which timeouts have grown because replicas were slow. The driver applies it to the
    /// transport's timeouts of a new stream.
    #[must_use]
    pub fn timeout_factor(&self, now: Now) -> u32 {
        self.connection.timeout_scale.factor(now.monotonic)
    }

    pub(super) fn on_connection_timer(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        match self.connection.state {
            ConnectionState::Waiting => {
                // The hop limit resets after a backoff.
                self.connection.hop_count = 0;
                self.connect(now, effects);
            }
            // The timer keeps its initial interval, so that an outage is noticed in time.
            ConnectionState::Opening | ConnectionState::Attaching { .. }
                if self.attempt_duration(now) < self.config.attach_timeout * self.timeout_factor(now) =>
            {
                self.set_attach_timer(now);
            }
            ConnectionState::Opening | ConnectionState::Attaching { .. } => {
                self.close_connection(
                    now,
                    String::from("timed out attaching the session to the replica"),
                    effects,
                );
            }
            ConnectionState::Serving { .. } => {}
        }
    }

    pub(super) fn on_opened(&mut self, connection: ConnectionId, effects: &mut Vec<SessionEffect>) {
        if connection != self.connection.id || self.connection.state != ConnectionState::Opening {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::StaleConnection));
        }
        let request = self.next_request();
        self.connection.state = ConnectionState::Attaching { request };
        // A previously rejected database is offered separately, so that it cannot block the others.
        let taken = self
            .resources
            .iter()
            .filter(|(_, state)| !matches!(state.attachment, AttachmentState::Rejected(_)));
        let resources: Vec<ResourceId> = taken.map(|(resource, _)| *resource).collect();
        self.attach(request, resources, effects);
    }

    pub(super) fn attach(
        &mut self,
        request: RequestId,
        resources: Vec<ResourceId>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let database = |id: &ResourceId| Database {
            id: *id,
            name: self
                .resources
                .get(id)
                .map(|state| state.name.clone())
                .unwrap_or_default(),
        };
        effects.push(SessionEffect::Send(SessionRequest::Attach {
            request,
            cluster_id: self.cluster_id,
            resources: resources.iter().map(database).collect(),
            instance: (!self.config.is_tool).then_some(self.instance),
            for_recovery: self.config.is_tool,
        }));
        for resource in &resources {
            if let Some(state) = self.resources.get_mut(resource) {
                state.server.on_offered(request);
            }
        }
        self.connection.attachments.insert(request, resources);
    }

    pub(super) fn on_attached(
        &mut self,
        now: Now,
        connection: ConnectionId,
        acceptance: Acceptance,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Acceptance {
            request,
            cluster_id,
            restore_count,
            ..
        } = acceptance;
        if connection != self.connection.id {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::StaleConnection));
        }
        let Some(offered) = self.connection.attachments.remove(&request) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownRequest));
        };
        if self.connection.serving().is_some() {
            return self.on_accepted(now, &offered, &acceptance, effects);
        }
        if self.cluster_id.is_some_and(|expected| expected != cluster_id) {
            let reason = self.report_foreign(cluster_id, effects);
            return self.close_connection(now, reason, effects);
        }
        if restore_count < self.restore_count {
            let text = format!(
                "this replica belongs to the cluster from before a restore; stop it or, if an older \
                 backup has been restored since, restore that backup again with `--number {}`",
                self.restore_count + 1
            );
            return self.on_session_rejected(now, &Rejection::Invalid { text }, None, effects);
        }
        self.restore_count = restore_count;
        let lagging_databases = self.lagging_databases();
        if !lagging_databases.is_empty() {
            // Attachment resumes once every database has persisted the count. If that times out, the
            // connection timer closes the stream and the next attachment retries.
            self.connection.attachments.insert(request, offered);
            self.connection.deferred_attach = Some(acceptance);
            let note = |resource| SessionEffect::RecordRestore {
                resource,
                restore_count,
            };
            return effects.extend(lagging_databases.into_iter().map(note));
        }
        self.cluster_id = Some(cluster_id);
        self.connection.state = ConnectionState::Serving {
            last_received: now.monotonic,
        };
        self.connection.hop_count = 0;
        self.connection.attempt_count = 0;
        self.connection.denial = None;
        self.timers.cancel(SessionTimer::Connection);
        self.last_status = format!("connected to {}", self.connection.address);
        effects.push(SessionEffect::Ready(cluster_id));
        self.on_accepted(now, &offered, &acceptance, effects);
        self.attach_missing(&offered, effects);
        self.send_pending_requests(now, effects);
        self.send_inquiries(now, effects);
    }

    fn on_accepted(
        &mut self,
        now: Now,
        offered: &[ResourceId],
        acceptance: &Acceptance,
        effects: &mut Vec<SessionEffect>,
    ) {
        self.on_lost_range(now, acceptance.lost_up_to);
        self.mark_attached(offered, effects);
        self.on_witnesses(acceptance.request, offered, &acceptance.witnesses, effects);
    }

    /// Returns the databases that have not persisted the latest restore count.
    fn lagging_databases(&self) -> Vec<ResourceId> {
        let lagging_databases =
            |(_, state): &(&ResourceId, &ResourceState)| state.restore_count < self.restore_count;
        let resources = self.resources.iter().filter(lagging_databases);
        resources.map(|(resource, _)| *resource).collect()
    }

    pub(super) fn on_restore_recorded(
        &mut self,
        now: Now,
        resource: ResourceId,
        restore_count: u32,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        state.restore_count = restore_count;
        self.compare_restores(now, restore_count, effects);
        if self.lagging_databases().is_empty()
            && let Some(acceptance) = self.connection.deferred_attach.take()
        {
            let connection = self.connection.id;
            self.on_attached(now, connection, acceptance, effects);
        }
    }

    /// Reconciles a database's restore count with the session's, and reconnects if they differ.
    pub(super) fn compare_restores(
        &mut self,
        now: Now,
        restore_count: u32,
        effects: &mut Vec<SessionEffect>,
    ) {
        let is_the_same = restore_count == self.restore_count;
        self.restore_count = self.restore_count.max(restore_count);
        if self.connection.serving().is_some() && !is_the_same {
            let reason = "a database has a different restore count; reattaching the session";
            self.close_connection(now, String::from(reason), effects);
        }
    }

    /// Updates the replica addresses from a leader's response. They may differ from the configured ones.
    pub(super) fn on_addresses_updated(&mut self, addresses: Vec<String>) {
        // Accept addresses only from a leader that this session trusts.
        if self.connection.serving().is_none() && self.connection.deferred_attach.is_none() {
            return;
        }
        let located = addresses.into_iter().map(|address| self.uri(address));
        let discovered = located.filter(|address| !self.config.addresses.contains(address));
        self.connection.discovered = discovered.collect();
    }

    /// Handles a rejected `Attach`. The session disconnects if the replica is not the leader or rejects the
    /// first attachment. A later rejection affects only the offered database.
    pub(super) fn on_attachment_rejected(
        &mut self,
        now: Now,
        request: RequestId,
        rejection: &Rejection,
        leader: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let offered = self.connection.attachments.remove(&request).unwrap_or_default();
        let is_first = self.connection.serving().is_none();
        // A denial does not say which database has another owner. The session attaches without any, and then
        // offers each one separately.
        if is_first && !offered.is_empty() && matches!(rejection, Rejection::Denied { .. }) {
            let request = self.next_request();
            self.connection.state = ConnectionState::Attaching { request };
            return self.attach(request, Vec::new(), effects);
        }
        if !matches!(rejection, Rejection::NotLeader { .. }) {
            self.mark_attachment_rejected(&offered, rejection, effects);
            if !is_first {
                return;
            }
        }
        self.on_session_rejected(now, rejection, leader, effects);
    }

    /// Closes the stream to a replica that rejected the session or is not the leader.
    pub(super) fn on_session_rejected(
        &mut self,
        now: Now,
        rejection: &Rejection,
        leader: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let connection = self.connection.id;
        effects.push(SessionEffect::Disconnect { connection });
        let (reason, hint) = match rejection {
            Rejection::NotLeader { .. } => (String::from("the replica is not the leader"), leader),
            Rejection::ForeignClusterId { expected: found } => (self.report_foreign(*found, effects), None),
            rejected => {
                let address = self.connection.address.clone();
                effects.push(SessionEffect::Notice(SessionNotice::Rejected {
                    address,
                    rejection: rejection.clone(),
                }));
                if let Rejection::Denied { text } = rejected {
                    return self.reconnect_after_denial(now, text, effects);
                }
                (format!("the replica rejected the session: {rejected}"), None)
            }
        };
        self.reconnect(now, reason, hint, effects);
    }

    /// Reports a replica that belongs to a different coordinator, and returns the disconnect reason.
    fn report_foreign(&self, found: ClusterId, effects: &mut Vec<SessionEffect>) -> String {
        if let Some(expected) = self.cluster_id {
            let address = self.connection.address.clone();
            effects.push(SessionEffect::Notice(SessionNotice::ForeignCoordinator {
                address,
                expected,
                found,
            }));
        }
        format!("the replica belongs to coordinator {found}")
    }

    pub(super) fn is_attachment(&self, connection: ConnectionId, request: RequestId) -> bool {
        connection == self.connection.id && self.connection.attachments.contains_key(&request)
    }

    /// Closes an unresponsive or misbehaving stream.
    pub(super) fn close_connection(&mut self, now: Now, reason: String, effects: &mut Vec<SessionEffect>) {
        let connection = self.connection.id;
        effects.push(SessionEffect::Disconnect { connection });
        self.reconnect(now, reason, None, effects);
    }

    /// Leaves a silent replica for the leader at this address.
    pub(super) fn move_to(&mut self, now: Now, leader: String, effects: &mut Vec<SessionEffect>) {
        let connection = self.connection.id;
        effects.push(SessionEffect::Disconnect { connection });
        let reason = format!("the replica stopped responding, and {leader} is the leader");
        self.reconnect(now, reason, Some(leader), effects);
    }

    /// Attaches an additional database on an established session.
    pub(super) fn attach_late(&mut self, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        let is_offered = self
            .connection
            .attachments
            .values()
            .any(|offered| offered.contains(&resource));
        if self.connection.serving().is_some() && !is_offered {
            let request = self.next_request();
            self.attach(request, Vec::from([resource]), effects);
        }
    }

    /// Offers the databases that the first attachment omitted.
    fn attach_missing(&mut self, offered: &[ResourceId], effects: &mut Vec<SessionEffect>) {
        let missing: Vec<ResourceId> = self
            .resources
            .keys()
            .filter(|resource| !offered.contains(resource))
            .copied()
            .collect();
        for resource in missing {
            self.attach_late(resource, effects);
        }
    }

    /// Replaces the stream, because the leader routes a database's outcomes to a session for as long as it lasts.
    pub(super) fn reattach(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        if self.connection.serving().is_some() || !self.connection.attachments.is_empty() {
            let connection = self.connection.id;
            effects.push(SessionEffect::Disconnect { connection });
            self.reconnect(now, "a database was detached".into(), None, effects);
        }
    }

    pub(super) fn reconnect(
        &mut self,
        now: Now,
        reason: String,
        hint: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        if self.connection.serving().is_some() {
            self.connection.previous = Some(self.connection.id);
            self.reset_monitor(effects);
            let position = self
                .known_addresses()
                .position(|address| *address == self.connection.address);
            self.connection.next_address = position.map_or(self.connection.next_address, |index| index + 1);
        } else if self.attempt_duration(now) >= self.config.attach_timeout * self.timeout_factor(now) / 2 {
            // The transport's timeouts end an attempt from half the attach timeout on.
            self.connection.timeout_scale.grow(now.monotonic);
        }
        self.connection.state = ConnectionState::Waiting;
        self.connection.attachments.clear();
        self.connection.deferred_attach = None;
        let address = self.connection.address.clone();
        self.connection
            .denial
            .take_if(|(denied_at, _)| *denied_at == address);
        self.last_status = match &self.connection.denial {
            Some((denied_at, denial)) => format!("{denied_at}: {denial}; {address}: {reason}"),
            None => format!("{address}: {reason}"),
        };
        effects.push(SessionEffect::Notice(SessionNotice::Lost { address, reason }));

        self.connection.hint = hint
            .map(|hint| self.uri(hint))
            .filter(|hint| *hint != self.connection.address);
        let is_hop = self.connection.hint.is_some() && self.connection.hop_count < MAX_REDIRECTS;
        if is_hop {
            self.connection.hop_count += 1;
            return self.connect(now, effects);
        }
        self.back_off(now, self.config.max_connect_backoff);
        self.connection.attempt_count = self.connection.attempt_count.saturating_add(1);
    }

    fn reconnect_after_denial(&mut self, now: Now, reason: &str, effects: &mut Vec<SessionEffect>) {
        self.connection.denial = None;
        self.reconnect(now, reason.into(), None, effects);
        self.connection.denial = Some((self.connection.address.clone(), reason.into()));
        self.back_off(now, MAX_DENIED_BACKOFF);
    }

    fn back_off(&mut self, now: Now, max_backoff: Duration) {
        let (attempt_count, first) = (self.connection.attempt_count, self.config.connect_backoff);
        let delay = self.random.backoff(attempt_count, first, max_backoff);
        self.timers
            .set(SessionTimer::Connection, now.monotonic.plus_duration(delay));
    }

    fn connect(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        let address = if let Some(hint) = self.connection.hint.take() {
            hint
        } else {
            let known: Vec<&String> = self.known_addresses().collect();
            let mut index = self.connection.next_address % known.len();
            // A hint may have led to this address out of turn.
            if *known[index] == self.connection.address {
                index = (index + 1) % known.len();
            }
            let address = known[index].clone();
            self.connection.next_address = (index + 1) % known.len();
            address
        };
        self.connection.id = self.connection.next_id();
        self.connection.state = ConnectionState::Opening;
        self.connection.address.clone_from(&address);
        self.connection.attempted_at = now.monotonic;
        self.set_attach_timer(now);
        effects.push(SessionEffect::Connect {
            connection: self.connection.id,
            address,
        });
    }

    fn set_attach_timer(&mut self, now: Now) {
        let at = now.monotonic.plus_duration(self.config.attach_timeout);
        self.timers.set(SessionTimer::Connection, at);
    }

    fn attempt_duration(&self, now: Now) -> Duration {
        now.monotonic.duration_since(self.connection.attempted_at)
    }

    pub(super) fn known_addresses(&self) -> impl Iterator<Item = &String> {
        self.config.addresses.iter().chain(&self.connection.discovered)
    }

    /// Gives a `host:port` hint the scheme of the configured addresses, if they have one, so that it can be compared with them.
    pub(super) fn uri(&self, hint: String) -> String {
        match self.config.addresses[0].split_once("://") {
            Some((scheme, _)) if !hint.contains("://") => format!("{scheme}://{hint}"),
            _ => hint,
        }
    }
}
