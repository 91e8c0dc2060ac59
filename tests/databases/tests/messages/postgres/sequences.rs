//! A move by logical replication, which copies Synod's rows without its sequences.

use synod::outbox::Outbox;

use super::shared::fixture::{Instance, connect, orders_and_billing, run, send};
use super::{SERVER, Store};
use crate::messages::billing_at;

#[tokio::test]
async fn new_message_does_not_overtake_those_that_were_copied() {
    let (orders, billing, address) = orders_and_billing().await;
    let outbox = Outbox::builder(&orders.store).consumer(billing_at(&address));
    let outbox = outbox.open_without_relay().await.unwrap();
    send(&outbox, &orders.url, "order", "created paid placed").await;
    let owner = format!("{}/{}", SERVER.url(), orders.name);
    let lose_sequence = "DELETE FROM synod.synod_outbox WHERE body <> 'placed'; \
                         ALTER SEQUENCE synod.synod_outbox_sequence_seq RESTART";
    run(&mut connect(&owner).await, lose_sequence).await.unwrap();

    let error = Store::open(&orders.url).await.unwrap_err().to_string();
    assert!(
        error.contains("run `SELECT setval('synod.synod_outbox_sequence_seq', "),
        "{error}"
    );
    Store::open(&owner).await.unwrap();
    send(&outbox, &orders.url, "order", "cancelled").await;
    let _service = Instance::start(&orders.url, billing_at(&address)).await;
    billing.wait_for_effects("order", "placed cancelled").await;
}
