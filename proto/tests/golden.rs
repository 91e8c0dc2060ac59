//! Golden tests for the log format: a log written by any released version must be readable by every later one
//! (J9).

use crate::fixture;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_proto::auth::Identity;
use synod_proto::command::{
    BranchRef, Command, CommandError, Decide, MembershipChange, Proposal, RequiredLock,
};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{
    CallId, ClaimId, ClusterId, ExecutionId, FencingToken, Gtid, Incarnation, LeaseId, ReplicaId, ResourceId,
    UnixMillis, Version,
};
use synod_proto::limits::{
    MAX_BRANCHES, MAX_COMMAND_BYTES, MAX_NAME_BYTES, MAX_REQUIRED_LOCKS, MAX_TEXT_BYTES,
};
use synod_proto::locks::{ForceRelease, LeaseGrant, LockClaim, LockCommand, LockMode, LockName, PutValue};
use synod_proto::loss::{LossCommand, LostSpan, Witness};
use synod_proto::session::{AbortCause, AbortKind, Outcome};
use synod_proto::text::AuditInfo;
use synod_proto::version::ProtocolVersion;

fn fixtures() -> BTreeMap<&'static str, Bytes> {
    fixture::read(include_str!("fixtures/commands.txt"))
}

fn gtid() -> Gtid {
    "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().expect("a gtid")
}

fn branch(call: u64, execution: u64, resource: u8) -> BranchRef {
    BranchRef {
        call: CallId(call),
        execution: ExecutionId(execution),
        resource: ResourceId([resource; 16]),
    }
}

fn decide(proposal: Proposal) -> Decide {
    Decide {
        cluster_id: ClusterId([0x11; 16]),
        gtid: gtid(),
        deadline: gtid().began_at().plus(30_000),
        proposal,
        required_locks: Vec::new(),
    }
}

fn identity(text: &str) -> Identity {
    text.parse().expect("an identity")
}

fn name(text: &str) -> LockName {
    text.parse().expect("a name")
}

