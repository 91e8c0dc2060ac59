//! Bursts of proposals to every replica. They fill consecutive slots while leaders change, so that values
//! from several ballots compete for one slot and the next leader does not know everything that is decided.

use super::{SimEvent, World};
use crate::clocks::true_wall;
use crate::faults::Fault;
use crate::schedule::Micros;
use crate::script::abort;
use std::collections::BTreeMap;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{Gtid, ReplicaId, RequestId, SessionId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{SessionRequest, SessionResponse};

/// Marks the gtids of burst proposals.
const MARK: [u8; 2] = *b"ru";

/// Sessions and counters for burst proposals.
#[derive(Debug, Default)]
pub(super) struct BurstState {
    sessions: BTreeMap<ReplicaId, SessionId>,
    /// The gtid last proposed to each replica, in replica order.
    last: Vec<Gtid>,
    gtid_count: u64,
    request_count: u64,
}

impl World {
    /// Proposes to every replica the abort of a new transaction, and queries every replica for the outcome of
    /// one that was proposed earlier to another replica. Repeats `count` times in total, `gap_us` apart.
    pub(super) fn burst(&mut self, count: u64, gap_us: Micros) {
        let Some(left) = count.checked_sub(1) else { return };
        self.schedule
            .after(gap_us.max(1), SimEvent::Fault(Fault::Burst(left, gap_us)));
        if self.checkers.log.reference().cluster_id().is_none() {
            return;
        }
        let before = std::mem::take(&mut self.burst.last);
        for (index, replica) in self.replicas().into_iter().enumerate() {
            let session = self.burst_session(replica);
            // Discard the responses; the checkers have already seen them.
            let responses = self.take_responses(session);
            let is_decided =
                |response: &&SessionResponse| matches!(response, SessionResponse::Recorded { .. });
            let decided_count = responses.iter().filter(is_decided).count() as u64;
            if decided_count > 0 {
                self.checkers.coverage.count("burst", "decided", decided_count);
            }
            if let Some(gtid) = before.get((index + 1) % self.hosts.len()) {
                let (request, gtid) = (self.burst_request(), *gtid);
                self.send_request(session, SessionRequest::Outcome { request, gtid });
            }
            self.burst.gtid_count += 1;
            let mut random = [0; 10];
            random[..2].copy_from_slice(&MARK);
            random[2..].copy_from_slice(&self.burst.gtid_count.to_be_bytes());
            let gtid = Gtid::new(true_wall(self.now()), random);
            let command = abort(self, gtid).encode();
            let request = self.burst_request();
            self.send_request(
                session,
                SessionRequest::Decide {
                    request,
                    command,
                    hints: RoutingHints::NONE,
                    report: EncodedReport::NONE,
                },
            );
            self.burst.last.push(gtid);
        }
    }

    fn burst_request(&mut self) -> RequestId {
        self.burst.request_count += 1;
        RequestId(self.burst.request_count)
    }

    fn burst_session(&mut self, replica: ReplicaId) -> SessionId {
        let known = self.burst.sessions.get(&replica).copied();
        if let Some(session) = known.filter(|one| self.sessions.get(one).is_some_and(|one| one.is_open)) {
            return session;
        }
        let session = self.open_session(replica);
        self.burst.sessions.insert(replica, session);
        session
    }
}
