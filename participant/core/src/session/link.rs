//! The session's link to a replica. The session tries the leader that a replica has named, then every address in turn,
//! and waits longer each time. On a new link it attaches its databases, and compares lineages and restores.
//!
//! After a restore from a backup, a replica of the old cluster may start again, and tell other outcomes than the
//! restored cluster. So every database stores how many restores it knows of, before the session takes anything else
//! from the restored cluster. Sessions leave a replica that knows of fewer restores.

use super::branches::{Attachment, Resource};
use super::{ConnectionId, Effect, Ignored, Notice, Session, Timer};
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::database::Database;
use synod_proto::ids::{Lineage, RequestId, ResourceId};
use synod_proto::session::{Refusal, Request};
use synod_proto::time::{Now, Timestamp};

/// How many leader hints are followed without a delay. Replicas that have not heard of an election may send a client
/// in circles; a fresh hint is right nearly always.
const HINT_HOP_COUNT_MAX: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nothing is open until the link timer fires.
    Waiting,
    /// The driver opens the stream; the link timer ends it.
    Opening,
    /// `Attach` was sent; the link timer ends it.
    Attaching { request: RequestId },
    /// The replica leads, and has attached the session.
    Serving { last_heard: Timestamp },
}

#[derive(Clone, Debug)]
pub(super) struct Link {
    state: State,
    connection: ConnectionId,
    address: String,
    /// The stream that served before this one. Its late responses count, since they come from the same coordinator.
    previous: Option<ConnectionId>,
    /// The databases that each unanswered attachment offers: the first one of the stream, and later ones.
    attachments: BTreeMap<RequestId, Vec<ResourceId>>,
    /// The first attachment's answer, which waits until every database has noted the restore.
    held: Option<(RequestId, Lineage, u32)>,
    /// Addresses of replicas besides the configured ones, as the last leader named them.
    located: Vec<String>,
    next_address: usize,
    hint: Option<String>,
    hop_count: u32,
    attempt_count: u32,
}

/// For checkers, see [`Session::hash_state`].
impl Hash for Link {
    fn hash<H: Hasher>(&self, state: &mut H) {
        core::mem::discriminant(&self.state).hash(state);
        (self.connection, &self.address, self.previous, &self.attachments).hash(state);
        (self.held, &self.located, self.next_address).hash(state);
        (&self.hint, self.hop_count).hash(state);
    }
}

impl Link {
    pub(super) const fn new() -> Self {
        Self {
            state: State::Waiting,
            connection: ConnectionId(0),
            address: String::new(),
            previous: None,
            attachments: BTreeMap::new(),
            held: None,
            located: Vec::new(),
            next_address: 0,
            hint: None,
            hop_count: 0,
            attempt_count: 0,
        }
    }

    /// The stream that requests may be sent on.
    pub(super) fn serving(&self) -> Option<ConnectionId> {
        matches!(self.state, State::Serving { .. }).then_some(self.connection)
    }

    pub(super) fn last_heard(&self) -> Timestamp {
        if let State::Serving { last_heard } = self.state {
            last_heard
        } else {
            Timestamp(0)
        }
    }

    pub(super) fn is_attaching(&self, connection: ConnectionId) -> bool {
        connection == self.connection && matches!(self.state, State::Attaching { .. })
    }

    /// Whether a response on this stream counts. Notes the time if the stream serves.
    pub(super) fn hears(&mut self, now: Now, connection: ConnectionId) -> bool {
        if let State::Serving { last_heard } = &mut self.state
            && connection == self.connection
        {
            *last_heard = now.monotonic;
            return true;
        }
        self.is_attaching(connection) || self.previous == Some(connection)
    }
}

impl Session {
    pub(super) fn on_link_timer(&mut self, now: Now, effects: &mut Vec<Effect>) {
        match self.link.state {
            State::Waiting => {
                // After a pause, hints are fresh again.
                self.link.hop_count = 0;
                self.connect(now, effects);
            }
            State::Opening | State::Attaching { .. } => {
                self.give_up_link(
                    now,
                    String::from("the replica did not attach the session in time"),
                    effects,
                );
            }
            State::Serving { .. } => {}
        }
    }

    pub(super) fn on_opened(&mut self, connection: ConnectionId, effects: &mut Vec<Effect>) {
        if connection != self.link.connection || self.link.state != State::Opening {
            return effects.push(Effect::Ignored(Ignored::StaleConnection));
        }
        let request = self.next_request();
        self.link.state = State::Attaching { request };
        // A database that the coordinator refused is offered on its own, so that it does not keep the others out.
        let taken = self
            .resources
            .iter()
            .filter(|(_, state)| state.attachment != Attachment::Refused);
        let resources: Vec<ResourceId> = taken.map(|(resource, _)| *resource).collect();
        self.attach(request, resources, effects);
    }

