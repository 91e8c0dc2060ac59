//! The schedule of transfers and faults for a seed. It is generated before the run, from the seed alone.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::history::{ACCOUNT_COUNT, account};
use crate::{bank_service, replica};

/// Length of the period in which faults and transfers start. All faults are healed at its end.
pub const FAULT_PERIOD: Duration = Duration::from_secs(8);

/// Maximum transaction deadline, in milliseconds. Kept short, so that abandoned transactions abort within a
/// run (T6).
pub const MAX_DEADLINE_MS: u64 = 4_000;

/// Maximum skew of a host's wall clock in either direction, in milliseconds.
pub const MAX_CLOCK_OFFSET_MS: i64 = 1_500;

/// A scheduled transfer request to a service.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedTransfer {
    pub at_ms: u64,
    pub service: usize,
    pub transfer: String,
    pub account: String,
    pub amount: u64,
    pub deadline_ms: u64,
    /// Whether the other service uses a shared branch, which is prepared only at commit.
    pub is_shared: bool,
    /// Client timeout, after which the request is cancelled wherever it is.
    pub timeout_ms: u64,
    /// Maximum number of attempts under the same transfer name, until one commits.
    pub max_attempts: u32,
}

/// A fault with its start time and duration.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedFault {
    pub at_ms: u64,
    pub duration_ms: u64,
    pub fault_type: HostFault,
}

#[derive(Clone, Debug, PartialEq)]
pub enum HostFault {
    /// The process is killed and the kernel closes its connections. It restarts when the fault ends.
    Kill(String),
    /// The machine loses power without closing its connections. It restarts when the fault ends.
    PowerLoss(String),
    /// A replica is stopped gracefully. It restarts when the fault ends.
    Stop(u8),
    /// Messages between the two hosts are dropped, including those in flight.
    Partition(String, String),
    /// Messages from the first host to the second are dropped.
    OneWay(String, String),
    /// The host is partitioned from all other replicas and services.
    Isolate(String),
    /// Messages between the two hosts are held until the fault ends, then delivered at once.
    Hold(String, String),
    /// Messages between the two hosts are delayed by up to this many milliseconds.
    Slow(String, String, u64),
}

impl HostFault {
    /// Returns a label for statistics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill(host) if host.starts_with("service") => "service killed",
            Self::Kill(_) => "replica killed",
            Self::PowerLoss(host) if host.starts_with("service") => "service lost power",
            Self::PowerLoss(_) => "replica lost power",
            Self::Stop(_) => "replica stopped",
            Self::Partition(..) => "partition",
            Self::OneWay(..) => "one-way partition",
            Self::Isolate(_) => "isolation",
            Self::Hold(..) => "hold",
            Self::Slow(..) => "slow link",
        }
    }

    /// Returns the host whose process is down during the fault, if any.
    fn process(&self) -> Option<String> {
        match self {
            Self::Kill(host) | Self::PowerLoss(host) => Some(host.clone()),
            Self::Stop(number) => Some(replica::host(*number)),
            _ => None,
        }
    }

    /// Returns the network links affected by the fault.
    pub fn links(&self) -> Vec<(String, String)> {
        match self {
            Self::Partition(a, b) | Self::OneWay(a, b) | Self::Hold(a, b) | Self::Slow(a, b, _) => {
                vec![ordered(a, b)]
            }
            Self::Isolate(host) => hosts()
                .iter()
                .filter(|other| *other != host)
                .map(|other| ordered(host, other))
                .collect(),
            Self::Kill(_) | Self::PowerLoss(_) | Self::Stop(_) => Vec::new(),
        }
    }
}

/// Returns a pair of hosts in canonical order.
pub fn ordered(a: &str, b: &str) -> (String, String) {
    let (low, high) = if a < b { (a, b) } else { (b, a) };
    (low.to_owned(), high.to_owned())
}

/// Returns the hosts that are subject to faults.
pub fn hosts() -> [String; 5] {
    [
        replica::host(1),
        replica::host(2),
        replica::host(3),
        bank_service::host(1),
        bank_service::host(2),
    ]
}

