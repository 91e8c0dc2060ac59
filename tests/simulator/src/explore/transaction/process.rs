//! A single process type that covers the model's four processes, for interning.

use super::cluster::{LoggedOutcome, ModelCluster};
use super::event::TransactionEvent;
use super::initiator::ModelInitiator;
use super::participant::{ModelBranchState, ModelParticipant};
use crate::explore::fingerprint::Fingerprint;
use crate::explore::pool::ModelProcess;
use std::collections::BTreeSet;
use std::hash::Hasher;
use synod_proto::ids::BranchId;
use synod_proto::session::Outcome;

#[derive(Clone, Debug)]
pub enum TransactionProcess {
    Coordinator(Box<ModelCluster>),
    Initiator(Box<ModelInitiator>),
    Participant(Box<ModelParticipant>),
}

/// The observable state of a process, for invariant checks.
#[derive(Clone, Debug)]
pub enum ProcessObservation {
    Coordinator {
        /// The outcome that the log has ever held.
        recorded: Option<LoggedOutcome>,
        /// Whether no acknowledgement is outstanding.
        is_finished: bool,
        is_late: bool,
    },
    Initiator {
        outcomes: BTreeSet<Outcome>,
        /// Whether the initiator has proposed an outcome.
        has_proposed: bool,
        /// Whether the application can still commit or abort.
        is_open: bool,
    },
    /// The contents of a participant's database.
    Participant(Vec<(BranchId, ModelBranchState)>),
}

impl ModelProcess for TransactionProcess {
    type Event = TransactionEvent;
    type Observation = ProcessObservation;

    fn fingerprint(&self) -> u128 {
        let mut fingerprint = Fingerprint::new();
        match self {
            Self::Coordinator(cluster) => cluster.hash_state(&mut fingerprint),
            Self::Initiator(initiator) => {
                fingerprint.write_u8(1);
                initiator.hash_state(&mut fingerprint);
            }
            Self::Participant(participant) => {
                fingerprint.write_u8(2);
                participant.hash_state(&mut fingerprint);
            }
        }
        fingerprint.value()
    }

    fn observe(&self) -> ProcessObservation {
        match self {
            Self::Coordinator(cluster) => ProcessObservation::Coordinator {
                recorded: cluster.recorded().cloned(),
                is_finished: cluster.is_finished(),
                is_late: cluster.is_late(),
            },
            Self::Initiator(initiator) => ProcessObservation::Initiator {
                outcomes: initiator.outcomes().clone(),
                has_proposed: initiator.has_proposed(),
                is_open: initiator.is_open(),
            },
            Self::Participant(participant) => ProcessObservation::Participant(
                participant
                    .rows()
                    .iter()
                    .map(|(branch, row)| (*branch, *row))
                    .collect(),
            ),
        }
    }

    fn on_event(&mut self, event: &TransactionEvent) -> Result<Vec<TransactionEvent>, String> {
        match self {
            Self::Coordinator(cluster) => cluster.on_event(event),
            Self::Initiator(initiator) => initiator.on_event(event),
            Self::Participant(participant) => participant.on_event(event),
        }
    }
}
