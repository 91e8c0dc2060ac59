//! Checks the services' databases in the background, so that every page knows of dead letters and overdue steps.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use synod_proto::environment::WallClock;
use synod_proto::ids::Gtid;
use synod_proto::limits::MAX_PAGE_SIZE;
use tokio::time::{Instant, sleep};

use crate::health::{OVERDUE_MS, Problem};
use crate::outbox::{OutboxSource, parse_gtid};
use crate::text::duration;
use crate::widgets::counted;

/// A check scans every stored message. The pause after it is this many times as long, within the bounds below, so that
/// a large backlog does not keep its database busy.
const PAUSE_FACTOR: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The consumer of confirms and cancels.
const STEPS_CONSUMER: &str = "steps";

/// The latest check of each database. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct OutboxMonitor(Arc<Mutex<Vec<OutboxCheck>>>);

#[derive(Default)]
struct OutboxCheck {
    /// The database's id; empty if it could not be read.
    resource: Vec<u8>,
    problem: Option<Problem>,
    /// The transactions of the oldest dead letters.
    dead_gtids: BTreeSet<Gtid>,
}

impl OutboxMonitor {
    pub(crate) fn new(sources: &[OutboxSource]) -> Self {
        let unread = |source: &OutboxSource| OutboxCheck::failed(source, "the first check is still running");
        Self(Arc::new(Mutex::new(sources.iter().map(unread).collect())))
    }

    pub(crate) async fn run(&self, sources: &[OutboxSource]) -> Infallible {
        join_all(sources.iter().enumerate().map(async |(index, source)| {
            loop {
                let started_at = Instant::now();
                let check = OutboxCheck::of(source).await;
                self.checks()[index] = check.unwrap_or_else(|error| OutboxCheck::failed(source, &error));
                sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            }
        }))
        .await;
        std::future::pending().await
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.checks()
            .iter()
            .filter_map(|check| check.problem.clone())
            .collect()
    }

    pub(crate) fn is_checked(&self, resource: &[u8]) -> bool {
        self.checks().iter().any(|check| check.resource == resource)
    }

    pub(crate) fn has_dead_letter(&self, gtid: Gtid) -> bool {
        self.checks().iter().any(|check| check.dead_gtids.contains(&gtid))
    }

    fn checks(&self) -> MutexGuard<'_, Vec<OutboxCheck>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OutboxCheck {
    async fn of(source: &OutboxSource) -> Result<Self, String> {
        let (name, tries) = (&source.name, source.open_tries(None).await?);
        let (outbox, inbox) = (source.queues(false).await?, source.queues(true).await?);
        let dead_count: u64 = outbox.iter().chain(&inbox).map(|queue| queue.dead_count).sum();
        let dead_letters = match dead_count {
            0 => Vec::new(),
            _ => source.dead_letters(false, MAX_PAGE_SIZE).await?,
        };
        let steps = outbox.iter().filter(|queue| queue.consumer == STEPS_CONSUMER);
        let pending_ms = steps
            .filter_map(|queue| queue.oldest_pending_age_ms)
            .max()
            .unwrap_or_default();
        let first_due = tries.tries.iter().min_by_key(|one| one.deadline_unix_ms);
        let late_ms = first_due.map_or(0, |one| {
            WallClock::system().now().0.saturating_sub(one.deadline_unix_ms)
        });
        let problem = if dead_count > 0 {
            let dead_letters = counted(dead_count, "dead letter");
            Some(Problem::in_outboxes(format!(
                "the database {name} has {dead_letters}"
            )))
        } else if pending_ms >= OVERDUE_MS {
            let age = duration(pending_ms);
            Some(Problem::in_outboxes(format!(
                "a confirm or cancel in the database {name} has been pending for {age}"
            )))
        } else {
            let late = duration(late_ms);
            let overdue = first_due
                .filter(|_| late_ms >= OVERDUE_MS)
                .and_then(|one| parse_gtid(&one.gtid));
            overdue.map(|gtid| Problem {
                text: format!(
                    "a step in the database {name} is neither confirmed nor cancelled {late} after its deadline, because \
                     its service is down, its transaction is in doubt, or a later step's cancel is pending"
                ),
                link: Some(("Show the transaction", format!("/transactions/{gtid}"))),
            })
        };
        Ok(Self {
            resource: tries.resource.to_vec(),
            problem,
            dead_gtids: dead_letters
                .iter()
                .filter_map(|one| parse_gtid(one.gtid.as_ref()?))
                .collect(),
        })
    }

    fn failed(source: &OutboxSource, error: &str) -> Self {
        let text = format!(
            "the messages in the database {} are unknown: {error}",
            source.name
        );
        Self {
            problem: Some(Problem::in_outboxes(text)),
            ..Self::default()
        }
    }
}
