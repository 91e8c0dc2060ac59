//! Tests of the lock state machine. Ids refer to failure modes seen in other systems.

use super::{LockEvent, MAX_CHANGES};
use crate::entry;
use crate::state_machine::checkpoint::{FORMAT, StateDecoder};
use crate::state_machine::{ApplyResult, StateMachine};
use alloc::string::ToString as _;
use alloc::vec;
use alloc::vec::Vec;
use bytes::Bytes;
use synod_proto::command::{BranchRef, Command, Decide, Proposal, RequiredLock};
use synod_proto::ids::{
    CallId, ClaimId, ClusterId, ExecutionId, FencingToken, Gtid, LeaseId, ResourceId, UnixMillis, Version,
};
use synod_proto::locks::{
    ForceRelease, LeaseGrant, LockClaim, LockCommand, LockMode, LockName, LockServiceResponse, PutValue,
};
use synod_proto::loss::LossCommand;
use synod_proto::session::{AbortKind, Decision, TransactionFilter};
use synod_proto::text::AuditInfo;
use synod_proto::version::ProtocolVersion;

const WALL: UnixMillis = UnixMillis(1_767_225_600_000);

struct LockFixture(StateMachine);

fn name(text: &str) -> LockName {
    text.parse().expect("a name")
}

fn lease(number: u8) -> LeaseId {
    LeaseId([number; 16])
}

fn claim(number: u8, names: &[&str]) -> LockClaim {
    LockClaim {
        lease: lease(number),
        id: ClaimId(1),
        names: names.iter().map(|text| name(text)).collect(),
        mode: LockMode::Exclusive,
        waits: true,
        value: None,
    }
}

impl LockFixture {
    /// Creates a log with `lease_count` leases.
    fn new(lease_count: u8) -> Self {
        let mut log = Self(StateMachine::default());
        log.entry(&[Command::Establish(ClusterId([1; 16]))]);
        for number in 1..=lease_count {
            log.grant(number, 0);
        }
        log
    }

    fn entry(&mut self, commands: &[Command]) -> Vec<ApplyResult> {
        let commands: Vec<Bytes> = commands.iter().map(Command::encode).collect();
        let value = entry::encode(WALL, UnixMillis(0), &commands);
        let slot = self.0.applied_up_to().next();
        let results = self.0.apply(slot, &value).expect("a valid entry");
        assert!(
            self.0.locks().is_valid(),
            "a checkpoint of this state would be rejected"
        );
        results
    }

    fn change(&mut self, change: LockCommand) -> ApplyResult {
        self.entry(&[Command::Locks(change)]).remove(0)
    }

    fn grant(&mut self, number: u8, lock_delay_ms: u32) {
        let grant = LeaseGrant {
            lease: lease(number),
            ttl_ms: 1_000,
            lock_delay_ms,
            holder: "somebody".to_string(),
            owner: None,
        };
        assert_eq!(
            self.change(LockCommand::Grant(grant)),
            ApplyResult::Locks(LockServiceResponse::Done)
        );
    }

    /// Applies a claim and returns its token if it was granted immediately.
    fn claim(&mut self, claim: LockClaim) -> Option<FencingToken> {
        match self.change(LockCommand::Claim(claim)) {
            ApplyResult::Locks(LockServiceResponse::Acquired(token)) => Some(token),
            ApplyResult::ClaimQueued(..) => None,
            other => panic!("{other:?}"),
        }
    }

    fn release(&mut self, number: u8) {
        self.change(LockCommand::Release(lease(number), ClaimId(1)));
    }

    fn expire(&mut self, number: u8) {
        let version = self
            .0
            .locks()
            .version_of(lease(number))
            .expect("the lease exists");
        self.change(LockCommand::Expire(lease(number), version));
    }

    fn token(&self, number: u8) -> Option<FencingToken> {
        self.0.locks().token_of(lease(number), ClaimId(1))
    }

