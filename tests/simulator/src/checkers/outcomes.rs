//! Atomicity: each transaction has one outcome. Every response and every database's action must agree with
//! the log, forever.
//!
//! The outcome is a write-once register. The history is linearizable if every response contains the recorded
//! outcome, and no request that starts after the first such response returns "undecided".

use super::log::LogChecker;
use super::shared_branch::{SharedBranchVotes, decision_of};
use super::{CheckKind, Violation, require};
use crate::actors::databases::{ModelDatabases, RowState};
use crate::schedule::Micros;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::OutgoingResponse;
use synod_coordinator_core::state_machine::StateMachine;
use synod_coordinator_core::state_machine::outcomes::{OutcomeRecord, RecordedOutcome};
use synod_proto::command::{BranchRef, Decide, Proposal};
use synod_proto::ids::{BranchId, Gtid, RequestId, ResourceId, SessionId, UnixMillis};
use synod_proto::session::{
    BranchStatus, CompletionStatus, Decision, InDoubtState, InDoubtTransaction, InquiryResult,
    OperatorAction, Outcome, Rejection, SessionRequest, SessionResponse, SharedBranch, TransactionStatus,
};

/// Checks responses and database effects against the log's outcomes, which it retains longer than the outcome
/// table does.
#[derive(Debug, Default)]
pub struct OutcomeChecker {
    records: BTreeMap<Gtid, OutcomeRecord>,
    /// Transactions that began before this time and have no record are aborted.
    aborted_before: UnixMillis,
    requests: BTreeMap<(SessionId, RequestId), (Micros, SessionRequest)>,
    /// Transactions for which a commit was requested.
    to_commit: BTreeSet<Gtid>,
    shared_branch_votes: SharedBranchVotes,
    /// Time at which each outcome was first reported.
    reported_at: BTreeMap<Gtid, Micros>,
    response_count: u64,
}

impl OutcomeChecker {
    /// Returns the log's outcomes, including those below the watermark.
    pub fn records(&self) -> &BTreeMap<Gtid, OutcomeRecord> {
        &self.records
    }

    /// Returns the number of responses and deliveries checked.
    pub fn response_count(&self) -> u64 {
        self.response_count
    }

    /// T9: the first outcome of a gtid is its only one. No transaction commits without a commit request.
    pub(super) fn on_decided(&mut self, gtid: Gtid, record: OutcomeRecord) -> CheckKind {
        let is_wanted = !record.is_committed() || self.to_commit.contains(&gtid);
        require(is_wanted, || {
            format!("{gtid} was committed without a commit request")
        })?;
        let replaced = self.records.insert(gtid, record);
        require(replaced.is_none(), || {
            let second = self.records.get(&gtid);
            format!("{gtid} was decided a second time, as {second:?}; the log previously had {replaced:?}")
        })
    }

    /// Records that the log has aborted every transaction that began before `time` and had no outcome.
    pub(super) fn on_aborted_before(&mut self, time: UnixMillis) {
        self.aborted_before = self.aborted_before.max(time);
    }

    fn is_aborted_without_record(&self, gtid: Gtid) -> bool {
        gtid.began_at() < self.aborted_before && !self.records.contains_key(&gtid)
    }

    pub(super) fn on_request(&mut self, now: Micros, session: SessionId, request: &SessionRequest) {
        let to_commit = match request {
            SessionRequest::Decide { command, .. } | SessionRequest::PrepareAndDecide { command, .. } => {
                let decide = Decide::decode(command).ok();
                let commit = decide.filter(|decide| matches!(decide.proposal, Proposal::Commit { .. }));
                commit.map(|decide| decide.gtid)
            }
            SessionRequest::Intervene {
                action: OperatorAction::CommitLost(gtid),
                ..
            } => Some(*gtid),
            _ => None,
        };
        self.to_commit.extend(to_commit);
        let Some(number) = request.id() else {
            return;
        };
        self.requests.insert((session, number), (now, request.clone()));
    }

    /// T8: a commit is acknowledged only once the tables contain it, and a hazard is reported only for a
    /// branch that was rolled back manually. Only a service's votes count, not an intruder's.
    pub(super) fn on_service_request(
        &mut self,
        request: &SessionRequest,
        databases: &ModelDatabases,
    ) -> CheckKind {
        match request {
            SessionRequest::Voted(voted) => {
                self.shared_branch_votes.on_voted(voted);
                Ok(())
            }
            SessionRequest::Acknowledge { branch, resource } => {
                let state = databases.state(*resource, *branch);
                require(state == Some(RowState::Committed), || {
                    format!("branch {branch} was acknowledged, but its state in {resource} is {state:?}")
                })
            }
            SessionRequest::Hazard { branch, text, .. } => {
                require(databases.is_manual_rollback(*branch), || {
                    format!("spurious hazard for branch {branch}: {text}")
                })
            }
            _ => Ok(()),
        }
    }

