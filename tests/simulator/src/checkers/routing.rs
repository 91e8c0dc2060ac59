//! Coverage of outcome routing: whether a delivery reached the instance that voted or another one. Either is
//! correct, so there is no invariant.

use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::OutgoingResponse;
use synod_proto::command::Decide;
use synod_proto::ids::{BranchId, InstanceId, ResourceId, SessionId};
use synod_proto::routing::RoutedBranch;
use synod_proto::session::{Outcome, SessionRequest, SessionResponse};

#[derive(Debug, Default)]
pub struct RoutingObserver {
    instances: BTreeMap<SessionId, InstanceId>,
    /// The instances that have attached each database.
    databases: BTreeMap<ResourceId, BTreeSet<InstanceId>>,
    voters: BTreeMap<BranchId, InstanceId>,
    sent_to_voter: BTreeSet<BranchId>,
}

impl RoutingObserver {
    pub(super) fn on_request(&mut self, session: SessionId, request: &SessionRequest) {
        let (command, hints, shared) = match request {
            SessionRequest::Attach {
                resources,
                instance: Some(instance),
                ..
            } => {
                self.instances.insert(session, *instance);
                for database in resources {
                    self.databases.entry(database.id).or_default().insert(*instance);
                }
                return;
            }
            SessionRequest::Decide { command, hints, .. } => (command, hints, &[][..]),
            SessionRequest::PrepareAndDecide {
                command,
                hints,
                shared,
                ..
            } => (command, hints, &shared[..]),
            _ => return,
        };
        let Ok(decide) = Decide::decode(command) else {
            return;
        };
        for routed in hints
            .join(decide.branches())
            .chain(shared.iter().map(RoutedBranch::from))
        {
            let branch = routed.branch.id(decide.gtid);
            self.voters
                .extend(routed.instance.map(|instance| (branch, instance)));
        }
    }

    /// Returns the coverage point of a delivery to a database that has had several instances.
    pub(super) fn on_response(&mut self, sent: &OutgoingResponse) -> Option<&'static str> {
        let SessionResponse::Deliver {
            branch,
            resource,
            outcome,
            ..
        } = sent.response
        else {
            return None;
        };
        self.databases
            .get(&resource)
            .filter(|instances| instances.len() > 1)?;
        let is_voter = self.voters.get(&branch)? == self.instances.get(&sent.session)?;
        if is_voter {
            self.sent_to_voter.insert(branch);
        }
        Some(match outcome {
            Outcome::Committed if is_voter => "commit sent to its voter",
            Outcome::Aborted if is_voter => "abort sent to its voter",
            Outcome::Committed if self.sent_to_voter.contains(&branch) => {
                "unacknowledged commit resent to another instance"
            }
            Outcome::Committed => "commit sent to another instance",
            Outcome::Aborted => "abort sent to another instance",
        })
    }
}