    /// Returns the leases whose queued claims the last entry granted.
    fn woken(&self) -> Vec<LeaseId> {
        let event = self.0.locks().events().iter();
        let held = event.filter_map(|event| match event {
            LockEvent::Acquired(lease, ..) => Some(*lease),
            _ => None,
        });
        held.collect()
    }
}

/// I1: tokens increase within one entry too, and after all state for a name was deleted.
#[test] // Covers I1.
fn fencing_tokens_always_increase() {
    let mut log = LockFixture::new(3);
    let first = log.claim(claim(1, &["a"])).expect("free");
    log.release(1);
    assert_eq!(
        log.0.locks().holds_of(&name("a")),
        vec![],
        "an idle lock leaves no state"
    );
    let applied = log.entry(&[
        Command::Locks(LockCommand::Claim(claim(1, &["a"]))),
        Command::Locks(LockCommand::Release(lease(1), ClaimId(1))),
        Command::Locks(LockCommand::Claim(claim(2, &["a"]))),
    ]);
    let tokens: Vec<FencingToken> = applied
        .iter()
        .filter_map(|one| match one {
            ApplyResult::Locks(LockServiceResponse::Acquired(token)) => Some(*token),
            _ => None,
        })
        .collect();
    assert!(
        tokens.len() == 2 && first < tokens[0] && tokens[0] < tokens[1],
        "{first} {tokens:?}"
    );
    assert_eq!(first.0 >> 16, 5, "the slot of the grant");
}

/// Each release grants the oldest queued claim, regardless of its lease.
#[test]
fn queued_claims_are_granted_in_fifo_order() {
    let mut log = LockFixture::new(5);
    assert!(log.claim(claim(1, &["a"])).is_some());
    for number in [4, 2, 5, 3] {
        assert_eq!(log.claim(claim(number, &["a"])), None);
    }
    for (holder, next) in [(1, 4), (4, 2), (2, 5), (5, 3)] {
        log.release(holder);
        assert_eq!(log.woken(), vec![lease(next)]);
    }
}

/// I2: a queued claim whose lease expires leaves the queue and is not granted.
#[test] // Covers I2.
fn expired_lease_gets_no_lock() {
    let mut log = LockFixture::new(3);
    log.claim(claim(1, &["a"]));
    log.claim(claim(2, &["a"]));
    log.claim(claim(3, &["a"]));
    log.expire(2);
    log.release(1);
    assert_eq!(log.woken(), vec![lease(3)]);
    assert_eq!(
        log.change(LockCommand::Claim(claim(2, &["a"]))),
        ApplyResult::Locks(LockServiceResponse::LeaseEnded)
    );
}

/// I3: an expiry for an earlier version of a lease has no effect.
#[test] // Covers I3.
fn expiry_of_a_stale_lease_version_has_no_effect() {
    let mut log = LockFixture::new(1);
    let version = log.0.locks().version_of(lease(1)).expect("granted");
    log.change(LockCommand::Revoke(lease(1)));
    log.grant(1, 0);
    log.claim(claim(1, &["a"]));
    log.change(LockCommand::Expire(lease(1), version));
    assert!(log.token(1).is_some());
    log.expire(1);
    assert_eq!(log.0.locks().version_of(lease(1)), None);
}

/// I9: a claim retried after a lost response is queued once. I7: under another lease it is a different claim.
#[test] // Covers I7, I9.
fn retried_claim_is_queued_once_and_release_dequeues_it() {
    let mut log = LockFixture::new(3);
    let token = log.claim(claim(1, &["a"]));
    assert_eq!(log.claim(claim(1, &["a"])), token);
    for _ in 0..2 {
        assert_eq!(log.claim(claim(2, &["a"])), None);
    }
    log.claim(claim(3, &["a"]));
    let line = vec![(lease(2), ClaimId(1)), (lease(3), ClaimId(1))];
    assert_eq!(log.0.locks().wait_queue(&name("a")), line);
    log.release(2);
    log.release(1);
    assert_eq!(log.woken(), vec![lease(3)]);
}