    fn attach(&mut self, request: RequestId, resources: Vec<ResourceId>, effects: &mut Vec<Effect>) {
        let database = |id: &ResourceId| Database {
            id: *id,
            name: self
                .resources
                .get(id)
                .map(|state| state.name.clone())
                .unwrap_or_default(),
        };
        effects.push(Effect::Send(Request::Attach {
            request,
            lineage: self.lineage,
            resources: resources.iter().map(database).collect(),
        }));
        self.link.attachments.insert(request, resources);
    }

    pub(super) fn on_attached(
        &mut self,
        now: Now,
        connection: ConnectionId,
        request: RequestId,
        (lineage, restore_count): (Lineage, u32),
        effects: &mut Vec<Effect>,
    ) {
        if connection != self.link.connection {
            return effects.push(Effect::Ignored(Ignored::StaleConnection));
        }
        let Some(offered) = self.link.attachments.remove(&request) else {
            return effects.push(Effect::Ignored(Ignored::UnknownRequest));
        };
        if self.link.serving().is_some() {
            return self.note_attached(&offered, effects);
        }
        if self.lineage.is_some_and(|expected| expected != lineage) {
            let reason = self.note_foreign(lineage, effects);
            return self.give_up_link(now, reason, effects);
        }
        if restore_count < self.restore_count {
            let text = format!(
                "this replica is of the cluster that was lost before a restore: stop it; or, if an older backup was restored since, restore \
                 that one again with `--number {}`",
                self.restore_count + 1
            );
            return self.on_link_refused(now, &Refusal::Invalid { text }, None, effects);
        }
        self.restore_count = restore_count;
        let unaware = self.unaware();
        if !unaware.is_empty() {
            // The stream goes on when every database has stored the number. If one does not in time, the link's timer
            // ends the stream, and they are asked again.
            self.link.attachments.insert(request, offered);
            self.link.held = Some((request, lineage, restore_count));
            let note = |resource| Effect::NoteRestore {
                resource,
                restore_count,
            };
            return effects.extend(unaware.into_iter().map(note));
        }
        self.lineage = Some(lineage);
        self.link.state = State::Serving {
            last_heard: now.monotonic,
        };
        self.link.hop_count = 0;
        self.link.attempt_count = 0;
        self.timers.cancel(Timer::Link);
        self.last_seen = format!("connected to {}", self.link.address);
        effects.push(Effect::Ready(lineage));
        self.note_attached(&offered, effects);
        self.attach_missing(&offered, effects);
        // This comes before the questions: one of them may be a commit of branches that are open here.
        if let Some(instance) = self.instance {
            effects.push(Effect::Send(Request::Introduce { instance }));
        }
        self.send_all_questions(now, effects);
        self.send_inquiries(now, effects);
    }

    /// The databases that have not stored the latest number of restores.
    fn unaware(&self) -> Vec<ResourceId> {
        let unaware = |(_, state): &(&ResourceId, &Resource)| state.restore_count < self.restore_count;
        let resources = self.resources.iter().filter(unaware);
        resources.map(|(resource, _)| *resource).collect()
    }

