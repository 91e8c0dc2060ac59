//! How the relays of several processes share a busy queue.
//!
//! A queue's messages are divided into 64 *partitions* by their key. Normally the holder of the queue's lease sends all of
//! them. When its sink stays busy, it becomes the queue's first *member*, and the other relays join. Each member periodically
//! reads the list of members, [plans](plan_share) its share, and publishes the partitions that it uses. It gives up those
//! above its quota, and takes only those that no member lists, so a handover repeats no message. The members leave when the
//! lease holder does.
//!
//! Like the lease, this only saves work. Two relays with the same partition cause duplicates, but neither loss nor reordering.

use alloc::string::String;
use alloc::vec::Vec;
use core::ops::{BitAnd, BitOr, Not};
use core::time::Duration;
use synod_proto::time::Timestamp;

/// A queue stays shared while the [`Load::busy_percent`] of its members adds up to this. A single relay would then be far
/// from saturated.
const MIN_SHARED_BUSY_PERCENT: u32 = 25;

/// A relay is saturated if it has had several keys in memory for this much of a [`LOAD_WINDOW`].
const SATURATED_PERCENT: u32 = 80;
const LOAD_WINDOW: Duration = Duration::from_millis(900);

/// [`Load::busy_percent`] is a moving average over about this many windows.
const AVERAGED_WINDOWS: u32 = 8;

/// A set of a queue's partitions, with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Partitions(pub u64);

impl Partitions {
    /// The number of partitions, which is also the most relays that can share a queue.
    pub const COUNT: u32 = u64::BITS;
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self(u64::MAX);

    /// Returns the partition of a message, given a hash of its key or, if it has none, of its id.
    #[must_use]
    pub fn of(hash: u64) -> Self {
        Self(1 << (hash % u64::from(Self::COUNT)))
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::NONE
    }

    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        self & other == other
    }

    #[must_use]
    pub fn count(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns the lowest partitions, at most `count`.
    fn first(self, count: u32) -> Self {
        let singles = (0..Self::COUNT).map(|index| Self::of(index.into()));
        let own = singles.filter(|single| self.contains(*single));
        own.take(count as usize).collect()
    }
}

impl BitAnd for Partitions {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOr for Partitions {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Not for Partitions {
    type Output = Self;

    fn not(self) -> Self {
        Self(!self.0)
    }
}

impl FromIterator<Self> for Partitions {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        sets.into_iter().fold(Self::NONE, BitOr::bitor)
    }
}

/// What a relay publishes while it shares a queue. It expires like a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueMember {
    /// The relay's name.
    pub relay: String,
    /// The partitions whose messages it may be sending.
    pub partitions: Partitions,
    /// See [`Load::busy_percent`].
    pub busy_percent: u32,
    /// It is handing over all its partitions.
    pub is_leaving: bool,
}

/// What a relay knows about itself when it plans its share.
#[derive(Clone, Copy, Debug)]
pub struct RelayState<'a> {
    pub name: &'a str,
    pub has_lease: bool,
    /// See [`Relay::is_failing`](super::Relay::is_failing).
    pub is_failing: bool,
    /// The previous [`Share::assigned`].
    pub assigned: Partitions,
    /// See [`Relay::partitions_in_use`](super::Relay::partitions_in_use).
    pub in_use: Partitions,
    pub load: Load,
}

/// A relay's part of a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// What to publish, before the relay starts on a new partition.
    pub member: Option<QueueMember>,
    /// The partitions that the relay may read.
    pub assigned: Partitions,
}

/// Plans a relay's share. `members` are the queue's unexpired members, sorted by name. `other_holder` is the relay that has
/// the lease, unless that is this one or it offers the lease.
#[must_use]
pub fn plan_share(own: RelayState<'_>, other_holder: Option<&str>, members: &[QueueMember]) -> Share {
    let others = || members.iter().filter(|member| member.relay != own.name);
    let staying = || members.iter().filter(|member| !member.is_leaving);
    let is_shared = match other_holder {
        _ if own.has_lease => {
            let busy_percent: u32 = staying().map(|member| member.busy_percent).sum();
            own.load.is_saturated || busy_percent >= MIN_SHARED_BUSY_PERCENT
        }
        // A holder of an earlier release is never a member, and sends all partitions.
        Some(holder) => staying().any(|member| member.relay == holder),
        None => staying().next().is_some(),
    };
    let is_staying = is_shared && !own.is_failing;
    let has_successor = own.is_failing && others().any(|member| !member.is_leaving);
    let sends_all = own.has_lease && !is_staying && !has_successor;
    let assigned = match (is_staying, sends_all) {
        (true, _) => balance(own, members),
        (false, true) => own.assigned | !others().map(|member| member.partitions).collect::<Partitions>(),
        (false, false) => Partitions::NONE,
    };
    let published = members.iter().find(|member| member.relay == own.name);
    let published = published.map_or(Partitions::NONE, |member| member.partitions);
    let draining = published & (own.assigned | own.in_use);
    let is_member = is_staying || (!sends_all && !draining.is_empty());
    Share {
        member: is_member.then(|| QueueMember {
            relay: own.name.into(),
            partitions: assigned | draining,
            busy_percent: own.load.busy_percent,
            is_leaving: !is_staying,
        }),
        assigned,
    }
}

