//! How-to guides for services that take part in global transactions or exchange messages.
//!
//! | task | guide |
//! |---|---|
//! | start and stop a service | [Startup and shutdown](#startup-and-shutdown) |
//! | handle a request that a client may repeat | [Idempotent requests](#idempotent-requests) |
//! | continue after a failed call | [Optional calls](#optional-calls) |
//! | call one service several times in a transaction | [Shared branches](#shared-branches) |
//! | avoid running out of database connections | [Connection limits](#connection-limits) |
//! | handle deadlocks across databases | [Deadlocks](#deadlocks) |
//! | run work that takes longer than 30 s | [Long transactions](#long-transactions) |
//! | apply each message exactly once | [Idempotent consumers](#idempotent-consumers) |
//! | run a global transaction for a message | [Transactions in message handlers](#transactions-in-message-handlers) |
//! | handle a message that fails repeatedly | [Dead letters](#dead-letters) |
//! | run a job in only one process | [`locks`](crate::locks) |
//! | detect stuck transactions and messages | [Monitoring](#monitoring) |
//! | test a service | [Testing](#testing) |
//!
//! # Startup and shutdown
//! Connect the participant, attach the database, and then open the outbox and the inbox, and start
//! the server. Attaching recovers the in-doubt branches of earlier processes, and opening the outbox recovers
//! their unacknowledged messages. Shut down in reverse order.
//! ```no_run
//! use std::time::Duration;
//! use synod::grpc::{AdminAccess, InboxAccess, InboxSink};
//! use synod::inbox::Inbox;
//! use synod::outbox::{Consumer, Outbox};
//! use synod::stores::redb::RedbDatabase;
//! use synod::tls::{Roles, Tls};
//! use synod::{BoxError, Participant};
//! use tokio::signal::unix::{SignalKind, signal};
//!
//! # async fn run() -> Result<(), BoxError> {
//! let tls = Tls::from_env()?.ok_or("set SYNOD_TLS_DIR")?;
//! // Until the coordinator is reachable, transactions are rejected and everything else works.
//! let participant = Participant::from_env()?.connect_lazy()?;
//! let db = participant.attach(RedbDatabase::open("orders.redb")?).await?;
//! let billing = InboxSink::with_tls("billing.internal:9100", "billing", tls.clone())?;
//! let outbox = Outbox::builder(&db)
//!     .consumer(Consumer::new("billing", billing).topic("orders.placed"))
//!     .open()
//!     .await?;
//! let inbox = Inbox::builder(&db, "orders")
//!     .handle("orders.cancel", async |delivery, mut tx| Ok(tx.put("orders", &delivery.key, "cancelled").await?))
//!     .open()
//!     .await?;
//!
//! let mut sigterm = signal(SignalKind::terminate())?;
//! let listener = tokio::net::TcpListener::bind("0.0.0.0:9001").await?;
//! tonic::transport::Server::builder()
//!     // Detects a caller whose machine has failed.
//!     .http2_keepalive_interval(Some(Duration::from_secs(5)))
//!     .http2_keepalive_timeout(Some(Duration::from_secs(3)))
//!     .layer(participant.grpc_layer())
//!     .add_service(inbox.server(InboxAccess::Senders(vec!["spiffe://shop/service/billing".parse()?])))
//!     // For `synod outbox` and `synod inbox`.
//!     .add_service(db.admin_server(AdminAccess::Operators(Roles::load("roles.toml")?)))
//!     // .add_service(OrdersServer::new(OrdersService { db, outbox }))
//!     .serve_with_incoming_shutdown(tls.incoming(listener)?, async move { _ = sigterm.recv().await })
//!     .await?;
//! drop((inbox, outbox));
//! // Waits for the outcomes of the branches that have voted.
//! participant.shutdown().await;
//! # Ok(())
//! # }
//! ```
//! A crash is safe too, but prepared branches keep their rows locked until a process attaches the database
//! again. A database that never returns needs [an operator](#monitoring). A dropped transaction is aborted in the
//! background, so call [`shutdown`](crate::Participant::shutdown) on error paths as well; otherwise rows in other
//! services stay locked for 2.5 s after the exit, or until the deadline if the leader changes.
//!
//! # Idempotent requests
//! A client that gets no response cannot know whether its transaction committed, and repeats the request. Have
//! the client choose an id, and insert a row with that key first. Only one transaction can commit the insert.
//! ```
//! use synod::stores::redb::{InsertResult, RedbDatabase};
//! use synod::{Attached, BoxError, Participant};
//!
//! async fn place_once(participant: &Participant, orders: &Attached<RedbDatabase>, id: &str) -> Result<InsertResult, BoxError> {
//!     participant.transaction(async |txn| {
//!         let mut tx = txn.begin(orders).await?;
//!         // If an earlier attempt is still in progress, this waits for its row lock.
//!         let inserted = tx.insert("orders", id, "2 bolts").await?;
//!         tx.end();
//!         if inserted == InsertResult::Inserted {
//!             // Call the other services here.
//!         }
//!         Ok(inserted)
//!     }).await
//! }
//! # #[tokio::main]
//! # async fn main() -> Result<(), BoxError> {
//! #     let coordinator = synod::testing::Coordinator::start().await?;
//! #     let (participant, directory) = (coordinator.participant().await?, tempfile::tempdir()?);
//! #     let orders = participant.attach(RedbDatabase::open(directory.path().join("orders.redb"))?).await?;
//! #     assert_eq!(place_once(&participant, &orders, "order-1").await?, InsertResult::Inserted);
//! #     assert_eq!(place_once(&participant, &orders, "order-1").await?, InsertResult::AlreadyExists);
//! #     Ok(())
//! # }
//! ```
//! [`transaction`](crate::Participant::transaction) may run its closure several times. Perform side effects outside the
//! databases, such as sending an email, after the commit, preferably through a [message](#idempotent-consumers).
//!
//! # Optional calls
//! A failed call prevents the commit unless it is [discarded](crate::TransactionHandle::discard). None of a
//! discarded call's work commits, including that of its nested calls.
//! ```no_run
//! /// Adds a gift to the order if one is available.
//! async fn add_gift(txn: &synod::TransactionHandle, http: &reqwest::Client) -> Result<(), synod::Error> {
//!     let failed = match txn.send(http.post("http://inventory.internal/gifts")).await {
//!         Ok(response) if response.status().is_success() => None,
//!         Ok(response) => synod::reqwest::call_id(&response),
//!         Err(error) => Some(error.call().ok_or(error)?),
//!     };
//!     failed.map_or(Ok(()), |call| txn.discard(call))
//! }
//! ```
//! Over gRPC, get the id with `synod::grpc::call_id(status.metadata())`. To continue without a local branch, use
//! [`discard_branch`](crate::TransactionHandle::discard_branch).
//!
//! # Shared branches
//! Each call has its own branch, so a second call in the same transaction cannot lock the rows of the first. If
//! it must, for example with one call per order line, replace `begin` with
//! [`begin_shared`](crate::TransactionHandle::begin_shared) in the handler. The calls then share one local
//! transaction and see each other's writes. The caller's code does not change.
//!
//! The commit takes one more round trip, and all calls must reach the same process. The transaction aborts if
//! one of the calls fails, the process restarts before the commit, or the branch is idle for 10 s.
//!
//! # Connection limits
//! On an SQL database, a branch occupies one of the store's connections (32 by default) from `begin` until it is
//! prepared: when the handler returns, or when the initiator commits. This includes the time spent on later
//! calls, so size `max_connections` for the number of concurrent requests.
//!
//! Waits for connections can form a cycle that no database detects: a service calls back into itself, two
//! services call each other after `begin`, or two requests begin the same databases in opposite orders. If such
//! requests take all connections, they fail after the store's `acquire_timeout` (5 s) with a retryable error.
//! To avoid that, begin databases in a fixed order, and make calls that may come back before `begin`.
//!
//! # Deadlocks
//! If two transactions lock rows in two databases in opposite orders, each database sees only one wait, and
//! neither detects the deadlock. It ends after the store's `lock_timeout` (5 s), when one or both transactions
//! fail with a retryable error. [`transaction`](crate::Participant::transaction) aborts the attempt and runs it again
//! after a random delay. To avoid the wait, visit databases and services in a fixed order; to shorten it, lower
//! `lock_timeout`.
//!
//! # Long transactions
//! A branch holds its locks until it receives the outcome. Do slow work that needs no locks before the
//! transaction, and move work that can wait into a message. If that is not enough, extend the deadline, up to
//! 5 minutes:
//! ```
//! use std::time::Duration;
//! use synod::{RetryOptions, TransactionOptions};
//!
//! let options = TransactionOptions::default().deadline(Duration::from_secs(120)); // For `Participant::begin_with`.
//! // All attempts together have 60 s by default.
//! let options = RetryOptions::default().transaction(options).timeout(Duration::from_secs(300));
//! ```
//! The deadline is also how long rows stay locked if the initiator crashes. Services with shared branches may
//! need a longer [idle timeout](crate::ParticipantBuilder::shared_branch_idle_timeout) too.
//!
//! A short call to an external system can be a [step](crate::steps) of the transaction, but a workflow that waits for
//! people does not fit in one. Store its state in a row, and run each stage as a separate transaction, local or global,
//! that publishes the message for the next stage. Use a delayed message as a timeout. Each stage runs exactly once, in
//! order per key. To undo a stage, write another that compensates it.
//! ```no_run
//! use std::time::Duration;
//! use synod::inbox::{Inbox, InboxError};
//! use synod::outbox::{Message, Outbox};
//! use synod::stores::redb::RedbDatabase;
//!
//! /// Builds the payment service's inbox. `outbox` belongs to the same database.
//! async fn payments(db: &RedbDatabase, outbox: Outbox<RedbDatabase>) -> Result<Inbox, InboxError> {
//!     let first_outbox = outbox.clone();
//!     Inbox::builder(db, "payments")
//!         .handle("orders.reserved", move |order, mut tx| {
//!             let outbox = first_outbox.clone();
//!             async move {
//!                 tx.put("payments", &order.key, "awaited").await?;
//!                 let day = Duration::from_secs(24 * 60 * 60);
//!                 let reminder = Message::new("payments.overdue", "").key(&order.key).delay(day);
//!                 outbox.publish(&mut tx, Message::new("payments.awaited", order.body).key(&order.key)).await?;
//!                 outbox.publish(&mut tx, reminder).await?;
//!                 Ok(())
//!             }
//!         })
//!         .handle("payments.overdue", move |order, mut tx| {
//!             let outbox = outbox.clone();
//!             async move {
//!                 // If the payment came in time, the row has changed, and there is nothing to do.
//!                 if tx.get_for_update("payments", &order.key).await?.as_deref() == Some(&b"awaited"[..]) {
//!                     tx.put("payments", &order.key, "given up").await?;
//!                     outbox.publish(&mut tx, Message::new("orders.cancel", "").key(&order.key)).await?;
//!                 }
//!                 Ok(())
//!             }
//!         })
//!         .open()
//!         .await
//! }
//! ```
//! A service can consume its own messages: for `payments.overdue`, its inbox is the sink.
//!
//! # Idempotent consumers
//! An [inbox](crate::inbox) records each message in the handler's local transaction. It never applies a
//! duplicate, so whatever the handler writes with `tx` is applied exactly once:
//! ```no_run
//! use synod::inbox::{Inbox, InboxError};
//! use synod::stores::redb::RedbDatabase;
//!
//! async fn billing(db: &RedbDatabase) -> Result<Inbox, InboxError> {
//!     Inbox::builder(db, "billing")
//!         .handle("orders.placed", async |delivery, mut tx| {
//!             let owed = tx.get_u64_for_update("accounts", &delivery.key).await?.unwrap_or(0);
//!             tx.put_u64("accounts", &delivery.key, owed + 450).await?;
//!             Ok(())
//!         })
//!         .open()
//!         .await
//! }
//! ```
//! Other side effects may be repeated, because the process can crash before the handler commits. Pass
//! [`Delivery::id`](crate::inbox::Delivery::id), which is the same in every attempt, to the external system as an
//! *idempotency key*. If that system accepts none, duplicates cannot be prevented.
//!
//! # Transactions in message handlers
//! A handler's `tx` is local. For a global effect, run a global transaction in the handler, and make it
//! idempotent by inserting a row with the message's id:
//! ```
//! use synod::inbox::{Inbox, InboxError};
//! use synod::stores::redb::{InsertResult, RedbDatabase};
//! use synod::{Attached, BoxError, Participant};
//!
//! /// `shipments` is the inbox's own database. `stock` is another database.
//! async fn shipping(
//!     participant: Participant,
//!     shipments: Attached<RedbDatabase>,
//!     stock: Attached<RedbDatabase>,
//! ) -> Result<Inbox, InboxError> {
//!     Inbox::builder(&shipments, "shipping")
//!         .handle("orders.paid", move |delivery, _tx| {
//!             let (participant, shipments, stock) = (participant.clone(), shipments.clone(), stock.clone());
//!             async move {
//!                 participant.transaction(async |txn| {
//!                     let mut tx = txn.begin(&shipments).await?;
//!                     let inserted = tx.insert("shipments", &delivery.id, delivery.key.clone()).await?;
//!                     tx.end();
//!                     if inserted == InsertResult::Inserted {
//!                         let mut tx = txn.begin(&stock).await?;
//!                         let bolts = tx.get_u64_for_update("stock", "bolt").await?.unwrap_or(0);
//!                         tx.put_u64("stock", "bolt", bolts.checked_sub(2).ok_or("out of stock")?).await?;
//!                         tx.end();
//!                     }
//!                     Ok(())
//!                 })
//!                 .await
//!             }
//!         })
//!         .open()
//!         .await
//! }
//! # #[tokio::main]
//! # async fn main() -> Result<(), BoxError> {
//! #     tokio::time::timeout(std::time::Duration::from_secs(60), ship()).await?
//! # }
//! # async fn ship() -> Result<(), BoxError> {
//! #     use synod::outbox::{Admin, Consumer, Message, Outbox};
//! #     let coordinator = synod::testing::Coordinator::start().await?;
//! #     let (participant, directory) = (coordinator.participant().await?, tempfile::tempdir()?);
//! #     let open = |name: &str| RedbDatabase::open(directory.path().join(name));
//! #     let (orders, shop, warehouse) = (open("orders.redb")?, open("shop.redb")?, open("warehouse.redb")?);
//! #     let shipments = participant.attach(shop.clone()).await?;
//! #     let stock = participant.attach(warehouse.clone()).await?;
//! #     let mut tx = warehouse.begin_local()?;
//! #     tx.put_u64("stock", "bolt", 10).await?;
//! #     tx.commit().await?;
//! #     let inbox = shipping(participant.clone(), shipments, stock).await?;
//! #     let shipping = Consumer::new("shipping", inbox).topic("orders.paid");
//! #     let outbox = Outbox::builder(&orders).consumer(shipping).open().await?;
//! #     let mut tx = orders.begin_local()?;
//! #     for order in ["order-1", "order-2"] {
//! #         outbox.publish(&mut tx, Message::new("orders.paid", "").key(order)).await?;
//! #     }
//! #     tx.commit().await?;
//! #     let bolts = || warehouse.snapshot()?.get("stock", "bolt");
//! #     while Admin::outbox(&orders).status().await?[0].pending_count > 0
//! #         || bolts()?.as_deref() != Some(&6u64.to_be_bytes()[..]) {
//! #         tokio::time::sleep(std::time::Duration::from_millis(10)).await;
//! #     }
//! #     assert_eq!(shop.snapshot()?.scan("shipments", "")?.len(), 2);
//! #     participant.shutdown().await;
//! #     Ok(())
//! # }
//! ```
//! If the handler fails, even with a commit in doubt, the message is redelivered. The next attempt finds the row
//! if the transaction committed, waits for its lock while the outcome is unknown, and does the work if it
//! aborted. These attempts are counted, so a coordinator outage of ten minutes produces dead letters unless the
//! consumer has a higher [`max_attempts`](crate::outbox::Consumer::max_attempts).
//!
//! # Dead letters
//! A message that is rejected, because its handler fails, panics or times out, is retried with a backoff that
//! doubles from 100 ms to one minute. After 20 attempts, which take 5 to 11 minutes, it becomes a dead letter and
//! waits for an operator. While its destination is unavailable, a message stays pending indefinitely.
//!
//! The commands below take `--database URL`, or `--service HOST:PORT` for redb. Those that change something also
//! take `--reason TEXT` for the audit log, and `--author NAME` unless a certificate identifies you to the service.
//! For a message from a broker, use `synod inbox` on the consumer's database instead.
//! 1. Inspect it. `synod outbox list --state dead` lists the id, consumer, key and last error, and
//!    `synod outbox show ID` prints the message.
//! 2. If the consumer was at fault, fix it and run `synod outbox requeue ID`. The key's later messages follow.
//! 3. If the message is wrong, run `synod outbox discard ID`, which unblocks its key.
//!
//! A service can do the same with [`Admin`](crate::outbox::Admin).
//!
//! By default a dead letter blocks the later messages of its key, to preserve their order. If progress matters
//! more, skip it. Once requeued, it is delivered after them:
//! ```no_run
//! use synod::outbox::{Consumer, DeadLetterPolicy, Sink};
//!
//! fn statistics(sink: impl Sink) -> Consumer {
//!     Consumer::new("statistics", sink)
//!         .topic("orders.placed")
//!         .max_attempts(5)
//!         .on_dead_letter(DeadLetterPolicy::Skip)
//! }
//! ```
//!
//! # Changing consumers
//! *Adding a consumer or a topic.* Add it where the outbox is opened. It receives the messages that are published
//! after the first such process has started, also by processes of the previous version.
//!
//! *Retiring one.* Remove it from every process, and then run `synod outbox unsubscribe CONSUMER [--topic NAME]`.
//! Until then, its messages are kept, and are not sent. The command reports how many are left, and drops them with
//! `--yes`.
//!
//! # Cancelling delayed messages
//! `synod outbox list --state scheduled` lists the messages that are not due yet, and `synod outbox cancel ID`
//! cancels one. A message that is due may already have been delivered; publish a compensating message instead.
//!
//! # Monitoring
//! With the feature `prometheus`, the module `metrics` exports the ages and backlogs below.
//!
//! | signal | likely cause if it grows | action |
//! |---|---|---|
//! | [`Participant::in_doubt`](crate::Participant::in_doubt): ages above a few seconds | the coordinator is unavailable, or an initiator crashed | check `synod status`; the branches finish once there is a leader and the deadline has passed |
//! | `synod txn list --in-doubt` | unacknowledged commits, and branches that wait for an outcome | start the service that owns the database |
//! | `hazard_count` in `synod status` | a database lost a branch, or it was finished outside Synod | compare the databases manually, then run `synod txn resolve GTID --settle …` |
//! | [`RedbDatabase::lock_counts`](crate::stores::redb::RedbDatabase::lock_counts): waiters | hot rows, or in-doubt branches | shorten the transactions; check the ages above |
//! | [`Admin::status`](crate::outbox::Admin::status), `synod outbox status` or `synod inbox status`: pending messages and their age, dead letters | a consumer is slow, unreachable or failing | read the error; see [Dead letters](#dead-letters) |
//!
//! # Testing
//! With the feature `testing`, `synod::testing::Coordinator` runs a coordinator inside the test. Tests that start
//! services as processes can also use `synod dev --ports 0,0,0`, which picks free ports, prints `ready` and its
//! addresses once it has a leader, and deletes its data on SIGTERM.
//!
//! To test crash recovery, add `synod-conformance` to the `dev-dependencies`. Its in-memory disk simulates a power
//! failure:
//! ```
//! use synod::stores::redb::RedbOptions;
//! use synod_conformance::{MemoryDisk, PowerLoss};
//!
//! # tokio::runtime::Runtime::new().unwrap().block_on(async {
//! let disk = MemoryDisk::default();
//! let open = || {
//!     let disk = disk.clone();
//!     RedbOptions::default().open_backend(move || disk.backend())
//! };
//! let db = open()?;
//! let mut tx = db.begin_local()?;
//! tx.put("orders", "order-1", "2 bolts").await?;
//! tx.commit().await?;
//! let mut lost = db.begin_local()?;
//! lost.put("orders", "order-2", "3 bolts").await?;
//!
//! disk.lose_power(PowerLoss::Lost);
//! drop((lost, db));
//! let rows = open()?.snapshot()?.scan("orders", "")?;
//! assert_eq!(rows.len(), 1);
//! # Ok::<_, synod::BoxError>(())
//! # }).unwrap();
//! ```
//! `synod-conformance` also tests custom resource managers. For services that are killed at failpoints, see
//! `tests/processes/tests/crashes.rs` in the repository.
