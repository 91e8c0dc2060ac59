//! An operator lists what is in doubt, and aborts what began under a clock far ahead, since its locks would be kept
//! until that time has come (T14). The operator also looks for commits whose delivery has met a hazard, and takes them
//! as settled, by name, after looking at the database (J7).

use super::link::{Heard, Link};
use super::{Actor, Scene};
use crate::schedule::Micros;
use synod_proto::command::{Decide, Proposal};
use synod_proto::ids::{BranchId, Gtid, Lineage, ReplicaId, SessionId};
use synod_proto::session::{
    AbortCause, AbortKind, DeliveryStatus, InDoubt, InDoubtState, Intervention, Request, Response, Selection,
    TransactionStatus,
};
use synod_proto::text::Signature;

const LOOK_US: Micros = 4_000_000;
const LOOK: u64 = 1;

/// So short are the pages of what is in doubt that there are several.
const IN_DOUBT_COUNT_MAX: u32 = 4;

/// A transaction that began so many milliseconds later than now began under a wrong clock.
const AHEAD_MS: u64 = 60_000;

#[derive(Debug)]
pub struct Operator {
    link: Link,
    lineage: Option<Lineage>,
}

impl Operator {
    pub fn new(replicas: Vec<ReplicaId>) -> Self {
        Self {
            link: Link::new(replicas, Vec::new()),
            lineage: None,
        }
    }

    fn look(&mut self, scene: &mut Scene<'_>) {
        if self.link.is_silent(scene.now) {
            return self.link.move_on(scene, None);
        }
        if let Some(session) = self.link.ready() {
            self.list_in_doubt(scene, session, None);
        }
        // If nobody has rolled back a branch by hand, there is no hazard to find.
        if scene.databases.by_hand().next().is_none() {
            return;
        }
        if let Some(session) = self.link.ready() {
            let request = self.link.number(scene.now);
            scene.ask(
                session,
                Request::List {
                    request,
                    after: None,
                    selection: Selection::Unfinished,
                    count_max: 1_000,
                },
            );
        }
    }

    fn list_in_doubt(&mut self, scene: &mut Scene<'_>, session: SessionId, after: Option<Gtid>) {
        let request = self.link.number(scene.now);
        scene.ask(
            session,
            Request::ListInDoubt {
                request,
                after,
                count_max: IN_DOUBT_COUNT_MAX,
            },
        );
    }

    /// As `synod txn resolve --abort`.
    fn abort(&mut self, scene: &mut Scene<'_>, session: SessionId, one: &InDoubt) {
        let (Some(lineage), InDoubtState::Undecided { deadline, .. }) = (self.lineage, &one.state) else {
            return;
        };
        let cause = AbortCause::new(AbortKind::Operator, "it began under a clock far ahead");
        let decide = Decide {
            lineage,
            gtid: one.gtid,
            deadline: *deadline,
            proposal: Proposal::Abort {
                cause,
                branches: Vec::new(),
            },
            guards: Vec::new(),
        };
        let request = self.link.number(scene.now);
        let command = decide.encode();
        scene.ask(session, Request::Decide { request, command });
    }

    fn settle(&mut self, scene: &mut Scene<'_>, session: SessionId, branch: BranchId, found: &str) {
        scene.databases.note_settled(branch);
        let request = self.link.number(scene.now);
        scene.ask(
            session,
            Request::Intervene {
                request,
                intervention: Intervention::Settle(branch),
                signature: Signature::new("the operator", format!("rolled back by hand: {found}")),
            },
        );
    }
}

impl Actor for Operator {
    fn on_start(&mut self, scene: &mut Scene<'_>) {
        self.link.start(scene);
        scene.wake_after(LOOK_US, LOOK);
    }

    fn on_response(&mut self, scene: &mut Scene<'_>, session: SessionId, response: Response) {
        let transactions = match self.link.on_response(scene, session, response) {
            Heard::Response(Response::Listed { transactions, .. }) => transactions,
            Heard::Attached(lineage) => {
                self.lineage = Some(lineage);
                return;
            }
            Heard::Response(Response::ListedInDoubt { page, .. }) => {
                let latest = scene.wall.plus(AHEAD_MS);
                for one in page
                    .transactions
                    .iter()
                    .filter(|one| one.gtid.began_at() > latest)
                {
                    self.abort(scene, session, one);
                }
                if let Some(last) = page.transactions.last() {
                    self.list_in_doubt(scene, session, Some(last.gtid));
                }
                return;
            }
            _ => return,
        };
        for one in transactions {
            let TransactionStatus::Committed { branches, .. } = one.status else {
                continue;
            };
            for status in branches {
                if let (DeliveryStatus::Hazard(found), Some((call, execution))) =
                    (&status.delivery, status.id)
                {
                    let gtid = one.gtid;
                    let branch = BranchId {
                        gtid,
                        call,
                        execution,
                    };
                    self.settle(scene, session, branch, found);
                }
            }
        }
    }

    fn on_session_lost(&mut self, scene: &mut Scene<'_>, session: SessionId) {
        self.link.on_lost(scene, session);
    }

    fn on_wake(&mut self, scene: &mut Scene<'_>, token: u64) {
        if token >= Link::TOKEN_FLOOR {
            return self.link.on_wake(scene, token);
        }
        self.look(scene);
        scene.wake_after(LOOK_US, LOOK);
    }
}