#[derive(Clone, Debug, PartialEq)]
pub struct TurmoilPlan {
    pub seed: u64,
    pub max_latency_ms: u64,
    pub sync_latency_us: u64,
    /// Wall clock skew of each host, in milliseconds.
    pub clock_offsets_ms: BTreeMap<String, i64>,
    pub calls: Vec<PlannedTransfer>,
    pub faults: Vec<PlannedFault>,
}

impl TurmoilPlan {
    pub fn generate(seed: u64) -> Self {
        // Each concern has its own random stream, so that adding a fault kind does not change the transfers.
        let stream = |concern: u64| StdRng::seed_from_u64(seed.wrapping_mul(16) + concern);
        let mut random = stream(0);
        let offset = |_| random.random_range(-MAX_CLOCK_OFFSET_MS..=MAX_CLOCK_OFFSET_MS);
        let offsets = [(); 5].map(offset);
        Self {
            seed,
            max_latency_ms: random.random_range(1..=20),
            sync_latency_us: random.random_range(100..=8_000),
            clock_offsets_ms: hosts().into_iter().zip(offsets).collect(),
            calls: calls(&mut stream(1), &mut stream(3)),
            faults: faults(&mut stream(2)),
        }
    }
}

fn fault_period_ms() -> u64 {
    u64::try_from(FAULT_PERIOD.as_millis()).expect("seconds")
}

fn calls(random: &mut StdRng, open: &mut StdRng) -> Vec<PlannedTransfer> {
    let count = random.random_range(20..40);
    let call = |index| PlannedTransfer {
        // Leave time for the first election. After that, transfers arrive continuously.
        at_ms: random.random_range(800..fault_period_ms()),
        service: random.random_range(1..=2),
        transfer: format!("transfer-{index:02}"),
        account: account(random.random_range(0..ACCOUNT_COUNT)),
        amount: random.random_range(1..300),
        deadline_ms: random.random_range(300..=MAX_DEADLINE_MS),
        is_shared: open.random_ratio(1, 3),
        timeout_ms: if random.random_bool(0.15) {
            random.random_range(5..200)
        } else {
            8_000
        },
        max_attempts: random.random_range(1..=3),
    };
    (0..count).map(call).collect()
}

fn faults(random: &mut StdRng) -> Vec<PlannedFault> {
    let hosts = hosts();
    // Swarm testing: each seed uses its own subset of fault kinds, and about one in ten has no faults.
    let kinds: Vec<u32> = (0..8).filter(|_| random.random_bool(0.5)).collect();
    let wanted_count = if random.random_bool(0.1) {
        0
    } else {
        random.random_range(3..10)
    };
    let mut faults: Vec<PlannedFault> = Vec::new();
    for _ in 0..wanted_count {
        let Some(kind) = kinds.choose(random) else { break };
        let pair: Vec<_> = hosts.choose_multiple(random, 2).cloned().collect();
        let (a, b) = (pair[0].clone(), pair[1].clone());
        let fault_type = match kind {
            0 => HostFault::Kill(a),
            1 => HostFault::PowerLoss(a),
            2 => HostFault::Stop(random.random_range(1..=3)),
            3 => HostFault::Partition(a, b),
            4 => HostFault::OneWay(a, b),
            5 => HostFault::Isolate(a),
            6 => HostFault::Hold(a, b),
            _ => HostFault::Slow(a, b, random.random_range(50..400)),
        };
        let fault = PlannedFault {
            at_ms: random.random_range(500..fault_period_ms() - 500),
            duration_ms: random.random_range(20..3_000),
            fault_type,
        };
        // Overlapping faults on the same link or process would undo each other.
        let clashes = |other: &PlannedFault| {
            let overlaps = other.at_ms <= fault.at_ms + fault.duration_ms
                && fault.at_ms <= other.at_ms + other.duration_ms;
            let same_process = fault.fault_type.process().is_some()
                && fault.fault_type.process() == other.fault_type.process();
            let links = fault.fault_type.links();
            overlaps && (same_process || other.fault_type.links().iter().any(|link| links.contains(link)))
        };
        if !faults.iter().any(clashes) {
            faults.push(fault);
        }
    }
    faults.sort_by_key(|fault| fault.at_ms);
    faults
}
