//! Queries of the history. Each scans the entries a few times, and decodes only the reports that it returns.
//!
//! Any service that knows a gtid can send a report on it. Reports are therefore kept apart by their authenticated
//! sender, and a link between two attempts counts only if the same identity reported both. A forged report appears
//! as a further record under the forger's name, and cannot replace or hide the initiator's.

use super::History;
use super::ring::{HistoryEntry, StoredEntry};
use crate::state_machine::databases::DatabaseRegistry;
use crate::state_machine::queries::page_length;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use synod_proto::auth::Identity;
use synod_proto::history::{
    HistoryCoverage, HistoryFilter, HistoryPage, HistoryQuery, HistoryRecord, Label, SpanKind, TimelineSpan,
    TransactionReport,
};
use synod_proto::ids::Gtid;

/// Maximum number of records in a page, and of spans and databases in its records. The page then fits in a gRPC
/// client's default limit of 4 MiB.
const MAX_PAGE_RECORDS: usize = 256;
const MAX_PAGE_ITEMS: usize = 8_192;

/// Maximum number of attempts that are returned for one gtid. `Participant::transaction` makes 20 by default.
const MAX_ATTEMPTS: usize = 64;

/// A transaction's entries with a report, by reporter, and its entry without one.
#[derive(Default)]
struct TransactionEntries<'a> {
    reported: BTreeMap<Option<&'a Identity>, StoredEntry<'a>>,
    unreported: Option<StoredEntry<'a>>,
    /// The attempt that each reporter has named as the next one.
    next: BTreeMap<Option<&'a Identity>, Gtid>,
}

impl History {
    pub(in crate::leader) fn query(&self, query: &HistoryQuery, databases: &DatabaseRegistry) -> HistoryPage {
        let records = match query {
            HistoryQuery::Attempts(gtid) => {
                records(self.entries_of(&self.attempts(*gtid)).into_values(), databases)
            }
            HistoryQuery::Search {
                labels,
                filter,
                after,
                max_count,
            } => {
                let max_count = page_length(*max_count).min(MAX_PAGE_RECORDS);
                let found = self.search(labels, *filter, *after, max_count);
                records(self.entries_of(&found).into_values().rev(), databases)
            }
        };
        let coverage = HistoryCoverage {
            since: self.since,
            fast_evicted_up_to: self.fast.evicted_up_to(),
            notable_evicted_up_to: self.notable.evicted_up_to(),
        };
        HistoryPage { records, coverage }
    }

    fn entries(&self) -> impl Iterator<Item = StoredEntry<'_>> {
        self.fast.newest_first().chain(self.notable.newest_first())
    }

    /// Returns the greatest matching gtids below `after`.
    fn search(
        &self,
        labels: &[Label],
        filter: HistoryFilter,
        after: Option<Gtid>,
        max_count: usize,
    ) -> BTreeSet<Gtid> {
        let mut found = BTreeSet::new();
        for stored in self.entries() {
            let entry = stored.entry;
            let passes = match filter {
                HistoryFilter::All => true,
                HistoryFilter::Aborted => entry.abort.is_some(),
                HistoryFilter::Slow => entry.is_slow(),
            };
            if passes
                && after.is_none_or(|after| entry.gtid < after)
                && (found.len() < max_count || found.first() < Some(&entry.gtid))
                && (labels.is_empty() || TransactionReport::has_labels(&stored.report(), labels))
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
        for StoredEntry { entry, .. } in self.notable.newest_first() {
            if let Some(previous) = entry.previous()
                && (reporters.is_empty() || reporters.contains(&entry.reporter))
            {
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

    fn entries_of(&self, gtids: &BTreeSet<Gtid>) -> BTreeMap<Gtid, TransactionEntries<'_>> {
        let mut all: BTreeMap<_, _> = gtids
            .iter()
            .map(|gtid| (*gtid, TransactionEntries::default()))
            .collect();
        for stored in self.entries() {
            let entry = stored.entry;
            if let Some(previous) = entry.previous().and_then(|gtid| all.get_mut(&gtid)) {
                previous.next.insert(entry.reporter.as_ref(), entry.gtid);
            }
            let Some(own) = all.get_mut(&entry.gtid) else {
                continue;
            };
            if entry.summary.is_none() {
                own.unreported = Some(stored);
                continue;
            }
            // Of a request that was sent again, the last copy has the initiator's whole wait.
            let kept = own.reported.entry(entry.reporter.as_ref()).or_insert(stored);
            if entry.duration_us() > kept.entry.duration_us() {
                *kept = stored;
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

/// Builds the records of as many transactions as fit in a page.
fn records<'a>(
    transactions: impl Iterator<Item = TransactionEntries<'a>>,
    databases: &DatabaseRegistry,
) -> Vec<HistoryRecord> {
    let (mut records, mut item_count) = (Vec::new(), 0);
    for entries in transactions {
        if records.len() >= MAX_PAGE_RECORDS || item_count >= MAX_PAGE_ITEMS {
            break;
        }
        let unreported = entries.unreported.filter(|_| entries.reported.is_empty());
        for stored in entries
            .reported
            .values()
            .copied()
            .chain(unreported)
            .take(MAX_ATTEMPTS)
        {
            let record = record(stored, &entries, databases);
            let span_count = record.report.as_ref().map_or(0, |one| one.timeline.spans.len());
            item_count += span_count + record.databases.len();
            records.push(record);
        }
    }
    records
}

fn record(
    stored: StoredEntry<'_>,
    entries: &TransactionEntries<'_>,
    databases: &DatabaseRegistry,
) -> HistoryRecord {
    let entry = stored.entry;
    let mut report = TransactionReport::decode(&stored.report());
    // If the leader aborted before the report arrived, it knew the branches that had inquired by then.
    let abort = entries.unreported.unwrap_or(stored).entry.abort.as_deref();
    let mut resources = abort.map_or_else(Vec::new, |abort| abort.databases.clone());
    if let Some(report) = &mut report {
        for span in &mut report.timeline.spans {
            let Some(resource) = span.resource else { continue };
            span.name = databases.get(resource).name_or_id();
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        report.timeline.spans.extend(leader_spans(entry));
    }
    let next = match entry.summary {
        Some(_) => entries.next.get(&entry.reporter.as_ref()),
        None => entries.next.values().next(),
    };
    HistoryRecord {
        gtid: entry.gtid,
        cause: abort.map(|abort| abort.cause.clone()),
        cause_database: abort.and_then(|abort| Some(databases.get(abort.cause_database?))),
        decided_at: entry.decided_at,
        duration_us: entry.duration_us(),
        databases: resources.into_iter().map(|id| databases.get(id)).collect(),
        next: next.copied(),
        reporter: report.as_ref().and(entry.reporter.clone()),
        report,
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
