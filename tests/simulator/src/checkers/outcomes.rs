//! One outcome per transaction: what anybody is told, and what any database does, is what the log says, for ever.
//!
//! The outcome is a register that is written once. The history is linearizable if every answer names the recorded
//! outcome, and nobody is told "no outcome yet" who asks after the first such answer.

use super::log::LogChecker;
use super::open::{OpenVotes, decision_of};
use super::{Check, Violation, require};
use crate::actors::databases::{Databases, RowState, proof_of};
use crate::schedule::Micros;
use std::collections::{BTreeMap, BTreeSet};
use synod_coordinator_core::effects::Told;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::machine::outcomes::{Record, Verdict};
use synod_proto::command::{Decide, NamedBranch, Proposal};
use synod_proto::ids::{BranchId, Gtid, RequestId, ResourceId, SessionId, UnixMillis};
use synod_proto::session::{
    Answer, BranchStatus, Decision, DeliveryStatus, InDoubt, InDoubtState, Intervention, OpenBranch, Outcome,
    Refusal, Request, Response, TransactionStatus,
};

/// Compares with the log's outcomes, which it remembers longer than the register does.
#[derive(Debug, Default)]
pub struct OutcomeChecker {
    records: BTreeMap<Gtid, Record>,
    /// Transactions that began before this time, and have no record, are aborted.
    aborted_before: UnixMillis,
    asked: BTreeMap<(SessionId, RequestId), (Micros, Request)>,
    /// Transactions whose commit somebody has asked for.
    to_commit: BTreeSet<Gtid>,
    open_votes: OpenVotes,
    /// When anybody was first told the outcome.
    told_at: BTreeMap<Gtid, Micros>,
    told_count: u64,
}

impl OutcomeChecker {
    /// The outcomes of the log, those included that fell below the watermark.
    pub fn records(&self) -> &BTreeMap<Gtid, Record> {
        &self.records
    }

    /// How many answers and deliveries were compared.
    pub fn told_count(&self) -> u64 {
        self.told_count
    }

    /// T9: the first outcome of a gtid is its only one. No transaction commits unless somebody asked for that.
    pub(super) fn on_decided(&mut self, gtid: Gtid, record: Record) -> Check {
        let is_wanted = !record.is_committed() || self.to_commit.contains(&gtid);
        require(is_wanted, || {
            format!("{gtid} was committed, and nobody asked for that")
        })?;
        let replaced = self.records.insert(gtid, record);
        require(replaced.is_none(), || {
            let second = self.records.get(&gtid);
            format!("{gtid} was decided a second time, as {second:?}; before, the log said {replaced:?}")
        })
    }

    /// The log has aborted all that began before `time` and had no outcome.
    pub(super) fn on_aborted_before(&mut self, time: UnixMillis) {
        self.aborted_before = self.aborted_before.max(time);
    }

    fn is_aborted_without_record(&self, gtid: Gtid) -> bool {
        gtid.began_at() < self.aborted_before && !self.records.contains_key(&gtid)
    }

    pub(super) fn on_asked(&mut self, now: Micros, session: SessionId, request: &Request) {
        let to_commit = match request {
            Request::Decide { command, .. } | Request::PrepareAndDecide { command, .. } => {
                let decide = Decide::decode(command).ok();
                let commit = decide.filter(|decide| matches!(decide.proposal, Proposal::Commit { .. }));
                commit.map(|decide| decide.gtid)
            }
            Request::Intervene {
                intervention: Intervention::CommitLost(gtid),
                ..
            } => Some(*gtid),
            _ => None,
        };
        self.to_commit.extend(to_commit);
        if let Request::Voted(voted) = request {
            self.open_votes.on_voted(voted);
        }
        let Some(number) = request.number() else {
            return;
        };
        self.asked.insert((session, number), (now, request.clone()));
    }

    /// T8: a commit is acknowledged only when the tables hold it, and a hazard is reported only if somebody has settled
    /// the branch by hand.
    pub(super) fn on_service_asks(&self, request: &Request, databases: &Databases) -> Check {
        match request {
            Request::Acknowledge { branch, resource } => {
                let state = databases.state(*resource, *branch);
                require(state == Some(RowState::Committed), || {
                    format!("branch {branch} was acknowledged, and {resource} says {state:?}")
                })
            }
            Request::Hazard { branch, text, .. } => require(databases.is_by_hand(*branch), || {
                format!("a false alarm for branch {branch}: {text}")
            }),
            _ => Ok(()),
        }
    }

