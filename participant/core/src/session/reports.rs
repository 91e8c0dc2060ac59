//! What the session does only for the leader's history. All of it is best effort, and no branch depends on it.
//!
//! It reports delivered messages in batches. And it inquires about the transactions of cancelled steps: if an initiator
//! stops before any branch has prepared, nothing else would make the leader log the abort (T6).

use super::{Session, SessionEffect, SessionTimer};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;
use synod_proto::history::{DeliveryReport, MAX_DELIVERY_REPORTS, PublishedMessage};
use synod_proto::ids::{Gtid, ResourceId, UnixMillis};
use synod_proto::limits::MAX_DEADLINE_MS;
use synod_proto::session::{InquiryResult, SessionRequest};
use synod_proto::time::{Now, Timestamp};

/// Time for which deliveries are collected.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of unreported deliveries per database: about 2 MB. Further ones are never reported.
const MAX_UNREPORTED: usize = 16_384;

/// Maximum number of transactions that wait for an inquiry.
const MAX_STEP_INQUIRIES: usize = 4_096;

/// Time after the deadline that a live initiator gets to propose its own abort, which has the better cause.
const INQUIRY_GRACE: Duration = Duration::from_secs(1);

/// Number of inquiries that are sent about one transaction. Together they outlast the permitted clock skew.
const MAX_INQUIRY_COUNT: u32 = 12;

#[derive(Clone, Debug, Default)]
pub(super) struct PendingReports {
    /// Each with the time of its delivery.
    deliveries: BTreeMap<ResourceId, Vec<(Timestamp, PublishedMessage)>>,
    inquiries: BTreeMap<Gtid, StepInquiry>,
}

#[derive(Clone, Copy, Debug)]
struct StepInquiry {
    resource: ResourceId,
    deadline: UnixMillis,
    sent_count: u32,
}

impl Session {
    pub(super) fn on_messages_delivered(
        &mut self,
        now: Now,
        resource: ResourceId,
        messages: Vec<PublishedMessage>,
    ) {
        if self.reports.deliveries.is_empty() {
            self.schedule_reports(now);
        }
        let unreported = self.reports.deliveries.entry(resource).or_default();
        unreported.extend(messages.into_iter().map(|message| (now.monotonic, message)));
        unreported.truncate(MAX_UNREPORTED);
    }

    /// Sends the deliveries, or keeps them for the next leader.
    pub(super) fn send_reports(&mut self, now: Now, effects: &mut Vec<SessionEffect>) {
        for (resource, unreported) in core::mem::take(&mut self.reports.deliveries) {
            if !self.can_report_for(resource) {
                self.reports.deliveries.insert(resource, unreported);
                self.schedule_reports(now);
                continue;
            }
            let mut remaining = unreported
                .into_iter()
                .map(|(delivered_at, message)| DeliveryReport {
                    message,
                    age_ms: u32::try_from(now.monotonic.since(delivered_at) / 1000).unwrap_or(u32::MAX),
                });
            while remaining.len() > 0 {
                let reports = remaining.by_ref().take(MAX_DELIVERY_REPORTS).collect();
                self.send(SessionRequest::MessagesDelivered { resource, reports }, effects);
            }
        }
    }

    /// A step can be cancelled in a transaction that then commits, so the inquiry waits for the deadline.
    pub(super) fn on_step_cancelled(
        &mut self,
        now: Now,
        gtid: Gtid,
        resource: ResourceId,
        deadline: UnixMillis,
    ) {
        if self.is_decided(gtid) || self.reports.inquiries.len() >= MAX_STEP_INQUIRIES {
            return;
        }
        let inquiry = StepInquiry {
            resource,
            deadline,
            sent_count: 0,
        };
        self.reports.inquiries.insert(gtid, inquiry);
        let remaining_ms = deadline.0.saturating_sub(now.wall.0).min(MAX_DEADLINE_MS);
        let due_at = now
            .monotonic
            .plus_duration(Duration::from_millis(remaining_ms) + INQUIRY_GRACE);
        self.timers.set(SessionTimer::StepInquiry(gtid), due_at);
    }

    pub(super) fn on_step_inquiry_timer(&mut self, now: Now, gtid: Gtid, effects: &mut Vec<SessionEffect>) {
        let Some(mut inquiry) = self.reports.inquiries.remove(&gtid) else {
            return;
        };
        if self.is_decided(gtid) || inquiry.sent_count == MAX_INQUIRY_COUNT {
            return;
        }
        if let Some(cluster_id) = self.cluster_id
            && self.can_report_for(inquiry.resource)
        {
            inquiry.sent_count += 1;
            effects.push(SessionEffect::Send(SessionRequest::Inquire {
                branch: gtid.placeholder_branch(),
                resource: inquiry.resource,
                cluster_id,
                deadline: inquiry.deadline,
            }));
        }
        self.reports.inquiries.insert(gtid, inquiry);
        let retry_at = now.monotonic.plus_duration(self.config.max_inquire_backoff);
        self.timers.set(SessionTimer::StepInquiry(gtid), retry_at);
    }

    pub(super) fn on_step_inquiry_response(&mut self, gtid: Gtid, result: InquiryResult) {
        if result != InquiryResult::Undecided {
            self.reports.inquiries.remove(&gtid);
            self.timers.cancel(SessionTimer::StepInquiry(gtid));
        }
    }

    pub(super) fn can_report_for(&self, resource: ResourceId) -> bool {
        self.connection.serving().is_some() && self.is_attached(resource)
    }

    fn schedule_reports(&mut self, now: Now) {
        self.timers.set(
            SessionTimer::Reports,
            now.monotonic.plus_duration(REPORT_INTERVAL),
        );
    }
}
