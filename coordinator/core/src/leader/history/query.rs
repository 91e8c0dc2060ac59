//! Queries of the history. Each scans the entries a few times, and decodes only the reports that it returns.
//!
//! Any service that knows a gtid can send a report on it. Reports are therefore kept apart by their authenticated
//! sender, and a link between two attempts counts only if the same identity reported both.

use super::History;
use super::ring::{EntryKind, HistoryEntry, StoredEntry};
use crate::state_machine::databases::DatabaseRegistry;
use crate::state_machine::queries::page_length;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use synod_proto::history::{
    HistoryCoverage, HistoryEvent, HistoryFilter, HistoryPage, HistoryQuery, HistoryRecord, Label, LockWait,
    MAX_ATTEMPTS, MAX_EVENTS, SpanKind, TimelineSpan, TransactionReport,
};
use synod_proto::ids::{Gtid, UnixMillis};

/// Maximum number of records in a page, and of spans and databases in its records. The page then fits in a gRPC
/// client's default limit of 4 MiB.
const MAX_PAGE_RECORDS: usize = 256;
const MAX_PAGE_ITEMS: usize = 8_192;

impl History {
    pub(crate) fn query(&self, query: &HistoryQuery, databases: &DatabaseRegistry) -> HistoryPage {
        let mut result = match query {
            HistoryQuery::Attempts(gtid) => {
                let attempts = self.attempts(*gtid);
                HistoryPage {
                    records: page(self.records_of(&attempts, databases).into_values()),
                    events: self.events_of(&attempts, databases),
                    ..HistoryPage::default()
                }
            }
            HistoryQuery::Search {
                labels,
                filter,
                after,
                max_count,
            } => {
                let max_count = page_length(*max_count).min(MAX_PAGE_RECORDS);
                let found = self.search(labels, *filter, *after, max_count);
                HistoryPage {
                    records: page(self.records_of(&found, databases).into_values().rev()),
                    ..HistoryPage::default()
                }
            }
            HistoryQuery::Follow { since, after } => {
                self.follow(if *since == self.since { *after } else { 0 }, databases)
            }
        };
        result.coverage = HistoryCoverage {
            since: self.since,
            fast_evicted_up_to: self.fast.evicted_up_to(),
            notable_evicted_up_to: self.notable.evicted_up_to(),
            ..result.coverage
        };
        result
    }

    /// Returns what has a number above `after`, up to the one at which the records or the events fill a page.
    fn follow(&self, after: u64, databases: &DatabaseRegistry) -> HistoryPage {
        let last_event = self.events.after(after).nth(MAX_EVENTS - 1);
        let mut followed_up_to = last_event.map_or(self.entry_count, |event| event.number);
        // One entry more than fits shows where a full page ends.
        let rings = [&self.progress, &self.fast, &self.notable];
        let mut entries = Vec::from_iter(
            rings
                .iter()
                .flat_map(|ring| ring.after(after).take(MAX_PAGE_RECORDS + 1)),
        );
        entries.retain(|stored| stored.entry.number <= followed_up_to);
        entries.sort_unstable_by_key(|stored| stored.entry.number);
        let records = page(entries.iter().map(|stored| [record(*stored, databases)]));
        if let Some(omitted) = entries.get(records.len()) {
            followed_up_to = omitted.entry.number - 1;
        }
        let events = self
            .events
            .after(after)
            .take_while(|event| event.number <= followed_up_to);
        HistoryPage {
            records,
            events: events.map(|event| event.to_event(databases)).collect(),
            coverage: HistoryCoverage {
                followed_up_to,
                ..HistoryCoverage::default()
            },
        }
    }

    /// Returns whether this position is in this history, and before its end.
    pub(crate) fn continues_after(&self, since: UnixMillis, after: u64) -> bool {
        since == self.since && after < self.entry_count
    }

