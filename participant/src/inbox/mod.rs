//! The inbox: a consumer of messages, each of which takes effect once (step 7 of a transaction).
//!
//! A delivery's effect and the row that says that it happened are one local transaction of the consumer's database:
//! either both are there or neither, so a repeated delivery is recognised, however late it comes.
//!
//! ```no_run
//! use std::time::Duration;
//! use synod::inbox::Inbox;
//! use synod::stores::redb::RedbResource;
//!
//! # async fn run() -> Result<(), synod::BoxError> {
//! let billing = RedbResource::open("billing.redb")?;
//! let inbox = Inbox::builder(&billing)
//!     .name("billing")
//!     .handle("orders.placed", async |delivery, mut tx| {
//!         let customer = String::from_utf8_lossy(&delivery.key).into_owned();
//!         let count = tx.get_u64_for_update("invoices", &customer).await?.unwrap_or(0);
//!         tx.put_u64("invoices", &customer, count + 1).await?;
//!         Ok(())
//!     })
//!     .build()?;
//! tonic::transport::Server::builder()
//!     // Notices a sender whose machine is gone. Else that sender counts as connected until this process ends.
//!     .http2_keepalive_interval(Some(Duration::from_secs(5)))
//!     .http2_keepalive_timeout(Some(Duration::from_secs(3)))
//!     .add_service(inbox.server())
//!     .serve_with_shutdown("127.0.0.1:9100".parse()?, async {
//!         let _ = tokio::signal::ctrl_c().await;
//!         inbox.close(); // Else the server would wait until the senders end.
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! # What is guaranteed
//! - **Once**: a message's effect in this database takes place once, whatever is repeated and whoever crashes. What a
//!   handler does elsewhere (a mail, a call) may be repeated: give it the message's id.
//! - **Messages of several keys may share one local transaction** where a topic's handler has proven quick. If one of
//!   them fails, the others are handled again, each in its own. `SET LOCAL` of one handler holds for those after it.
//! - **In order** per topic and key: one after the other, in the order in which they were published.
//! - **An error, a panic or a timeout of a handler is a retry**: everything it wrote is rolled back, and the message
//!   comes again, until its sender makes it a dead letter. A handler that blocks its thread cannot be stopped at the
//!   end of its time. Until it has ended, it counts among those that run, and the runtime does not shut down. Its key
//!   waits, and so do up to 15 others whose messages shared its local transaction. Make blocking calls in
//!   `tokio::task::spawn_blocking`.
//! - **Some failures do not count as attempts**, and the sender is told why the message waits: the topic has no
//!   handler, the inbox is full, or the store could not serve the handler. (A branch in doubt holds a lock, there was a
//!   conflict, or the store is closed or out of reach.) Return the store's
//!   [`ResourceError`](crate::resource::ResourceError) with `?`, not as text: by its
//!   [retry advice](crate::resource::ResourceError::retry_advice) the inbox recognises such a failure.
//! - **Shares**: 256 handlers run at once, 128 of one topic, and 64 of one topic of one sender, so that one topic that
//!   hangs does not hold up the others. 8192 messages of 64 MiB together wait; more are sent again later.
//! - A handler may publish to an outbox of the same store, with the same `tx`: then the new message goes out exactly if
//!   the handler's work is committed.
//!
//! Rows that say that a message took effect are deleted when the sender's watermark has passed them, never by age. A
//! sender that was retired sends no more watermarks. So an operator must make the inbox [forget](Inbox::forget) it: by
//! this library, or by `synod inbox`, if the service serves the inbox's [`admin_server`](Inbox::admin_server).

mod apply;
mod error;
mod senders;
#[cfg_attr(
    not(feature = "grpc"),
    allow(dead_code, unreachable_pub, reason = "only the gRPC adapter serves it")
)]
pub(crate) mod server;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
#[doc(hidden)]
pub mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use synod_proto::ids::{MessageId, ResourceId, Sequence, UnixMillis};

use crate::error::BoxError;
use crate::resource::Connection;
use server::ApplyFn;
use store::InboxStore;

pub use error::InboxError;
pub use senders::SenderStatus;

/// How long a handler may run by default. Shorter than the default of a relay's answer timeout.
const HANDLER_TIMEOUT_DEFAULT: Duration = Duration::from_secs(20);

/// A message as its handler gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Delivery {
    /// The message's id, the same at every redelivery: other services can recognise a repetition by it.
    pub id: MessageId,
    /// The database that it was published in.
    pub source: ResourceId,
    /// Counts the deliveries, from 1, as far as the sender remembers.
    pub attempt: u32,
    /// The message's topic.
    pub topic: String,
    /// The message's key: messages of one topic and key come in order.
    pub key: Bytes,
    /// Its number within its key: rising in the order of publishing, not without gaps.
    pub sequence: Sequence,
    /// Metadata, as it was published.
    pub headers: BTreeMap<String, String>,
    /// The content.
    pub body: Bytes,
    /// When it was published, by the clock of the database that it was published in.
    pub published_at: UnixMillis,
}

