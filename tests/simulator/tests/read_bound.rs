//! A queue's read bound, against a model of a multi-version database. The simulated services cannot exercise it, because
//! redb numbers a message when it commits.

use std::collections::{BTreeMap, BTreeSet};

use synod_participant_core::relay::{QueueSnapshot, ReadBound};
use synod_proto::ids::Sequence;
use synod_proto::random::Random;

#[derive(Clone, Copy, PartialEq)]
enum State {
    Ready,
    Waiting,
    Dead,
}

#[derive(Clone, Copy)]
struct Row {
    writer: u64,
    key: u64,
    state: State,
}

#[derive(Clone, Default)]
struct Database {
    rows: BTreeMap<u64, Row>,
    running: BTreeSet<u64>,
    next_xid: u64,
    last_sequence: u64,
    skips_dead_letters: bool,
}

impl Database {
    fn step(&mut self, random: &mut Random) {
        let mut pick = |items: Vec<u64>| {
            items
                .get(usize::try_from(random.next_u64() >> 48).unwrap() % items.len().max(1))
                .copied()
        };
        // The oldest transaction is picked less often, so that it gets old.
        let writer = pick(
            self.running
                .iter()
                .flat_map(|&xid| [xid].repeat(1 + usize::from(Some(&xid) != self.running.first()) * 4))
                .collect(),
        );
        let row = pick(self.visible().map(|(sequence, _)| sequence).collect());
        let (key, state) = (
            random.next_u64() % 4,
            [State::Ready, State::Waiting, State::Dead]
                [usize::try_from(random.next_u64() >> 48).unwrap() % 3],
        );
        match (random.next_u64() % 12, writer, row) {
            (0 | 1, ..) => {
                self.running.insert(self.next_xid);
                self.next_xid += 1;
            }
            (2..=4, Some(writer), _) => {
                self.last_sequence += 1;
                self.rows.insert(
                    self.last_sequence,
                    Row {
                        writer,
                        key,
                        state: State::Ready,
                    },
                );
            }
            (5 | 6, Some(writer), _) => _ = self.running.remove(&writer),
            (7, Some(writer), _) => {
                self.running.remove(&writer);
                self.rows.retain(|_, row| row.writer != writer);
            }
            // Any relay's result, a retry that becomes due, or an operator's change.
            (8 | 9, _, Some(row)) => self.rows.get_mut(&row).unwrap().state = state,
            (10 | 11, _, Some(row)) => _ = self.rows.remove(&row),
            _ => {}
        }
    }

    fn visible(&self) -> impl Iterator<Item = (u64, Row)> {
        let rows = self.rows.iter().map(|(&sequence, &row)| (sequence, row));
        rows.filter(|(_, row)| !self.running.contains(&row.writer))
    }

    fn first_sendable(&self) -> Option<Sequence> {
        let mut blocked = BTreeSet::new();
        let first = self.visible().find(|(_, row)| {
            if row.state == State::Waiting || (row.state == State::Dead && !self.skips_dead_letters) {
                blocked.insert(row.key);
            }
            row.state == State::Ready && !blocked.contains(&row.key)
        });
        first.map(|(sequence, _)| Sequence(sequence))
    }

    fn blockers(&self) -> Vec<u64> {
        let blockers = self.visible().filter(|(_, row)| row.state != State::Ready);
        blockers
            .map(|(sequence, row)| 2 * sequence + u64::from(row.state == State::Dead))
            .collect()
    }
}

/// H1, H2: a read from the bound returns what one from the start would, and usually skips rows or numbers to do so.
#[test] // Covers H1, H2.
fn bound_never_passes_a_sendable_message() {
    let (mut check_count, mut useful_count) = (0, 0);
    for seed in 0..500 {
        let mut random = Random::new(seed);
        let mut database = Database {
            skips_dead_letters: seed % 2 == 0,
            ..Database::default()
        };
        let mut bound: Option<ReadBound> = None;
        for _ in 0..300 {
            database.step(&mut random);
            if let Some(bound) = &bound {
                let start = bound.start_in(&Vec::from_iter(database.running.clone()), &database.blockers());
                assert!(
                    database.first_sendable().is_none_or(|first| start <= first),
                    "seed {seed}"
                );
                check_count += 1;
                useful_count += u32::from(start.0 > database.last_sequence / 2);
            }
            if random.next_u64().is_multiple_of(4) {
                // Others continue between the statement's snapshot, its read of the sequence and that of the next id.
                let seen = database.clone();
                database.step(&mut random);
                database.step(&mut random);
                let last_sequence = Sequence(database.last_sequence);
                database.step(&mut random);
                let snapshot = QueueSnapshot {
                    first_sendable: seen.first_sendable(),
                    last_sequence,
                    running: seen
                        .running
                        .iter()
                        .copied()
                        .chain(seen.next_xid..database.next_xid)
                        .collect(),
                    blockers: seen.blockers(),
                };
                bound = Some(ReadBound::new(bound.as_ref(), snapshot));
            }
        }
    }
    assert!(useful_count > check_count / 4, "{useful_count} of {check_count}");
}