    pub(super) fn on_restore_noted(
        &mut self,
        now: Now,
        resource: ResourceId,
        restore_count: u32,
        effects: &mut Vec<Effect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource) else {
            return effects.push(Effect::Ignored(Ignored::UnknownResource));
        };
        state.restore_count = restore_count;
        self.compare_restores(now, restore_count, effects);
        if self.unaware().is_empty()
            && let Some((request, lineage, restore_count)) = self.link.held.take()
        {
            let connection = self.link.connection;
            self.on_attached(now, connection, request, (lineage, restore_count), effects);
        }
    }

    /// Compares the number of restores that a database knows of with the session's.
    pub(super) fn compare_restores(&mut self, now: Now, restore_count: u32, effects: &mut Vec<Effect>) {
        let is_the_same = restore_count == self.restore_count;
        self.restore_count = self.restore_count.max(restore_count);
        if self.link.serving().is_some() && !is_the_same {
            let reason = "a database knows of another number of restores: the session attaches again";
            self.give_up_link(now, String::from(reason), effects);
        }
    }

    /// A leader has said where the replicas are. They may have moved since the configuration was written.
    pub(super) fn on_located(&mut self, addresses: Vec<String>) {
        // Only a leader that this session accepts may say so.
        if self.link.serving().is_none() && self.link.held.is_none() {
            return;
        }
        let located = addresses.into_iter().map(|address| self.uri(address));
        let news = located.filter(|address| !self.config.addresses.contains(address));
        self.link.located = news.collect();
    }

    pub(super) fn on_lost(
        &mut self,
        now: Now,
        connection: ConnectionId,
        reason: String,
        effects: &mut Vec<Effect>,
    ) {
        if connection != self.link.connection || self.link.state == State::Waiting {
            return effects.push(Effect::Ignored(Ignored::StaleConnection));
        }
        self.leave(now, reason, None, effects);
    }

    /// The session leaves a replica that does not lead, or that refuses the first attachment. A later refusal
    /// concerns only the database that was offered.
    pub(super) fn on_attachment_refused(
        &mut self,
        now: Now,
        request: RequestId,
        refusal: &Refusal,
        leader: Option<String>,
        effects: &mut Vec<Effect>,
    ) {
        let offered = self.link.attachments.remove(&request).unwrap_or_default();
        let is_first = self.link.serving().is_none();
        if !matches!(refusal, Refusal::NotLeader { .. }) {
            self.note_attachment_refused(&offered, refusal, effects);
            if !is_first {
                return;
            }
        }
        self.on_link_refused(now, refusal, leader, effects);
    }

    /// The replica has refused the session, or does not lead: closes its stream.
    pub(super) fn on_link_refused(
        &mut self,
        now: Now,
        refusal: &Refusal,
        leader: Option<String>,
        effects: &mut Vec<Effect>,
    ) {
        let connection = self.link.connection;
        effects.push(Effect::Disconnect { connection });
        let (reason, hint) = match refusal {
            Refusal::NotLeader { .. } => (String::from("the replica does not lead"), leader),
            Refusal::ForeignLineage { expected: found } => (self.note_foreign(*found, effects), None),
            refused => {
                let address = self.link.address.clone();
                effects.push(Effect::Notice(Notice::Refused {
                    address,
                    refusal: refusal.clone(),
                }));
                (format!("the replica refused the session: {refused}"), None)
            }
        };
        self.leave(now, reason, hint, effects);
    }

    /// The replica belongs to another coordinator than this process.
    fn note_foreign(&self, found: Lineage, effects: &mut Vec<Effect>) -> String {
        if let Some(expected) = self.lineage {
            let address = self.link.address.clone();
            effects.push(Effect::Notice(Notice::ForeignCoordinator {
                address,
                expected,
                found,
            }));
        }
        format!("the replica belongs to coordinator {found}")
    }

    pub(super) fn is_attachment(&self, connection: ConnectionId, request: RequestId) -> bool {
        connection == self.link.connection && self.link.attachments.contains_key(&request)
    }

    /// Closes a stream that is silent or answers wrongly.
    pub(super) fn give_up_link(&mut self, now: Now, reason: String, effects: &mut Vec<Effect>) {
        let connection = self.link.connection;
        effects.push(Effect::Disconnect { connection });
        self.leave(now, reason, None, effects);
    }

    /// Offers a database to the leader while the stream serves.
    pub(super) fn attach_late(&mut self, resource: ResourceId, effects: &mut Vec<Effect>) {
        let is_offered = self
            .link
            .attachments
            .values()
            .any(|offered| offered.contains(&resource));
        if self.link.serving().is_some() && !is_offered {
            let request = self.next_request();
            self.attach(request, Vec::from([resource]), effects);
        }
    }

    /// Offers the databases that were attached while the first attachment was under way, or were refused before.
    fn attach_missing(&mut self, offered: &[ResourceId], effects: &mut Vec<Effect>) {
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

    fn leave(&mut self, now: Now, reason: String, hint: Option<String>, effects: &mut Vec<Effect>) {
        if self.link.serving().is_some() {
            self.link.previous = Some(self.link.connection);
        }
        self.link.state = State::Waiting;
        self.link.attachments.clear();
        self.link.held = None;
        let address = self.link.address.clone();
        self.last_seen = format!("{address}: {reason}");
        effects.push(Effect::Notice(Notice::Lost { address, reason }));

        self.link.hint = hint
            .map(|hint| self.uri(hint))
            .filter(|hint| *hint != self.link.address);
        let is_hop = self.link.hint.is_some() && self.link.hop_count < HINT_HOP_COUNT_MAX;
        if is_hop {
            self.link.hop_count += 1;
            return self.connect(now, effects);
        }
        let (first, cap) = (self.config.connect_backoff, self.config.connect_backoff_max);
        let delay = self.random.backoff(self.link.attempt_count, first, cap);
        self.link.attempt_count = self.link.attempt_count.saturating_add(1);
        self.timers.set(Timer::Link, now.monotonic.plus_duration(delay));
    }

    fn connect(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let address = if let Some(hint) = self.link.hint.take() {
            hint
        } else {
            let known: Vec<&String> = self.config.addresses.iter().chain(&self.link.located).collect();
            let address = known[self.link.next_address % known.len()].clone();
            self.link.next_address = (self.link.next_address + 1) % known.len();
            address
        };
        self.link.connection = ConnectionId(self.link.connection.0 + 1);
        self.link.state = State::Opening;
        self.link.address.clone_from(&address);
        self.timers.set(
            Timer::Link,
            now.monotonic.plus_duration(self.config.attach_timeout),
        );
        effects.push(Effect::Connect {
            connection: self.link.connection,
            address,
        });
    }

    /// A hint is `host:port`; it takes the scheme of the configured addresses.
    fn uri(&self, hint: String) -> String {
        if hint.contains("://") {
            return hint;
        }
        let scheme = self.config.addresses[0]
            .split_once("://")
            .map_or("http", |(scheme, _)| scheme);
        format!("{scheme}://{hint}")
    }
}