/// Returns the partitions of a member that stays. As few as possible move, because a partition pauses during its handover.
fn balance(own: RelayState<'_>, members: &[QueueMember]) -> Partitions {
    let (earlier, later): (Vec<_>, Vec<_>) = members
        .iter()
        .filter(|member| member.relay != own.name)
        .partition(|member| *member.relay < *own.name);
    let is_staying = |member: &&&QueueMember| !member.is_leaving;
    let staying_count = 1 + earlier.iter().chain(&later).filter(is_staying).count();
    let staying_count = u32::try_from(staying_count).unwrap_or(u32::MAX);
    // The first ranks get the remainder.
    let quota = |rank: u32| Partitions::COUNT.saturating_sub(rank).div_ceil(staying_count);

    // Members that plan at the same moment divide the free partitions in the same way.
    let listed: Partitions = members.iter().map(|member| member.partitions).collect();
    let (mut free, mut own_rank) = (!(listed | own.assigned), 0);
    for member in earlier.iter().filter(is_staying) {
        let missing_count = quota(own_rank).saturating_sub(member.partitions.count());
        free = free & !free.first(missing_count);
        own_rank += 1;
    }
    // If two have taken a partition all the same, the earlier name keeps it.
    let contested: Partitions = earlier.iter().map(|member| member.partitions).collect();
    let kept = (own.assigned & !contested).first(quota(own_rank));
    kept | free.first(quota(own_rank) - kept.count())
}

/// How busy a relay's sink has recently been.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The percentage of time in which the relay had messages in memory.
    pub busy_percent: u32,
    /// Whether other relays could have worked on its messages for most of the last second.
    pub is_saturated: bool,
}

/// Measures a relay's [`Load`].
#[derive(Clone, Debug, Default)]
pub struct LoadMeter {
    lane_count: usize,
    observed_at: Timestamp,
    /// When the relay last had a message in memory.
    busy_at: Timestamp,
    /// The current window's length so far, and the time in it with at least one lane, and with several.
    window: Duration,
    busy: Duration,
    saturated: Duration,
    load: Load,
}

impl LoadMeter {
    /// Records that the relay has this [number of lanes](super::Relay::lane_count) from now on.
    pub fn observe(&mut self, now: Timestamp, lane_count: usize) {
        let elapsed = now.duration_since(self.observed_at);
        self.window += elapsed;
        if self.lane_count > 0 {
            self.busy += elapsed;
            self.busy_at = now;
        }
        if self.lane_count > 1 {
            self.saturated += elapsed;
        }
        (self.observed_at, self.lane_count) = (now, lane_count);
    }

    /// Returns the load, and starts the next window if the current one is complete.
    pub fn sample(&mut self, now: Timestamp) -> Load {
        self.observe(now, self.lane_count);
        if self.window >= LOAD_WINDOW {
            let window = core::mem::take(&mut self.window).as_micros();
            let [busy_percent, saturated_percent] = [&mut self.busy, &mut self.saturated]
                .map(|part| u32::try_from(core::mem::take(part).as_micros() * 100 / window).unwrap_or(100));
            let is_saturated = saturated_percent >= SATURATED_PERCENT;
            let average = (self.load.busy_percent * (AVERAGED_WINDOWS - 1) + busy_percent) / AVERAGED_WINDOWS;
            self.load = Load {
                busy_percent: if is_saturated { 100 } else { average },
                is_saturated,
            };
        }
        self.load
    }

