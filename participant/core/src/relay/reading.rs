//! Which rows are read from the store, and which of them are taken into memory.
//!
//! One cursor goes over all rows, in the order of their positions. It leaves two kinds of rows in the store for later:
//! those of a key whose queue is full, and those of a topic whose share of the window is full or of which too many keys
//! wait.

use bytes::Bytes;
use synod_proto::ids::Position;

use super::keys::{KeyNumber, KeyPhase, KeyState};
use super::topics::TopicNumber;
use super::types::{
    DeadLetterPolicy, MAX_KEY_READS, MAX_QUEUED_PER_KEY, MAX_ROWS_PER_READ, MAX_WINDOW_SIZE, OutboxRow,
    ReadRequest, RowFilter, RowPage,
};
use super::{Relay, RowOverride, WindowEntry};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActiveRowScan {
    All,
    /// Behind this position.
    Topic(TopicNumber, Position),
    /// Behind this position.
    Key(KeyNumber, Position),
}

impl Relay {
    /// New rows may have become visible.
    pub fn on_published(&mut self) {
        self.has_more = true;
    }

    /// What to read next, if there is room for it. The answer is [`on_rows`](Self::on_rows) or
    /// [`on_read_failed`](Self::on_read_failed). There is one read at a time.
    pub fn poll_read(&mut self) -> Option<ReadRequest> {
        if self.reading.is_some() {
            return None;
        }
        // Keys whose queue is empty come first: their next messages are older than the rows after the cursor. Now and
        // then the cursor reads on all the same.
        if self.key_read_count < MAX_KEY_READS
            && let Some(read) = self.read_key()
        {
            self.key_read_count += 1;
            return Some(read);
        }
        self.key_read_count = 0;
        self.read_new().or_else(|| self.read_key())
    }

    fn read_key(&mut self) -> Option<ReadRequest> {
        while let Some(number) = self.unread.pop_front() {
            let Some(KeyState {
                phase: KeyPhase::Unread,
                name,
                topic,
                more_after: Some(after),
                ..
            }) = self.keys.get_mut(number)
            else {
                continue;
            };
            self.reading = Some(ActiveRowScan::Key(number, *after));
            // Very many keys may go on at once after a wait. Then each reads only its next message.
            let capacity = self.entries.remaining_capacity(*topic);
            return Some(ReadRequest {
                filter: RowFilter::Key(name.clone()),
                after: *after,
                limit: capacity.clamp(1, MAX_QUEUED_PER_KEY),
            });
        }
        None
    }

    fn read_new(&mut self) -> Option<ReadRequest> {
        if MAX_WINDOW_SIZE - self.entries.used_capacity().min(MAX_WINDOW_SIZE) < MAX_ROWS_PER_READ {
            return None;
        }
        // A topic with rows left in the store takes turns with the cursor, so that neither waits for the other.
        let left = self.topic_to_read();
        if let Some((number, topic, after)) = left.filter(|_| self.is_topics_turn || !self.has_more) {
            self.is_topics_turn = false;
            self.reading = Some(ActiveRowScan::Topic(number, after));
            return Some(ReadRequest {
                filter: RowFilter::Topic(topic),
                after,
                limit: MAX_ROWS_PER_READ,
            });
        }
        if !self.has_more {
            return None;
        }
        self.is_topics_turn = true;
        self.has_more = false;
        self.reading = Some(ActiveRowScan::All);
        Some(ReadRequest {
            filter: RowFilter::All,
            after: self.cursor,
            limit: MAX_ROWS_PER_READ,
        })
    }

    /// Of the topics that were left in the store and have room again, the one that is furthest behind.
    fn topic_to_read(&self) -> Option<(TopicNumber, Bytes, Position)> {
        let min_capacity = (self.options.max_topic_window_size / 2).clamp(1, MAX_ROWS_PER_READ);
        let left = self.topics.iter().filter_map(|(number, topic)| {
            let has_capacity =
                self.has_waiting_capacity(number) && self.entries.remaining_capacity(number) >= min_capacity;
            let after = topic.deferred_after.filter(|_| has_capacity)?;
            Some((number, topic.name.clone(), after))
        });
        left.min_by_key(|(_, _, after)| *after)
    }

    /// Whether more keys of the topic may wait. A topic that was left because too many keys waited has room again when
    /// an eighth of them was served: for fewer a read does not pay.
    pub(super) fn has_waiting_capacity(&self, topic: TopicNumber) -> bool {
        let (waiting_count, max_count) = self.topics.waiting(topic, self.options.max_waiting_keys);
        let kept_free = if self.topics.get(topic).has_too_many_waiting {
            max_count / 8
        } else {
            0
        };
        waiting_count < max_count - kept_free
    }

    /// The answer to the last [`poll_read`](Self::poll_read).
    ///
    /// # Panics
    /// Nothing was asked: a bug of the driver.
    pub fn on_rows(&mut self, found: &RowPage) {
        let reading = self.reading.take().expect("rows are an answer");
        self.load_rows(reading, found);
        self.row_overrides.clear();
    }

