//! Checks what must hold, whatever happens. The checkers are separate from the system: they see what is decided, what a
//! replica sends, what is on its disk and what services are told, and compare.

mod alarms;
pub mod ballots;
pub mod clocks;
pub mod directories;
pub mod gate;
pub mod locks;
pub mod log;
pub mod open;
pub mod outcomes;
pub mod points;
pub mod queues;
pub mod reads;

use crate::actors::databases::Databases;
use crate::host::{Host, Output};
use crate::schedule::Micros;
use std::collections::BTreeMap;
use std::fmt;
use synod_coordinator_core::replica::{Replica, RoleName};
use synod_proto::ids::{ReplicaId, SessionId};
use synod_proto::session::Request;

/// A property that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl Violation {
    /// Adds the name of the checker, unless the text begins with one.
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

/// The result of a check: an error if a checker found something.
pub type Check = Result<(), Violation>;

/// Fails with a text unless the condition holds.
pub(crate) fn require(holds: bool, text: impl FnOnce() -> String) -> Check {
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
    /// The log's time, against the true one.
    pub clocks: clocks::ClockChecker,
    /// Whose directories take part.
    pub directories: directories::DirectoryChecker,
    /// What services are told, against what the log says.
    pub outcomes: outcomes::OutcomeChecker,
    /// Whether "no outcome yet" is told only after a quorum has confirmed the leader.
    pub reads: reads::ReadChecker,
    pub queues: queues::QueueChecker,
    /// How often the run came past each named point.
    pub points: points::Points,
}

impl Checkers {
    /// After every turn of a replica, before what it asked for is done.
    pub fn after_turn(
        &mut self,
        now: Micros,
        hosts: &BTreeMap<ReplicaId, Host>,
        id: ReplicaId,
        output: &Output,
        databases: &Databases,
    ) -> Check {
        let host = &hosts[&id];
        self.points.after_turn(host, output);
        let decided = self.log.after_turn(hosts, host, &self.ballots);
        for (gtid, record) in decided.map_err(by("agreement"))? {
            self.outcomes.on_decided(gtid, record).map_err(by("outcomes"))?;
        }
        let aborted_before = self.log.reference().outcomes().aborted_before();
        self.outcomes.on_aborted_before(aborted_before);
        let status = host.replica().map(Replica::status);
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
            .after_turn(host, output, self.log.reference().members())
            .map_err(by("directories"))?;
        self.reads.after_turn(host, output).map_err(by("reads"))?;
        self.queues.after_turn(host, output).map_err(by("queues"))?;
        if !self.directories.has_forgotten() {
            let ignored = host.replica().map_or(&[][..], |replica| replica.ignored());
            alarms::after_turn(id, output, ignored).map_err(by("alarms"))?;
        }
        for told in &output.told {
            self.outcomes
                .on_told(now, told, &self.log, databases)
                .map_err(by("outcomes"))?;
        }
        Ok(())
    }

    pub fn on_asked(&mut self, now: Micros, session: SessionId, request: &Request) {
        if let Request::Acknowledge { branch, .. } = request {
            let reference = self.log.reference();
            let is_kept = reference.outcomes().record(branch.gtid).is_some();
            if is_kept && reference.outcomes().is_below_watermark(branch.gtid) {
                self.points.pass("asked", "acknowledged behind the watermark");
            }
        }
        self.reads.on_asked(session, request);
        self.outcomes.on_asked(now, session, request);
    }

    /// A service says something of its databases, which is compared with them.
    pub fn on_service_asks(&mut self, request: &Request, databases: &Databases) -> Check {
        let asked = self.outcomes.on_service_asks(request, databases);
        asked.map_err(by("outcomes"))
    }

    /// A database applied outcomes to branches.
    pub fn on_databases(&mut self, databases: &mut Databases) -> Check {
        if let Some(text) = databases.take_violations().into_iter().next() {
            return Err(Violation(text).by("services"));
        }
        self.outcomes
            .on_effects(databases, self.log.reference())
            .map_err(by("outcomes"))
    }
}
