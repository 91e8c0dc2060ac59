//! Times that the database has stored while its clock was wrong.

use std::time::Duration;

use synod::outbox::{Message, Outbox};

use super::SCHEMA;
use super::fixture::{Instance, connect, orders_and_billing, run, send};
use crate::messages::{TOPIC, billing_at, wait_for_counts};

#[tokio::test]
async fn leases_and_retries_end_after_the_clock_is_set_back_and_delays_do_not() {
    for holder in ["crashed", ""] {
        let (orders, billing, address) = orders_and_billing().await;
        let outbox = Outbox::builder(&orders.store).consumer(billing_at(&address));
        let outbox = outbox.open_without_relay().await.unwrap();
        send(&outbox, &orders.url, "fresh", "1").await;
        send(&outbox, &orders.url, "failed", "1 2").await;

        let future = "TIMESTAMP '2100-01-01 00:00:00'";
        let write_future_times = format!(
            "UPDATE {SCHEMA}synod_outbox_subscription SET relay = '{holder}', lease_until = {future}; \
             UPDATE {SCHEMA}synod_outbox SET retry_at = {future} WHERE message_key = 'failed' AND body = '1'"
        );
        run(&mut connect(&orders.url).await, &write_future_times)
            .await
            .unwrap();

        let service = Instance::start(&orders.url, billing_at(&address)).await;
        let delayed = Message::new(TOPIC, "late").delay(Duration::from_secs(3600));
        service.publish([delayed]).await;
        billing.wait_for_effects("fresh", "1").await;
        billing.wait_for_effects("failed", "1 2").await;
        wait_for_counts(&service.admin, 0, 1, 0).await;
    }
}