/// The local transaction of one delivery, which dereferences to the store's own transaction. It is committed when the
/// handler has returned and dropped it. It is owned rather than borrowed because the handler runs in a spawned task.
pub struct InboxTransaction<S: InboxStore> {
    tx: Option<S::Local>,
    slot: TransactionSlot<S>,
}

type TransactionSlot<S> = Arc<Mutex<Option<<S as InboxStore>::Local>>>;

impl<S: InboxStore> InboxTransaction<S> {
    fn new(tx: S::Local) -> (Self, TransactionSlot<S>) {
        let slot = TransactionSlot::<S>::default();
        let handler_tx = Self {
            tx: Some(tx),
            slot: slot.clone(),
        };
        (handler_tx, slot)
    }
}

impl<S: InboxStore> std::fmt::Debug for InboxTransaction<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("InboxTransaction")
    }
}

impl<S: InboxStore> Deref for InboxTransaction<S> {
    type Target = Connection<S>;

    fn deref(&self) -> &Connection<S> {
        self.tx.as_deref().expect("held until drop")
    }
}

impl<S: InboxStore> DerefMut for InboxTransaction<S> {
    fn deref_mut(&mut self) -> &mut Connection<S> {
        self.tx.as_deref_mut().expect("held until drop")
    }
}

impl<S: InboxStore> Drop for InboxTransaction<S> {
    fn drop(&mut self) {
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = self.tx.take();
    }
}

/// A consumer's inbox. The [module](self) says what it guarantees. Cheap to clone; all clones, and all servers made of
/// them, are one inbox.
#[derive(Clone)]
pub struct Inbox {
    pub(crate) shared: Arc<server::SharedInboxState>,
}

impl std::fmt::Debug for Inbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox")
            .field("topics", &self.shared.handlers.keys())
            .finish_non_exhaustive()
    }
}

/// Configures an [`Inbox`].
#[must_use = "the inbox exists when `build` has returned"]
pub struct InboxBuilder<S> {
    store: S,
    names: BTreeSet<String>,
    handlers: BTreeMap<String, ApplyFn>,
    handler_timeout: Duration,
}

impl<S> std::fmt::Debug for InboxBuilder<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InboxBuilder")
            .field("topics", &self.handlers.keys())
            .finish_non_exhaustive()
    }
}

impl<S: InboxStore> InboxBuilder<S> {
    /// The name under which outboxes know this consumer ([`Consumer::new`](crate::outbox::Consumer::new)): messages for
    /// another consumer, which arrive if an address is wrong, are rejected. May be called again, for several names.
    /// Without a name the inbox takes all messages, from each outbox under the first name that it uses.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.names.insert(name.into());
        self
    }

    /// Names the handler of a topic; a second one replaces the first. It gets the delivery and the local transaction
    /// for its effect, and runs again from the beginning if it fails.
    pub fn handle<F, Fut>(mut self, topic: impl Into<String>, handler: F) -> Self
    where
        F: Fn(Delivery, InboxTransaction<S>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.handlers
            .insert(topic.into(), apply::with_handler(&self.store, handler));
        self
    }

    /// How long a handler may run before it counts as failed, and is cancelled at its next await point; 20 s by
    /// default. Should be shorter than the sender's [response timeout](crate::outbox::Consumer::response_timeout).
    /// In PostgreSQL and MariaDB, the handler's transaction is terminated a few seconds later even if its process is
    /// paused.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.handler_timeout = timeout;
        self
    }

    /// The inbox.
    ///
    /// # Errors
    /// [`InboxError::AlreadyOpen`]: a second one beside it would not keep the order of keys.
    pub fn build(self) -> Result<Inbox, InboxError> {
        self.store.enforce_deadlines();
        Ok(Inbox {
            shared: Arc::new(server::SharedInboxState::new(
                self.store.inbox().ok_or(InboxError::AlreadyOpen)?,
                self.names,
                self.handlers,
                self.handler_timeout,
            )),
        })
    }
}

impl Inbox {
    /// Starts the configuration of an inbox in this store. One store has one inbox at a time.
    pub fn builder<S: InboxStore>(store: &S) -> InboxBuilder<S> {
        InboxBuilder {
            store: store.clone(),
            names: BTreeSet::new(),
            handlers: BTreeMap::new(),
            handler_timeout: HANDLER_TIMEOUT_DEFAULT,
        }
    }

    /// Takes no more messages, for good, and ends the streams from relays: each when its running handlers have ended,
    /// which takes at most their [timeout](InboxBuilder::handler_timeout). Messages whose handlers had not begun are
    /// sent again, to the service's next process.
    ///
    /// A server that shuts down in good order waits for its streams, and these do not end by themselves: call this when
    /// the server is told to end, as the [module's](self) example does. A sender whose machine is gone is noticed by
    /// the server's `http2_keepalive_interval` alone.
    pub fn close(&self) {
        self.shared.close();
    }

    /// How many deliveries run now, and how many wait for their turn: for metrics.
    #[must_use]
    pub fn counts(&self) -> (usize, usize) {
        self.shared.counts()
    }
}
