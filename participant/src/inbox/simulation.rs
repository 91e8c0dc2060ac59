//! The inbox without its tasks and sockets, for the simulator. Not a part of the library's interface.

use std::collections::BTreeSet;
use std::error::Error;

use bytes::Bytes;
use synod_participant_core::inbox::Origin;
use synod_proto::message::{DeliveryResult, InboxWelcome, MessageDelivery, RelayHello};

use super::store::{InboxStore, InboxTables};
use super::{InboxTransaction, apply, server};
use crate::outbox::store::{ordering_key, split_ordering_key};

/// Whether the outbox may deliver here.
///
/// # Errors
/// It may not, or the store cannot be read. The text says why.
pub async fn admit(
    tables: &dyn InboxTables,
    names: &BTreeSet<String>,
    hello: &RelayHello,
) -> Result<InboxWelcome, String> {
    let admitted = server::admit(tables, names, hello).await;
    admitted.map_err(|status| status.message().to_owned())
}

/// Applies deliveries that have not taken effect before, in the order of their positions; `handle` runs the handler of
/// one. `None` for one that is to be applied again by itself, since another one has failed.
pub async fn apply<S: InboxStore, Fut: Future<Output = Result<(), DeliveryResult>>>(
    store: &S,
    origin: &Origin,
    deliveries: Vec<MessageDelivery>,
    handle: impl FnMut(super::Delivery, InboxTransaction<S>) -> Fut,
) -> Vec<Option<DeliveryResult>> {
    apply::apply(store, origin, deliveries, super::HANDLER_TIMEOUT_DEFAULT, handle)
        .await
        .results
}

/// The core's names for the delivery's topic and key together, and for the topic alone.
#[must_use]
pub fn ordering_keys(delivery: &MessageDelivery) -> (Bytes, Bytes) {
    let key = ordering_key(&delivery.topic, &delivery.key);
    let (topic, _) = split_ordering_key(&key);
    (key, topic)
}

/// What a handler's error means.
#[must_use]
pub fn classify_error(error: &(dyn Error + 'static)) -> DeliveryResult {
    apply::classify_error(error)
}