/// Returns one lock command of each type, with and without optional fields.
fn lock_commands() -> [(&'static str, LockCommand); 8] {
    let lease = LeaseId([0x55; 16]);
    let grant = LeaseGrant {
        lease,
        ttl_ms: 3000,
        lock_delay_ms: 500,
        holder: "ann".into(),
        owner: Some(identity("ann.shop")),
    };
    let claim = LockClaim {
        lease,
        id: ClaimId(7),
        names: vec![name("stock")],
        mode: LockMode::Exclusive,
        waits: true,
        value: Some(Bytes::from_static(b"ann")),
    };
    let permits = LockClaim {
        id: ClaimId(8),
        names: vec![name("a"), name("b")],
        mode: LockMode::Permit { of: 3 },
        waits: false,
        value: None,
        ..claim.clone()
    };
    let take = ForceRelease {
        name: name("stock"),
        audit_info: AuditInfo::new("ann", "back"),
    };
    let put = PutValue {
        name: name("stock"),
        value: Some(Bytes::from_static(b"42")),
        expected: Some(Version::NONE),
        token: Some(FencingToken(1 << 16)),
        id: 42,
    };
    [
        ("grant a lease", LockCommand::Grant(grant)),
        ("end a lease", LockCommand::Revoke(lease)),
        ("expire a lease", LockCommand::Expire(lease, Version(1 << 16))),
        ("claim a lock", LockCommand::Claim(claim)),
        ("claim permits", LockCommand::Claim(permits)),
        ("release a claim", LockCommand::Release(lease, ClaimId(7))),
        ("take a lock", LockCommand::ForceRelease(take)),
        ("put a value", LockCommand::Put(put)),
    ]
}

fn change(
    replica: u8,
    incarnation: Option<Incarnation>,
    (voters, learners): (Vec<u8>, Vec<u8>),
    reason: &str,
) -> Command {
    let change = MembershipChange {
        replica: ReplicaId(replica),
        incarnation,
        voters: voters.into_iter().map(ReplicaId).collect(),
        learners: learners.into_iter().map(ReplicaId).collect(),
        addresses: incarnation
            .iter()
            .flat_map(|_| [1, replica])
            .map(|id| (ReplicaId(id), format!("r{id}:1")))
            .collect(),
    };
    Command::ChangeMembers(change, AuditInfo::new("ann", reason))
}

fn abort(kind: AbortKind) -> Command {
    Command::Decide(decide(Proposal::Abort {
        cause: AbortCause::new(kind, ""),
        branches: Vec::new(),
    }))
}

/// Returns the expected values of the fixtures.
fn commands() -> BTreeMap<&'static str, Command> {
    let commit = Proposal::Commit {
        branches: vec![branch(7, u64::MAX, 0x22), branch(8, 1, 0x33)],
        read_only_count: 3,
    };
    let with_lock = Decide {
        required_locks: vec![RequiredLock {
            name: name("stock"),
            token: FencingToken(42),
        }],
        ..decide(Proposal::Commit {
            branches: Vec::new(),
            read_only_count: 0,
        })
    };
    let voted = Proposal::Abort {
        cause: AbortCause::new(AbortKind::VotedAbort, "out of stock!").with_branch(CallId(7), ExecutionId(9)),
        branches: vec![branch(7, 8, 0x22)],
    };
    let later = Gtid::new(gtid().began_at().plus(1), [0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0f]);
    let locks = lock_commands().map(|(name, change)| (name, Command::Locks(change)));
    let others = [
        ("noop", Command::Noop),
        ("establish", Command::Establish(ClusterId([0x11; 16]))),
        ("commit", Command::Decide(decide(commit))),
        ("commit with a required lock", Command::Decide(with_lock)),
        ("abort by a branch", Command::Decide(decide(voted))),
        ("abort requested", abort(AbortKind::Requested)),
        ("abort rollback-only", abort(AbortKind::RollbackOnly)),
        ("abort dropped", abort(AbortKind::Dropped)),
        ("abort deadline", abort(AbortKind::Deadline)),
        ("abort operator", abort(AbortKind::Operator)),
        ("abort lock-lost", abort(AbortKind::LockLost)),
        ("abort initiator-lost", abort(AbortKind::InitiatorLost)),
        ("delivered", Command::Delivered(vec![gtid(), later])),
        (
            "settle",
            Command::Settle(
                gtid().branch(CallId(7), ExecutionId(9)),
                AuditInfo::new("ann", "disk was öld"),
            ),
        ),
        (
            "attach",
            Command::Attach(vec![ResourceId([0x22; 16]).into()], None),
        ),
        (
            "attach with names",
            Command::Attach(
                vec![
                    Database {
                        id: ResourceId([0x22; 16]),
                        name: DatabaseName::new("wallets"),
                    },
                    ResourceId([0x33; 16]).into(),
                ],
                Some(identity("ann.shop")),
            ),
        ),
        (
            "abort before",
            Command::AbortBefore(UnixMillis(1_645_557_742_000)),
        ),
        (
            "confirm clocks",
            Command::ConfirmClocks(UnixMillis(1_645_557_742_000), AuditInfo::new("ann", "back")),
        ),
        (
            "readmit",
            change(
                3,
                Some(Incarnation([0x44; 16])),
                ([1, 2, 3].into(), [].into()),
                "new disk",
            ),
        ),
        (
            "add",
            change(
                4,
                Some(Incarnation([0x44; 16])),
                ([1, 2, 3].into(), [4].into()),
                "new machine",
            ),
        ),
        ("remove", change(1, None, ([2, 3, 4].into(), [].into()), "sold")),
        (
            "commit lost",
            Command::CommitLost(
                Gtid::new(UnixMillis(1_645_557_742_000), [7; 10]),
                vec![branch(1, 2, 3)],
                AuditInfo::new("ann", "seen in the other"),
            ),
        ),
        (
            "end restore",
            Command::EndRestore(AuditInfo::new("ann", "compared")),
        ),
        ("lead", Command::Lead(ReplicaId(2), AuditInfo::new("ann", "busy"))),
        (
            "set owner",
            Command::SetOwner(
                ResourceId([0x22; 16]),
                identity("bob.shop"),
                AuditInfo::new("ann", "moved"),
            ),
        ),
        ("raise version", Command::RaiseVersion(ProtocolVersion(300))),
    ];
    others.into_iter().chain(locks).chain(loss_commands()).collect()
}