    fn original_request(
        &self,
        session: SessionId,
        request: RequestId,
    ) -> Result<(Micros, SessionRequest), Violation> {
        let requests = self.requests.get(&(session, request)).cloned();
        requests.ok_or_else(|| {
            Violation(format!(
                "session {session} received a response to request {request}, which was never sent"
            ))
        })
    }

    /// Checks one response or delivery against the log.
    pub(super) fn on_response(
        &mut self,
        now: Micros,
        sent: &OutgoingResponse,
        log: &LogChecker,
        databases: &ModelDatabases,
    ) -> CheckKind {
        self.response_count += 1;
        let reference = log.reference();
        match &sent.response {
            SessionResponse::Recorded { request, decision } => {
                let (_, original) = self.original_request(sent.session, *request)?;
                if *decision == Decision::Done && is_resolution(&original, reference) {
                    return Ok(());
                }
                let (command, shared) = match original {
                    SessionRequest::Decide { command, .. } => (command, Vec::new()),
                    SessionRequest::PrepareAndDecide { command, shared, .. } => (command, shared),
                    SessionRequest::Intervene {
                        action: OperatorAction::CommitLost(gtid),
                        ..
                    } => {
                        let record = reference.outcomes().record(gtid);
                        let is_commit = record.is_some_and(|record| record.is_committed());
                        return require(is_commit == (*decision == Decision::Committed), || {
                            format!(
                                "an operator's commit of the lost transaction {gtid} got the response \
                                 {decision:?}"
                            )
                        });
                    }
                    _ => {
                        return require(*decision == Decision::Done, || {
                            format!("a settlement got the response {decision:?}")
                        });
                    }
                };
                let decide = Decide::decode(&command)
                    .map_err(|error| Violation(format!("cannot decode a decided proposal: {error}")))?;
                self.reported_at.entry(decide.gtid).or_insert(now);
                require(self.is_decision(&decide, &shared, decision, reference), || {
                    format!(
                        "{} got the response {decision:?}; the log has {:?}",
                        decide.gtid,
                        self.records.get(&decide.gtid)
                    )
                })?;
                match self.records.get(&decide.gtid) {
                    Some(record) if *decision == Decision::Committed => self
                        .shared_branch_votes
                        .check_committed(decide.gtid, record, &shared),
                    _ => Ok(()),
                }
            }
            SessionResponse::InquiryResponse { branch, result } => {
                self.check_inquiry_response(now, *branch, *result, reference, databases)
            }
            SessionResponse::Deliver { branch, outcome, .. } => {
                self.reported_at.entry(branch.gtid).or_insert(now);
                let is_valid = match outcome {
                    Outcome::Committed => self.names(*branch),
                    Outcome::Aborted => self.is_aborted(branch.gtid),
                };
                require(is_valid, || {
                    format!("branch {branch} was delivered {outcome}; the log disagrees")
                })
            }
            SessionResponse::LossVerdicts(response) => {
                let mut commits = response
                    .verdicts
                    .iter()
                    .filter(|(_, outcome)| *outcome == Outcome::Committed);
                let aborted = commits.find(|(branch, _)| self.is_aborted(branch.gtid));
                require(aborted.is_none(), || {
                    format!("the verdict {aborted:?} contradicts a recorded abort")
                })
            }
            SessionResponse::Status { request, status } => {
                let (requested_at, original) = self.original_request(sent.session, *request)?;
                let SessionRequest::Outcome { gtid, .. } = original else {
                    return Err(Violation(
                        "a status response to a different kind of request".to_string(),
                    ));
                };
                self.check_status(now, gtid, requested_at, status, reference)
            }
            SessionResponse::Watermark {
                resource,
                up_to: watermark,
                unfinished,
            } => self.check_watermark(*resource, *watermark, unfinished, reference, databases),
            SessionResponse::Delivered { gtid, .. } => self.check_delivered(*gtid, databases),
            SessionResponse::Listed { transactions, .. } => transactions
                .iter()
                .try_for_each(|one| self.check_status(now, one.gtid, now, &one.status, reference)),
            SessionResponse::ListedInDoubt { request, page } => {
                let (requested_at, _) = self.original_request(sent.session, *request)?;
                page.transactions
                    .iter()
                    .try_for_each(|one| self.check_in_doubt(now, one, requested_at, reference))
            }
            // The lock checker verifies the log, and the lock workload verifies the holders' view.
            SessionResponse::Locks { .. } => Ok(()),
            SessionResponse::Attached { cluster_id, .. } => {
                require(Some(*cluster_id) == reference.cluster_id(), || {
                    format!(
                        "session {} received the wrong cluster id {cluster_id}",
                        sent.session
                    )
                })
            }
            SessionResponse::Rejected {
                request,
                rejection: Rejection::NotFound { .. },
            } => match self.original_request(sent.session, *request)? {
                (requested_at, SessionRequest::AwaitDelivery { gtid, .. }) => {
                    self.check_not_found(gtid, requested_at, reference, databases)
                }
                _ => Ok(()),
            },
            // These responses carry no outcome. A service's reaction to them is checked through the outcome.
            SessionResponse::Rejected { .. }
            | SessionResponse::Prepare { .. }
            | SessionResponse::Prove { .. }
            | SessionResponse::InitiatorLost { .. }
            | SessionResponse::Deadlock { .. }
            | SessionResponse::ListedHistory { .. }
            | SessionResponse::MembersChanged { .. } => Ok(()),
        }
    }

