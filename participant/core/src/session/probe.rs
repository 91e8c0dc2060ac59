//! Detection of a leader that hangs without closing its connections, and the search for its successor.
//!
//! While the session has requests or branches, it *pings* a leader that has been silent for a while. If the
//! ping gets no response either, it *probes* the other replicas, each on a stream of its own. Both are
//! an `Attach` without databases or an instance, which changes nothing at the coordinator.
//!
//! A replica that misses the leader too holds the probe until the election has ended (L12). So the first probe starts
//! before that election, and stays open beside the later ones, which are needed only if it has gone to a dead replica.
//!
//! The session leaves its stream only for a replica that has accepted a probe, and is therefore a leader. A
//! leader hint is not enough: it may be stale, or another address of the silent replica. A leader that is
//! merely slow thus keeps the session and its requests.

use super::{ConnectionId, Session, SessionEffect, SessionTimer};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::ids::RequestId;
use synod_proto::session::{SessionRequest, SessionResponse};
use synod_proto::time::{Now, Timestamp};

/// Time after which a probe without a response is closed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between probes doubles after each round of the replicas, at most this often. The sessions of a slow leader
/// would otherwise flood its followers with connections.
const MAX_DOUBLINGS: usize = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct LeaderMonitor {
    is_timer_set: bool,
    /// Time of the leader's last message, or at which the session began to expect one.
    silent_since: Timestamp,
    /// The ping that has no response yet.
    ping: Option<RequestId>,
    /// At most one for each address.
    probes: BTreeMap<ConnectionId, Probe>,
    /// Number of times that it was an address's turn to be probed, since the leader's last message.
    turn_count: usize,
}

#[derive(Clone, Debug)]
struct Probe {
    address: String,
    deadline: Timestamp,
    /// Whether it follows a leader hint. Only one is followed, so that stale hints cannot form a loop.
    is_redirected: bool,
}

impl Session {
    /// Starts monitoring the leader if the session now depends on it. Called after every input.
    pub(super) fn monitor_leader(&mut self, now: Now) {
        if !self.monitor.is_timer_set
            && let Some(interval) = self.ping_interval()
        {
            self.monitor.silent_since = now.monotonic;
            self.set_monitor_timer(now.monotonic.plus_duration(interval));
        }
    }

    pub(super) fn on_monitor_timer(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        let Some(interval) = self.ping_interval() else {
            self.monitor.is_timer_set = false;
            return self.close_probes(effects, |_| true);
        };
        let ping_at = self.monitor.silent_since.plus_duration(interval);
        if now.monotonic < ping_at {
            return self.set_monitor_timer(ping_at);
        }
        let mut delay = interval / 2;
        if self.monitor.ping.is_none() {
            let request = self.next_request();
            self.monitor.ping = Some(request);
            effects.push(SessionEffect::Send(self.empty_attach(request)));
        } else {
            self.close_probes(effects, |probe| probe.deadline <= now.monotonic);
            let others: Vec<String> = self.other_addresses().cloned().collect();
            let address = others[self.monitor.turn_count % others.len()].clone();
            self.monitor.turn_count += 1;
            self.open_probe(now, address, false, effects);
            delay *= 1 << (self.monitor.turn_count / others.len()).min(MAX_DOUBLINGS);
        }
        self.set_monitor_timer(now.monotonic.plus_duration(delay));
    }

    /// Records a message from the leader, and returns whether it is the response to the ping. That response
    /// must not postpone the response timeout, which also covers a leader that runs but makes no progress.
    pub(super) fn on_leader_message(
        &mut self,
        now: Now,
        response: &SessionResponse,
        effects: &mut Vec<SessionEffect>,
    ) -> bool {
        self.monitor.silent_since = now.monotonic;
        self.monitor.turn_count = 0;
        self.close_probes(effects, |_| true);
        let (SessionResponse::Attached { request, .. } | SessionResponse::Rejected { request, .. }) =
            response
        else {
            return false;
        };
        self.monitor.ping.take_if(|ping| ping == request).is_some()
    }

    pub(super) fn is_probe(&self, connection: ConnectionId) -> bool {
        self.monitor.probes.contains_key(&connection)
    }

    pub(super) fn on_probe_response(
        &mut self,
        now: Now,
        connection: ConnectionId,
        response: &SessionResponse,
        leader: Option<String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(probe) = self.monitor.probes.get(&connection).cloned() else {
            return;
        };
        self.close_probe(connection, effects);
        if let SessionResponse::Attached {
            cluster_id,
            restore_count,
            ..
        } = *response
        {
            if self.cluster_id == Some(cluster_id) && restore_count >= self.restore_count {
                self.move_to(now, probe.address, effects);
            }
        } else if let Some(hint) = leader.map(|leader| self.uri(leader))
            && !probe.is_redirected
            && hint != self.connection.address()
        {
            self.open_probe(now, hint, true, effects);
        }
    }

    /// Discards the state that belongs to the stream that has just ended.
    pub(super) fn reset_monitor(&mut self, effects: &mut Vec<SessionEffect>) {
        self.close_probes(effects, |_| true);
        self.monitor = LeaderMonitor::default();
        self.timers.cancel(SessionTimer::Monitor);
    }

    pub(super) fn close_probe(&mut self, connection: ConnectionId, effects: &mut Vec<SessionEffect>) {
        self.monitor.probes.remove(&connection);
        effects.push(SessionEffect::Disconnect { connection });
    }

    fn close_probes(&mut self, effects: &mut Vec<SessionEffect>, filter: impl Fn(&Probe) -> bool) {
        let closed = self.monitor.probes.extract_if(.., |_, probe| filter(probe));
        effects.extend(closed.map(|(connection, _)| SessionEffect::Disconnect { connection }));
    }

    /// Probes an address, unless a probe of it is still open.
    fn open_probe(
        &mut self,
        now: Now,
        address: String,
        is_redirected: bool,
        effects: &mut Vec<SessionEffect>,
    ) {
        if self.monitor.probes.values().any(|probe| probe.address == address) {
            return;
        }
        let (connection, request) = (self.connection.next_id(), self.next_request());
        let probe = Probe {
            address: address.clone(),
            deadline: now
                .monotonic
                .plus_duration(PROBE_TIMEOUT * self.timeout_factor(now)),
            is_redirected,
        };
        self.monitor.probes.insert(connection, probe);
        effects.push(SessionEffect::Probe {
            connection,
            address,
            request: self.empty_attach(request),
        });
    }

    /// Returns the ping interval if the session depends on the leader and knows another replica. An idle
    /// session relies on the transport's keep-alives.
    fn ping_interval(&self) -> Option<Duration> {
        let is_idle = self.requests.is_empty() && self.branches.is_empty();
        let is_needed =
            !is_idle && self.connection.serving().is_some() && self.other_addresses().next().is_some();
        self.config.ping_interval.filter(|_| is_needed)
    }

    fn other_addresses(&self) -> impl Iterator<Item = &String> {
        self.known_addresses()
            .filter(|address| *address != self.connection.address())
    }

    fn empty_attach(&self, request: RequestId) -> SessionRequest {
        SessionRequest::Attach {
            request,
            cluster_id: self.cluster_id,
            resources: Vec::new(),
            instance: None,
            for_recovery: false,
        }
    }

    fn set_monitor_timer(&mut self, at: Timestamp) {
        self.monitor.is_timer_set = true;
        self.timers.set(SessionTimer::Monitor, at);
    }
}
