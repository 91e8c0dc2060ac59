//! Notifies databases which commit markers they may delete: those below the watermark, except for commits
//! still being delivered, and for those that may be needed as evidence after a restore (T34, T35).

use super::Deliveries;
use crate::effects::{Effects, Unsynced};
use crate::leader::{LeaderContext, LeaderState};
use crate::state_machine::StateMachine;
use crate::state_machine::outcomes::RecordedOutcome;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use synod_proto::ids::{Gtid, ResourceId, UnixMillis};
use synod_proto::limits::MAX_WATERMARK_UNFINISHED;
use synod_proto::session::SessionResponse;

/// Interval between watermark notifications, in microseconds. It adds little to a commit marker's lifetime,
/// which is at least the watermark lag.
const WATERMARK_US: u64 = 15_000_000;

/// Number of commits scanned per heartbeat.
const SCAN_BATCH_SIZE: usize = 8192;

/// An incremental scan of the unfinished commits below the watermark.
#[derive(Clone, Debug)]
pub(super) struct WatermarkScan {
    watermark: UnixMillis,
    after: Option<Gtid>,
    /// The unfinished commits of each database, in scan order. Holds at most one more than fit in a
    /// notification.
    unfinished: BTreeMap<ResourceId, Vec<Gtid>>,
}

impl WatermarkScan {
    fn new(watermark: UnixMillis) -> Self {
        Self {
            watermark,
            after: None,
            unfinished: BTreeMap::new(),
        }
    }

    fn note(&mut self, gtid: Gtid, resource: ResourceId) {
        let gtids = self.unfinished.entry(resource).or_default();
        if gtids.last() != Some(&gtid) && gtids.len() <= MAX_WATERMARK_UNFINISHED {
            gtids.push(gtid);
        }
    }
}

impl LeaderState {
    /// Continues the scan of unfinished commits below the watermark, and notifies the databases when it
    /// completes.
    pub(in crate::leader) fn send_watermark(&mut self, cx: &mut LeaderContext<'_>) {
        let (now, watermark) = (cx.now.monotonic, cx.machine.outcomes().finished_before());
        let is_due = self.is_serving && now.since(self.watermark_sent_at) >= WATERMARK_US;
        // An operator may have moved the watermark back, so there may be new commits below the previous one.
        let begun = self.deliveries.watermark_scan.take();
        let mut scan = match begun.filter(|scan| scan.watermark <= watermark) {
            Some(scan) => scan,
            None if is_due => {
                self.watermark_sent_at = now;
                WatermarkScan::new(watermark)
            }
            None => return,
        };
        let up_to = scan.watermark;
        let unfinished = cx.machine.outcomes().unfinished_above(scan.after);
        let mut below = unfinished.take_while(|(gtid, _)| gtid.began_at() < up_to);
        for (gtid, record) in below.by_ref().take(SCAN_BATCH_SIZE) {
            scan.after = Some(gtid);
            if let RecordedOutcome::Committed { branches, .. } = &record.verdict {
                branches.iter().for_each(|named| scan.note(gtid, named.resource));
            }
        }
        match below.next() {
            Some(_) => self.deliveries.watermark_scan = Some(scan),
            None => {
                self.keep_evidence(cx.machine, &mut scan);
                self.deliveries.send_watermark(scan, cx.effects);
            }
        }
    }

    /// Adds the transactions whose markers another database may yet depend on, as far as they fit. After a restore of two
    /// databases to one time, the witness of one is the most likely proof for a held branch of the other.
    fn keep_evidence(&self, machine: &StateMachine, scan: &mut WatermarkScan) {
        let presumed_aborts = machine.losses().presumed_aborts(machine.timestamp());
        let wanted: Vec<Gtid> = self.losses.gtids().chain(presumed_aborts).collect();
        for (resource, _) in self.deliveries.served() {
            let witness = self.witness(machine, resource).map(|witness| witness.branch.gtid);
            let evidence = witness.iter().chain(&wanted);
            let evidence = evidence.filter(|gtid| gtid.began_at() < scan.watermark);
            let kept = scan.unfinished.entry(resource).or_default();
            kept.extend(evidence.take(MAX_WATERMARK_UNFINISHED.saturating_sub(kept.len())));
            kept.sort_unstable();
            kept.dedup();
        }
    }
}

impl Deliveries {
    /// Sends each reachable database the watermark below which it may delete commit markers, with the commits
    /// to keep.
    fn send_watermark(&mut self, mut scan: WatermarkScan, effects: &mut Effects<Unsynced>) {
        let watermark = scan.watermark;
        for (id, resource) in &mut self.resources {
            let unfinished = scan.unfinished.remove(id).unwrap_or_default();
            let Some(session) = resource.sessions.first() else {
                continue;
            };
            // The watermark decreases if an operator moved log time back.
            if resource.watermark != watermark && unfinished.len() <= MAX_WATERMARK_UNFINISHED {
                resource.watermark = watermark;
                effects.respond(
                    *session,
                    SessionResponse::Watermark {
                        resource: *id,
                        up_to: watermark,
                        unfinished,
                    },
                );
            }
        }
    }
}