    /// Returns each ring's entries oldest first.
    fn entries(&self) -> impl DoubleEndedIterator<Item = StoredEntry<'_>> {
        self.progress
            .after(0)
            .chain(self.fast.after(0))
            .chain(self.notable.after(0))
    }

    /// Returns each entry that names a previous attempt, with that attempt.
    fn retries(&self) -> impl Iterator<Item = (StoredEntry<'_>, Gtid)> {
        let entries = self.progress.after(0).chain(self.notable.after(0));
        entries.filter_map(|stored| Some((stored, stored.entry.previous()?)))
    }

    /// Returns the greatest matching gtids below `after`.
    fn search(
        &self,
        labels: &[Label],
        filter: HistoryFilter,
        after: Option<Gtid>,
        max_count: usize,
    ) -> BTreeSet<Gtid> {
        let has_labels = |stored: &StoredEntry<'_>| TransactionReport::has_labels(&stored.report(), labels);
        // If an initiator has crashed, only its progress has the labels.
        let labelled = self.progress.after(0).filter(has_labels);
        let labelled: BTreeSet<_> = labelled.map(|stored| stored.entry.gtid).collect();
        let matches = |stored: &StoredEntry<'_>| {
            let passes = match filter {
                HistoryFilter::All => true,
                HistoryFilter::Aborted => stored.entry.abort().is_some(),
                HistoryFilter::Slow => stored.entry.is_slow(),
            };
            passes && (labels.is_empty() || labelled.contains(&stored.entry.gtid) || has_labels(stored))
        };
        let mut retried_by: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (stored, previous) in self.retries().filter(|(stored, _)| matches(stored)) {
            retried_by
                .entry(previous)
                .or_default()
                .insert(&stored.entry.reporter);
        }
        let mut found = BTreeSet::new();
        for stored in self.entries().rev() {
            let entry = stored.entry;
            let is_own =
                |reporters: &BTreeSet<_>| entry.summary.is_none() || reporters.contains(&entry.reporter);
            if after.is_none_or(|after| entry.gtid < after)
                && (found.len() < max_count || found.first() < Some(&entry.gtid))
                && !retried_by.get(&entry.gtid).is_some_and(is_own)
                && matches(&stored)
            {
                found.insert(entry.gtid);
                if found.len() > max_count {
                    found.pop_first();
                }
            }
        }
        found
    }

    /// Returns the gtid and the attempts that are linked to it, directly or not.
    fn attempts(&self, gtid: Gtid) -> BTreeSet<Gtid> {
        let entries = self.entries().map(|stored| stored.entry);
        let own = entries.filter(|entry| entry.gtid == gtid && entry.summary.is_some());
        let reporters: BTreeSet<_> = own.map(|entry| &entry.reporter).collect();
        let mut links: BTreeMap<_, Vec<[Gtid; 2]>> = BTreeMap::new();
        for (StoredEntry { entry, .. }, previous) in self.retries() {
            if reporters.is_empty() || reporters.contains(&entry.reporter) {
                links
                    .entry(&entry.reporter)
                    .or_default()
                    .push([previous, entry.gtid]);
            }
        }
        // Each reporter has its own chain, so that a forger cannot use up the initiator's limit.
        let chains = links.values().flat_map(|links| chain(gtid, links));
        chains.chain([gtid]).collect()
    }

    fn events_of(&self, gtids: &BTreeSet<Gtid>, databases: &DatabaseRegistry) -> Vec<HistoryEvent> {
        let entries = self
            .events
            .after(0)
            .filter(|entry| gtids.contains(&entry.kind.gtid()));
        let mut events = Vec::new();
        for entry in entries.take(MAX_EVENTS) {
            entry.to_event(databases).merge_into(&mut events);
        }
        events
    }

    fn records_of(
        &self,
        gtids: &BTreeSet<Gtid>,
        databases: &DatabaseRegistry,
    ) -> BTreeMap<Gtid, Vec<HistoryRecord>> {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for stored in self.entries().filter(|stored| gtids.contains(&stored.entry.gtid)) {
            record(stored, databases).merge_into(all.entry(stored.entry.gtid).or_default());
        }
        for (StoredEntry { entry, .. }, previous) in self.retries() {
            for record in all.get_mut(&previous).into_iter().flatten() {
                record.link_to(entry.gtid, entry.reporter.as_ref());
            }
        }
        all
    }
}