    fn question(&self, session: SessionId, request: RequestId) -> Result<(Micros, Request), Violation> {
        let asked = self.asked.get(&(session, request)).cloned();
        asked.ok_or_else(|| {
            Violation(format!(
                "session {session} was told an answer to request {request}, never asked"
            ))
        })
    }

    /// Compares one answer or delivery with the log.
    pub(super) fn on_told(
        &mut self,
        now: Micros,
        told: &Told,
        log: &LogChecker,
        databases: &Databases,
    ) -> Check {
        self.told_count += 1;
        let reference = log.reference();
        match &told.response {
            Response::Recorded { request, decision } => {
                let (_, question) = self.question(told.session, *request)?;
                let (command, open) = match question {
                    Request::Decide { command, .. } => (command, Vec::new()),
                    Request::PrepareAndDecide { command, open, .. } => (command, open),
                    Request::Intervene {
                        intervention: Intervention::CommitLost(gtid),
                        ..
                    } => {
                        let record = reference.outcomes().record(gtid);
                        let is_commit = record.is_some_and(|record| record.is_committed());
                        return require(is_commit == (*decision == Decision::Committed), || {
                            format!("a commit of what was lost, {gtid}, was answered {decision:?}")
                        });
                    }
                    _ => {
                        return require(*decision == Decision::Done, || {
                            format!("a settlement was answered {decision:?}")
                        });
                    }
                };
                let decide =
                    Decide::decode(&command).map_err(|error| Violation(format!("decided: {error}")))?;
                self.told_at.entry(decide.gtid).or_insert(now);
                require(self.is_decision(&decide, &open, decision, reference), || {
                    format!(
                        "{} was answered {decision:?}; the log says {:?}",
                        decide.gtid,
                        self.records.get(&decide.gtid)
                    )
                })?;
                match self.records.get(&decide.gtid) {
                    Some(record) if *decision == Decision::Committed => {
                        self.open_votes.check_committed(decide.gtid, record, &open)
                    }
                    _ => Ok(()),
                }
            }
            Response::Answered { branch, answer } => {
                self.check_answer(now, *branch, *answer, reference, databases)
            }
            Response::Deliver {
                branch,
                outcome,
                proof,
                ..
            } => {
                self.told_at.entry(branch.gtid).or_insert(now);
                let (is_so, voted) = match outcome {
                    Outcome::Committed => (self.names(*branch), proof_of(branch.execution)),
                    Outcome::Aborted => (self.is_aborted(branch.gtid), 0),
                };
                require(is_so, || {
                    format!("branch {branch} was delivered {outcome}; the log says otherwise")
                })?;
                require(*proof == voted, || {
                    format!(
                        "branch {branch} voted with proof {voted}, and was delivered {outcome} with {proof}"
                    )
                })
            }
            Response::Status { request, status } => {
                let (asked_at, question) = self.question(told.session, *request)?;
                let Request::Outcome { gtid, .. } = question else {
                    return Err(Violation("a status for another question".to_string()));
                };
                self.check_status(now, gtid, asked_at, status, reference)
            }
            Response::Watermark {
                resource,
                up_to: watermark,
                unfinished,
            } => self.check_watermark(*resource, *watermark, unfinished, reference, databases),
            Response::Delivered { gtid, .. } => self.check_delivered(*gtid, databases),
            Response::Listed { transactions, .. } => transactions
                .iter()
                .try_for_each(|one| self.check_status(now, one.gtid, now, &one.status, reference)),
            Response::ListedInDoubt { request, page } => {
                let (asked_at, _) = self.question(told.session, *request)?;
                page.transactions
                    .iter()
                    .try_for_each(|one| self.check_in_doubt(now, one, asked_at, reference))
            }
            // The checker of locks looks at the log, and the workload at what holders believe.
            Response::Locks { .. } => Ok(()),
            Response::Attached { lineage, .. } => require(Some(*lineage) == reference.lineage(), || {
                format!("session {} was told lineage {lineage}", told.session)
            }),
            Response::Refused {
                request,
                refusal: Refusal::NotFound { .. },
            } => match self.question(told.session, *request)? {
                (asked_at, Request::AwaitDelivery { gtid, .. }) => {
                    self.check_not_found(gtid, asked_at, reference, databases)
                }
                _ => Ok(()),
            },
            // These responses tell no outcome. What a service answers to them shows in the outcome.
            Response::Refused { .. }
            | Response::Prepare { .. }
            | Response::Prove { .. }
            | Response::MembersChanged { .. } => Ok(()),
        }
    }

