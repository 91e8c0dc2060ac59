//! Inspects each run of a database's server before anything is finished on it, and holds what a loss puts in question (T34).
//!
//! ```text
//!   AwaitingWitness --Attached--> Verifying --Inspected--> Cleared, with or without a loss
//!         ^                                                   |
//!         `------------------- another server ----------------'
//! ```
//! The witness is requested after the server was seen, so that it includes all that the previous server has acknowledged. While
//! there is a loss, the session keeps reporting the held branches, and applies the leader's verdicts.

use super::{Session, SessionEffect, SessionIgnoreReason, SessionNotice, SessionTimer};
use crate::loss::{Clearance, FoundLoss, Inspection, ServerId};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::hash::{Hash, Hasher};
use synod_proto::ids::{BranchId, RequestId, ResourceId};
use synod_proto::loss::{LossReport, LossVerdicts, MAX_HELD_BRANCHES, Witness};
use synod_proto::session::SessionRequest;
use synod_proto::time::Now;

/// How far the session is with a database's current server.
#[derive(Clone, Debug)]
pub(super) struct ServerState {
    server: Option<ServerId>,
    stage: Stage,
    /// Only one inspection runs at a time, and it may concern the previous server.
    is_in_flight: bool,
    failure_count: u32,
}

#[derive(Clone, Debug, Hash)]
enum Stage {
    /// With the `Attach` whose response will have it.
    AwaitingWitness(Option<RequestId>),
    Verifying(Option<Witness>),
    Cleared {
        clearance: Clearance,
        held: Vec<BranchId>,
        /// Whether an operator has accepted the loss, and nothing is held any more.
        is_released: bool,
    },
}

/// For model checking; see [`Session::hash_state`].
impl Hash for ServerState {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.server, &self.stage, self.is_in_flight).hash(state);
    }
}

impl ServerState {
    pub(super) fn new(server: Option<ServerId>) -> Self {
        let stage = match server {
            Some(_) => Stage::AwaitingWitness(None),
            None => Stage::Cleared {
                clearance: Clearance::default(),
                held: Vec::new(),
                is_released: false,
            },
        };
        Self {
            server,
            stage,
            is_in_flight: false,
            failure_count: 0,
        }
    }

    pub(super) fn on_offered(&mut self, request: RequestId) {
        if let Stage::AwaitingWitness(awaited) = &mut self.stage {
            *awaited = Some(request);
        }
    }

    fn next_inspection(&self) -> Option<Inspection> {
        match &self.stage {
            Stage::AwaitingWitness(_) => None,
            Stage::Verifying(witness) => Some(Inspection::Verify(*witness)),
            Stage::Cleared {
                clearance,
                is_released,
                ..
            } => clearance.loss.map(|span| match is_released {
                true => Inspection::Release(span),
                false => Inspection::Refresh,
            }),
        }
    }
}

impl Session {
    /// Returns what may be finished in the database, or `None` until its current server has been inspected.
    #[must_use]
    pub fn clearance(&self, resource: ResourceId) -> Option<&Clearance> {
        match &self.resources.get(&resource)?.server.stage {
            Stage::Cleared { clearance, .. } => Some(clearance),
            Stage::AwaitingWitness(_) | Stage::Verifying(_) => None,
        }
    }

    /// Returns the server that was last reported for the database.
    #[must_use]
    pub fn server(&self, resource: ResourceId) -> Option<ServerId> {
        self.resources.get(&resource)?.server.server
    }

