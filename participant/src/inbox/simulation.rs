//! The inbox without its tasks and sockets, for the simulator. Not a part of the library's interface.

use std::collections::BTreeSet;
use std::error::Error;

use bytes::Bytes;
use synod_participant_core::inbox::Origin;
use synod_proto::message::{Answer, Delivery, Hello, Welcome};

use super::store::{InboxStore, InboxTables};
use super::{InboxTransaction, apply, server};
use crate::outbox::store::{name, split_name};

/// Whether the outbox may deliver here.
///
/// # Errors
/// It may not, or the store cannot be read. The text says why.
pub async fn admit(
    tables: &dyn InboxTables,
    names: &BTreeSet<String>,
    hello: &Hello,
) -> Result<Welcome, String> {
    let admitted = server::admit(tables, names, hello).await;
    admitted.map_err(|status| status.message().to_owned())
}

/// Applies deliveries that have not taken effect before, in the order of their positions; `handle` runs the handler of
/// one. `None` for one that is to be applied again by itself, since another one has failed.
pub async fn apply<S: InboxStore, Fut: Future<Output = Result<(), Answer>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<Delivery>,
    handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> Vec<Option<Answer>> {
    apply::apply(store, origin, deliveries, handle).await.answers
}

/// The core's names for the delivery's topic and key together, and for the topic alone.
#[must_use]
pub fn names_of(delivery: &Delivery) -> (Bytes, Bytes) {
    let key = name(&delivery.topic, &delivery.key);
    let (topic, _) = split_name(&key);
    (key, topic)
}

/// What a handler's error means.
#[must_use]
pub fn answer_of(error: &(dyn Error + 'static)) -> Answer {
    apply::answer_of(error)
}
