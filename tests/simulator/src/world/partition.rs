//! Names the shape of a partition, for the figures of a run.

use super::World;
use std::collections::BTreeSet;
use synod_proto::ids::ReplicaId;

type Links = BTreeSet<(ReplicaId, ReplicaId)>;

/// Only one replica hears a quorum.
const HUB: &str = "a hub between the others";

/// The shape of the partition that leaves these links open; `None` if there is none.
fn shape(all: &[ReplicaId], open: &Links) -> Option<&'static str> {
    let heard_by = |one: &ReplicaId| {
        let others = all.iter().filter(|other| *other != one);
        others.filter(|other| open.contains(&(**other, *one))).count()
    };
    let counts: Vec<usize> = all.iter().map(heard_by).collect();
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
        (false, 0) => "one replica alone",
        (false, _) => "sides that do not hear each other",
        (true, _) if *most + 1 == all.len() && others_lack_quorum => HUB,
        (true, _) => "a chain",
    })
}

impl World {
    pub(super) fn note_partition(&mut self, open: &Links) {
        let all = self.replicas();
        let Some(shape) = shape(&all, open) else { return };
        self.checkers.points.pass("partition", shape);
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
            let name = "a hub that is behind the others";
            self.checkers.points.pass("partition", name);
        }
    }
}