    pub(super) fn on_server_seen(
        &mut self,
        resource: ResourceId,
        server: Option<ServerId>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource).map(|state| &mut state.server) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        if state.server != server {
            *state = ServerState {
                is_in_flight: state.is_in_flight,
                ..ServerState::new(server)
            };
            self.attach_late(resource, effects);
        }
    }

    /// Handles the response to an `Attach` of these databases.
    pub(super) fn on_witnesses(
        &mut self,
        request: RequestId,
        offered: &[ResourceId],
        witnesses: &[(ResourceId, Witness)],
        effects: &mut Vec<SessionEffect>,
    ) {
        for resource in offered {
            let Some(state) = self.resources.get_mut(resource).map(|state| &mut state.server) else {
                continue;
            };
            match state.stage {
                Stage::AwaitingWitness(awaited) if awaited == Some(request) => {
                    let witness = witnesses.iter().find(|(own, _)| own == resource);
                    state.stage = Stage::Verifying(witness.map(|(_, witness)| *witness));
                    self.inspect(*resource, effects);
                }
                Stage::AwaitingWitness(_) => self.attach_late(*resource, effects),
                Stage::Verifying(_) => {}
                // A new leader must know of the loss before it gets an acknowledgement from this server.
                Stage::Cleared { .. } => self.report_loss(*resource, effects),
            }
        }
    }

    pub(super) fn inspect(&mut self, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        if let Some(state) = self.resources.get_mut(&resource).map(|state| &mut state.server)
            && let (Some(server), Some(inspection)) = (state.server, state.next_inspection())
            && !core::mem::replace(&mut state.is_in_flight, true)
        {
            effects.push(SessionEffect::Inspect {
                resource,
                server,
                inspection,
            });
        }
    }

    pub(super) fn on_inspected(
        &mut self,
        now: Now,
        resource: ResourceId,
        server: ServerId,
        inspection: Inspection,
        found: Result<Option<FoundLoss>, String>,
        effects: &mut Vec<SessionEffect>,
    ) {
        let Some(state) = self.resources.get_mut(&resource).map(|state| &mut state.server) else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        state.is_in_flight = false;
        if state.server != Some(server) || state.next_inspection() != Some(inspection) {
            return self.inspect(resource, effects);
        }
        let delay = match found {
            Ok(found) => {
                state.failure_count = 0;
                self.clear(resource, found, effects);
                self.config.list_interval
            }
            Err(text) => {
                let (first, cap) = (self.config.finish_backoff, self.config.max_finish_backoff);
                let delay = self.random.backoff(state.failure_count, first, cap);
                state.failure_count = state.failure_count.saturating_add(1);
                effects.push(SessionEffect::Notice(SessionNotice::InspectionFailed {
                    resource,
                    text,
                    attempt_count: state.failure_count,
                }));
                delay
            }
        };
        let at = now.monotonic.plus_duration(delay);
        self.timers.set(SessionTimer::Inspection(resource), at);
    }

    fn clear(&mut self, resource: ResourceId, found: Option<FoundLoss>, effects: &mut Vec<SessionEffect>) {
        let previous = self.clearance(resource).cloned();
        let Some(state) = self.resources.get_mut(&resource).map(|state| &mut state.server) else {
            return;
        };
        let loss = found.as_ref().map(|found| found.span);
        let mut held = found.map(|found| found.held).unwrap_or_default();
        held.truncate(MAX_HELD_BRANCHES);
        let is_changed = previous.as_ref().is_none_or(|previous| previous.loss != loss);
        let clearance = previous.filter(|_| !is_changed).unwrap_or(Clearance {
            server: state.server,
            loss,
            step_verdicts: BTreeMap::new(),
        });
        state.stage = Stage::Cleared {
            clearance,
            held,
            is_released: false,
        };
        self.report_loss(resource, effects);
        if is_changed {
            effects.extend(loss.map(|span| SessionEffect::Notice(SessionNotice::Loss { resource, span })));
            self.resume_finishing(resource, effects);
        }
    }

    fn report_loss(&self, resource: ResourceId, effects: &mut Vec<SessionEffect>) {
        if let Some(Stage::Cleared { clearance, held, .. }) =
            self.resources.get(&resource).map(|state| &state.server.stage)
            && let Some(span) = clearance.loss
        {
            let held = held.clone();
            self.send(SessionRequest::Loss(LossReport { resource, span, held }), effects);
        }
    }

    pub(super) fn on_loss_verdicts(
        &mut self,
        now: Now,
        response: LossVerdicts,
        effects: &mut Vec<SessionEffect>,
    ) {
        let resource = response.resource;
        let stage = self
            .resources
            .get_mut(&resource)
            .map(|state| &mut state.server.stage);
        let Some(Stage::Cleared {
            clearance,
            held,
            is_released,
        }) = stage
        else {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::UnknownResource));
        };
        if clearance.loss != Some(response.span) {
            return effects.push(SessionEffect::Ignored(SessionIgnoreReason::MismatchedResponse));
        }
        let is_for_steps = |(branch, _): &(BranchId, _)| *branch == branch.gtid.placeholder_branch();
        let (steps, branches): (Vec<_>, Vec<_>) = response.verdicts.into_iter().partition(is_for_steps);
        clearance.step_verdicts = steps
            .into_iter()
            .map(|(branch, outcome)| (branch.gtid, outcome))
            .collect();
        *is_released = response.is_released && held.is_empty();
        if *is_released {
            self.inspect(resource, effects);
        }
        for (branch, outcome) in branches {
            self.apply_verdict(now, branch, resource, outcome, effects);
        }
    }
}