    /// Checks that a transaction listed as unacknowledged is in the log, and that one listed as undecided is
    /// not (T10).
    fn check_in_doubt(
        &mut self,
        now: Micros,
        one: &InDoubtTransaction,
        requested_at: Micros,
        reference: &StateMachine,
    ) -> CheckKind {
        match &one.state {
            InDoubtState::Unfinished { branches, .. } => require(
                branches.iter().all(|branch| {
                    let gtid = one.gtid;
                    // An intruder may report that its own database has committed against an abort (T35).
                    let is_hazard = matches!(branch.completion, CompletionStatus::Hazard(_));
                    branch.id.is_some_and(|(call, execution)| {
                        let id = gtid.branch(call, execution);
                        self.names(id) || is_hazard && reference.losses().contradictions().contains_key(&id)
                    })
                }),
                || {
                    format!(
                        "{} was listed as an unfinished commit; the log disagrees",
                        one.gtid
                    )
                },
            ),
            InDoubtState::Undecided { .. } => self.check_status(
                now,
                one.gtid,
                requested_at,
                &TransactionStatus::Undecided,
                reference,
            ),
            InDoubtState::Held { .. } => require(!self.is_aborted(one.gtid), || {
                format!("{} was listed as held, although the log has aborted it", one.gtid)
            }),
        }
    }

    /// T5, T9: returns whether the response follows from the record. It is `Expired` if the record was
    /// discarded or was not created in time.
    fn is_decision(
        &self,
        decide: &Decide,
        shared: &[SharedBranch],
        decision: &Decision,
        reference: &StateMachine,
    ) -> bool {
        // Do not reuse the coordinator's rule, or a bug in it would be compared with itself.
        let recorded = self
            .records
            .get(&decide.gtid)
            .map(|record| decision_of(record, &decide.proposal, shared));
        // T31: only the initiator gets the text of a shared branch's vote.
        let adds_text_of_vote = matches!(
            (&recorded, decision),
            (Some(Decision::Aborted(logged)), Decision::Aborted(sent))
                if !shared.is_empty() && logged.text.is_empty() && (logged.kind, logged.branch) == (sent.kind, sent.branch)
        );
        recorded.as_ref() == Some(decision)
            || adds_text_of_vote
            || (matches!(decision, Decision::Aborted(_)) && self.is_aborted_without_record(decide.gtid))
            || (*decision == Decision::Expired && is_expired(decide.gtid, reference))
    }

