//! Checks the services' databases in the background, so that every page knows of dead, overdue and discarded messages.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use synod_proto::environment::WallClock;
use synod_proto::history::STEPS_CONSUMER;
use synod_proto::ids::Gtid;
use synod_proto::v1;
use tokio::time::{Instant, sleep};

use crate::causes::ErrorPattern;
use crate::outbox::{OutboxSource, is_overdue, parse_gtid};
use crate::problem::{OVERDUE_MS, Problem};
use crate::story::MessageFlag;
use crate::text::duration;
use crate::widgets::counted;

/// A check scans every stored message. The pause after it is this many times as long, within the bounds below, so that
/// a large backlog does not keep its database busy.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Maximum number of pages of dead letters, and of pending messages, that one check reads: 100,000 messages.
const MAX_PAGES: usize = 100;

/// The latest check of each database. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct OutboxMonitor(Arc<Mutex<Vec<OutboxCheck>>>);

#[derive(Default)]
struct OutboxCheck {
    /// The database's id; empty if it could not be read.
    resource: Vec<u8>,
    problems: Vec<Problem>,
    flagged: BTreeMap<MessageFlag, BTreeSet<Gtid>>,
    /// The transactions of the flagged messages, by the error of their last delivery.
    errors: BTreeMap<String, BTreeSet<Gtid>>,
}

/// The transactions of the messages that operators have deleted in one database.
#[derive(Default)]
struct KnownDiscards {
    /// The number of the newest audit record that has been read.
    read_up_to: u64,
    gtids: BTreeSet<Gtid>,
}

impl OutboxMonitor {
    pub(crate) fn new(sources: &[OutboxSource]) -> Self {
        let unread = |source: &OutboxSource| {
            let error = "the first check is still running";
            source.record_check(Err(error.to_owned()));
            OutboxCheck::failed(source, error)
        };
        Self(Arc::new(Mutex::new(sources.iter().map(unread).collect())))
    }