    /// What waits for an acknowledgement is in the log, and what waits for an outcome is not (T10).
    fn check_in_doubt(&mut self, now: Micros, one: &InDoubt, asked_at: Micros, reference: &Machine) -> Check {
        match &one.state {
            InDoubtState::Unfinished { branches, .. } => require(
                branches.iter().all(|branch| {
                    let gtid = one.gtid;
                    branch.id.is_some_and(|(call, execution)| {
                        self.names(BranchId {
                            gtid,
                            call,
                            execution,
                        })
                    })
                }),
                || {
                    format!(
                        "{} was listed as an unfinished commit; the log says otherwise",
                        one.gtid
                    )
                },
            ),
            InDoubtState::Undecided { .. } => {
                self.check_status(now, one.gtid, asked_at, &TransactionStatus::Undecided, reference)
            }
        }
    }

    /// T5, T9: whether the answer follows from the record; it is Expired if that is gone, or was not made in time.
    fn is_decision(
        &self,
        decide: &Decide,
        open: &[OpenBranch],
        decision: &Decision,
        reference: &Machine,
    ) -> bool {
        // Never by the coordinator's own rule: a fault in it would be compared with itself.
        let recorded = self
            .records
            .get(&decide.gtid)
            .map(|record| decision_of(record, &decide.proposal, open));
        recorded.as_ref() == Some(decision)
            || (matches!(decision, Decision::Aborted(_)) && self.is_aborted_without_record(decide.gtid))
            || (*decision == Decision::Expired && is_gone(decide.gtid, reference))
    }

    fn check_answer(
        &mut self,
        now: Micros,
        branch: BranchId,
        answer: Answer,
        reference: &Machine,
        databases: &Databases,
    ) -> Check {
        let is_so = match answer {
            Answer::Undecided => true,
            Answer::Committed => self.names(branch),
            // Below the watermark, a branch without a record is told Aborted: a commit is kept until its branches have
            // acknowledged (T9). If the acknowledgement overtook the inquiry, the branch is no longer in doubt.
            Answer::Aborted => {
                let is_forgotten = is_gone(branch.gtid, reference);
                match self.named(branch) {
                    None => is_forgotten || self.has_outcome(branch.gtid),
                    Some(named) => {
                        is_forgotten && databases.state(named.resource, branch) == Some(RowState::Committed)
                    }
                }
            }
        };
        if answer != Answer::Undecided {
            self.told_at.entry(branch.gtid).or_insert(now);
        }
        require(is_so, || {
            format!(
                "branch {branch} was answered {answer:?}; the log says {:?}",
                self.records.get(&branch.gtid)
            )
        })
    }

    fn check_status(
        &mut self,
        now: Micros,
        gtid: Gtid,
        asked_at: Micros,
        status: &TransactionStatus,
        reference: &Machine,
    ) -> Check {
        let record = self.records.get(&gtid);
        let is_so = match (status, record.map(|record| &record.verdict)) {
            // T10: nobody had been told an outcome when the question was asked.
            (TransactionStatus::Undecided, _) => {
                self.told_at.get(&gtid).is_none_or(|told_at| *told_at > asked_at)
            }
            (TransactionStatus::Aborted(told), Some(Verdict::Aborted(cause))) => told == cause,
            (TransactionStatus::Aborted(_), None) => self.is_aborted_without_record(gtid),
            (TransactionStatus::Expired, _) => is_gone(gtid, reference),
            (
                TransactionStatus::Committed {
                    branches: told,
                    read_only_count: told_count,
                },
                Some(Verdict::Committed {
                    branches,
                    read_only_count,
                    ..
                }),
            ) => {
                shows(told, branches)
                    && told_count == read_only_count
                    && told
                        .iter()
                        .all(|one| !matches!(&one.delivery, DeliveryStatus::Hazard(text) if text.is_empty()))
            }
            _ => false,
        };
        if *status != TransactionStatus::Undecided {
            self.told_at.entry(gtid).or_insert(now);
        }
        require(is_so, || {
            format!("the status of {gtid} was told as {status:?}; the log says {record:?}")
        })
    }

