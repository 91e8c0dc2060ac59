//! T34: databases go back to a time at which four transactions were in different stages.

mod service;

use super::restore::{operator, operator_abort};
use crate::checkers::{CheckKind, Violation, require};
use crate::disk_model::UnsyncedWrite;
use crate::faults::Fault;
use crate::run::resource;
use crate::schedule::Micros;
use crate::script::{TestSession, abort, branch, commit, gtid, named, started};
use crate::world::{World, WorldSetup};
use service::Service;
use synod::resource::BranchState::{self, Aborted, Committed, Prepared};
use synod_conformance::MemoryDisk;
use synod_proto::command::BranchRef;
use synod_proto::ids::Gtid;
use synod_proto::session::{OperatorAction, SessionResponse};

const ORDERS: usize = 0;
const STOCK: usize = 1;

/// Long enough for the coordinator to forget an outcome, and for the databases to prune its markers.
const EXPIRY_US: Micros = 720_000_000;

/// Long enough for a new leader to collect proofs, and to accept an operator's decisions.
const SETTLING_US: Micros = 15_000_000;

/// The state of each transaction in `orders` and in `stock`. A branch that the database has never had counts as aborted.
type States = [[BranchState; 2]; 4];

struct Deployment {
    world: World,
    services: [Service; 2],
    /// At the time of the backups: prepared only in `stock`; prepared in both; committed only in `orders`; and prepared only in
    /// `stock`. All but the last were then committed.
    gtids: [Gtid; 4],
    backups: [MemoryDisk; 2],
}

impl Deployment {
    fn new(seed: u64) -> Result<Self, Violation> {
        let (world, _) = started(WorldSetup::scripted(seed, 3), 0)?;
        let services = [0, 1].map(|number| Service::start(&world, resource(number), MemoryDisk::default()));
        let mut own = Self {
            gtids: [1, 2, 3, 4].map(|number| gtid(&world, number, 1_000)),
            backups: Default::default(),
            world,
            services,
        };
        own.run_for(1_000_000)?;
        let [early, prepared, half_committed, aborted] = own.gtids;
        for gtid in own.gtids {
            own.prepare(gtid, STOCK);
        }
        own.prepare(prepared, ORDERS);
        own.prepare(half_committed, ORDERS);
        own.commit(half_committed)?;
        own.world.run_for(100_000)?;
        own.services[ORDERS].turn(&mut own.world);
        own.backups = own.services.each_ref().map(|service| service.disk.copy());

        own.prepare(early, ORDERS);
        own.commit(early)?;
        own.commit(prepared)?;
        let decide = abort(&own.world, aborted);
        TestSession::at_leader(&mut own.world).decision(&mut own.world, &decide)?;
        own.run_for(3_000_000)?;
        own.run_transaction(5)?;
        Ok(own)
    }

    fn part(&self, database: usize) -> BranchRef {
        named(database as u64 + 1, self.services[database].resource)
    }

    fn prepare(&mut self, gtid: Gtid, database: usize) {
        let part = self.part(database);
        self.services[database].prepare(&mut self.world, gtid, &part);
    }

    fn commit(&mut self, gtid: Gtid) -> CheckKind {
        let decide = commit(&self.world, gtid, vec![self.part(ORDERS), self.part(STOCK)]);
        TestSession::at_leader(&mut self.world)
            .decision(&mut self.world, &decide)
            .map(drop)
    }

    fn run_transaction(&mut self, number: u8) -> CheckKind {
        let gtid = gtid(&self.world, number, 0);
        self.prepare(gtid, ORDERS);
        self.prepare(gtid, STOCK);
        self.commit(gtid)?;
        self.run_for(1_000_000)?;
        let states = self.states_of(gtid);
        require(states == [Committed; 2], || {
            format!("a new transaction ended as {states:?}")
        })
    }

    fn run_for(&mut self, length: Micros) -> CheckKind {
        let interval = if length < EXPIRY_US { 50_000 } else { 1_000_000 };
        for _ in 0..length / interval {
            for service in &mut self.services {
                service.turn(&mut self.world);
            }
            self.world.run_for(interval)?;
        }
        Ok(())
    }

    fn restart(&mut self, database: usize, disk: MemoryDisk) {
        let service = &mut self.services[database];
        service.disconnect(&mut self.world);
        *service = Service::start(&self.world, service.resource, disk);
    }