fn loss_commands() -> [(&'static str, Command); 5] {
    let (resource, branch) = (ResourceId([0x22; 16]), gtid().branch(CallId(1), ExecutionId(2)));
    let (from, up_to) = (UnixMillis(1_000), UnixMillis(2_000));
    let by = || AuditInfo::new("ann", "compared");
    let commands = [
        (
            "witness",
            LossCommand::Witness(vec![(resource, Witness { branch, up_to })]),
        ),
        (
            "resolve held",
            LossCommand::Resolve(gtid(), Outcome::Aborted, by()),
        ),
        (
            "release loss",
            LossCommand::Release(vec![(resource, LostSpan { from, up_to })], by()),
        ),
        ("contradict", LossCommand::Contradict(branch, resource)),
        (
            "report loss",
            LossCommand::Report(resource, LostSpan { from, up_to }),
        ),
    ];
    commands.map(|(name, command)| (name, Command::Loss(command)))
}

#[test]
fn commands_encode_to_the_fixtures() {
    let encoded: BTreeMap<_, _> = commands()
        .into_iter()
        .map(|(name, command)| (name, command.encode()))
        .collect();
    assert_eq!(encoded, fixtures());
}

#[test]
fn fixtures_decode_to_the_commands() {
    let decoded: BTreeMap<_, _> = fixtures()
        .into_iter()
        .map(|(name, bytes)| (name, Command::decode(&bytes)))
        .collect();
    let expected: BTreeMap<_, _> = commands()
        .into_iter()
        .map(|(name, command)| (name, Ok(command)))
        .collect();
    assert_eq!(decoded, expected);
}

/// Every variant needs a fixture. Adding a variant makes this match fail to compile, as a reminder.
#[test]
fn every_command_has_a_fixture() {
    let tag = |command: &Command| match command {
        Command::Noop => 0,
        Command::Establish(_) => 1,
        Command::Decide(_) => 2,
        Command::Delivered(_) => 3,
        Command::Settle(..) => 4,
        Command::Attach(..) => 5,
        Command::AbortBefore(_) => 6,
        Command::ConfirmClocks(..) => 7,
        Command::ChangeMembers(..) => 8,
        Command::Locks(_) => 9,
        Command::EndRestore(_) => 10,
        Command::CommitLost(..) => 11,
        Command::RaiseVersion(_) => 12,
        Command::Lead(..) => 13,
        Command::SetOwner(..) => 14,
        Command::Loss(_) => 15,
    };
    let tags: std::collections::BTreeSet<u8> = commands().values().map(tag).collect();
    assert!(tags.into_iter().eq(0..=15));
}

/// Returns the fixture's bytes, overwritten at offset `at`.
fn patched(name: &str, at: usize, bytes: &[u8]) -> Bytes {
    let mut command = fixtures()[name].to_vec();
    command[at..at + bytes.len()].copy_from_slice(bytes);
    command.into()
}

/// Input that no encoder produces is rejected with a specific error (A20), including a lease without an
/// expiry (I13).
#[test] // Covers I13.
fn invalid_commands_are_rejected_with_specific_errors() {
    let decode = |bytes: Bytes| Command::decode(&bytes).expect_err("rejected");
    let unknown = |what, tag| CommandError::Unknown { what, tag };
    let limit = |what, max| CommandError::Limit { what, max };

    assert_eq!(decode(Bytes::new()), CommandError::Length);
    assert_eq!(decode(patched("noop", 0, &[16])), unknown("command", 16));
    // An identity is stored in lowercase, and another spelling would be a second encoding.
    assert_eq!(
        decode(patched("set owner", 19, b"B")),
        CommandError::Malformed { what: "identity" }
    );
    assert_eq!(
        decode(patched("commit", 1, &[1])),
        unknown("version of Decide", 1)
    );
    // Byte 24 holds the UUID version: it follows 2 header bytes, 16 of cluster id and 6 of timestamp.
    assert_eq!(
        decode(patched("commit", 24, &[0x4c])),
        CommandError::Malformed { what: "gtid" }
    );
    assert_eq!(decode(patched("commit", 42, &[3])), unknown("verdict", 3));
    assert_eq!(
        decode(patched("commit", 47, &65u16.to_be_bytes())),
        limit("branches", MAX_BRANCHES)
    );
    // Make the second branch's call id smaller than the first one's.
    assert_eq!(
        decode(patched("commit", 81, &6u64.to_be_bytes())),
        CommandError::Order
    );
    assert_eq!(
        decode(patched("abort requested", 43, &[0])),
        unknown("abort cause", 0)
    );
    assert_eq!(
        decode(patched("abort requested", 44, &[2])),
        unknown("optional", 2)
    );
    assert_eq!(
        decode(patched("abort requested", 45, &513u16.to_be_bytes())),
        limit("cause", MAX_TEXT_BYTES)
    );
    assert_eq!(
        decode(patched("settle", 35, &[0xff])),
        CommandError::Malformed { what: "author" }
    );
    assert_eq!(
        decode(patched("delivered", 1, &1025u16.to_be_bytes())),
        limit("gtids", 1024)
    );
    assert_eq!(
        decode(patched("attach", 1, &65u16.to_be_bytes())),
        limit("resources", 64)
    );
    // A database name with a control character.
    assert_eq!(
        decode(patched("attach with names", 21, b"\n")),
        CommandError::Malformed {
            what: "database name"
        }
    );
    assert_eq!(
        decode(patched("remove", 3, &[0, 0])),
        CommandError::Malformed { what: "voters" }
    );
    // Give both addresses the same replica id.
    assert_eq!(
        decode(patched("readmit", 28, &[3])),
        CommandError::Malformed { what: "addresses" }
    );
    // A zero TTL, a trailing byte, and a non-minimal varint.
    let change = CommandError::Malformed {
        what: "change of leases, locks or values",
    };
    assert_eq!(decode(patched("grant a lease", 19, &[0x80, 0])), change);
    assert_eq!(
        decode([&fixtures()["end a lease"][..], &[0]].concat().into()),
        change
    );
    assert_eq!(
        decode([&fixtures()["put a value"][..18], &[0xaa, 0]].concat().into()),
        change
    );
    assert_eq!(
        decode(vec![0; MAX_COMMAND_BYTES + 1].into()),
        limit("bytes of command", MAX_COMMAND_BYTES)
    );
    assert_eq!(Decide::decode(&fixtures()["noop"]), Err(unknown("proposal", 0)));
}

/// T2: a commit lists one execution of a call; an abort may list both.
#[test]
fn commit_lists_one_execution_per_call() {
    let two = vec![branch(7, 1, 0x22), branch(7, 2, 0x22)];
    let commit = decide(Proposal::Commit {
        branches: two.clone(),
        read_only_count: 0,
    });
    assert_eq!(Decide::decode(&commit.encode()), Err(CommandError::TwoExecutions));
    let abort = decide(Proposal::Abort {
        cause: AbortCause::new(AbortKind::RollbackOnly, ""),
        branches: two,
    });
    assert_eq!(Decide::decode(&abort.encode()), Ok(abort));
}

/// T5: lists that differ only in order or duplicates would look like different proposals.
#[test]
fn branches_must_be_sorted_and_unique() {
    for pair in [[(7, 1), (7, 1)], [(7, 2), (7, 1)], [(8, 1), (7, 1)]] {
        let branches = pair
            .map(|(call, execution)| branch(call, execution, 0x22))
            .to_vec();
        let commit = decide(Proposal::Commit {
            branches,
            read_only_count: 0,
        });
        assert_eq!(
            Decide::decode(&commit.encode()),
            Err(CommandError::Order),
            "{pair:?}"
        );
    }
}

/// The largest commit record fits within the command size limit (A20).
#[test]
fn the_largest_commit_fits() {
    let widest = |call| branch(call, u64::MAX, 0xff);
    let count = u64::try_from(MAX_BRANCHES).expect("small");
    let largest = Decide {
        required_locks: vec![
            RequiredLock {
                name: name(&"x".repeat(MAX_NAME_BYTES)),
                token: FencingToken(u64::MAX)
            };
            MAX_REQUIRED_LOCKS
        ],
        deadline: UnixMillis(u64::MAX),
        ..decide(Proposal::Commit {
            branches: (0..count).map(widest).collect(),
            read_only_count: u32::MAX,
        })
    };
    let bytes = largest.encode();
    assert!(bytes.len() <= MAX_COMMAND_BYTES, "{} bytes", bytes.len());
    assert_eq!(Decide::decode(&bytes), Ok(largest));
}

/// An undecodable command must not reach the log (A8), so the leader panics before proposing it.
#[test]
#[should_panic(expected = "cannot encode a command that replicas could not decode")]
fn undecodable_command_is_not_encoded() {
    let _ = Command::Delivered(vec![gtid(); 1025]).encode();
}