/// I12: with a lock delay, an expired holder's locks stay unavailable until the log ends the delay. Released
/// locks do not.
#[test] // Covers I12.
fn lock_delay_blocks_the_locks_of_an_expired_holder() {
    let mut log = LockFixture::new(2);
    log.grant(7, 500);
    let token = log.claim(claim(7, &["a"])).expect("free");
    log.claim(claim(2, &["a"]));
    log.expire(7);
    assert_eq!(log.woken(), vec![]);
    assert!(
        !log.0.locks().is_held(&name("a"), token),
        "the holder has lost the lock"
    );
    let over = log
        .0
        .locks()
        .lease(lease(7))
        .expect("the lease remains during the lock delay");
    assert_eq!((over.has_ended, over.ttl_ms), (true, 500));
    log.expire(7);
    assert_eq!(log.woken(), vec![lease(2)]);
}

/// Names that are claimed together are granted atomically, so claims cannot deadlock.
#[test]
fn multi_name_claims_do_not_deadlock() {
    let mut log = LockFixture::new(4);
    log.claim(claim(1, &["b"]));
    assert_eq!(log.claim(claim(2, &["a", "b"])), None);
    assert_eq!(log.claim(claim(3, &["a", "b"])), None);
    assert_eq!(
        log.claim(claim(4, &["a"])),
        None,
        "it is queued behind the others"
    );
    log.release(1);
    assert_eq!(log.woken(), vec![lease(2)]);
    log.release(2);
    assert_eq!(log.woken(), vec![lease(3)]);
    log.release(3);
    assert_eq!(log.woken(), vec![lease(4)]);
}

#[test]
fn shared_locks_and_semaphores_do_not_starve_writers() {
    let mut log = LockFixture::new(5);
    let shared = |number| LockClaim {
        mode: LockMode::Shared,
        ..claim(number, &["a"])
    };
    assert!(log.claim(shared(1)).is_some() && log.claim(shared(2)).is_some());
    assert_eq!(log.claim(claim(3, &["a"])), None);
    assert_eq!(log.claim(shared(4)), None);
    log.release(1);
    assert_eq!(log.woken(), vec![]);
    log.release(2);
    assert_eq!(log.woken(), vec![lease(3)]);
    log.release(3);
    assert_eq!(log.woken(), vec![lease(4)]);
    let permit = |number| LockClaim {
        mode: LockMode::Permit { of: 2 },
        ..claim(number, &["b"])
    };
    assert!(
        log.claim(LockClaim {
            id: ClaimId(2),
            ..permit(1)
        })
        .is_some()
    );
    assert!(
        log.claim(LockClaim {
            id: ClaimId(2),
            ..permit(2)
        })
        .is_some()
    );
    let at_once = LockClaim {
        waits: false,
        ..permit(5)
    };
    assert_eq!(
        log.change(LockCommand::Claim(at_once)),
        ApplyResult::Locks(LockServiceResponse::Busy)
    );
}

fn with_lock(number: u8, token: FencingToken) -> Decide {
    let branch = BranchRef {
        call: CallId(1),
        execution: ExecutionId(2),
        resource: ResourceId([9; 16]),
    };
    Decide {
        cluster_id: ClusterId([1; 16]),
        gtid: Gtid::new(WALL, [number; 10]),
        deadline: WALL.plus(30_000),
        proposal: Proposal::Commit {
            branches: vec![branch],
            read_only_count: 0,
        },
        required_locks: vec![RequiredLock {
            name: name("a"),
            token,
        }],
    }
}

fn decision(applied: &[ApplyResult]) -> &Decision {
    match applied {
        [ApplyResult::Outcome { decision, .. }] => decision,
        other => panic!("{other:?}"),
    }
}