    fn replace_leader(&mut self) -> CheckKind {
        let leader = self.world.serving().expect("a leader is serving");
        self.world.on_fault(Fault::Crash(leader, UnsyncedWrite::Lost))?;
        for service in &mut self.services {
            service.disconnect(&mut self.world);
        }
        self.world.on_fault(Fault::Start(leader))
    }

    fn states_of(&self, gtid: Gtid) -> [BranchState; 2] {
        [ORDERS, STOCK].map(|database| self.services[database].state(branch(gtid, &self.part(database))))
    }

    fn expect(&self, when: &str, expected: States, loss_count: usize) -> CheckKind {
        let leader = self.world.serving().and_then(|leader| self.world.status(leader));
        let found = (
            self.gtids.map(|gtid| self.states_of(gtid)),
            self.services.iter().filter(|service| service.has_loss()).count(),
            leader.expect("a leader is serving").hazard_count,
        );
        require(found == (expected, loss_count, loss_count), || {
            format!(
                "{when}, the states, losses and hazards are {found:?}, and not {expected:?} with {loss_count}"
            )
        })
    }

    /// Commits or aborts each transaction that still waits, and accepts the losses.
    fn release(&mut self, is_committed: [bool; 4]) -> CheckKind {
        for (gtid, is_committed) in self.gtids.into_iter().zip(is_committed) {
            if self.states_of(gtid).contains(&Prepared) {
                let early = operator(&mut self.world, OperatorAction::EndRestore)?;
                require(matches!(early, SessionResponse::Rejected { .. }), || {
                    format!("a release with a waiting transaction got the response {early:?}")
                })?;
                match is_committed {
                    true => operator(&mut self.world, OperatorAction::CommitLost(gtid))?,
                    false => operator_abort(&mut self.world, gtid)?,
                };
            }
        }
        operator(&mut self.world, OperatorAction::EndRestore)?;
        self.run_for(SETTLING_US)?;
        // A released loss is not found again.
        self.restart(STOCK, self.services[STOCK].disk.copy());
        self.run_for(3_000_000)
    }
}

/// The server of both databases is restored, while the coordinator still has the outcomes.
pub(super) fn server_restored() -> CheckKind {
    let mut own = Deployment::new(50)?;
    for database in [ORDERS, STOCK] {
        own.restart(database, own.backups[database].copy());
    }
    own.run_for(SETTLING_US)?;
    let held = [[Aborted, Prepared], [Prepared; 2], [Committed; 2], [Aborted; 2]];
    own.expect("after the restore", held, 2)?;
    // Neither new commits, nor a restart, nor a new leader, nor time make a held branch follow its outcome.
    own.run_transaction(6)?;
    own.restart(STOCK, own.services[STOCK].disk.copy());
    own.replace_leader()?;
    own.run_for(EXPIRY_US)?;
    own.expect("much later", held, 2)?;
    own.release([false, true, true, false])?;
    own.expect(
        "after the release",
        [[Aborted; 2], [Committed; 2], [Committed; 2], [Aborted; 2]],
        0,
    )
}

/// The same server is restored after the coordinator has forgotten the outcomes, and a new leader has only the log.
pub(super) fn server_restored_after_expiry() -> CheckKind {
    let mut own = Deployment::new(51)?;
    own.run_for(EXPIRY_US)?;
    own.replace_leader()?;
    for database in [ORDERS, STOCK] {
        own.restart(database, own.backups[database].copy());
    }
    own.run_for(SETTLING_US)?;
    let held = [
        [Aborted, Prepared],
        [Prepared; 2],
        [Committed; 2],
        [Aborted, Prepared],
    ];
    own.expect("after the restore", held, 2)?;
    own.release([false; 4])?;
    own.expect(
        "after the release",
        [[Aborted; 2], [Aborted; 2], [Committed; 2], [Aborted; 2]],
        0,
    )
}

/// One database fails over to a lagging replica under its running service. The other one proves the commits.
pub(super) fn lagging_failover() -> CheckKind {
    let mut own = Deployment::new(52)?;
    let finished = [[Committed; 2], [Committed; 2], [Committed; 2], [Aborted; 2]];
    let current = own.services[STOCK].disk.copy();
    own.services[STOCK].fail_over(current);
    own.run_for(3_000_000)?;
    own.expect("after a synchronous failover", finished, 0)?;
    own.services[STOCK].fail_over(own.backups[STOCK].copy());
    own.run_for(SETTLING_US)?;
    own.expect("after the lagging failover", finished, 1)?;
    own.release([false; 4])?;
    own.expect("after the release", finished, 0)
}
