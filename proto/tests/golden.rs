//! The log's format is pinned: a log written by any released version is read by every later one (J9).

use crate::fixture;
use bytes::Bytes;
use std::collections::BTreeMap;
use synod_proto::command::{ChangeMembers, Command, CommandError, Decide, Guard, NamedBranch, Proposal};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::{
    CallId, ClaimId, ExecutionId, FencingToken, Gtid, Incarnation, LeaseId, Lineage, ReplicaId, ResourceId,
    UnixMillis, Version,
};
use synod_proto::limits::{
    BRANCH_COUNT_MAX, COMMAND_BYTES_MAX, GUARD_COUNT_MAX, NAME_BYTES_MAX, TEXT_BYTES_MAX,
};
use synod_proto::locks::{Change, Claim, ForceRelease, Grant, Mode, Name, Put};
use synod_proto::session::{AbortCause, AbortKind};
use synod_proto::text::Signature;
use synod_proto::version::ProtocolVersion;

fn fixtures() -> BTreeMap<&'static str, Bytes> {
    fixture::read(include_str!("fixtures/commands.txt"))
}

fn gtid() -> Gtid {
    "017f22e2-79b0-7cc3-98c4-dc0c0c07398f".parse().expect("a gtid")
}

fn branch(call: u64, execution: u64, resource: u8) -> NamedBranch {
    NamedBranch {
        call: CallId(call),
        execution: ExecutionId(execution),
        resource: ResourceId([resource; 16]),
        proof: 0,
    }
}

fn decide(proposal: Proposal) -> Decide {
    Decide {
        lineage: Lineage([0x11; 16]),
        gtid: gtid(),
        deadline: gtid().began_at().plus(30_000),
        proposal,
        guards: Vec::new(),
    }
}

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

