//! Microbenchmarks of the hot functions on the decision path. Each handles 128 decisions, the size of a log
//! entry with 256 transactions in flight. Run with `cargo bench -p synod-coordinator`.
#![allow(missing_docs, reason = "criterion's macro generates a public function")]

mod support;

use bytes::Bytes;
use criterion::{BatchSize, Bencher, Criterion, Throughput, criterion_group, criterion_main};
use prost::Message as _;
use std::hint::black_box;
use support::{CLUSTER_ID, GROUP_COUNT, RESOURCES, START_TIME, commands, decide};
use synod_coordinator_core::entry;
use synod_coordinator_core::paxos::Slot;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::history::TransactionReport;
use synod_proto::ids::{BranchId, RequestId, ResourceId, UnixMillis};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Outcome, SessionRequest, SessionResponse};
use synod_proto::wire::BranchPacker;
use synod_proto::{v1, wire};

/// Size of the outcome table when an entry is applied. It determines the depth of the table's maps.
const OUTCOME_COUNT: u64 = 781 * GROUP_COUNT;

fn value(commands: &[Bytes]) -> Bytes {
    entry::encode(START_TIME, UnixMillis(0), commands)
}

/// Returns the log entry that records that every branch of a batch has acknowledged.
fn delivered(from: u64) -> Bytes {
    let gtids = (from..from + GROUP_COUNT).map(|number| decide(number).gtid);
    value(&[Command::Delivered(gtids.collect()).encode()])
}

/// Returns a state machine in steady state: all batches but the last are delivered.
fn machine() -> StateMachine {
    let mut machine = StateMachine::default();
    let first = [
        Command::Establish(CLUSTER_ID).encode(),
        Command::Attach(RESOURCES.map(Into::into).to_vec(), None).encode(),
    ];
    machine.apply(Slot(1), &value(&first)).expect("a valid entry");
    let mut apply = |entry: Bytes| {
        let slot = machine.applied_up_to().next();
        machine.apply(slot, &entry).expect("a valid entry");
    };
    for from in (0..OUTCOME_COUNT / GROUP_COUNT).map(|group| group * GROUP_COUNT) {
        apply(value(&commands(from)));
        if from + GROUP_COUNT < OUTCOME_COUNT {
            apply(delivered(from));
        }
    }
    machine
}

fn apply(bencher: &mut Bencher<'_>, machine: &StateMachine, entry: &Bytes) {
    bencher.iter_batched_ref(
        || machine.clone(),
        |machine| {
            let slot = machine.applied_up_to().next();
            black_box(machine.apply(slot, entry).expect("a valid entry"))
        },
        BatchSize::LargeInput,
    );
}

/// Measures eviction of the outcomes that the watermark passes.
fn eviction(criterion: &mut Criterion) {
    let machine = machine();
    let entry = entry::encode(START_TIME.plus(512), START_TIME.plus(512), &[]);
    let mut after = machine.clone();
    let slot = after.applied_up_to().next();
    after.apply(slot, &entry).expect("a valid entry");
    let count = machine.outcomes().count() - after.outcomes().count();
    assert!(count > 10_000, "the watermark passed too few outcomes: {count}");
    let mut group = criterion.benchmark_group("watermark");
    group.throughput(Throughput::Elements(count as u64));
    group.bench_function("evict half a second of outcomes", |bencher| {
        apply(bencher, &machine, &entry);
    });
    group.finish();
}

/// Returns the branches of one batch, in delivery order.
fn branches() -> Vec<(ResourceId, BranchId)> {
    let mut branches = Vec::new();
    for decide in (0..GROUP_COUNT).map(decide) {
        let Proposal::Commit { branches: named, .. } = decide.proposal else {
            unreachable!("all proposals are commits");
        };
        branches.extend(named.into_iter().map(|named| {
            let branch = BranchId {
                gtid: decide.gtid,
                call: named.call,
                execution: named.execution,
            };
            (named.resource, branch)
        }));
    }
    branches
}

/// Measures the packed encoding: the leader packs deliveries and unpacks acknowledgements.
fn deliveries(criterion: &mut Criterion) {
    let branches = branches();
    let mut group = criterion.benchmark_group("two branches of 128 decisions");
    group.throughput(Throughput::Elements(GROUP_COUNT));
    group.bench_function("encode the deliveries", |bencher| {
        bencher.iter(|| {
            let deliver = |(resource, branch): &(ResourceId, BranchId)| SessionResponse::Deliver {
                branch: *branch,
                resource: *resource,
                outcome: Outcome::Committed,
            };
            black_box(wire::responses(branches.iter().map(deliver), |_| None).encode_to_vec())
        });
    });
    let pack = || {
        let mut packer = BranchPacker::default();
        for (resource, branch) in &branches {
            packer.push(*resource, *branch);
        }
        packer.finish()
    };
    group.bench_function("pack the acknowledgements", |bencher| {
        bencher.iter(|| black_box(pack()));
    });
    let packed = pack();
    group.bench_function("unpack the acknowledgements", |bencher| {
        bencher.iter(|| {
            for one in &packed {
                black_box(wire::unpack_branches(one).expect("valid branches"));
            }
        });
    });
    group.finish();
}

fn decisions(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("128 decisions");
    group.throughput(Throughput::Elements(GROUP_COUNT));
    let encoded = commands(OUTCOME_COUNT);

    group.bench_function("validate the proposals", |bencher| {
        bencher.iter(|| {
            for command in &encoded {
                black_box(Decide::decode(command).expect("a valid command"));
            }
        });
    });
    group.bench_function("encode the entry", |bencher| {
        bencher.iter(|| black_box(value(&encoded)));
    });
    let machine = machine();
    for (name, entry) in [
        ("apply the entry", value(&encoded)),
        (
            "apply the acknowledgements of all branches",
            delivered(OUTCOME_COUNT - GROUP_COUNT),
        ),
    ] {
        group.bench_function(name, |bencher| apply(bencher, &machine, &entry));
    }

    let requests = encoded.iter().zip(1..).map(|(command, number)| {
        v1::SessionRequest::from(SessionRequest::Decide {
            request: RequestId(number),
            command: command.clone(),
            hints: RoutingHints::NONE,
            report: TransactionReport::typical(RESOURCES),
        })
    });
    let message = Bytes::from(
        v1::SessionRequests {
            requests: requests.collect(),
            acknowledged: Vec::new(),
        }
        .encode_to_vec(),
    );
    group.bench_function("decode a session message", |bencher| {
        bencher.iter(|| {
            let message = v1::SessionRequests::decode(message.clone()).expect("a valid message");
            for request in message.requests {
                black_box(SessionRequest::try_from(request).expect("a valid request"));
            }
        });
    });
    group.bench_function("encode a session message", |bencher| {
        bencher.iter(|| {
            let decided = |number| SessionResponse::Recorded {
                request: RequestId(number),
                decision: Decision::Committed,
            };
            let message = wire::responses((0..GROUP_COUNT).map(decided), |_| None);
            black_box(message.encode_to_vec())
        });
    });
    group.finish();
}

criterion_group!(benches, decisions, deliveries, eviction);
criterion_main!(benches);