    fn check_inquiry_response(
        &mut self,
        now: Micros,
        branch: BranchId,
        result: InquiryResult,
        reference: &StateMachine,
        databases: &ModelDatabases,
    ) -> CheckKind {
        let is_valid = match result {
            InquiryResult::Undecided => true,
            InquiryResult::Committed => self.names(branch),
            // Below the watermark, a branch without a record receives `Aborted`, because a commit is kept
            // until its branches have acknowledged (T9). If the acknowledgement overtook the inquiry, the
            // branch is no longer in doubt.
            InquiryResult::Aborted => {
                let is_forgotten = is_expired(branch.gtid, reference);
                match self.named(branch) {
                    None => is_forgotten || self.has_outcome(branch.gtid),
                    Some(named) => {
                        is_forgotten && databases.state(named.resource, branch) == Some(RowState::Committed)
                    }
                }
            }
        };
        if result != InquiryResult::Undecided {
            self.reported_at.entry(branch.gtid).or_insert(now);
        }
        require(is_valid, || {
            format!(
                "branch {branch} received {result:?}; the log has {:?}",
                self.records.get(&branch.gtid)
            )
        })
    }

    fn check_status(
        &mut self,
        now: Micros,
        gtid: Gtid,
        requested_at: Micros,
        status: &TransactionStatus,
        reference: &StateMachine,
    ) -> CheckKind {
        let record = self.records.get(&gtid);
        let is_valid =
            match (status, record.map(|record| &record.verdict)) {
                // T10: no outcome had been reported when the request was sent.
                (TransactionStatus::Undecided, _) => self
                    .reported_at
                    .get(&gtid)
                    .is_none_or(|reported_at| *reported_at > requested_at),
                (TransactionStatus::Aborted(sent), Some(RecordedOutcome::Aborted(cause))) => sent == cause,
                (TransactionStatus::Aborted(_), None) => self.is_aborted_without_record(gtid),
                (TransactionStatus::Expired, _) => is_expired(gtid, reference),
                (
                    TransactionStatus::Committed {
                        branches: sent,
                        read_only_count: sent_read_only_count,
                    },
                    Some(RecordedOutcome::Committed {
                        branches,
                        read_only_count,
                        ..
                    }),
                ) => shows(sent, branches)
                    && sent_read_only_count == read_only_count
                    && sent.iter().all(
                        |one| !matches!(&one.completion, CompletionStatus::Hazard(text) if text.is_empty()),
                    ),
                _ => false,
            };
        if *status != TransactionStatus::Undecided {
            self.reported_at.entry(gtid).or_insert(now);
        }
        require(is_valid, || {
            format!("the status of {gtid} was reported as {status:?}; the log has {record:?}")
        })
    }

    /// T13: a database may delete the commit markers of transactions that are not listed, so those must have
    /// committed.
    fn check_watermark(
        &self,
        resource: ResourceId,
        watermark: UnixMillis,
        unfinished: &[Gtid],
        reference: &StateMachine,
        databases: &ModelDatabases,
    ) -> CheckKind {
        require(watermark <= reference.watermark(), || {
            format!(
                "the watermark {watermark:?} is above the log's {:?}",
                reference.watermark()
            )
        })?;
        let below = self
            .records
            .iter()
            .take_while(|(gtid, _)| gtid.began_at() < watermark);
        for (gtid, record) in below.filter(|(gtid, _)| !unfinished.contains(gtid)) {
            let RecordedOutcome::Committed { branches, .. } = &record.verdict else {
                continue;
            };
            for named in branches.iter().filter(|named| named.resource == resource) {
                let branch = branch_of(*gtid, named);
                let is_done = databases.is_settled(branch)
                    || databases.state(resource, branch) == Some(RowState::Committed);
                require(is_done, || {
                    format!("the watermark passed {gtid}, but branch {branch} has not committed")
                })?;
            }
        }
        Ok(())
    }

    /// T16: "delivered" means that every named branch has committed or was settled by an operator.
    pub(super) fn check_delivered(&self, gtid: Gtid, databases: &ModelDatabases) -> CheckKind {
        let Some(RecordedOutcome::Committed { branches, .. }) =
            self.records.get(&gtid).map(|record| &record.verdict)
        else {
            return Err(Violation(format!(
                "{gtid} was reported as delivered, but is not committed"
            )));
        };
        for named in branches {
            let branch = branch_of(gtid, named);
            let is_done = databases.is_settled(branch)
                || databases.state(named.resource, branch) == Some(RowState::Committed);
            require(is_done, || {
                format!("{gtid} was reported as delivered, but branch {branch} has not committed")
            })?;
        }
        Ok(())
    }