    /// T13: a database may drop its proof of transactions that are not listed: they must have taken effect.
    fn check_watermark(
        &self,
        resource: ResourceId,
        watermark: UnixMillis,
        unfinished: &[Gtid],
        reference: &Machine,
        databases: &Databases,
    ) -> Check {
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
            let Verdict::Committed { branches, .. } = &record.verdict else {
                continue;
            };
            for named in branches.iter().filter(|named| named.resource == resource) {
                let branch = branch_of(*gtid, named);
                let is_done = databases.is_settled(branch)
                    || databases.state(resource, branch) == Some(RowState::Committed);
                require(is_done, || {
                    format!("the watermark passed {gtid}, but branch {branch} has no effect")
                })?;
            }
        }
        Ok(())
    }

    /// T16: "delivered" means that every named branch has taken effect, or was settled by an operator.
    fn check_delivered(&self, gtid: Gtid, databases: &Databases) -> Check {
        let Some(Verdict::Committed { branches, .. }) = self.records.get(&gtid).map(|record| &record.verdict)
        else {
            return Err(Violation(format!(
                "{gtid} was called delivered, but it is not committed"
            )));
        };
        for named in branches {
            let branch = branch_of(gtid, named);
            let is_done = databases.is_settled(branch)
                || databases.state(named.resource, branch) == Some(RowState::Committed);
            require(is_done, || {
                format!("{gtid} was called delivered, but branch {branch} has no effect")
            })?;
        }
        Ok(())
    }

    /// T10, T16: a service that knows of a commit, and is told that there is none, takes it for delivered.
    fn check_not_found(
        &self,
        gtid: Gtid,
        asked_at: Micros,
        reference: &Machine,
        databases: &Databases,
    ) -> Check {
        if is_gone(gtid, reference) {
            return match self.records.get(&gtid).map(|record| &record.verdict) {
                Some(Verdict::Committed { .. }) => self.check_delivered(gtid, databases),
                _ => Ok(()),
            };
        }
        let told_at = self.told_at.get(&gtid);
        require(told_at.is_none_or(|told_at| *told_at > asked_at), || {
            format!(
                "{gtid} was not found, whose outcome was told before; the log says {:?}",
                self.records.get(&gtid)
            )
        })
    }

    /// T5: a branch takes effect only if the record names it, and a named branch is never rolled back.
    pub(super) fn on_effects(&mut self, databases: &mut Databases, reference: &Machine) -> Check {
        for (branch, outcome) in databases.take_effects() {
            let is_so = match outcome {
                Outcome::Committed => self.names(branch),
                Outcome::Aborted => {
                    !self.names(branch)
                        && (self.has_outcome(branch.gtid)
                            || reference.outcomes().is_below_watermark(branch.gtid))
                }
            };
            require(is_so, || {
                format!("branch {branch} was {outcome} in its database; the log says otherwise")
            })?;
            // Also where a restored log knows nothing of the commit.
            let is_split = outcome == Outcome::Aborted
                && databases.has_committed(branch.gtid)
                && self.committed_branches(branch.gtid).is_none();
            require(!is_split, || {
                format!("branch {branch} was aborted, and another database has committed its transaction")
            })?;
        }
        Ok(())
    }

    /// At the end: every branch that a record names has taken effect, and nothing is left prepared.
    pub fn check_final(&self, databases: &Databases) -> Check {
        for (gtid, record) in &self.records {
            if matches!(record.verdict, Verdict::Committed { .. }) {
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

    /// The branch as its transaction's commit names it.
    fn named(&self, branch: BranchId) -> Option<&NamedBranch> {
        match self.records.get(&branch.gtid).map(|record| &record.verdict) {
            Some(Verdict::Committed { branches, .. }) => branches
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
        let is_recorded = record.is_some_and(|record| matches!(record.verdict, Verdict::Aborted(_)));
        is_recorded || self.is_aborted_without_record(gtid)
    }

    pub fn committed_branches(&self, gtid: Gtid) -> Option<&[NamedBranch]> {
        match self.records.get(&gtid).map(|record| &record.verdict) {
            Some(Verdict::Committed { branches, .. }) => Some(branches),
            _ => None,
        }
    }
}

/// The id of a branch that a record names.
pub fn branch_of(gtid: Gtid, named: &NamedBranch) -> BranchId {
    BranchId {
        gtid,
        call: named.call,
        execution: named.execution,
    }
}

/// Whether a status shows these branches: in their order or, once all have acknowledged, only their databases.
fn shows(told: &[BranchStatus], branches: &[NamedBranch]) -> bool {
    let whole = branches
        .iter()
        .map(|one| (Some((one.call, one.execution)), one.resource));
    if told.iter().map(|one| (one.id, one.resource.id)).eq(whole) {
        return true;
    }
    let is_left = |one: &BranchStatus| one.id.is_none() && one.delivery == DeliveryStatus::Acknowledged;
    let mut shown: Vec<ResourceId> = told.iter().map(|one| one.resource.id).collect();
    let mut named: Vec<ResourceId> = branches.iter().map(|one| one.resource).collect();
    shown.sort_unstable();
    named.sort_unstable();
    told.iter().all(is_left) && shown == named
}

/// T9: whether a transaction has expired. Some records are kept although the watermark has passed them, and then
/// nothing has expired.
fn is_gone(gtid: Gtid, reference: &Machine) -> bool {
    reference.outcomes().record(gtid).is_none() && reference.outcomes().is_below_watermark(gtid)
}

#[cfg(test)]
mod tests {
    use super::OutcomeChecker;
    use synod_coordinator_core::entry;
    use synod_coordinator_core::machine::Machine;
    use synod_coordinator_core::paxos::Slot;
    use synod_proto::command::{Command, Decide, NamedBranch, Proposal};
    use synod_proto::ids::{CallId, ExecutionId, Gtid, Lineage, ResourceId, UnixMillis};
    use synod_proto::session::TransactionStatus;

    const BEGAN_AT: UnixMillis = UnixMillis(1_000);

    /// Two transactions of one moment, long below the watermark: a commit that no branch acknowledged, and an abort.
    fn unfinished_and_over() -> (Machine, Gtid, Gtid) {
        let lineage = Lineage([7; 16]);
        let (unfinished, over) = (Gtid::new(BEGAN_AT, [1; 10]), Gtid::new(BEGAN_AT, [2; 10]));
        let named = NamedBranch {
            call: CallId(1),
            execution: ExecutionId(2),
            resource: ResourceId([3; 16]),
            proof: 0,
        };
        let decide = |gtid, branches, read_only_count| {
            let proposal = Proposal::Commit {
                branches,
                read_only_count,
            };
            let decide = Decide {
                lineage,
                gtid,
                deadline: BEGAN_AT.plus(1),
                proposal,
                guards: Vec::new(),
            };
            Command::Decide(decide).encode()
        };
        let commands = [
            Command::Establish(lineage).encode(),
            decide(unfinished, vec![named], 0),
            decide(over, Vec::new(), 1),
        ];
        let mut machine = Machine::default();
        for (slot, watermark, commands) in [(1, UnixMillis(0), &commands[..]), (2, BEGAN_AT.plus(1_000), &[])]
        {
            let value = entry::encode(BEGAN_AT.max(watermark), watermark, commands);
            machine.apply(Slot(slot), &value).expect("an entry");
        }
        (machine, unfinished, over)
    }

    /// T9: a status "expired" was taken for true of anything below the watermark, though a commit with an
    /// unacknowledged branch is kept for ever.
    #[test]
    fn t9_what_is_kept_below_the_watermark_has_not_expired() {
        let (reference, unfinished, over) = unfinished_and_over();
        let mut checker = OutcomeChecker::default();
        let mut look = |gtid| checker.check_status(0, gtid, 0, &TransactionStatus::Expired, &reference);
        assert!(look(over).is_ok());
        assert!(look(unfinished).is_err());
    }

    /// T9: the checker panicked, and its words named no checker.
    #[test]
    fn t9_a_second_outcome_is_a_violation() {
        let (reference, unfinished, _) = unfinished_and_over();
        let record = reference
            .outcomes()
            .record(unfinished)
            .expect("kept")
            .into_owned();
        let mut checker = OutcomeChecker::default();
        assert!(
            checker.on_decided(unfinished, record.clone()).is_err(),
            "nobody asked"
        );
        checker.to_commit.insert(unfinished);
        assert!(checker.on_decided(unfinished, record.clone()).is_ok());
        assert!(checker.on_decided(unfinished, record).is_err());
    }

    #[test]
    fn t10_no_outcome_after_one_was_told_is_found() {
        let (reference, unfinished, _) = unfinished_and_over();
        let mut checker = OutcomeChecker::default();
        checker.told_at.insert(unfinished, 5);
        let undecided = TransactionStatus::Undecided;
        let mut look = |asked_at| checker.check_status(9, unfinished, asked_at, &undecided, &reference);
        assert!(look(4).is_ok(), "there may have been none when it was asked");
        assert!(look(6).is_err());
    }
}