    pub(crate) async fn run(&self, sources: &[OutboxSource]) -> Infallible {
        join_all(sources.iter().enumerate().map(async |(index, source)| {
            let (checked, mut discards) = (source.for_checks(), KnownDiscards::default());
            let mut previous_duration = Duration::MAX;
            loop {
                let started_at = Instant::now();
                let check = OutboxCheck::of(&checked, &mut discards).await;
                let mut duration = started_at.elapsed();
                if check.is_ok() {
                    // One long check may have outlasted a stall, so only two in a row show that a database is slow.
                    duration = duration.min(std::mem::replace(&mut previous_duration, duration));
                }
                source.record_check(check.as_ref().map(|_| duration).map_err(Clone::clone));
                self.update(index, source, check);
                sleep((duration * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        }))
        .await;
        std::future::pending().await
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.checks()
            .iter()
            .flat_map(|check| check.problems.clone())
            .collect()
    }

    pub(crate) fn is_checked(&self, resource: &[u8]) -> bool {
        self.checks().iter().any(|check| check.resource == resource)
    }

    /// Returns the flags of any of these transactions.
    pub(crate) fn flags_of(&self, gtids: &[Gtid]) -> BTreeSet<MessageFlag> {
        let checks = self.checks();
        let all = checks.iter().flat_map(|check| &check.flagged);
        let own = all.filter(|(_, flagged)| gtids.iter().any(|gtid| flagged.contains(gtid)));
        own.map(|(flag, _)| *flag).collect()
    }

    /// Returns the transactions with a dead letter, or an overdue message or step. An operator has dealt with a discard.
    pub(crate) fn needing_attention(&self) -> BTreeSet<Gtid> {
        let checks = self.checks();
        let all = checks.iter().flat_map(|check| &check.flagged);
        let open = all.filter(|(flag, _)| **flag != MessageFlag::Discarded);
        open.flat_map(|(_, gtids)| gtids).copied().collect()
    }

    /// Returns the transactions with a dead or overdue message whose error matches.
    pub(crate) fn with_error(&self, pattern: &ErrorPattern) -> BTreeSet<Gtid> {
        let checks = self.checks();
        let all = checks.iter().flat_map(|check| &check.errors);
        let matching = all.filter(|(error, _)| pattern.is_in(error));
        matching.flat_map(|(_, gtids)| gtids).copied().collect()
    }

    /// An unreadable database keeps its flags and errors, since nothing shows that their causes are gone.
    fn update(&self, index: usize, source: &OutboxSource, check: Result<OutboxCheck, String>) {
        let latest = &mut self.checks()[index];
        *latest = check.unwrap_or_else(|error| OutboxCheck {
            flagged: std::mem::take(&mut latest.flagged),
            errors: std::mem::take(&mut latest.errors),
            ..OutboxCheck::failed(source, &error)
        });
    }

    fn checks(&self) -> MutexGuard<'_, Vec<OutboxCheck>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OutboxCheck {
    async fn of(source: &OutboxSource, discards: &mut KnownDiscards) -> Result<Self, String> {
        let tries = source.open_tries(None).await?;
        let queues = [source.queues(false).await?, source.queues(true).await?].concat();
        let mut check = Self {
            resource: tries.resource.to_vec(),
            ..Self::default()
        };
        if let Some(problem) = dead_letter_problem(source, &queues) {
            check.problems.push(problem);
            check.flag_messages(source, "dead").await?;
        }
        if let Some(problem) = overdue_message_problem(source, &queues) {
            check.problems.push(problem);
            check.flag_messages(source, "pending").await?;
        }
        check.problems.extend(overdue_try_problem(source, &tries.tries));
        for open in tries
            .tries
            .iter()
            .filter(|open| is_overdue(open.deadline_unix_ms))
        {
            check.flag(MessageFlag::Overdue, &open.gtid);
        }
        // Last, so that a message that is discarded meanwhile has at least one flag.
        discards.catch_up(source).await?;
        check
            .flagged
            .insert(MessageFlag::Discarded, discards.gtids.clone());
        Ok(check)
    }

    fn failed(source: &OutboxSource, error: &str) -> Self {
        let text = format!(
            "the messages in the database {} are unknown: {error}",
            source.name
        );
        Self {
            problems: vec![Problem::in_outboxes(text)],
            ..Self::default()
        }
    }

    async fn flag_messages(&mut self, source: &OutboxSource, state: &str) -> Result<(), String> {
        let mut after = 0;
        for _ in 0..MAX_PAGES {
            let page = source.messages_in(state, after).await?;
            for message in &page.messages {
                if let (Some(flag), Some(gtid)) = (MessageFlag::of(message), &message.gtid) {
                    self.flag(flag, gtid);
                    self.errors
                        .entry(message.reason.clone())
                        .or_default()
                        .extend(parse_gtid(gtid));
                }
            }
            match page.next_after {
                Some(next) => after = next,
                None => return Ok(()),
            }
        }
        self.problems.push(Problem::in_outboxes(format!(
            "the database {} has too many {state} messages to mark the transactions of all",
            source.name
        )));
        Ok(())
    }

    fn flag(&mut self, flag: MessageFlag, gtid: &[u8]) {
        self.flagged.entry(flag).or_default().extend(parse_gtid(gtid));
    }
}

impl KnownDiscards {
    /// Reads the new audit records. That always includes a whole page, because records can commit out of order.
    async fn catch_up(&mut self, source: &OutboxSource) -> Result<(), String> {
        let mut request = v1::ListAuditRecordsRequest::default();
        let mut newest = 0;
        loop {
            let page = source.audit_log(request.clone()).await?;
            for record in &page.records {
                newest = newest.max(record.number);
                self.gtids.extend(
                    record
                        .deleted
                        .iter()
                        .filter_map(|message| parse_gtid(&message.gtid)),
                );
            }
            request.before = page.next_before.filter(|before| *before > self.read_up_to);
            if request.before.is_none() {
                self.read_up_to = newest;
                return Ok(());
            }
        }
    }
}

fn dead_letter_problem(source: &OutboxSource, queues: &[v1::QueueStatus]) -> Option<Problem> {
    let count: u64 = queues.iter().map(|queue| queue.dead_count).sum();
    let text = format!(
        "the database {} has {}",
        source.name,
        counted(count, "dead letter")
    );
    (count > 0).then(|| Problem::in_outboxes(text))
}

fn overdue_message_problem(source: &OutboxSource, queues: &[v1::QueueStatus]) -> Option<Problem> {
    let oldest = queues.iter().max_by_key(|queue| queue.oldest_pending_age_ms)?;
    let age_ms = oldest
        .oldest_pending_age_ms
        .filter(|age_ms| *age_ms >= OVERDUE_MS)?;
    let subject = match &*oldest.consumer {
        STEPS_CONSUMER => "a confirm or cancel".to_owned(),
        consumer => format!("a message for {consumer}"),
    };
    Some(Problem::in_outboxes(format!(
        "{subject} in the database {} is overdue: it has been pending for {}",
        source.name,
        duration(age_ms)
    )))
}

fn overdue_try_problem(source: &OutboxSource, tries: &[v1::OpenTry]) -> Option<Problem> {
    let overdue = tries.iter().filter(|open| is_overdue(open.deadline_unix_ms));
    let first = overdue.min_by_key(|open| open.deadline_unix_ms)?;
    let late = duration(WallClock::system().now().0.saturating_sub(first.deadline_unix_ms));
    Some(Problem {
        text: format!(
            "a step in the database {} is neither confirmed nor cancelled {late} after its deadline, because its \
             service is down, its transaction is in doubt, or a later step's cancel is pending",
            source.name
        ),
        link: Some((
            "Show the transaction",
            format!("/transactions/{}", parse_gtid(&first.gtid)?),
        )),
    })
}
