//! Tells databases which proofs they may delete: those below the watermark, except of commits still being delivered.

use super::Deliveries;
use crate::effects::{Effects, Unsynced};
use crate::leadership::{Context, Leadership};
use crate::machine::outcomes::Verdict;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::{Gtid, ResourceId, UnixMillis};
use synod_proto::limits::WATERMARK_UNFINISHED_COUNT_MAX;
use synod_proto::session::Response;

/// How often databases are told up to where they may delete their proofs, in microseconds. A proof lives for the
/// watermark's lag anyhow; this adds little to it.
const WATERMARK_US: u64 = 15_000_000;

/// How many commits are looked at with each heartbeat.
const SURVEYED_COUNT: usize = 8192;

/// The unfinished commits below the watermark, as far as they have been gone through.
#[derive(Clone, Debug)]
pub(super) struct Survey {
    watermark: UnixMillis,
    after: Option<Gtid>,
    /// The unfinished commits that name each database, in the order of the log; at most one more than a database can be told.
    unfinished: BTreeMap<ResourceId, Vec<Gtid>>,
}

impl Survey {
    fn new(watermark: UnixMillis) -> Self {
        Self {
            watermark,
            after: None,
            unfinished: BTreeMap::new(),
        }
    }

    fn note(&mut self, gtid: Gtid, resource: ResourceId) {
        let gtids = self.unfinished.entry(resource).or_default();
        if gtids.last() != Some(&gtid) && gtids.len() <= WATERMARK_UNFINISHED_COUNT_MAX {
            gtids.push(gtid);
        }
    }
}

impl Leadership {
    /// Goes on through the unfinished commits below the watermark, and tells the databases after the last one.
    pub(in crate::leadership) fn tell_watermark(&mut self, cx: &mut Context<'_>) {
        let (now, watermark) = (cx.now.monotonic, cx.machine.outcomes().settled_before());
        let is_due = self.is_serving && now.since(self.watermark_told_at) >= WATERMARK_US;
        // An operator may have set the watermark back: below the former one there may be new commits by now.
        let begun = self.deliveries.survey.take();
        let mut survey = match begun.filter(|survey| survey.watermark <= watermark) {
            Some(survey) => survey,
            None if is_due => {
                self.watermark_told_at = now;
                Survey::new(watermark)
            }
            None => return,
        };
        let up_to = survey.watermark;
        let unfinished = cx.machine.outcomes().unfinished_above(survey.after);
        let mut below = unfinished.take_while(|(gtid, _)| gtid.began_at() < up_to);
        for (gtid, record) in below.by_ref().take(SURVEYED_COUNT) {
            survey.after = Some(gtid);
            if let Verdict::Committed { branches, .. } = &record.verdict {
                branches
                    .iter()
                    .for_each(|named| survey.note(gtid, named.resource));
            }
        }
        match below.next() {
            Some(_) => self.deliveries.survey = Some(survey),
            None => self.deliveries.tell_watermark(survey, cx.effects),
        }
    }
}

impl Deliveries {
    /// Tells each reachable database up to where it may delete its proofs, except for the commits listed.
    fn tell_watermark(&mut self, mut survey: Survey, effects: &mut Effects<Unsynced>) {
        let watermark = survey.watermark;
        for (id, resource) in &mut self.resources {
            let unfinished = survey.unfinished.remove(id).unwrap_or_default();
            let Some(session) = resource.sessions.first() else {
                continue;
            };
            // The watermark is lower than before if an operator has set the log's time back.
            if resource.watermark != watermark && unfinished.len() <= WATERMARK_UNFINISHED_COUNT_MAX {
                resource.watermark = watermark;
                effects.tell(
                    *session,
                    Response::Watermark {
                        resource: *id,
                        up_to: watermark,
                        unfinished,
                    },
                );
            }
        }
    }
}