    /// Returns for how long the relay had had no message at the last sample.
    #[must_use]
    pub fn idle_time(&self) -> Duration {
        self.observed_at.duration_since(self.busy_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeMap;
    use alloc::format;
    use synod_proto::random::Random;

    const SATURATED: Load = Load {
        busy_percent: 100,
        is_saturated: true,
    };

    /// Relays that plan in turn. Each needs one turn to stop using the partitions that it has given up.
    #[derive(Default)]
    struct Fleet {
        /// What each relay was assigned in its last two turns.
        relays: BTreeMap<String, [Partitions; 2]>,
        members: BTreeMap<String, QueueMember>,
        holder: String,
        failing: String,
        load: Load,
    }

    impl Fleet {
        fn of(count: usize) -> Self {
            let mut fleet = Self {
                relays: (0..count)
                    .map(|index| (format!("{index:02}"), Default::default()))
                    .collect(),
                holder: "01".into(),
                ..Self::default()
            };
            fleet.run_rounds(1);
            fleet
        }

        fn turn(&mut self, name: &str) {
            let [assigned, previous] = self.relays[name];
            let own = RelayState {
                name,
                has_lease: name == self.holder,
                is_failing: name == self.failing,
                assigned,
                in_use: assigned | previous,
                load: self.load,
            };
            let other_holder = Some(&*self.holder).filter(|holder| ![name, &self.failing].contains(holder));
            let share = plan_share(own, other_holder, &Vec::from_iter(self.members.values().cloned()));
            self.relays.insert(name.into(), [share.assigned, assigned]);
            self.members.remove(name);
            self.members
                .extend(share.member.map(|member| (name.into(), member)));
        }

        fn run_rounds(&mut self, count: usize) {
            for _ in 0..count {
                for name in Vec::from_iter(self.relays.keys().cloned()) {
                    self.turn(&name);
                    self.assert_disjoint();
                }
            }
        }

        fn assert_disjoint(&self) {
            let in_use = || self.relays.values().map(|[now, before]| *now | *before);
            let total: u32 = in_use().map(Partitions::count).sum();
            assert_eq!(
                total,
                in_use().collect::<Partitions>().count(),
                "{:?}",
                self.relays
            );
        }

        fn counts(&self) -> Vec<u32> {
            self.relays.values().map(|[now, _]| now.count()).collect()
        }

        fn remove(&mut self, name: &str) {
            self.relays.remove(name);
            self.members.remove(name);
        }
    }

    #[test]
    fn busy_queue_is_shared_evenly_and_returns_to_its_lease_holder() {
        let mut fleet = Fleet::of(3);
        assert_eq!((fleet.counts(), fleet.members.len()), ([0, 64, 0].into(), 0));
        fleet.load = SATURATED;
        fleet.run_rounds(6);
        assert_eq!(fleet.counts(), [22, 21, 21]);

        // Together they have more work than one of them should get.
        fleet.load = Load {
            busy_percent: 10,
            is_saturated: false,
        };
        fleet.run_rounds(6);
        assert_eq!(fleet.counts(), [22, 21, 21]);
        fleet.load.busy_percent = 8;
        fleet.run_rounds(6);
        assert_eq!((fleet.counts(), fleet.members.len()), ([0, 64, 0].into(), 0));
    }

    #[test]
    fn only_the_partitions_of_a_member_that_leaves_or_fails_move() {
        let mut fleet = Fleet::of(4);
        fleet.load = SATURATED;
        fleet.run_rounds(6);
        let before = fleet.relays.clone();
        fleet.remove("00");
        fleet.run_rounds(1);
        assert_eq!(fleet.counts(), [22, 21, 21]);
        fleet.failing = fleet.holder.clone();
        fleet.run_rounds(4);
        assert_eq!(fleet.counts(), [0, 32, 32]);
        for name in ["02", "03"] {
            assert!(fleet.relays[name][0].contains(before[name][0]));
        }
    }

    #[test]
    fn members_leave_if_the_lease_holder_is_of_an_earlier_release() {
        let mut fleet = Fleet::of(3);
        fleet.load = SATURATED;
        fleet.run_rounds(6);
        fleet.holder = "earlier release".into();
        fleet.run_rounds(4);
        assert_eq!((fleet.counts(), fleet.members.len()), ([0, 0, 0].into(), 0));
    }

    #[test]
    fn any_assignment_converges_to_disjoint_quotas() {
        for seed in 0..200 {
            let mut random = Random::new(seed);
            let count = usize::try_from(random.between(2, 70)).unwrap();
            let mut fleet = Fleet::of(count);
            fleet.load = SATURATED;
            for assigned in fleet.relays.values_mut() {
                *assigned = [Partitions(random.next_u64()), Partitions(random.next_u64())];
            }
            let mut names = Vec::from_iter(fleet.relays.keys().cloned());
            for _ in 0..10 {
                names.sort_by_cached_key(|_| random.next_u64());
                names.iter().for_each(|name| fleet.turn(name));
            }
            fleet.assert_disjoint();
            let counts = fleet.counts();
            assert_eq!(counts.iter().sum::<u32>(), Partitions::COUNT, "seed {seed}");
            assert!(counts[0] - counts[count - 1] <= 1, "seed {seed}: {counts:?}");
        }
    }

    #[test]
    fn one_slow_key_or_a_short_burst_does_not_saturate_a_relay() {
        let second = |seconds: u64| Timestamp(seconds * 1_000_000);
        let mut meter = LoadMeter::default();
        meter.observe(second(0), 1);
        assert!(!meter.sample(second(1)).is_saturated);
        meter.observe(second(1).plus(500_000), 100);
        assert!(!meter.sample(second(2)).is_saturated);
        assert_eq!(meter.sample(second(3)), SATURATED);

        meter.observe(second(3), 0);
        let is_light = |seconds: &u64| meter.sample(second(*seconds)).busy_percent < MIN_SHARED_BUSY_PERCENT;
        assert_eq!((4..).find(is_light), Some(13));
        assert_eq!(meter.idle_time(), Duration::from_secs(10));
    }
}
