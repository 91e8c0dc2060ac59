//! Interning of process states and events. Each value is stored once and identified by a number, and the real
//! cores run once per pair of process state and event. A global state is then a handful of numbers, and most
//! transitions are table lookups (the *collapse* compression of the SPIN model checker, with memoized
//! transitions).
#![allow(clippy::disallowed_types, reason = "these maps are never iterated")]

use super::fingerprint::Fingerprint;
use super::search::ActionViolation;
use crate::panics::catch_panic;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// An interning table that stores each value once, under a numeric id.
#[derive(Clone, Debug)]
pub struct Interner<T> {
    items: Vec<T>,
    numbers: BTreeMap<u128, u32>,
}

impl<T> Interner<T> {
    pub fn new() -> Self {
        Self {
            items: Vec::new(),
            numbers: BTreeMap::new(),
        }
    }

    /// Returns the id of the value with this fingerprint, storing the value if it is new.
    pub fn intern(&mut self, fingerprint: u128, value: impl FnOnce() -> T) -> u32 {
        let next = u32::try_from(self.items.len()).expect("a bounded model has far fewer than 2^32 values");
        *self.numbers.entry(fingerprint).or_insert_with(|| {
            self.items.push(value());
            next
        })
    }

    pub fn item(&self, number: u32) -> &T {
        &self.items[number as usize]
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// A deterministic model process, whose next state depends only on its state and the event.
pub trait ModelProcess: Clone {
    /// An event that the process handles. A message in flight is represented by the event of its arrival.
    type Event: Clone + Hash;
    /// The observable state that invariants are checked against.
    type Observation;

    /// Returns a fingerprint that distinguishes the process's states.
    fn fingerprint(&self) -> u128;
    /// Returns the observable state.
    fn observe(&self) -> Self::Observation;
    /// Handles an event. Returns the messages that it sends, as events for other processes.
    fn on_event(&mut self, event: &Self::Event) -> Result<Vec<Self::Event>, String>;
}

/// The result of applying an event to a process state.
#[derive(Clone, Debug)]
pub struct Transition {
    pub local: u32,
    /// Ids of the arrival events of the messages sent.
    pub sent: Box<[u32]>,
    /// The violation, if any.
    pub violation: Option<Box<str>>,
}

/// Interned process states and events, and the memoized transitions between them.
#[derive(Debug)]
pub struct TransitionCache<P: ModelProcess> {
    locals: Interner<(P, P::Observation)>,
    events: Interner<P::Event>,
    step_numbers: HashMap<(u32, u32), u32>,
    steps: Vec<Transition>,
}

impl<P: ModelProcess> TransitionCache<P> {
    pub fn new() -> Self {
        Self {
            locals: Interner::new(),
            events: Interner::new(),
            step_numbers: HashMap::new(),
            steps: Vec::new(),
        }
    }

    /// Interns a process state and returns its id.
    pub fn local(&mut self, process: &P) -> u32 {
        self.locals
            .intern(process.fingerprint(), || (process.clone(), process.observe()))
    }

    pub fn event(&mut self, event: &P::Event) -> u32 {
        self.events.intern(Fingerprint::of(event), || event.clone())
    }

    pub fn process(&self, local: u32) -> &P {
        &self.locals.item(local).0
    }

    /// Returns the observable part of a process state.
    pub fn observe(&self, local: u32) -> &P::Observation {
        &self.locals.item(local).1
    }

    pub fn event_of(&self, event: u32) -> &P::Event {
        self.events.item(event)
    }

    /// Applies an event to a process state. A panic in the core is a violation, since its assertions can fail
    /// only because of a bug.
    pub fn step(&mut self, local: u32, event: u32) -> &Transition {
        if let Some(number) = self.step_numbers.get(&(local, event)) {
            return &self.steps[*number as usize];
        }
        let mut process = self.process(local).clone();
        let (key, happening) = ((local, event), self.event_of(event).clone());
        let reaction = catch_panic(|| process.on_event(&happening).map(|sent| (process, sent)));
        let reaction = reaction.unwrap_or_else(|panic| Err(format!("the core panicked: {panic}")));
        let step = match reaction {
            Ok((process, sent)) => Transition {
                local: self.local(&process),
                sent: sent.iter().map(|event| self.event(event)).collect(),
                violation: None,
            },
            Err(text) => Transition {
                local,
                sent: Box::default(),
                violation: Some(text.into()),
            },
        };
        let number =
            u32::try_from(self.steps.len()).expect("a bounded model has far fewer than 2^32 transitions");
        self.step_numbers.insert(key, number);
        self.steps.push(step);
        &self.steps[number as usize]
    }
}

impl<P: ModelProcess> TransitionCache<P> {
    /// Returns the global state after an event at one process, or `None` if nothing changes. The first `head`
    /// words of a state are the process states and the model's own data; the rest are all messages ever sent,
    /// sorted.
    pub fn successor(
        &mut self,
        state: &[u32],
        head: usize,
        index: usize,
        event: u32,
    ) -> Result<Option<Vec<u32>>, ActionViolation> {
        let step = self.step(state[index], event);
        if let Some(text) = &step.violation {
            return Err(ActionViolation {
                action: event,
                text: text.to_string(),
            });
        }
        if step.local == state[index]
            && step
                .sent
                .iter()
                .all(|message_id| state[head..].binary_search(message_id).is_ok())
        {
            return Ok(None);
        }
        let mut successor = Vec::with_capacity(state.len() + step.sent.len());
        successor.extend_from_slice(state);
        successor[index] = step.local;
        for message_id in &step.sent {
            if let Err(at) = successor[head..].binary_search(message_id) {
                successor.insert(head + at, *message_id);
            }
        }
        Ok(Some(successor))
    }
}

impl<P: ModelProcess> Default for TransitionCache<P> {
    fn default() -> Self {
        Self::new()
    }
}