    /// T10, T16: checks a "not found" response, which a service that knows of a commit interprets as
    /// delivered.
    fn check_not_found(
        &self,
        gtid: Gtid,
        requested_at: Micros,
        reference: &StateMachine,
        databases: &ModelDatabases,
    ) -> CheckKind {
        if is_expired(gtid, reference) {
            return match self.records.get(&gtid).map(|record| &record.verdict) {
                Some(RecordedOutcome::Committed { .. }) => self.check_delivered(gtid, databases),
                _ => Ok(()),
            };
        }
        let reported_at = self.reported_at.get(&gtid);
        require(
            reported_at.is_none_or(|reported_at| *reported_at > requested_at),
            || {
                format!(
                    "{gtid} was not found although its outcome was reported earlier; the log has {:?}",
                    self.records.get(&gtid)
                )
            },
        )
    }

    /// T5: a branch commits only if the record names it, and a named branch is never rolled back.
    pub(super) fn on_effects(
        &mut self,
        databases: &mut ModelDatabases,
        reference: &StateMachine,
    ) -> CheckKind {
        for (branch, outcome) in databases.take_effects() {
            let is_valid = match outcome {
                Outcome::Committed => self.names(branch),
                Outcome::Aborted => {
                    !self.names(branch)
                        && (self.has_outcome(branch.gtid)
                            || reference.outcomes().is_below_watermark(branch.gtid))
                }
            };
            require(is_valid, || {
                format!("branch {branch} was {outcome} in its database; the log disagrees")
            })?;
            // This applies even if a restored log has no record of the commit.
            let is_split = outcome == Outcome::Aborted
                && databases.has_committed(branch.gtid)
                && self.committed_branches(branch.gtid).is_none();
            require(!is_split, || {
                format!("branch {branch} was aborted, but another database has committed its transaction")
            })?;
        }
        Ok(())
    }

    /// Final check: every branch that a record names has committed, and no branch is still prepared.
    pub fn check_final(&self, databases: &ModelDatabases) -> CheckKind {
        for (gtid, record) in &self.records {
            if matches!(record.verdict, RecordedOutcome::Committed { .. }) {
                self.check_delivered(*gtid, databases)?;
            }
        }
        databases.prepared().next().map_or(Ok(()), |(resource, branch)| {
            Err(Violation(format!(
                "branch {branch} of {resource} is still prepared at the end"
            )))
        })
    }

    fn names(&self, branch: BranchId) -> bool {
        self.named(branch).is_some()
    }

    /// Returns the branch's entry in its transaction's commit record.
    fn named(&self, branch: BranchId) -> Option<&BranchRef> {
        match self.records.get(&branch.gtid).map(|record| &record.verdict) {
            Some(RecordedOutcome::Committed { branches, .. }) => branches
                .iter()
                .find(|named| (named.call, named.execution) == (branch.call, branch.execution)),
            _ => None,
        }
    }

    fn has_outcome(&self, gtid: Gtid) -> bool {
        self.records.contains_key(&gtid) || self.is_aborted_without_record(gtid)
    }

    fn is_aborted(&self, gtid: Gtid) -> bool {
        let record = self.records.get(&gtid);
        let is_recorded = record.is_some_and(|record| matches!(record.verdict, RecordedOutcome::Aborted(_)));
        is_recorded || self.is_aborted_without_record(gtid)
    }

    pub fn committed_branches(&self, gtid: Gtid) -> Option<&[BranchRef]> {
        match self.records.get(&gtid).map(|record| &record.verdict) {
            Some(RecordedOutcome::Committed { branches, .. }) => Some(branches),
            _ => None,
        }
    }
}

/// Returns whether the log has taken an operator's request as a decision about held branches, which records no outcome (T34).
fn is_resolution(request: &SessionRequest, reference: &StateMachine) -> bool {
    let (gtid, outcome) = match request {
        SessionRequest::Intervene {
            action: OperatorAction::CommitLost(gtid),
            ..
        } => (Some(*gtid), Outcome::Committed),
        SessionRequest::Decide { command, .. } => (
            Decide::decode(command).ok().map(|decide| decide.gtid),
            Outcome::Aborted,
        ),
        _ => return false,
    };
    gtid.is_some_and(|gtid| reference.losses().resolution(gtid) == Some(outcome))
}

/// Returns the id of a branch that a record names.
pub fn branch_of(gtid: Gtid, named: &BranchRef) -> BranchId {
    BranchId {
        gtid,
        call: named.call,
        execution: named.execution,
    }
}

