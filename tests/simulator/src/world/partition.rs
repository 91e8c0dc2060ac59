//! Classifies network partitions for a run's statistics.

use super::World;
use std::collections::BTreeSet;
use synod_proto::ids::ReplicaId;

type Links = BTreeSet<(ReplicaId, ReplicaId)>;

/// A topology in which only one replica reaches a quorum.
const HUB: &str = "star";

/// Returns the kind of partition that leaves these links working, or `None` if there is no partition.
fn classify(all: &[ReplicaId], open: &Links) -> Option<&'static str> {
    let inbound_count = |one: &ReplicaId| {
        let others = all.iter().filter(|other| *other != one);
        others.filter(|other| open.contains(&(**other, *one))).count()
    };
    let counts: Vec<usize> = all.iter().map(inbound_count).collect();
    let (fewest, most) = (counts.iter().min()?, counts.iter().max()?);
    if *fewest + 1 == all.len() {
        return None;
    }
    let quorum_count = all.len() / 2 + 1;
    let others_lack_quorum = counts.iter().filter(|count| **count + 1 >= quorum_count).count() == 1;
    let mut reached = BTreeSet::from([all[0]]);
    for _ in all {
        let next = open.iter().filter(|(from, _)| reached.contains(from));
        reached = next.map(|(_, to)| *to).chain(reached.clone()).collect();
    }
    Some(match (reached.len() == all.len(), *fewest) {
        (false, 0) => "one replica isolated",
        (false, _) => "disconnected groups",
        (true, _) if *most + 1 == all.len() && others_lack_quorum => HUB,
        (true, _) => "chain",
    })
}

impl World {
    pub(super) fn note_partition(&mut self, open: &Links) {
        let all = self.replicas();
        let Some(shape) = classify(&all, open) else {
            return;
        };
        self.checkers.coverage.hit("partition", shape);
        if shape != HUB {
            return;
        }
        let is_hub = |one: &&ReplicaId| {
            all.iter()
                .all(|other| other == *one || open.contains(&(*other, **one)))
        };
        let decided = |id: &ReplicaId| self.status(*id).map(|status| status.decided_up_to);
        let hub = all.iter().find(is_hub).and_then(decided);
        if hub.is_some() && hub < all.iter().filter_map(decided).max() {
            let name = "star with a lagging hub";
            self.checkers.coverage.hit("partition", name);
        }
    }
}
