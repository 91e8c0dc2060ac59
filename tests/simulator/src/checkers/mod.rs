//! Invariant checkers. They are independent of the system under test: they observe the decided values, the
//! messages that replicas send, the contents of their disks and the responses to services, and compare them.

mod alarms;
pub mod authorization;
pub mod ballots;
pub mod clocks;
pub mod coverage;
pub mod directories;
pub mod gate;
pub mod initiators;
pub mod locks;
pub mod log;
pub mod outcomes;
pub mod queues;
pub mod reads;
pub mod reports;
pub mod routing;
pub mod shared_branch;

use crate::actors::databases::ModelDatabases;
use crate::host::{Host, HostOutput};
use crate::schedule::Micros;
use std::collections::BTreeMap;
use std::fmt;
use synod_coordinator_core::replica::{Replica, RoleName};
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::SessionRequest;

/// A violated invariant, with its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl Violation {
    /// Prefixes the message with the checker's name, unless it already has one.
    pub fn by(self, checker: &str) -> Self {
        if self.0.starts_with('[') {
            return self;
        }
        Self(format!("[{checker}] {}", self.0))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

/// Result of a check; an error if an invariant is violated.
pub type CheckKind = Result<(), Violation>;

/// Fails with the given message unless the condition holds.
pub(crate) fn require(holds: bool, text: impl FnOnce() -> String) -> CheckKind {
    if holds { Ok(()) } else { Err(Violation(text())) }
}

fn by(checker: &str) -> impl FnOnce(Violation) -> Violation {
    move |violation| violation.by(checker)
}

#[derive(Debug, Default)]
pub struct Checkers {
    /// Agreement and the applied state.
    pub log: log::LogChecker,
    /// Persist before send.
    pub gate: gate::GateChecker,
    /// Ballots and their leaders.
    pub ballots: ballots::BallotChecker,
    /// Log time, compared with the true time.
    pub clocks: clocks::ClockChecker,
    /// Admission of data directories.
    pub directories: directories::DirectoryChecker,
    /// Responses to services, compared with the log.
    pub outcomes: outcomes::OutcomeChecker,
    /// Linearizable reads: "undecided" is reported only after a quorum has confirmed the leader.
    pub reads: reads::ReadChecker,
    /// Aborts for lost initiators.
    pub initiators: initiators::InitiatorChecker,
    /// Roles, owners and authors; `None` without authentication.
    pub authorization: Option<authorization::AuthorizationChecker>,
    pub queues: queues::QueueChecker,
    /// Which instance received each outcome.
    pub routing: routing::RoutingObserver,
    /// Coverage counters.
    pub coverage: coverage::Coverage,
}

impl Checkers {
    /// Runs all checkers after a replica's turn, before its effects are executed.
    pub fn after_turn(
        &mut self,
        now: Micros,
        hosts: &BTreeMap<ReplicaId, Host>,
        id: ReplicaId,
        output: &HostOutput,
        databases: &ModelDatabases,
    ) -> CheckKind {
        let host = &hosts[&id];
        // Computed once: for each checker, it took an eighth of a run's time.
        let status = host.replica().map(Replica::status);
        let status = status.as_ref();
        self.coverage.after_turn(host, output);
        self.initiators
            .after_turn(now, host, output)
            .map_err(by("initiators"))?;
        let decided = self.log.after_turn(hosts, host, status, &self.ballots);
        for (gtid, record) in decided.map_err(by("agreement"))? {
            if self
                .initiators
                .on_decided(gtid, &record)
                .map_err(by("initiators"))?
            {
                self.coverage.hit("outcome", "aborted for a lost initiator");
            }
            self.outcomes.on_decided(gtid, record).map_err(by("outcomes"))?;
        }
        self.check_authorization(host, output, databases)
            .map_err(by("authorization"))?;
        let aborted_before = self.log.reference().outcomes().aborted_before();
        self.outcomes.on_aborted_before(aborted_before);
        if let Some(status) = status.filter(|status| status.role == RoleName::Serving) {
            self.clocks.on_serving(now, status.ballot);
        }
        self.clocks
            .after_turn(now, self.log.members().voters(), self.log.reference())
            .map_err(by("clocks"))?;
        self.gate
            .after_turn(host, output, &self.log)
            .map_err(by("gate"))?;
        self.ballots
            .after_turn(now, host, output, self.log.decided_up_to())
            .map_err(by("ballots"))?;
        self.directories
            .after_turn(host, status, output, self.log.reference().members())
            .map_err(by("directories"))?;
        self.reads.after_turn(host, output).map_err(by("reads"))?;
        self.queues
            .after_turn(host, status, output)
            .map_err(by("queues"))?;
        reports::after_turn(output).map_err(by("reports"))?;
        if !self.directories.has_undetectable_loss() {
            let ignored = host.replica().map_or(&[][..], |replica| replica.ignored());
            alarms::after_turn(id, output, ignored).map_err(by("alarms"))?;
        }
        for response in &output.responses {
            if let Some(point) = self.routing.on_response(response) {
                self.coverage.hit("routing", point);
            }
            self.outcomes
                .on_response(now, response, &self.log, databases)
                .map_err(by("outcomes"))?;
        }
        Ok(())
    }

    fn check_authorization(
        &mut self,
        host: &Host,
        output: &HostOutput,
        databases: &ModelDatabases,
    ) -> CheckKind {
        let Some(checker) = &mut self.authorization else {
            return Ok(());
        };
        // A forged acknowledgement would end a delivery before its branch has committed.
        for gtid in checker.check_log(&self.log, &mut self.coverage)? {
            self.outcomes.check_delivered(gtid, databases)?;
        }
        checker.after_turn(host, output, &mut self.coverage)
    }

    pub fn on_request(&mut self, now: Micros, session: SessionId, request: &SessionRequest) {
        if let Some(checker) = &mut self.authorization {
            checker.on_request(session, request, &self.log);
        }
        if let SessionRequest::Acknowledge { branch, .. } = request {
            let reference = self.log.reference();
            let is_kept = reference.outcomes().record(branch.gtid).is_some();
            if is_kept && reference.outcomes().is_below_watermark(branch.gtid) {
                self.coverage
                    .hit("request", "acknowledgement below the watermark");
            }
        }
        if let Some(point) = reports::on_request(request) {
            self.coverage.hit("request", point);
        }
        self.routing.on_request(session, request);
        self.reads.on_request(session, request);
        self.outcomes.on_request(now, session, request);
    }

    /// Checks a service's request against the contents of its databases.
    pub fn on_service_request(&mut self, request: &SessionRequest, databases: &ModelDatabases) -> CheckKind {
        let result = self.outcomes.on_service_request(request, databases);
        result.map_err(by("outcomes"))
    }

    /// Checks the outcomes that databases have applied to branches.
    pub fn on_databases(&mut self, databases: &mut ModelDatabases) -> CheckKind {
        if let Some(text) = databases.take_violations().into_iter().next() {
            return Err(Violation(text).by("services"));
        }
        self.outcomes
            .on_effects(databases, self.log.reference())
            .map_err(by("outcomes"))
    }
}