/// I14: regardless of the holder, the lock is not granted again until the transaction is fully delivered.
#[test] // Covers I14.
fn committed_transaction_pins_its_required_lock() {
    let mut log = LockFixture::new(2);
    let token = log.claim(claim(1, &["a"])).expect("free");
    log.claim(claim(2, &["a"]));
    let decide = with_lock(1, token);
    let applied = log.entry(&[Command::Decide(decide.clone())]);
    assert_eq!(decision(&applied), &Decision::Committed);
    log.expire(1);
    assert_eq!(log.woken(), vec![]);
    // A retry after a lost response.
    let applied = log.entry(&[Command::Decide(decide.clone())]);
    assert_eq!(decision(&applied), &Decision::Committed);
    log.entry(&[Command::Delivered(vec![decide.gtid])]);
    assert_eq!(log.woken(), vec![lease(2)]);
}

#[test]
fn commit_that_requires_a_lost_lock_aborts() {
    let mut log = LockFixture::new(2);
    let token = log.claim(claim(1, &["a"])).expect("free");
    log.release(1);
    log.claim(claim(2, &["a"]));
    let applied = log.entry(&[Command::Decide(with_lock(1, token))]);
    let Decision::Aborted(cause) = decision(&applied) else {
        panic!("{applied:?}")
    };
    assert_eq!(cause.kind, AbortKind::LockLost);
    log.release(2);
    assert_eq!(
        log.0.locks().holds_of(&name("a")),
        vec![],
        "the abort pins no lock"
    );
}

#[test]
fn force_release_is_reported_to_the_holder() {
    let mut log = LockFixture::new(2);
    log.claim(claim(1, &["a"]));
    log.claim(claim(2, &["a"]));
    log.change(LockCommand::ForceRelease(ForceRelease {
        name: name("a"),
        audit_info: AuditInfo::new("ada", "it hangs"),
    }));
    assert_eq!(log.woken(), vec![lease(2)]);
    let locks = log.0.locks();
    assert_eq!(
        locks.force_released_claims(locks.lease(lease(1)).expect("the lease is alive")),
        vec![ClaimId(1)]
    );
}

fn put(text: &'static str, expected: Option<Version>) -> PutValue {
    PutValue {
        name: name("a"),
        value: Some(Bytes::from_static(text.as_bytes())),
        expected,
        token: None,
        id: text.len() as u64,
    }
}

#[test]
fn put_is_compare_and_swap_and_idempotent() {
    let mut log = LockFixture::new(1);
    let ApplyResult::Locks(LockServiceResponse::Put(version)) =
        log.change(LockCommand::Put(put("x", Some(Version::NONE))))
    else {
        panic!("the value did not exist yet")
    };
    let again = log.change(LockCommand::Put(put("x", Some(Version::NONE))));
    assert_eq!(again, ApplyResult::Locks(LockServiceResponse::Put(version)));
    let late = log.change(LockCommand::Put(put("late", Some(Version::NONE))));
    assert!(
        matches!(late, ApplyResult::Locks(LockServiceResponse::Conflict(Some(value))) if value.version == version)
    );
    let next = log.change(LockCommand::Put(put("next", Some(version))));
    assert!(matches!(next, ApplyResult::Locks(LockServiceResponse::Put(next)) if next > version));
}

/// In an election, the value is created and deleted with the lock, and only the holder can change it.
#[test]
fn election_value_is_bound_to_the_lock() {
    let mut log = LockFixture::new(2);
    let value = Some(Bytes::from_static(b"one"));
    let token = log
        .claim(LockClaim {
            value,
            ..claim(1, &["a"])
        })
        .expect("free");
    assert!(matches!(
        log.change(LockCommand::Put(put("x", None))),
        ApplyResult::Locks(LockServiceResponse::Conflict(_))
    ));
    let own = PutValue {
        token: Some(token),
        ..put("mine", None)
    };
    assert!(matches!(
        log.change(LockCommand::Put(own.clone())),
        ApplyResult::Locks(LockServiceResponse::Put(_))
    ));
    log.expire(1);
    assert_eq!(log.0.locks().value(&name("a")), None);
    let late = PutValue { id: 77, ..own };
    assert_eq!(
        log.change(LockCommand::Put(late)),
        ApplyResult::Locks(LockServiceResponse::Conflict(None))
    );
    let Some(LockServiceResponse::Changes { changes, .. }) = log.0.locks().changes("", Version::NONE) else {
        panic!("expected three changes")
    };
    let values: Vec<_> = changes.iter().map(|changed| changed.value.as_deref()).collect();
    assert_eq!(values, [Some(&b"one"[..]), Some(b"mine"), None]);
}

