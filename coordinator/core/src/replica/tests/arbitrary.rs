//! Fuzzes a replica in every role with arbitrary peer and client inputs.

use super::*;
use crate::paxos::acceptor::ACCEPT_WINDOW_SLOTS;
use crate::random::Random;
use synod_proto::database::DatabaseName;
use synod_proto::ids::{ClaimId, LeaseId, Version};
use synod_proto::locks::{self, LeaseGrant, LockCommand, LockMode, LockServiceRequest};
use synod_proto::session::TransactionFilter;

/// No input panics the replica or violates the acceptor's invariants (PMMC, invariant A1: "an acceptor can
/// only adopt strictly increasing ballot numbers"; "only a single value is chosen" per slot, PMS 2.1).
#[test]
fn arbitrary_inputs_cause_no_panic_and_preserve_invariants() {
    for seed in 0..250 {
        let mut random = Random::new(seed);
        let mut bench = match seed % 4 {
            0 => ReplicaFixture::fresh(3),
            1 => serving(),
            2 => {
                let mut bench = ReplicaFixture::fresh(3);
                bench.serve();
                bench
            }
            _ => {
                let records = (1..=3)
                    .map(|slot| accepted(slot, ballot(2, 2), value(&Command::Noop)))
                    .collect();
                let (mut recovered, values) = disk(records, 2);
                recovered.unreadable.insert(Slot(1));
                ReplicaFixture::admitted(3, recovered, values)
            }
        };
        let mut promised = bench.meta().promised;
        let mut chosen: Vec<(Slot, Bytes)> = Vec::new();
        for _ in 0..150 {
            let input = any_input(&mut random, &bench);
            let mut out = bench.step(input);
            if random.between(0, 3) > 0 {
                out = bench.sync(&out);
            }
            drop(out);
            bench.wait(random.between(0, 80_000));
            assert!(
                bench.meta().promised >= promised,
                "seed {seed}: the promised ballot decreased"
            );
            promised = bench.meta().promised;
            for (slot, value) in &chosen {
                let now = bench.replica.decided_value(*slot);
                assert!(
                    now.is_none_or(|now| now == value),
                    "seed {seed}: slot {slot} was decided twice"
                );
            }
            let up_to = bench.meta().decided_up_to;
            chosen.extend(
                bench
                    .replica
                    .decided_value(up_to)
                    .map(|value| (up_to, value.clone())),
            );
        }
    }
}

fn any_number(random: &mut Random) -> u64 {
    match random.between(0, 9) {
        0 => 0,
        1..=6 => random.between(1, 5),
        7 => ACCEPT_WINDOW_SLOTS,
        8 => u64::MAX - 1,
        _ => u64::MAX,
    }
}

fn any_value(random: &mut Random) -> Bytes {
    match random.between(0, 5) {
        0 => entry::noop(),
        1 => Bytes::from_static(b"\x09 of a newer program"),
        2 => value(&Command::Decide(commit(&[1, 2]))),
        3 => value(&Command::Delivered(vec![gtid()])),
        4 => entry::encode(
            UnixMillis(u64::MAX),
            UnixMillis(any_number(random)),
            &[Command::Noop.encode()],
        ),
        _ => establish(1),
    }
}

fn any_ballot(random: &mut Random, bench: &ReplicaFixture) -> Ballot {
    match random.between(0, 3) {
        0 => bench.replica.own_ballot().unwrap_or(bench.meta().promised),
        1 => Ballot::DECIDED,
        _ => Ballot {
            round: any_number(random),
            replica: ReplicaId(u8::try_from(random.between(0, 4)).expect("small")),
            start: random.between(0, 2),
        },
    }
}

fn any_message(random: &mut Random, bench: &ReplicaFixture) -> PeerMessage {
    let slot = Slot(any_number(random));
    let up_to = Slot(any_number(random));
    let any = any_ballot(random, bench);
    let yes = random.between(0, 1) == 0;
    match random.between(0, 16) {
        0 => PeerMessage::Hello {
            incarnation: Incarnation([u8::try_from(random.between(1, 3)).expect("small"); 16]),
            claim: AdmissionClaim::First,
            cluster_identity: cluster_identity(),
            start: any_number(random),
            process: ProcessNonce(random.between(1, 3)),
            accepted_up_to: up_to,
        },
        1 => PeerMessage::HelloResponse {
            incarnation: INCARNATION,
            start: any_number(random),
            process: ProcessNonce(random.between(1, 3)),
            result: HandshakeResult::Consistent,
            ballot: Ballot::ZERO,
            slot: Slot::ZERO,
            promised: Ballot::ZERO,
        },
        2 => PeerMessage::PreVote {
            attempt: any_number(random),
        },
        3 => PeerMessage::PreVoteResponse {
            attempt: any_number(random),
            granted: yes,
            round: 1,
            decided_up_to: up_to,
        },
        4 => PeerMessage::Prepare {
            ballot: any,
            above: slot,
        },
        5 => PeerMessage::Promise {
            ballot: any,
            decided_up_to: up_to,
            first_retained: slot,
            accepted: vec![accepted(
                any_number(random),
                any_ballot(random, bench),
                any_value(random),
            )],
            unreadable: vec![Slot(any_number(random))],
        },
        6 => PeerMessage::Accept {
            ballot: any,
            slot,
            value: any_value(random),
            decided_up_to: up_to,
        },
        7 => PeerMessage::Accepted { ballot: any, slot },
        8 => PeerMessage::Nack {
            ballot: any,
            promised: any_ballot(random, bench),
        },
        9 => PeerMessage::Heartbeat {
            ballot: any,
            decided_up_to: up_to,
            sequence: any_number(random),
            has_quorum: yes,
        },
        10 => heartbeat_response(any, any_number(random), UnixMillis(any_number(random))),
        11 => PeerMessage::CatchUp { above: slot },
        12 => PeerMessage::Repair { slot },
        13 => PeerMessage::RepairResponse {
            slot,
            accepted: yes.then(|| (any, any_value(random))),
        },
        14 => PeerMessage::StateDigest {
            slot,
            digest: any_number(random),
        },
        15 => PeerMessage::TooOld(ProtocolVersion::NEWEST),
        _ => PeerMessage::Decided {
            first: slot,
            values: vec![any_value(random), any_value(random)],
            decided_up_to: up_to,
        },
    }
}

