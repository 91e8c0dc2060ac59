//! Measures the few functions in which a decision spends its time, for 128 decisions: one entry holds so many with 256
//! transactions in flight. Run with `cargo bench -p synod-coordinator`.
#![allow(missing_docs, reason = "criterion's macro makes a public function")]

mod support;

use bytes::Bytes;
use criterion::{BatchSize, Bencher, Criterion, Throughput, criterion_group, criterion_main};
use prost::Message as _;
use std::hint::black_box;
use support::{BEGUN, GROUP_COUNT, LINEAGE, RESOURCES, commands, decide};
use synod_coordinator_core::entry;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::Slot;
use synod_proto::command::{Command, Decide, Proposal};
use synod_proto::ids::{BranchId, RequestId, ResourceId, UnixMillis};
use synod_proto::session::{Decision, Outcome, Request, Response};
use synod_proto::wire::BranchPacker;
use synod_proto::{v1, wire};

/// How many outcomes the register holds when an entry is applied: the depth of its maps matters.
const REGISTER_COUNT: u64 = 781 * GROUP_COUNT;

fn value(commands: &[Bytes]) -> Bytes {
    entry::encode(BEGUN, UnixMillis(0), commands)
}

/// What the log says once every branch of a group has acknowledged.
fn delivered(from: u64) -> Bytes {
    let gtids = (from..from + GROUP_COUNT).map(|number| decide(number).gtid);
    value(&[Command::Delivered(gtids.collect()).encode()])
}

/// A register that has been in use for a while: all is delivered but the last group.
fn machine() -> Machine {
    let mut machine = Machine::default();
    let first = [
        Command::Establish(LINEAGE).encode(),
        Command::Attach(RESOURCES.map(Into::into).to_vec()).encode(),
    ];
    machine.apply(Slot(1), &value(&first)).expect("a valid entry");
    let mut apply = |entry: Bytes| {
        let slot = machine.applied_up_to().next();
        machine.apply(slot, &entry).expect("a valid entry");
    };
    for from in (0..REGISTER_COUNT / GROUP_COUNT).map(|group| group * GROUP_COUNT) {
        apply(value(&commands(from)));
        if from + GROUP_COUNT < REGISTER_COUNT {
            apply(delivered(from));
        }
    }
    machine
}

fn apply(bencher: &mut Bencher<'_>, machine: &Machine, entry: &Bytes) {
    bencher.iter_batched_ref(
        || machine.clone(),
        |machine| {
            let slot = machine.applied_up_to().next();
            black_box(machine.apply(slot, entry).expect("a valid entry"))
        },
        BatchSize::LargeInput,
    );
}

/// The watermark's work: the register forgets the outcomes that it passes.
fn forgetting(criterion: &mut Criterion) {
    let machine = machine();
    let entry = entry::encode(BEGUN.plus(512), BEGUN.plus(512), &[]);
    let mut after = machine.clone();
    let slot = after.applied_up_to().next();
    after.apply(slot, &entry).expect("a valid entry");
    let count = machine.outcomes().count() - after.outcomes().count();
    assert!(count > 10_000, "the watermark passes outcomes: {count}");
    let mut group = criterion.benchmark_group("watermark");
    group.throughput(Throughput::Elements(count as u64));
    group.bench_function("forget half a second", |bencher| apply(bencher, &machine, &entry));
    group.finish();
}

/// The branches of a group, as they are delivered and acknowledged.
fn branches() -> Vec<(ResourceId, BranchId)> {
    let mut branches = Vec::new();
    for decide in (0..GROUP_COUNT).map(decide) {
        let Proposal::Commit { branches: named, .. } = decide.proposal else {
            unreachable!("only commits are made");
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

/// Deliveries and acknowledgements travel packed: the leader packs deliveries and unpacks acknowledgements.
fn deliveries(criterion: &mut Criterion) {
    let branches = branches();
    let mut group = criterion.benchmark_group("two branches of 128 decisions");
    group.throughput(Throughput::Elements(GROUP_COUNT));
    group.bench_function("write the deliveries", |bencher| {
        bencher.iter(|| {
            let deliver = |(resource, branch): &(ResourceId, BranchId)| Response::Deliver {
                branch: *branch,
                resource: *resource,
                outcome: Outcome::Committed,
                proof: 0,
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
    let encoded = commands(REGISTER_COUNT);

    group.bench_function("validate the proposals", |bencher| {
        bencher.iter(|| {
            for command in &encoded {
                black_box(Decide::decode(command).expect("a valid command"));
            }
        });
    });
    group.bench_function("form the entry", |bencher| {
        bencher.iter(|| black_box(value(&encoded)));
    });
    let machine = machine();
    for (name, entry) in [
        ("apply the entry", value(&encoded)),
        (
            "apply that all branches acknowledged",
            delivered(REGISTER_COUNT - GROUP_COUNT),
        ),
    ] {
        group.bench_function(name, |bencher| apply(bencher, &machine, &entry));
    }

    let requests = encoded.iter().zip(1..).map(|(command, number)| {
        v1::SessionRequest::from(Request::Decide {
            request: RequestId(number),
            command: command.clone(),
        })
    });
    let message = Bytes::from(
        v1::SessionRequests {
            requests: requests.collect(),
            acknowledged: Vec::new(),
        }
        .encode_to_vec(),
    );
    group.bench_function("read a session's message", |bencher| {
        bencher.iter(|| {
            let message = v1::SessionRequests::decode(message.clone()).expect("a valid message");
            for request in message.requests {
                black_box(Request::try_from(request).expect("a valid request"));
            }
        });
    });
    group.bench_function("write a session's message", |bencher| {
        bencher.iter(|| {
            let decided = |number| Response::Recorded {
                request: RequestId(number),
                decision: Decision::Committed,
            };
            let message = wire::responses((0..GROUP_COUNT).map(decided), |_| None);
            black_box(message.encode_to_vec())
        });
    });
    group.finish();
}

criterion_group!(benches, decisions, deliveries, forgetting);
criterion_main!(benches);