/// I8: watchers miss no change across leader changes and reconnects.
#[test] // Covers I8.
fn watch_returns_all_changes_or_reports_compaction() {
    let mut log = LockFixture::new(0);
    let ApplyResult::Locks(LockServiceResponse::Put(first)) = log.change(LockCommand::Put(put("x", None)))
    else {
        panic!("a value")
    };
    assert_eq!(log.0.locks().changes("a", first), None, "no later changes");
    for number in 0..=MAX_CHANGES as u64 {
        let id = 1_000 + number;
        log.change(LockCommand::Put(PutValue { id, ..put("y", None) }));
    }
    let forgotten = log.0.locks().changes("a", first);
    let Some(LockServiceResponse::Compacted { up_to }) = forgotten else {
        panic!("{forgotten:?}")
    };
    assert!(matches!(
        log.0.locks().changes("a", up_to),
        Some(LockServiceResponse::Changes { .. })
    ));
    assert_eq!(log.0.locks().changes("b", up_to), None);
}

/// A20: a checkpoint can have valid checksums and an inconsistent state. Found by fuzzing: it was accepted, and the
/// replica panicked when it used the lock table or a compressed record.
#[test] // Covers A20.
fn altered_checkpoint_is_rejected_or_usable() {
    let mut log = LockFixture::new(2);
    let token = log.claim(claim(1, &["a"])).expect("free");
    let value = Some(Bytes::from_static(b"holder"));
    log.claim(LockClaim {
        value,
        ..claim(2, &["a"])
    });
    let [pinned, delivered, aborted] = [
        with_lock(1, token),
        with_lock(2, token),
        with_lock(3, FencingToken(0)),
    ];
    let finish = Command::Delivered(vec![pinned.gtid]);
    let acknowledge = Command::Delivered(vec![delivered.gtid]);
    log.entry(&[pinned, delivered, aborted].map(Command::Decide));
    log.entry(&[acknowledge, Command::RaiseVersion(ProtocolVersion::NEWEST)]);
    let branch = Gtid::new(UnixMillis(1), [9; 10]).placeholder_branch();
    log.entry(&[Command::Loss(LossCommand::Contradict(
        branch,
        ResourceId([2; 16]),
    ))]);
    let decode = |chunks: &[Vec<u8>]| {
        let mut decoder = StateDecoder::for_format(FORMAT, ProtocolVersion::NEWEST)?;
        chunks
            .iter()
            .try_for_each(|chunk| decoder.push_chunk(chunk))
            .ok()?;
        decoder.finish()
    };
    let chunks: Vec<Vec<u8>> = log.0.encode_chunks().map(Vec::from).collect();
    assert_eq!(decode(&chunks), Some(log.0));

    for (index, chunk) in chunks.iter().enumerate() {
        for bit in 0..8 * chunk.len() {
            let mut altered = chunks.clone();
            altered[index][bit / 8] ^= 1 << (bit % 8);
            let Some(machine) = decode(&altered) else { continue };
            for (gtid, _) in machine.outcomes().page(None, TransactionFilter::All, 10) {
                assert!(
                    machine.outcomes().record(gtid).is_some(),
                    "bit {bit} of chunk {index}"
                );
            }
            let mut log = LockFixture(machine);
            log.entry(core::slice::from_ref(&finish));
            log.release(1);
            log.release(2);
        }
    }
}