fn any_request(random: &mut Random) -> SessionRequest {
    let request = RequestId(any_number(random));
    let gtid = match random.between(0, 2) {
        0 => gtid(),
        1 => Gtid::new(UnixMillis(any_number(random)), [1; 10]),
        _ => Gtid::new(WALL, [2; 10]),
    };
    let branch = gtid.branch(
        CallId(random.between(1, 2)),
        ExecutionId(random.between(101, 102)),
    );
    let cluster_id = if random.between(0, 3) == 0 {
        ClusterId([8; 16])
    } else {
        CLUSTER_ID
    };
    let proposal = match random.between(0, 2) {
        0 => Proposal::Commit {
            branches: vec![],
            read_only_count: 1,
        },
        _ => commit(&[1]).proposal,
    };
    match random.between(0, 10) {
        0 => SessionRequest::Attach {
            request,
            cluster_id: Some(cluster_id),
            instance: None,
            resources: vec![
                DATABASE.into(),
                Database {
                    id: ResourceId([4; 16]),
                    name: DatabaseName::new(
                        ["", "orders", "wallets"][usize::try_from(random.between(0, 2)).expect("small")],
                    ),
                },
            ],
            for_recovery: false,
        },
        1 => {
            let deadline = UnixMillis(any_number(random));
            let decide = Decide {
                cluster_id,
                gtid,
                deadline,
                proposal,
                required_locks: vec![],
            };
            SessionRequest::Decide {
                request,
                command: decide.encode(),
                hints: RoutingHints::NONE,
                report: EncodedReport::NONE,
            }
        }
        2 => SessionRequest::Inquire {
            branch,
            resource: DATABASE,
            cluster_id,
            deadline: UnixMillis(any_number(random)),
        },
        3 => acknowledge(branch),
        4 => SessionRequest::Hazard {
            branch,
            resource: DATABASE,
            text: String::from("lost"),
        },
        5 => SessionRequest::Outcome { request, gtid },
        6 => SessionRequest::AwaitDelivery { request, gtid },
        7 => operator_command(request.0, OperatorAction::Settle(branch)),
        8 => SessionRequest::Locks {
            request,
            body: any_lock_request(random),
        },
        9 => SessionRequest::ListInDoubt {
            request,
            after: None,
            max_count: 0,
        },
        _ => SessionRequest::List {
            request,
            after: Some(gtid),
            filter: TransactionFilter::All,
            max_count: u32::MAX,
        },
    }
}

fn any_lock_request(random: &mut Random) -> LockServiceRequest {
    let lease = LeaseId([u8::try_from(random.between(1, 2)).expect("small"); 16]);
    let id = ClaimId(random.between(1, 3));
    match random.between(0, 6) {
        0 => LockServiceRequest::Command(LockCommand::Grant(LeaseGrant {
            lease,
            ttl_ms: 1_000,
            lock_delay_ms: u32::try_from(random.between(0, 1)).expect("small"),
            holder: String::new(),
            owner: None,
        })),
        1 => LockServiceRequest::Command(LockCommand::Claim(locks::LockClaim {
            lease,
            id,
            names: vec!["a".parse().expect("a name")],
            mode: LockMode::Exclusive,
            waits: random.between(0, 1) == 0,
            value: None,
        })),
        2 => LockServiceRequest::Command(LockCommand::Release(lease, id)),
        3 => LockServiceRequest::Command(LockCommand::Revoke(lease)),
        4 => LockServiceRequest::Command(LockCommand::Expire(lease, Version(any_number(random)))),
        5 => LockServiceRequest::Watch {
            prefix: String::new(),
            after: Version(any_number(random)),
        },
        _ => LockServiceRequest::KeepAlive(lease),
    }
}

fn any_input(random: &mut Random, bench: &ReplicaFixture) -> ReplicaInput {
    let session = SessionId(SESSION.0 + random.between(0, 1));
    match random.between(0, 30) {
        0 => ReplicaInput::PeerConnected {
            peer: ReplicaId(2),
            process: ProcessNonce(random.between(1, 3)),
            version: ProtocolVersion::NEWEST,
            address: String::new(),
        },
        1 => ReplicaInput::SessionClosed(session),
        2 if random.between(0, 20) == 0 => ReplicaInput::WriteFailed {
            text: "full".to_string(),
            kind: WriteFailure::Full,
        },
        3 if random.between(0, 2) == 0 => ReplicaInput::WritesResumed,
        13 if random.between(0, 2) == 0 => ReplicaInput::PeerRefused(ReplicaId(3)),
        3..=12 => ReplicaInput::Request {
            session,
            principal: Principal::Insecure,
            request: any_request(random),
        },
        _ => message_from(
            u8::try_from(random.between(2, 4)).expect("small"),
            ProcessNonce(random.between(1, 3)),
            any_message(random, bench),
        ),
    }
}
