//! Virtual time and the event queue.

use std::collections::BTreeMap;

/// Microseconds of virtual time since the start of the run. Simulated machines cannot read it; they have
/// [`clocks`](crate::clocks).
pub type Micros = u64;

/// Queue of future events, ordered by time and then by insertion.
#[derive(Debug)]
pub struct EventQueue<E> {
    now: Micros,
    sequence: u64,
    /// Events are boxed because they are large and the tree moves its entries.
    queue: BTreeMap<(Micros, u64), Box<E>>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self {
            now: 0,
            sequence: 0,
            queue: BTreeMap::new(),
        }
    }
}

impl<E> EventQueue<E> {
    pub fn now(&self) -> Micros {
        self.now
    }

    /// Schedules an event at `at`, or now if that is in the past.
    pub fn at(&mut self, at: Micros, event: E) {
        self.sequence += 1;
        self.queue
            .insert((at.max(self.now), self.sequence), Box::new(event));
    }

    /// Schedules an event `delay` from now.
    pub fn after(&mut self, delay: Micros, event: E) {
        self.at(self.now.saturating_add(delay), event);
    }

    /// Returns the number of pending events.
    pub fn count(&self) -> usize {
        self.queue.len()
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<Micros> {
        self.queue.first_key_value().map(|((at, _), _)| *at)
    }

    /// Advances time to the next event and returns it.
    pub fn pop(&mut self) -> Option<E> {
        let ((at, _), event) = self.queue.pop_first()?;
        self.now = at;
        Some(*event)
    }

    /// Advances time to `at`, unless an event is due by then.
    pub fn advance_to(&mut self, at: Micros) {
        if self.next_at().is_none_or(|next| next > at) {
            self.now = self.now.max(at);
        }
    }
}
