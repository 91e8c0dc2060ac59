//! Recipes: how to do what comes up when services take part in global transactions. Every piece of code here
//! is compiled
//! with the library's tests.
//!
//! | to | see |
//! |---|---|
//! | start a service in the right order, and end it | [A service from start to end](#a-service-from-start-to-end) |
//! | run a transaction again after a conflict or an outage | [Retry](#retry) |
//! | take a request of a client that may send it twice | [A request that may come twice](#a-request-that-may-come-twice) |
//! | go on without a call that failed | [A call that may fail](#a-call-that-may-fail) |
//! | call one service several times in a transaction | [Several calls on one shared branch](#several-calls-on-one-shared-branch) |
//! | do what takes longer than half a minute | [Long transactions](#long-transactions) |
//! | consume messages, each once | [Idempotent consumers](#idempotent-consumers) |
//! | begin a transaction when a message comes | [A message that begins a transaction](#a-message-that-begins-a-transaction) |
//! | settle a message that its consumer fails again and again | [Dead letters](#dead-letters) |
//! | have one process do a job, or elect one | [`locks`](crate::locks) |
//! | see that something is stuck | [What to watch](#what-to-watch) |
//! | test a service | [Testing](#testing) |
//!
//! # A service from start to end
//! Start the parts in this order: store, participant, attachment, outbox, relay, inbox, server. End them in
//! the
//! opposite order. Close the inbox as soon as the server is told to end: the server waits for its streams,
//! and a
//! relay's stream ends only with the relay or the inbox. Attaching a store takes up the branches that an
//! earlier
//! process left in doubt, and opening the outbox takes up its unconfirmed messages.
//! ```no_run
//! use std::time::Duration;
//! use synod::inbox::Inbox;
//! use synod::outbox::{Consumer, Outbox};
//! use synod::stores::redb::RedbResource;
//! use synod::{BoxError, Participant};
//!
//! # async fn run() -> Result<(), BoxError> {
//! let store = RedbResource::open("orders.redb")?;
//! // The coordinator may start later: until then transactions are rejected, and everything else is served.
//! let participant = Participant::builder()
//!     .coordinators(["http://10.0.0.1:7401", "http://10.0.0.2:7401", "http://10.0.0.3:7401"])
//!     .connect_lazy()?;
//! let orders = participant.attach(store.clone()).await?;
//! let outbox = Outbox::builder(&store)
//!     .consumer(Consumer::new("billing", "http://10.0.1.1:9100").topic("orders.placed"))
//!     .open()
//!     .await?;
//! let relay = tokio::spawn(outbox.relay().run());
//! let inbox = Inbox::builder(&store)
//!     .name("orders")
//!     .handle("orders.cancel", async |delivery, mut tx| Ok(tx.put("orders", &delivery.key, "cancelled").await?))
//!     .build()?;
//!
//! tonic::transport::Server::builder()
//!     // A sender of messages whose machine is gone counts as connected until this has noticed it.
//!     .http2_keepalive_interval(Some(Duration::from_secs(5)))
//!     .http2_keepalive_timeout(Some(Duration::from_secs(3)))
//!     .layer(participant.layer())
//!     .add_service(inbox.server())
//!     .add_service(outbox.admin_server()) // for `synod outbox`; asks for no credentials
//!     .add_service(inbox.admin_server()) // for `synod inbox`; neither does this
//!     // .add_service(OrdersServer::new(OrdersService { orders, outbox }))
//!     .serve_with_shutdown("0.0.0.0:9001".parse()?, async {
//!         let _ = tokio::signal::ctrl_c().await;
//!         inbox.close();
//!     })
//!     .await?;
//! relay.abort();
//! participant.shutdown().await;
//! # drop(orders);
//! # Ok(())
//! # }
//! ```
//! A process may also just die: the branches that it had prepared wait in its file, and any process that opens the file
//! finishes them. Until then their rows stay locked, so a database that is given up for good needs [an operator's
//! hand](#what-to-watch).
//!
//! # Retry
//! [`retry`](crate::retry) runs the work in a new transaction after a lock conflict or an outage, and never after a rejection of
//! the business. It returns what the closure returned, with the commit.
//! ```no_run
//! # mod shop { include!("doctest/shop.rs"); }
//! # use shop::{ReserveRequest, inventory_client::InventoryClient};
//! use synod::stores::redb::RedbResource;
//! use synod::{BoxError, Committed, Participant, Resource, RetryOptions};
//! use tonic::transport::Channel;
//!
//! /// Returns how many bolts are left.
//! async fn place(
//!     participant: &Participant,
//!     orders: &Resource<RedbResource>,
//!     inventory: &Channel,
//!     order: &str,
//! ) -> Result<(u64, Committed), BoxError> {
//!     let placed = synod::retry(participant, RetryOptions::default(), async |txn| {
//!         let request = ReserveRequest { sku: "bolt".to_owned(), quantity: 2 };
//!         let reserved = txn.client(inventory, InventoryClient::new).reserve(request).await?.into_inner();
//!         let order = order.to_owned();
//!         txn.branch(orders, async move |mut tx| Ok(tx.put("orders", order, "2 bolts").await?)).await?;
//!         Ok(reserved.left)
//!     });
//!     Ok(placed.await?)
//! }
//! ```
//! Everything in the closure may run several times, so effects outside the databases (a mail, a payment) belong behind the
//! commit, best as the effect of a [message](#idempotent-consumers).
//!
//! If the answer to a commit is lost, `retry` asks the log for it before it does anything else. Where no quorum of the coordinator can be
//! reached for half a minute, the error is [in doubt](crate::CommitError::InDoubt): committed or aborted, and the work must not run again
//! before [`resolve`](crate::InDoubt::resolve) has said which.
//!
//! If this process dies, the transaction still takes effect as a whole or not at all: either the log has the commit, or
//! the deadline aborts it. The client cannot know which, and repeats its request:
//!
//! # A request that may come twice
//! Let the client name its request (an order id), and let the row of that name decide: two transactions never both insert.
//! ```
//! # mod coordinator { include!("doctest/coordinator.rs"); }
//! use synod::stores::redb::{InsertResult, RedbResource};
//! use synod::{BoxError, Participant, Resource};
//!
//! /// Answers whether it was placed now, or before.
//! async fn place_once(
//!     participant: &Participant,
//!     orders: &Resource<RedbResource>,
//!     order: String,
//! ) -> Result<InsertResult, BoxError> {
//!     let txn = participant.begin();
//!     // Waits for an earlier attempt that has not taken effect yet, since that one holds the row's lock.
//!     let placed = txn.branch(orders, async move |mut tx| Ok(tx.insert("orders", order, "2 bolts").await?)).await?;
//!     if placed == InsertResult::AlreadyExists {
//!         txn.abort("it was placed before").await?;
//!         return Ok(placed);
//!     }
//!     // … the calls to other services …
//!     txn.commit().await?;
//!     Ok(placed)
//! }
//! # async fn twice(coordinators: Vec<String>, directory: std::path::PathBuf) -> Result<(), BoxError> {
//! #     let participant = Participant::builder().coordinators(coordinators).connect().await?;
//! #     let orders = participant.attach(RedbResource::open(directory.join("orders.redb"))?).await?;
//! #     assert_eq!(place_once(&participant, &orders, "order-1".to_owned()).await?, InsertResult::Inserted);
//! #     assert_eq!(place_once(&participant, &orders, "order-1".to_owned()).await?, InsertResult::AlreadyExists);
//! #     participant.shutdown().await;
//! #     Ok(())
//! # }
//! # coordinator::run(twice);
//! ```
//!
//! # A call that may fail
//! A failed call keeps its transaction from committing, unless you discard the call by its id. Then nothing that was
//! done under that call takes effect.
//! ```no_run
//! # mod shop { include!("doctest/shop.rs"); }
//! # use shop::{ReserveRequest, inventory_client::InventoryClient};
//! use synod::{BoxError, Transaction, call_id};
//! use tonic::transport::Channel;
//!
//! /// A gift is added if there is one.
//! async fn add_gift(txn: &Transaction, inventory: &Channel) -> Result<(), BoxError> {
//!     let request = ReserveRequest { sku: "gift".to_owned(), quantity: 1 };
//!     let Err(status) = txn.client(inventory, InventoryClient::new).reserve(request).await else {
//!         return Ok(());
//!     };
//!     match call_id(status.metadata()) {
//!         Some(call) => Ok(txn.discard(call)?),
//!         None => Err(status.into()),
//!     }
//! }
//! ```
//! A failed local branch is named by [`BranchError::call`](crate::BranchError::call). A single call of a
//! shared branch
//! cannot be discarded, since all calls of the branch share one local transaction.
//!
//! # Several calls on one shared branch
//! Two calls of one transaction to the same rows are two branches, of which the second is rejected. If the
//! work needs
//! such calls, for example one for each line of an order, use a shared branch: use
//! [`shared_branch`](crate::Resource::shared_branch) in the method instead of
//! [`branch`](crate::Resource::branch). Nothing
//! else changes. A later call sees what the earlier ones wrote.
//! ```no_run
//! # mod shop { include!("doctest/shop.rs"); }
//! # use shop::{ReserveRequest, inventory_client::InventoryClient};
//! # use synod::{BoxError, Participant};
//! # use tonic::transport::Channel;
//! # async fn order(participant: &Participant, inventory: &Channel) -> Result<(), BoxError> {
//! let txn = participant.begin();
//! for quantity in [2, 3, 5] {
//!     // Served by `shared_branch`: one local transaction, prepared by the commit below.
//!     let request = ReserveRequest { sku: "bolt".to_owned(), quantity };
//!     txn.client(inventory, InventoryClient::new).reserve(request).await?;
//! }
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```
//! The price: a round trip more at the commit; ten seconds without a call or a commit roll the branch back; a restart of the
//! service before the commit aborts the transaction; and all calls of a transaction must reach the same process.
//!
//! # Long transactions
//! A branch keeps its locks from its first write until the outcome has reached it, so whatever is slow and needs no lock comes
//! before `begin`, and whatever can wait comes after the commit, as a message. If the work itself is slow, give it time, up to
//! five minutes:
//! ```no_run
//! use std::time::Duration;
//! use synod::{Participant, RetryOptions, Transaction, TransactionOptions};
//!
//! fn begin_long(participant: &Participant) -> Transaction {
//!     participant.begin_with(TransactionOptions::default().deadline(Duration::from_secs(120)))
//! }
//!
//! fn retry_long() -> RetryOptions {
//!     RetryOptions::default().transaction(TransactionOptions::default().deadline(Duration::from_secs(120)))
//! }
//! ```
//! A [shared branch](crate::Resource::shared_branch) also ends when it waits ten seconds for its next call, or
//! for the commit: raise
//! [`shared_branch_idle_timeout`](crate::ParticipantBuilder::shared_branch_idle_timeout) in the services that have one.
//!
//! The deadline bounds each branch's work and vote. It also is how long others may wait for rows if the
//! initiator dies.
//!
//! Work that waits for people or for other companies does not fit into one transaction. Keep a row that says
//! how far
//! the work has come. Each step is a transaction of its own, local or global, and publishes the message that
//! asks for
//! the next step. A delayed message is the reminder. Every step happens once, and in each row's order. To
//! undo a step,
//! write another step that does so.
//! ```no_run
//! use std::time::Duration;
//! use synod::inbox::{Inbox, InboxError};
//! use synod::outbox::{Message, Outbox};
//! use synod::stores::redb::RedbResource;
//!
//! /// The service *payments*: `outbox` is one of the same store.
//! fn payments(store: &RedbResource, outbox: Outbox<RedbResource>) -> Result<Inbox, InboxError> {
//!     let first_outbox = outbox.clone();
//!     Inbox::builder(store)
//!         .name("payments")
//!         .handle("orders.reserved", move |order, mut tx| {
//!             let outbox = first_outbox.clone();
//!             async move {
//!                 tx.put("payments", &order.key, "awaited").await?;
//!                 let day = Duration::from_secs(24 * 60 * 60);
//!                 let reminder = Message::new("payments.overdue", &order.key, "").delay(day);
//!                 outbox.publish(&mut tx, Message::new("payments.awaited", &order.key, order.body)).await?;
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
//!                     outbox.publish(&mut tx, Message::new("orders.cancel", &order.key, "")).await?;
//!                 }
//!                 Ok(())
//!             }
//!         })
//!         .build()
//! }
//! ```
//! (A service may consume its own messages: `payments.overdue` goes to its own address.)
//!
//! # Idempotent consumers
//! An [inbox](crate::inbox) writes its own row in the local transaction of the handler's effect. A message that comes twice is
//! recognised, however late, and the handler needs no check of its own for whatever it writes with its `tx`:
//! ```no_run
//! use synod::inbox::{Inbox, InboxError};
//! use synod::stores::redb::RedbResource;
//!
//! fn billing(store: &RedbResource) -> Result<Inbox, InboxError> {
//!     Inbox::builder(store)
//!         .name("billing")
//!         .handle("orders.placed", async |delivery, mut tx| {
//!             let owed = tx.get_u64_for_update("accounts", &delivery.key).await?.unwrap_or(0);
//!             tx.put_u64("accounts", &delivery.key, owed + 450).await?;
//!             Ok(())
//!         })
//!         .build()
//! }
//! ```
//! What a handler does elsewhere may be repeated: the process can die between that and its own commit. Hand the other side the
//! message's id, [`Delivery::id`](crate::inbox::Delivery::id), which stays the same at every attempt, as the name of the
//! request; most payment services take such an *idempotency key*. Where the other side takes none, a mail may be sent twice,
//! and no protocol can change that.
//!
//! # A message that begins a transaction
//! A handler's `tx` is local. If the effect is to be global, let the handler run a global transaction, and let a row under the
//! message's id decide whether it is the first to do so:
//! ```
//! # mod coordinator { include!("doctest/coordinator.rs"); }
//! use synod::inbox::{Inbox, InboxError};
//! use synod::stores::redb::{InsertResult, RedbResource};
//! use synod::{BranchTransaction, Participant, Resource, RetryOptions};
//!
//! /// `shipments` is the inbox's own store, attached, and `stock` another one; a call to another service would do as well.
//! fn shipping(
//!     store: &RedbResource,
//!     participant: Participant,
//!     shipments: Resource<RedbResource>,
//!     stock: Resource<RedbResource>,
//! ) -> Result<Inbox, InboxError> {
//!     Inbox::builder(store)
//!         .name("shipping")
//!         .handle("orders.paid", move |delivery, _tx| {
//!             let (participant, shipments, stock) = (participant.clone(), shipments.clone(), stock.clone());
//!             async move {
//!                 synod::retry(&participant, RetryOptions::default(), async |txn| {
//!                     let (id, order) = (delivery.id.0, delivery.key.clone());
//!                     // Waits for an earlier delivery's transaction that has not taken effect yet.
//!                     let shipped = txn.branch(&shipments, async move |mut tx: BranchTransaction<RedbResource>| {
//!                         Ok(tx.insert("shipments", id, order).await?)
//!                     });
//!                     if shipped.await? == InsertResult::Inserted {
//!                         let taking = txn.branch(&stock, async |mut tx| {
//!                             let bolts = tx.get_u64_for_update("stock", "bolt").await?.unwrap_or(0);
//!                             let left = bolts.checked_sub(2).ok_or("out of stock")?;
//!                             Ok(tx.put_u64("stock", "bolt", left).await?)
//!                         });
//!                         taking.await?;
//!                     }
//!                     Ok(())
//!                 })
//!                 .await?;
//!                 Ok(())
//!             }
//!         })
//!         .build()
//! }
//! # async fn ship(coordinators: Vec<String>, directory: std::path::PathBuf) -> Result<(), synod::BoxError> {
//! #     use synod::outbox::{Consumer, Message, Outbox};
//! #     use tonic::transport::server::{Server, TcpIncoming};
//! #     let participant = Participant::builder().coordinators(coordinators).connect().await?;
//! #     let open = |name: &str| RedbResource::open(directory.join(name));
//! #     let (orders, shop, warehouse) = (open("orders.redb")?, open("shop.redb")?, open("warehouse.redb")?);
//! #     let shipments = participant.attach(shop.clone()).await?;
//! #     let stock = participant.attach(warehouse.clone()).await?;
//! #     let mut tx = warehouse.begin_local()?;
//! #     tx.put_u64("stock", "bolt", 10).await?;
//! #     tx.commit().await?;
//! #     let inbox = shipping(&shop, participant.clone(), shipments, stock)?;
//! #     let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! #     let address = format!("http://{}", listener.local_addr()?);
//! #     let server = Server::builder().add_service(inbox.server());
//! #     let server = tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
//! #     let shipping = Consumer::new("shipping", address).topic("orders.paid");
//! #     let outbox = Outbox::builder(&orders).consumer(shipping).open().await?;
//! #     let relay = tokio::spawn(outbox.relay().run());
//! #     let mut tx = orders.begin_local()?;
//! #     for order in ["order-1", "order-2"] {
//! #         outbox.publish(&mut tx, Message::new("orders.paid", order, "")).await?;
//! #     }
//! #     tx.commit().await?;
//! #     let bolts = || warehouse.snapshot()?.get("stock", "bolt");
//! #     while outbox.status().await?.stored_count > 0 || bolts()?.as_deref() != Some(&6u64.to_be_bytes()[..]) {
//! #         tokio::time::sleep(std::time::Duration::from_millis(10)).await;
//! #     }
//! #     assert_eq!(shop.snapshot()?.scan("shipments", "")?.len(), 2);
//! #     relay.abort();
//! #     server.abort();
//! #     participant.shutdown().await;
//! #     Ok(())
//! # }
//! # coordinator::run(ship);
//! ```
//! If the handler fails, also with an outcome in doubt, the message is delivered again. The next attempt
//! finds the row if the transaction
//! committed, waits for its lock while the outcome is unknown, and does the work if it aborted. Attempts are
//! counted,
//! so a coordinator that is away for ten minutes makes dead letters here: give the consumer a higher
//! [`max_attempts`](crate::outbox::Consumer::max_attempts).
//!
//! # Dead letters
//! A message whose handler fails, panics or times out comes again, after waits that double from 100 ms to a
//! minute.
//! After twenty attempts, five to eleven minutes after the first one, it is a dead letter: it waits for a
//! person. An
//! attempt that ended with the consumer's process counts as well. A message does not become a dead letter
//! while its
//! consumer is away, has no handler for the topic, or has no room. Nor does it when the consumer's database
//! could not
//! do the work just then: because of a lock that a branch in doubt holds, a conflict, or a store that is
//! closed. Such
//! messages stay pending, with the failed attempts that they had and the reason (`synod outbox list`),
//! however long it
//! lasts; to get rid of a topic's messages, add a handler that does nothing. Return the store's error with
//! `?`: it is
//! recognised by its type, not by its text.
//!
//! Meanwhile the other keys go on. The bounds: while 16,384 keys of one topic wait, no more keys of that
//! topic are
//! sent, and [`status`](crate::outbox::OutboxHandle::status) says so as the consumer's last error. When 64 handlers
//! hang on
//! one topic of a sender, the rest of that topic from this sender waits. Other topics wait when hanging
//! handlers take
//! all 256 places (64 in each of four topics of one sender, or 128 in each of two topics with several
//! senders), or when
//! two topics fill a relay's stream.
//!
//! 1. *Look*: `synod outbox dead --service HOST:PORT` lists id, consumer, key and the last reason.
//!    `synod outbox show ID --service HOST:PORT` has the message itself.
//! 2. *Fix the consumer*, if it was its fault, and `synod outbox requeue ID --service HOST:PORT --author NAME
//!    --reason TEXT`:
//!    the message is sent as if it had never been tried, and its key goes on behind it.
//! 3. If the message itself is wrong, `synod outbox discard ID …`: it is never sent again, and its key goes
//!    on without it.
//!    Author and reason are kept.
//!
//! The same from within the service, for a page of its own:
//! ```no_run
//! use synod::Position;
//! use synod::outbox::{Outbox, OutboxError};
//! use synod::stores::redb::RedbResource;
//!
//! async fn requeue_all(outbox: &Outbox<RedbResource>, author: &str) -> Result<u64, OutboxError> {
//!     let mut after = Position(0);
//!     loop {
//!         let page = outbox.dead_letters(Some("billing"), after, 100).await?;
//!         let Some(last) = page.last() else { break };
//!         after = last.position;
//!         for letter in &page {
//!             tracing::info!(id = %letter.message.id, reason = letter.reason, "a dead letter");
//!         }
//!     }
//!     // As `synod outbox requeue --all --consumer billing` does; with a topic, only that one's.
//!     outbox.requeue_all("billing", None, author, "billing was fixed").await
//! }
//! ```
//! Meanwhile the later messages of its key wait, so that order is kept; all other keys go on. Where order matters less than
//! progress, let the key go on, and the dead letter, once requeued, comes after the others:
//! ```no_run
//! use synod::outbox::{Consumer, DeadLetterPolicy};
//!
//! fn statistics() -> Consumer {
//!     Consumer::new("statistics", "http://10.0.1.7:9100")
//!         .topic("orders.placed")
//!         .max_attempts(5)
//!         .on_dead_letter(DeadLetterPolicy::Skip)
//! }
//! ```
//!
//! # Consumers that change
//! *Topics.* Add and remove a consumer's topics where the outbox is opened. A message goes to the consumers that take
//! its topic when it becomes visible. So keep the handler of a removed topic until none of its messages is left. `synod
//! outbox unsubscribe CONSUMER --topic NAME --service HOST:PORT` tells operator many are left, and drops them with `--yes
//! --author NAME --reason TEXT`.
//!
//! *A consumer that is retired.* Remove the consumer where the outbox is opened, and then run `synod outbox unsubscribe
//! CONSUMER` without `--topic`: until then all messages of its topics are kept for it. The same from within the
//! service: [`unsubscribe`](crate::outbox::OutboxHandle::unsubscribe).
//!
//! *A consumer's database that was restored from a backup.* The relay says so in `last_error` and sends nothing, since
//! messages that the database had acknowledged would not come again.
//! 1. If you have the database's later state, restore that instead, and nothing else is to be done.
//! 2. Otherwise find out what was lost: changes that the sender's own tables show, and the consumer's do not. Make them
//!    by hand.
//! 3. `synod outbox readmit CONSUMER --service HOST:PORT --author NAME --reason TEXT`: the consumer then gets the
//!    messages that it has not acknowledged.
//!
//! # Messages to take back
//! A message that waits for its time can be taken back; `synod outbox scheduled --service HOST:PORT` lists these. `synod outbox cancel
//! ID --service HOST:PORT --author NAME --reason TEXT`, and it never goes out. Once its time has come it may have been delivered:
//! publish another message that undoes it.
//!
//! # What to watch
//! | look at | it means, if it grows | then |
//! |---|---|---|
//! | [`Participant::in_doubt`](crate::Participant::in_doubt): ages above a few seconds | the coordinator is away, or an initiator died before its deadline | `synod status`; it ends by itself when a leader is back and the deadline has passed |
//! | `synod txn list --in-doubt` | commits that a database has not acknowledged, and branches that wait for an outcome | start the service that owns the database |
//! | `hazard_count` in `synod status` | a database lost or settled a branch behind Synod's back | compare the databases by hand, then `synod txn resolve GTID --settle …` |
//! | [`RedbResource::lock_counts`](crate::stores::redb::RedbResource::lock_counts): waiting | hot rows, or branches in doubt | shorter transactions; look at the ages above |
//! | [`status`](crate::outbox::OutboxHandle::status): `last_error`, `dead_count`, `stored_count` | a consumer gets nothing, and why | `synod outbox status` shows the same; see its text; [dead letters](#dead-letters) |
//! | [`Inbox::counts`](crate::inbox::Inbox::counts) | handlers are slower than what comes | faster handlers, more keys |
//!
//! # Testing
//! `synod dev --ports 0,0,0` is a coordinator for a test: it takes free ports, and after SIGTERM leaves nothing behind.
//! It prints `ready` and the addresses once a leader serves.
//! ```no_run
//! use std::io::{BufRead as _, BufReader};
//! use std::process::{Child, Command, Stdio};
//!
//! struct Coordinator {
//!     process: Child,
//!     addresses: Vec<String>,
//! }
//!
//! impl Coordinator {
//!     fn start() -> Self {
//!         let mut process = Command::new("synod")
//!             .args(["dev", "--ports", "0,0,0"])
//!             .stdout(Stdio::piped())
//!             .spawn()
//!             .expect("`synod` is installed: cargo install --path coordinator/cli");
//!         let lines = BufReader::new(process.stdout.take().expect("piped")).lines();
//!         let ready = lines.map(|line| line.expect("text")).find(|line| line.starts_with("ready "));
//!         let list = ready.expect("a leader serves")["ready ".len()..].to_owned();
//!         let addresses = list.split(',').map(|address| format!("http://{address}")).collect();
//!         Self { process, addresses }
//!     }
//! }
//!
//! impl Drop for Coordinator {
//!     fn drop(&mut self) {
//!         let _ = self.process.kill();
//!         let _ = self.process.wait();
//!     }
//! }
//! ```
//! (After `kill` the temporary directory stays; end it with SIGTERM where that matters.)
//!
//! With the package `synod-conformance` among the `dev-dependencies`, a store in memory loses power when it is told to, so a test sees
//! what a crash leaves:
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
//! let store = open()?;
//! let mut tx = store.begin_local()?;
//! tx.put("orders", "order-1", "2 bolts").await?;
//! tx.commit().await?;
//! let mut lost = store.begin_local()?;
//! lost.put("orders", "order-2", "3 bolts").await?;
//!
//! disk.lose_power(PowerLoss::Lost);
//! drop((lost, store));
//! let rows = open()?.snapshot()?.scan("orders", "")?;
//! assert_eq!(rows.len(), 1);
//! # Ok::<_, synod::BoxError>(())
//! # }).unwrap();
//! ```
//! A store of your own is tested by the package `synod-conformance`, and the repository's own tests show services
//! as processes that are killed at named points (`tests/processes/tests/crashes.rs`).
