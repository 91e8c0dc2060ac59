//! Everything is stored once and then named by a number, and the real cores run once for each pair of a process's state
//! and an event: a world's state is then a handful of numbers, and most of its steps are look-ups (the *collapse*
//! compression of the SPIN model checker, with the steps remembered as well).
#![allow(
    clippy::disallowed_types,
    reason = "nothing is ever read in the order of these maps"
)]

use super::fingerprint::Fingerprint;
use super::search::Broken;
use crate::panics::caught;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// Values by number, each once.
#[derive(Clone, Debug)]
pub struct Pool<T> {
    items: Vec<T>,
    numbers: BTreeMap<u128, u32>,
}

impl<T> Pool<T> {
    pub fn new() -> Self {
        Self {
            items: Vec::new(),
            numbers: BTreeMap::new(),
        }
    }

    /// The number of the value with this fingerprint; the value is kept if it is the first one.
    pub fn number(&mut self, fingerprint: u128, value: impl FnOnce() -> T) -> u32 {
        let next = u32::try_from(self.items.len()).expect("a small world has far fewer than 2^32 values");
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

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// A kind of process, whose next state depends on nothing but its state and the event.
pub trait Process: Clone {
    /// What can happen to it. A message in flight is the event of its arrival.
    type Event: Clone + Hash;
    /// What a checker sees of it.
    type Facts;

    /// What tells its states apart.
    fn fingerprint(&self) -> u128;
    /// What a checker sees of it.
    fn facts(&self) -> Self::Facts;
    /// The event happens. Returns the events that it sets off elsewhere: messages.
    fn react(&mut self, event: &Self::Event) -> Result<Vec<Self::Event>, String>;
}

/// What an event makes of a process's state.
#[derive(Clone, Debug)]
pub struct Step {
    pub local: u32,
    /// The messages sent, by the number of their arrival.
    pub sent: Box<[u32]>,
    /// What is broken, if something is.
    pub broken: Option<Box<str>>,
}

/// The processes' states, the events, and what each makes of the other.
#[derive(Debug)]
pub struct Troupe<P: Process> {
    locals: Pool<(P, P::Facts)>,
    events: Pool<P::Event>,
    step_numbers: HashMap<(u32, u32), u32>,
    steps: Vec<Step>,
}

impl<P: Process> Troupe<P> {
    pub fn new() -> Self {
        Self {
            locals: Pool::new(),
            events: Pool::new(),
            step_numbers: HashMap::new(),
            steps: Vec::new(),
        }
    }

    /// The number of a process's state.
    pub fn local(&mut self, process: &P) -> u32 {
        self.locals
            .number(process.fingerprint(), || (process.clone(), process.facts()))
    }

    pub fn event(&mut self, event: &P::Event) -> u32 {
        self.events.number(Fingerprint::of(event), || event.clone())
    }

    pub fn process(&self, local: u32) -> &P {
        &self.locals.item(local).0
    }

    /// What a checker sees of a state.
    pub fn facts(&self, local: u32) -> &P::Facts {
        &self.locals.item(local).1
    }

    pub fn event_of(&self, event: u32) -> &P::Event {
        self.events.item(event)
    }

    /// What an event makes of a state. A panic of the core is a broken invariant: its assertions are meant (rule 8 of
    /// the style: assert what only a bug can break).
    pub fn step(&mut self, local: u32, event: u32) -> &Step {
        if let Some(number) = self.step_numbers.get(&(local, event)) {
            return &self.steps[*number as usize];
        }
        let mut process = self.process(local).clone();
        let (key, happening) = ((local, event), self.event_of(event).clone());
        let reaction = caught(|| process.react(&happening).map(|sent| (process, sent)));
        let reaction = reaction.unwrap_or_else(|panic| Err(format!("the core panicked: {panic}")));
        let step = match reaction {
            Ok((process, sent)) => Step {
                local: self.local(&process),
                sent: sent.iter().map(|event| self.event(event)).collect(),
                broken: None,
            },
            Err(text) => Step {
                local,
                sent: Box::default(),
                broken: Some(text.into()),
            },
        };
        let number = u32::try_from(self.steps.len()).expect("a small world has far fewer than 2^32 steps");
        self.step_numbers.insert(key, number);
        self.steps.push(step);
        &self.steps[number as usize]
    }
}

impl<P: Process> Troupe<P> {
    /// The state of a world after an event at one place. Its first `head` words are the processes' states and what else
    /// the world keeps, the rest are the messages ever sent, in order. `None` if nothing changes.
    pub fn follower(
        &mut self,
        state: &[u32],
        head: usize,
        place: usize,
        event: u32,
    ) -> Result<Option<Vec<u32>>, Broken> {
        let step = self.step(state[place], event);
        if let Some(text) = &step.broken {
            return Err(Broken {
                action: event,
                text: text.to_string(),
            });
        }
        if step.local == state[place]
            && step
                .sent
                .iter()
                .all(|letter| state[head..].binary_search(letter).is_ok())
        {
            return Ok(None);
        }
        let mut follower = Vec::with_capacity(state.len() + step.sent.len());
        follower.extend_from_slice(state);
        follower[place] = step.local;
        for letter in &step.sent {
            if let Err(at) = follower[head..].binary_search(letter) {
                follower.insert(head + at, *letter);
            }
        }
        Ok(Some(follower))
    }
}

impl<P: Process> Default for Troupe<P> {
    fn default() -> Self {
        Self::new()
    }
}