/// Follows one reporter's links from a gtid. Attempts almost always arrive in order, so two passes in each direction
/// find them all. A fixed number also bounds the work for links in a hostile order.
fn chain(gtid: Gtid, links: &[[Gtid; 2]]) -> BTreeSet<Gtid> {
    let mut found = BTreeSet::from([gtid]);
    let both_directions = links.iter().chain(links.iter().rev());
    for link in both_directions.clone().chain(both_directions) {
        if found.len() < MAX_ATTEMPTS && link.iter().any(|one| found.contains(one)) {
            found.extend(link);
        }
    }
    found
}

/// Takes the records of as many transactions as fit in a page.
fn page(transactions: impl Iterator<Item: IntoIterator<Item = HistoryRecord>>) -> Vec<HistoryRecord> {
    let (mut records, mut item_count) = (Vec::new(), 0);
    for transaction in transactions {
        for record in transaction {
            let span_count = record.timeline().map_or(0, |timeline| timeline.spans.len());
            let cycle_length = record.deadlock.as_ref().map_or(0, |cycle| cycle.0.len());
            item_count += span_count + record.databases.len() + record.lock_waits.len() + cycle_length;
            records.push(record);
        }
        if records.len() >= MAX_PAGE_RECORDS || item_count >= MAX_PAGE_ITEMS {
            break;
        }
    }
    records
}

fn record(stored: StoredEntry<'_>, databases: &DatabaseRegistry) -> HistoryRecord {
    let (entry, abort) = (stored.entry, stored.entry.abort());
    let is_decided = !matches!(entry.kind, EntryKind::Progress(_) | EntryKind::Deadlock(_));
    let mut report = TransactionReport::decode(&stored.report());
    let mut resources = abort.map_or_else(Vec::new, |abort| abort.databases.clone());
    if let Some(report) = &mut report {
        for span in &mut report.timeline.spans {
            let Some(resource) = span.resource else { continue };
            if span.kind != SpanKind::Try {
                span.name = databases.get(resource).name_or_id();
            }
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        report
            .timeline
            .spans
            .extend(leader_spans(entry).filter(|_| is_decided));
    }
    let lock_waits = match &entry.kind {
        EntryKind::Progress(Some(wait)) => Vec::from([LockWait {
            database: databases.get(wait.0),
            blocker: wait.1.clone(),
            seen_at: entry.recorded_at,
        }]),
        _ => Vec::new(),
    };
    let mut cause = abort.map(|abort| abort.cause.clone());
    // The log does not have the text of a service's own abort.
    if let (Some(cause), Some(report)) = (&mut cause, &report)
        && cause.text.is_empty()
    {
        cause.text.clone_from(&report.abort_reason);
    }
    HistoryRecord {
        gtid: entry.gtid,
        is_decided,
        branch_count: match entry.kind {
            EntryKind::Commit { branch_count } => branch_count.try_into().unwrap_or(u32::MAX),
            EntryKind::Progress(_) | EntryKind::Deadlock(_) | EntryKind::Abort(_) => 0,
        },
        cause,
        cause_database: abort.and_then(|abort| Some(databases.get(abort.cause_database?))),
        recorded_at: entry.recorded_at,
        duration_us: entry.duration_us(),
        databases: resources.into_iter().map(|id| databases.get(id)).collect(),
        next: None,
        reporter: report.as_ref().and(entry.reporter.clone()),
        report,
        lock_waits,
        deadlock: match &entry.kind {
            EntryKind::Deadlock(cycle) => Some((**cycle).clone()),
            _ => None,
        },
    }
}

/// Returns the spans that follow the initiator's proposal.
fn leader_spans(entry: &HistoryEntry) -> impl Iterator<Item = TimelineSpan> {
    entry.summary.into_iter().flat_map(|summary| {
        let (work_us, wait_us) = (summary.work_us, summary.leader_wait_us);
        let wait = (wait_us > 0).then(|| TimelineSpan::new(SpanKind::LeaderWait, work_us, wait_us));
        let decision = TimelineSpan::new(
            SpanKind::Decision,
            work_us.saturating_add(wait_us),
            entry.decision_us,
        );
        wait.into_iter().chain([decision])
    })
}