/// One change of every kind, with and without its optional parts.
fn changes_of_locks() -> [(&'static str, Change); 8] {
    let lease = LeaseId([0x55; 16]);
    let grant = Grant {
        lease,
        ttl_ms: 3000,
        lock_delay_ms: 500,
        holder: "ann".into(),
    };
    let claim = Claim {
        lease,
        id: ClaimId(7),
        names: vec![name("stock")],
        mode: Mode::Exclusive,
        waits: true,
        value: Some(Bytes::from_static(b"ann")),
    };
    let permits = Claim {
        id: ClaimId(8),
        names: vec![name("a"), name("b")],
        mode: Mode::Permit { of: 3 },
        waits: false,
        value: None,
        ..claim.clone()
    };
    let take = ForceRelease {
        name: name("stock"),
        signature: Signature::new("ann", "back"),
    };
    let put = Put {
        name: name("stock"),
        value: Some(Bytes::from_static(b"42")),
        expected: Some(Version::NONE),
        token: Some(FencingToken(1 << 16)),
        id: 42,
    };
    [
        ("grant a lease", Change::Grant(grant)),
        ("end a lease", Change::End(lease)),
        ("expire a lease", Change::Expire(lease, Version(1 << 16))),
        ("claim a lock", Change::Claim(claim)),
        ("claim permits", Change::Claim(permits)),
        ("release a claim", Change::Release(lease, ClaimId(7))),
        ("take a lock", Change::ForceRelease(take)),
        ("put a value", Change::Put(put)),
    ]
}

fn change(
    replica: u8,
    incarnation: Option<Incarnation>,
    (voters, learners): (Vec<u8>, Vec<u8>),
    reason: &str,
) -> Command {
    let change = ChangeMembers {
        replica: ReplicaId(replica),
        incarnation,
        voters: voters.into_iter().map(ReplicaId).collect(),
        learners: learners.into_iter().map(ReplicaId).collect(),
    };
    Command::ChangeMembers(change, Signature::new("ann", reason))
}

fn abort(kind: AbortKind) -> Command {
    Command::Decide(decide(Proposal::Abort {
        cause: AbortCause::new(kind, ""),
        branches: Vec::new(),
    }))
}

/// What the fixtures say.
fn commands() -> BTreeMap<&'static str, Command> {
    let with_proof = NamedBranch {
        proof: 0x0123_4567_89ab_cdef,
        ..branch(7, u64::MAX, 0x22)
    };
    let commit = Proposal::Commit {
        branches: vec![with_proof, branch(8, 1, 0x33)],
        read_only_count: 3,
    };
    let guarded = Decide {
        guards: vec![Guard {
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
    let locks = changes_of_locks().map(|(name, change)| (name, Command::Locks(change)));
    let others = [
        ("noop", Command::Noop),
        ("establish", Command::Establish(Lineage([0x11; 16]))),
        ("commit", Command::Decide(decide(commit))),
        ("commit with guards", Command::Decide(guarded)),
        ("abort by a branch", Command::Decide(decide(voted))),
        ("abort requested", abort(AbortKind::Requested)),
        ("abort rollback-only", abort(AbortKind::RollbackOnly)),
        ("abort dropped", abort(AbortKind::Dropped)),
        ("abort deadline", abort(AbortKind::Deadline)),
        ("abort operator", abort(AbortKind::Operator)),
        ("abort lock-lost", abort(AbortKind::LockLost)),
        ("delivered", Command::Delivered(vec![gtid(), later])),
        (
            "settle",
            Command::Settle(
                gtid().branch(CallId(7), ExecutionId(9)),
                Signature::new("ann", "disk was öld"),
            ),
        ),
        ("attach", Command::Attach(vec![ResourceId([0x22; 16]).into()])),
        (
            "attach with names",
            Command::Attach(vec![
                Database {
                    id: ResourceId([0x22; 16]),
                    name: DatabaseName::new("wallets"),
                },
                ResourceId([0x33; 16]).into(),
            ]),
        ),
        (
            "abort before",
            Command::AbortBefore(UnixMillis(1_645_557_742_000)),
        ),
        (
            "confirm clocks",
            Command::ConfirmClocks(UnixMillis(1_645_557_742_000), Signature::new("ann", "back")),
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
                Signature::new("ann", "seen in the other"),
            ),
        ),
        (
            "end restore",
            Command::EndRestore(Signature::new("ann", "compared")),
        ),
        ("lead", Command::Lead(ReplicaId(2), Signature::new("ann", "busy"))),
        ("raise version", Command::RaiseVersion(ProtocolVersion(300))),
    ];
    others.into_iter().chain(locks).collect()
}

#[test]
fn commands_have_the_bytes_of_the_fixtures() {
    let encoded: BTreeMap<_, _> = commands()
        .into_iter()
        .map(|(name, command)| (name, command.encode()))
        .collect();
    assert_eq!(encoded, fixtures());
}

#[test]
fn the_fixtures_are_read_as_these_commands() {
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

/// Every variant needs a fixture. This match does not compile when a variant is added, so that whoever adds it reads
/// this.
#[test]
fn no_command_is_without_a_fixture() {
    let tag = |command: &Command| match command {
        Command::Noop => 0,
        Command::Establish(_) => 1,
        Command::Decide(_) => 2,
        Command::Delivered(_) => 3,
        Command::Settle(..) => 4,
        Command::Attach(_) => 5,
        Command::AbortBefore(_) => 6,
        Command::ConfirmClocks(..) => 7,
        Command::ChangeMembers(..) => 8,
        Command::Locks(_) => 9,
        Command::EndRestore(_) => 10,
        Command::CommitLost(..) => 11,
        Command::RaiseVersion(_) => 12,
        Command::Lead(..) => 13,
    };
    let tags: std::collections::BTreeSet<u8> = commands().values().map(tag).collect();
    assert!(tags.into_iter().eq(0..=13));
}

/// The fixture's bytes with one place overwritten.
fn patched(name: &str, at: usize, bytes: &[u8]) -> Bytes {
    let mut command = fixtures()[name].to_vec();
    command[at..at + bytes.len()].copy_from_slice(bytes);
    command.into()
}

/// What no encoder writes is refused with its own reason (A20): a lease without an end, too (I13).
#[test]
fn strange_commands_are_refused_by_name() {
    let decode = |bytes: Bytes| Command::decode(&bytes).expect_err("refused");
    let unknown = |what, tag| CommandError::Unknown { what, tag };
    let limit = |what, max| CommandError::Limit { what, max };

    assert_eq!(decode(Bytes::new()), CommandError::Length);
    assert_eq!(decode(patched("noop", 0, &[14])), unknown("command", 14));
    assert_eq!(
        decode(patched("commit", 1, &[2])),
        unknown("version of Decide", 2)
    );
    // Byte 24 holds the version of the UUID: 2 bytes of head, 16 of lineage, 6 of time.
    assert_eq!(
        decode(patched("commit", 24, &[0x4c])),
        CommandError::Malformed { what: "gtid" }
    );
    assert_eq!(decode(patched("commit", 42, &[3])), unknown("verdict", 3));
    assert_eq!(
        decode(patched("commit", 47, &65u16.to_be_bytes())),
        limit("branches", BRANCH_COUNT_MAX)
    );
    // The second branch's call made smaller than, then equal to, the first one's.
    assert_eq!(
        decode(patched("commit", 89, &6u64.to_be_bytes())),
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
        limit("cause", TEXT_BYTES_MAX)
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
    // A lease of no time at all, a byte too many, and a varint that is longer than it must be.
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
        decode(vec![0; COMMAND_BYTES_MAX + 1].into()),
        limit("bytes of command", COMMAND_BYTES_MAX)
    );
    assert_eq!(Decide::decode(&fixtures()["noop"]), Err(unknown("proposal", 0)));
}

/// T2: a commit names one execution of a call; an abort may tell both.
#[test]
fn a_commit_names_one_execution_of_a_call() {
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

/// T5: two lists that differ only by a repeated branch or by their order would look like different proposals.
#[test]
fn branches_come_in_order_and_once() {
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

/// The largest commit record fits its limit with room for what is reserved (A20).
#[test]
fn the_largest_commit_fits() {
    let widest = |call| NamedBranch {
        proof: u64::MAX,
        ..branch(call, u64::MAX, 0xff)
    };
    let count = u64::try_from(BRANCH_COUNT_MAX).expect("small");
    let largest = Decide {
        guards: vec![
            Guard {
                name: name(&"x".repeat(NAME_BYTES_MAX)),
                token: FencingToken(u64::MAX)
            };
            GUARD_COUNT_MAX
        ],
        deadline: UnixMillis(u64::MAX),
        ..decide(Proposal::Commit {
            branches: (0..count).map(widest).collect(),
            read_only_count: u32::MAX,
        })
    };
    let bytes = largest.encode();
    assert!(bytes.len() <= COMMAND_BYTES_MAX, "{} bytes", bytes.len());
    assert_eq!(Decide::decode(&bytes), Ok(largest));
}

/// A command that no replica can decode must not reach the log (A8): the leader that made it fails before it proposes.
#[test]
#[should_panic(expected = "a command that no replica could read")]
fn an_unreadable_command_is_not_encoded() {
    let _ = Command::Delivered(vec![gtid(); 1025]).encode();
}
