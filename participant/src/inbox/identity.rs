//! The identity under which a message is deduplicated.

use super::Delivery;
use super::store::digest;

/// Returns the identity under which a message is deduplicated if another one has taken its id, so that it too is applied
/// once when it is forced.
pub(crate) fn variant(delivery: &Delivery) -> Delivery {
    let mut variant = delivery.clone();
    variant.body = format!("{:x}\0{}", digest(delivery), delivery.id).into();
    variant.id = format!("synod-conflict-{:016x}", digest(&variant));
    variant
}
