//! The notifications service: consumes placed orders and writes one row for each, numbered per customer. It
//! does not participate in global transactions or connect to the coordinator.

use std::error::Error;

use prost::Message as _;
use synod::inbox::Inbox;
use synod::stores::redb::RedbDatabase;
use tokio_util::sync::CancellationToken;

use super::orders::PLACED;
use super::shop::notifications::Notification;
use super::shop::orders::OrderPlaced;
use crate::cli::ServiceArgs;

/// Maps customer and sequence number to an encoded `Notification`.
pub(super) const NOTIFICATIONS: &str = "notifications";

/// Maps customer to notification count, in the encoding of `put_u64`.
const CUSTOMERS: &str = "customers";

/// Runs the service until `shutdown`.
pub(crate) async fn run(args: ServiceArgs, shutdown: CancellationToken) -> Result<(), Box<dyn Error>> {
    let database = RedbDatabase::open(&args.database)?;
    let inbox = Inbox::builder(&database, "notifications")
        // The inbox's deduplication row and the writes through `tx` share one local transaction, so a
        // redelivered message is applied exactly once.
        .handle(PLACED, async |delivery, mut tx| {
            let placed = OrderPlaced::decode(delivery.body)?;
            let customer = delivery.key;
            let number = 1 + tx.get_u64_for_update(CUSTOMERS, &customer).await?.unwrap_or(0);
            tx.put_u64(CUSTOMERS, &customer, number).await?;
            let notification = Notification {
                order_id: placed.order_id,
            };
            let key = super::sequence_key(&customer, number);
            tx.put(NOTIFICATIONS, key, notification.encode_to_vec()).await?;
            Ok(())
        })
        .open()
        .await?;
    super::serve_inbox(&inbox, &args, shutdown).await
}
