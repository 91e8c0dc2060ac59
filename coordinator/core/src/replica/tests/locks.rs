//! Leases on the leader: keep-alives need a quorum round, and expiry goes through the log.

use super::*;
use synod_proto::ids::{ClaimId, LeaseId};
use synod_proto::locks::{
    LeaseGrant, LockClaim, LockCommand, LockMode, LockServiceRequest, LockServiceResponse, PutValue,
};

pub(super) const LEASE: LeaseId = LeaseId([4; 16]);
const TTL_US: u64 = 10_000_000;

pub(super) fn grant() -> Command {
    Command::Locks(LockCommand::Grant(LeaseGrant {
        lease: LEASE,
        ttl_ms: 10_000,
        lock_delay_ms: 0,
        holder: "somebody".to_string(),
        owner: None,
    }))
}

pub(super) fn claim(id: u64) -> LockCommand {
    LockCommand::Claim(LockClaim {
        lease: LEASE,
        id: ClaimId(id),
        names: vec!["a".parse().expect("a name")],
        mode: LockMode::Exclusive,
        waits: true,
        value: None,
    })
}

pub(super) fn lock_request(request: u64, lock_request: LockServiceRequest) -> SessionRequest {
    let request = RequestId(request);
    SessionRequest::Locks {
        request,
        body: lock_request,
    }
}

fn lock_response(request: u64, lock_response: LockServiceResponse) -> OutgoingResponse {
    let request = RequestId(request);
    sent(SessionResponse::Locks {
        request,
        body: lock_response,
    })
}

impl ReplicaFixture {
    /// Sends a lock request, completes all syncs, and returns the responses.
    fn locks(&mut self, request: u64, lock_request: LockServiceRequest) -> Vec<OutgoingResponse> {
        self.request_and_sync(SESSION, self::lock_request(request, lock_request))
    }

    fn has_lease(&self) -> bool {
        self.replica.machine().locks().version_of(LEASE).is_some()
    }
}

/// I4: a deposed leader acknowledges no keep-alive, since the next leader may have expired the lease.
#[test] // Covers I4.
fn keep_alive_is_acknowledged_after_a_quorum_round() {
    let (recovered, values) = disk(log(&[grant()]), 3);
    let mut bench = ReplicaFixture::admitted(3, recovered, values);
    let own = bench.serve_after(3);
    let out = bench.send_request(lock_request(1, LockServiceRequest::KeepAlive(LEASE)));
    assert_eq!(out.responses, vec![]);
    let confirmed = bench.receive(3, heartbeat_response(own, round_of(&out), WALL));
    assert_eq!(
        confirmed.responses,
        [lock_response(
            1,
            LockServiceResponse::Renewed {
                force_released: vec![]
            }
        )]
    );
}

/// I4: a new leader restarts every lease with its full TTL. I3: it then expires through a log entry.
#[test] // Covers I4.
fn new_leader_restarts_every_lease_ttl() {
    let (mut bench, _) = serving_after(&[grant()]);
    for _ in 0..99 {
        bench.wait_and_sync(TTL_US / 100);
    }
    assert!(bench.has_lease());
    bench.locks(1, LockServiceRequest::KeepAlive(LEASE));
    bench.wait_and_sync(TTL_US / 2);
    assert!(bench.has_lease(), "the lease was renewed");
    bench.wait_and_sync(TTL_US);
    assert!(!bench.has_lease());
    assert_eq!(
        bench.locks(2, LockServiceRequest::KeepAlive(LEASE)),
        vec![lock_response(2, LockServiceResponse::LeaseEnded)]
    );
}

/// I3: a keep-alive is not acknowledged once the lease's expiry has been proposed, even if that is not
/// decided yet.
#[test] // Covers I3.
fn late_keep_alive_reports_expiry() {
    let (mut bench, _) = serving_after(&[grant()]);
    let ending = bench.wait(TTL_US + 1_000_000);
    assert!(bench.has_lease(), "the expiry is not synced yet");
    let late = bench.send_request(lock_request(1, LockServiceRequest::KeepAlive(LEASE)));
    assert_eq!(late.responses, vec![]);
    assert_eq!(
        bench.sync_all(ending),
        vec![lock_response(1, LockServiceResponse::LeaseEnded)]
    );
}

/// I11: if the queue is full, a lease's expiry is proposed again later.
#[test] // Covers I11.
fn lease_expiry_is_retried_until_logged() {
    let (mut bench, _) = serving_after(&[grant()]);
    bench.replica.config.limits.max_queued_commands = 0;
    bench.wait_and_sync(TTL_US + 1_000_000);
    assert!(bench.has_lease());
    bench.replica.config.limits.max_queued_commands = 10;
    bench.wait_and_sync(100_000);
    assert!(!bench.has_lease());
}

/// Names count toward the memory limit too.
#[test]
fn empty_values_count_toward_the_limit() {
    let (mut bench, _) = serving_after(&[grant()]);
    let mut set = |request: u64, value: Vec<u8>| {
        let put = PutValue {
            name: format!("{request:0200}").parse().expect("a name"),
            value: Some(value.into()),
            expected: None,
            token: None,
            id: 0,
        };
        bench.locks(request, LockServiceRequest::Command(LockCommand::Put(put)))
    };
    let is_rejected = |sent: &[OutgoingResponse]| {
        matches!(
            sent,
            [OutgoingResponse {
                response: SessionResponse::Rejected { .. },
                ..
            }]
        )
    };
    let full = (1..2000).find(|request| is_rejected(&set(*request, vec![0; 64 << 10])));
    assert_eq!(full, Some(1021), "the 64 MiB limit is reached");
    let mut empty = (2000..2400).map(|request| set(request, Vec::new()));
    assert!(empty.any(|sent| is_rejected(&sent)));
}

/// A queued claim gets one response, when it is granted.
#[test]
fn queued_claim_gets_its_response_when_granted() {
    let (mut bench, _) = serving_after(&[grant()]);
    let held = bench.locks(1, LockServiceRequest::Command(claim(1)));
    assert!(matches!(
        held[..],
        [OutgoingResponse {
            response: SessionResponse::Locks {
                body: LockServiceResponse::Acquired(_),
                ..
            },
            ..
        }]
    ));
    assert_eq!(bench.locks(2, LockServiceRequest::Command(claim(2))), vec![]);
    let released = bench.locks(
        3,
        LockServiceRequest::Command(LockCommand::Release(LEASE, ClaimId(1))),
    );
    let is_held = |sent: &OutgoingResponse| {
        matches!(
            sent.response,
            SessionResponse::Locks {
                request: RequestId(2),
                body: LockServiceResponse::Acquired(_)
            }
        )
    };
    assert!(released.len() == 2 && is_held(&released[1]), "{released:?}");
    assert_eq!(released[0], lock_response(3, LockServiceResponse::Done));
}

/// A leader that steps down redirects all queued claims to the next leader, where they keep their positions.
#[test]
fn lock_waiters_are_redirected_on_step_down() {
    let (mut bench, _) = serving_after(&[grant()]);
    bench.locks(1, LockServiceRequest::Command(claim(1)));
    bench.locks(2, LockServiceRequest::Command(claim(2)));
    let out = bench.step(ReplicaInput::Drain);
    let rejection = Rejection::NotLeader { leader: None };
    let request = RequestId(2);
    assert_eq!(
        out.responses,
        vec![sent(SessionResponse::Rejected { request, rejection })]
    );
    assert_eq!(out.closed_sessions, vec![SESSION]);
}
