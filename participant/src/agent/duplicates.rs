//! Looks for the deduplication rows of a topic's messages, so that no worker is given a duplicate.
//!
//! One query covers all messages that are expected soon, and each result is used once. A row that was found stays a proof.
//! One that was missing may have been committed since, but then the insert in the handler's `begin` script fails.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_participant_core::inbox::{DeduplicationRow, MAX_QUEUED_COUNT};
use synod_participant_core::relay::MAX_READ_COUNT;
use synod_proto::ids::UnixMillis;
use tokio::time::Instant;

use super::database::AgentDatabase;
use crate::inbox::store::digest;
use crate::inbox::{Delivery, database_unavailable};
use crate::outbox::SendError;
use crate::stores::sql::scripts::MessageIdentity;

/// A result that is older is not used, because another instance may have taken over the message meanwhile.
const MAX_AGE: Duration = Duration::from_secs(2);

pub(super) struct DuplicateFinder {
    database: Arc<dyn AgentDatabase>,
    inbox: String,
    topic: String,
    /// The messages that are expected, each with its result once it has been looked up.
    expected: Mutex<BTreeMap<MessageIdentity, Option<StoredRow>>>,
    /// Held during a query for them, so that those who wait for it need none of their own.
    searching: tokio::sync::Mutex<()>,
}

/// What a query has found under one identity.
#[derive(Clone, Copy)]
pub(super) struct StoredRow {
    digest: Option<u64>,
    /// The inbox's horizon in the same snapshot.
    pub(super) horizon: UnixMillis,
    found_at: Instant,
}

impl StoredRow {
    pub(super) fn compared_with(self, delivery: &Delivery) -> DeduplicationRow {
        match self.digest {
            None => DeduplicationRow::Missing,
            Some(stored) if stored == digest(delivery) => DeduplicationRow::SameContent,
            Some(_) => DeduplicationRow::OtherContent,
        }
    }

    fn is_recent(self) -> bool {
        self.found_at.elapsed() < MAX_AGE
    }
}

impl DuplicateFinder {
    pub(super) fn new(database: Arc<dyn AgentDatabase>, inbox: &str, topic: &str) -> Self {
        Self {
            database,
            inbox: inbox.to_owned(),
            topic: topic.to_owned(),
            expected: Mutex::default(),
            searching: tokio::sync::Mutex::default(),
        }
    }

    /// Includes a message in the next query.
    pub(super) fn expect(&self, delivery: &Delivery) {
        let mut expected = self.expected();
        if expected.len() < MAX_QUEUED_COUNT {
            let result = expected.entry(MessageIdentity::of(delivery)).or_default();
            result.take_if(|row| !row.is_recent());
        }
    }

    /// Drops the results for messages that have just been handled. They were found for copies, and may predate the commit.
    pub(super) fn forget(&self, messages: &[MessageIdentity]) {
        let mut expected = self.expected();
        for message in messages {
            expected.remove(message);
        }
    }

    /// Returns a recent result for each message.
    pub(super) async fn find_recent(
        &self,
        messages: &[MessageIdentity],
    ) -> Result<Vec<StoredRow>, SendError> {
        if let Some(rows) = self.recent_rows(messages) {
            return Ok(rows);
        }
        let _searching = self.searching.lock().await;
        if let Some(rows) = self.recent_rows(messages) {
            return Ok(rows);
        }
        let mut wanted = messages.to_vec();
        wanted.extend(self.unsearched(messages));
        let found = self.find_now(&wanted).await;
        let mut expected = self.expected();
        // After an error, their senders announce the messages again.
        let mut rows = found.inspect_err(|_| expected.clear())?;
        let others = wanted.iter().zip(&rows).skip(messages.len());
        for (message, row) in others {
            if let Some(result) = expected.get_mut(message) {
                *result = Some(*row);
            }
        }
        rows.truncate(messages.len());
        Ok(rows)
    }

    /// Returns the current row of each message.
    pub(super) async fn find_now(&self, messages: &[MessageIdentity]) -> Result<Vec<StoredRow>, SendError> {
        let found_at = Instant::now();
        let store = self.database.scripts();
        let found = store.find_applied(&self.inbox, &self.topic, messages).await;
        let found = found.map_err(|error| database_unavailable(&error))?;
        let rows = found.digests.into_iter().map(|digest| StoredRow {
            digest,
            horizon: found.horizon,
            found_at,
        });
        Ok(rows.collect())
    }

    fn recent_rows(&self, messages: &[MessageIdentity]) -> Option<Vec<StoredRow>> {
        let expected = self.expected();
        let recent_row = |message| expected.get(message)?.filter(|row| row.is_recent());
        messages.iter().map(recent_row).collect()
    }

    /// Drops the old results, and returns expected messages that have none, other than `messages`.
    fn unsearched(&self, messages: &[MessageIdentity]) -> Vec<MessageIdentity> {
        self.forget(messages);
        let mut expected = self.expected();
        expected.retain(|_, result| result.is_none_or(StoredRow::is_recent));
        let unsearched = expected.iter().filter(|(_, result)| result.is_none());
        Vec::from_iter(
            unsearched
                .take(MAX_READ_COUNT)
                .map(|(message, _)| message.clone()),
        )
    }

    fn expected(&self) -> MutexGuard<'_, BTreeMap<MessageIdentity, Option<StoredRow>>> {
        self.expected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