    fn load_rows(&mut self, reading: ActiveRowScan, found: &RowPage) {
        match reading {
            ActiveRowScan::All => {
                self.has_more |= !found.is_end;
                for row in &found.rows {
                    let topic = self.topics.number(&row.topic);
                    if self.topics.get(topic).deferred_after.is_none() {
                        self.load_or_defer(topic, row);
                    }
                }
                self.cursor = self.cursor.max(found.up_to);
            }
            ActiveRowScan::Topic(topic, after) if self.topics.get(topic).deferred_after != Some(after) => {
                // Meanwhile an operator requeued an earlier message, which was left in the store as well: everything
                // from there on is read again.
            }
            ActiveRowScan::Topic(topic, _) => {
                // From here on the cursor reads the topic's messages with all others.
                let is_caught_up = found.is_end || found.up_to >= self.cursor;
                let left = self.topics.get_mut(topic);
                (left.deferred_after, left.has_too_many_waiting) = (None, false);
                for row in &found.rows {
                    if !self.load_or_defer(topic, row) {
                        return;
                    }
                }
                if !is_caught_up {
                    self.topics.get_mut(topic).deferred_after = Some(found.up_to);
                }
            }
            ActiveRowScan::Key(number, after) => self.on_key_rows(number, after, found),
        }
    }

    fn on_key_rows(&mut self, number: KeyNumber, after: Position, found: &RowPage) {
        let Some(key) = self.keys.get_mut(number) else {
            return;
        };
        if key.more_after != Some(after) {
            // Meanwhile an earlier message of the key was requeued and failed, or became a dead letter: the messages
            // after that one are read again later.
            return;
        }
        let was_overtaken = core::mem::take(&mut key.has_skipped_row);
        key.more_after = None;
        for row in &found.rows {
            self.load_row(row);
        }
        let Some(key) = self.keys.get_mut(number) else {
            return;
        };
        if (!found.is_end || was_overtaken) && key.more_after.is_none() {
            key.more_after = Some(found.up_to);
        }
        if key.phase == KeyPhase::Unread {
            self.advance(number);
        }
    }

    /// The store could not be read. The driver waits before it asks again.
    pub fn on_read_failed(&mut self) {
        self.row_overrides.clear();
        match self.reading.take() {
            Some(ActiveRowScan::Key(number, _)) => self.unread.push_front(number),
            Some(ActiveRowScan::All) => self.has_more = true,
            // The topic still knows from where on it was left.
            Some(ActiveRowScan::Topic(..)) | None => {}
        }
    }

    /// Takes the row into memory. If its topic has no room left, or its key is new and too many keys of the topic wait,
    /// the row stays in the store, and so do the topic's later rows.
    fn load_or_defer(&mut self, topic: TopicNumber, row: &OutboxRow) -> bool {
        let (waiting_count, max_count) = self.topics.waiting(topic, self.options.max_waiting_keys);
        let too_many_wait = waiting_count >= max_count;
        let is_full = self.entries.remaining_capacity(topic) == 0;
        if is_full || too_many_wait && self.keys.find(&row.key).is_none() {
            self.topics.defer_from(topic, row.position);
            self.topics.get_mut(topic).has_too_many_waiting = too_many_wait;
            return false;
        }
        self.load_row(row);
        true
    }

    pub(super) fn load_row(&mut self, row: &OutboxRow) {
        if self.entries.contains_key(&row.position) {
            return;
        }
        // The row may be old: an operator may have requeued or discarded the message since it was read.
        let row = match self.row_overrides.get(&row.position) {
            Some(RowOverride::Discarded | RowOverride::Skipped) => return,
            Some(RowOverride::Requeued) => &OutboxRow {
                failed_count: 0,
                is_dead: false,
                ..row.clone()
            },
            None => row,
        };
        if row.is_dead && self.options.policy == DeadLetterPolicy::Skip {
            // The key goes on without this message, and may be past it already.
            return;
        }
        let topic = self.topics.number(&row.topic);
        let number = self.keys.number(&row.key, topic);
        let key = self.keys.get_mut(number).expect("just numbered");
        if key.more_after.is_some_and(|after| row.position > after) {
            // Earlier messages of the key were left in the store. This one is read after them.
            key.has_skipped_row = true;
            return;
        }
        // The row is old: its message has become a dead letter since, or has taken effect.
        if matches!(key.phase, KeyPhase::Blocked(_)) || key.waits_for(row.position) {
            return;
        }
        let is_waiting = matches!(key.phase, KeyPhase::Backoff | KeyPhase::DeadLettering(_));
        let is_full = key.queue.len() >= MAX_QUEUED_PER_KEY || (is_waiting && !key.queue.is_empty());
        // A requeued message before those in memory is taken in any case: the cursor has passed it.
        if is_full && key.queue.last().is_none_or(|last| row.position > *last) {
            key.more_after = key.queue.last().copied();
            key.has_skipped_row = true;
            return;
        }
        key.queue.insert(row.position);
        self.entries
            .insert(row.position, WindowEntry::new(number, topic, row));
        if key.phase == KeyPhase::Idle {
            self.advance(number);
        }
    }
}