/// Returns whether a status lists these branches: in order or, once all have acknowledged, by database only.
fn shows(sent: &[BranchStatus], branches: &[BranchRef]) -> bool {
    let whole = branches
        .iter()
        .map(|one| (Some((one.call, one.execution)), one.resource));
    if sent.iter().map(|one| (one.id, one.resource.id)).eq(whole) {
        return true;
    }
    let is_left = |one: &BranchStatus| one.id.is_none() && one.completion == CompletionStatus::Acknowledged;
    let mut shown: Vec<ResourceId> = sent.iter().map(|one| one.resource.id).collect();
    let mut named: Vec<ResourceId> = branches.iter().map(|one| one.resource).collect();
    shown.sort_unstable();
    named.sort_unstable();
    sent.iter().all(is_left) && shown == named
}

/// T9: returns whether a transaction has expired. A record that is retained below the watermark has not.
fn is_expired(gtid: Gtid, reference: &StateMachine) -> bool {
    reference.outcomes().record(gtid).is_none() && reference.outcomes().is_below_watermark(gtid)
}

#[cfg(test)]
mod tests {
    use super::OutcomeChecker;
    use synod_coordinator_core::entry;
    use synod_coordinator_core::paxos::Slot;
    use synod_coordinator_core::state_machine::StateMachine;
    use synod_proto::command::{BranchRef, Command, Decide, Proposal};
    use synod_proto::ids::{CallId, ClusterId, ExecutionId, Gtid, ResourceId, UnixMillis};
    use synod_proto::session::TransactionStatus;

    const BEGAN_AT: UnixMillis = UnixMillis(1_000);

    /// Returns two transactions with the same begin time, far below the watermark: an unacknowledged commit
    /// and a finished read-only one.
    fn unfinished_and_over() -> (StateMachine, Gtid, Gtid) {
        let cluster_id = ClusterId([7; 16]);
        let (unfinished, over) = (Gtid::new(BEGAN_AT, [1; 10]), Gtid::new(BEGAN_AT, [2; 10]));
        let named = BranchRef {
            call: CallId(1),
            execution: ExecutionId(2),
            resource: ResourceId([3; 16]),
        };
        let decide = |gtid, branches, read_only_count| {
            let proposal = Proposal::Commit {
                branches,
                read_only_count,
            };
            let decide = Decide {
                cluster_id,
                gtid,
                deadline: BEGAN_AT.plus(1),
                proposal,
                required_locks: Vec::new(),
            };
            Command::Decide(decide).encode()
        };
        let commands = [
            Command::Establish(cluster_id).encode(),
            decide(unfinished, vec![named], 0),
            decide(over, Vec::new(), 1),
        ];
        let mut machine = StateMachine::default();
        for (slot, watermark, commands) in [(1, UnixMillis(0), &commands[..]), (2, BEGAN_AT.plus(1_000), &[])]
        {
            let value = entry::encode(BEGAN_AT.max(watermark), watermark, commands);
            machine.apply(Slot(slot), &value).expect("the entry is valid");
        }
        (machine, unfinished, over)
    }

    /// T9: the checker used to accept "expired" for anything below the watermark, although a commit with an
    /// unacknowledged branch is kept forever.
    #[test] // Covers T9.
    fn record_retained_below_watermark_has_not_expired() {
        let (reference, unfinished, over) = unfinished_and_over();
        let mut checker = OutcomeChecker::default();
        let mut check = |gtid| checker.check_status(0, gtid, 0, &TransactionStatus::Expired, &reference);
        assert!(check(over).is_ok());
        assert!(check(unfinished).is_err());
    }

    /// T9: a second outcome used to cause a panic whose message named no checker.
    #[test] // Covers T9.
    fn a_second_outcome_is_a_violation() {
        let (reference, unfinished, _) = unfinished_and_over();
        let record = reference
            .outcomes()
            .record(unfinished)
            .expect("kept")
            .into_owned();
        let mut checker = OutcomeChecker::default();
        assert!(
            checker.on_decided(unfinished, record.clone()).is_err(),
            "no commit was requested"
        );
        checker.to_commit.insert(unfinished);
        assert!(checker.on_decided(unfinished, record.clone()).is_ok());
        assert!(checker.on_decided(unfinished, record).is_err());
    }

    #[test] // Covers T10.
    fn undecided_after_reported_outcome_is_detected() {
        let (reference, unfinished, _) = unfinished_and_over();
        let mut checker = OutcomeChecker::default();
        checker.reported_at.insert(unfinished, 5);
        let undecided = TransactionStatus::Undecided;
        let mut check =
            |requested_at| checker.check_status(9, unfinished, requested_at, &undecided, &reference);
        assert!(check(4).is_ok(), "the request may have preceded the outcome");
        assert!(check(6).is_err());
    }
}
