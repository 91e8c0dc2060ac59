//! The state that all pages share.

use crate::commands::ConnectionFlags;
use crate::outbox::OutboxSource;
use crate::poller::ClusterPoller;
use crate::store::HistoryStore;

pub(crate) struct ConsoleState {
    pub(crate) poller: ClusterPoller,
    pub(crate) flags: ConnectionFlags,
    pub(crate) outboxes: Vec<OutboxSource>,
    pub(crate) history: HistoryStore,
    pub(crate) shows_bodies: bool,
}
