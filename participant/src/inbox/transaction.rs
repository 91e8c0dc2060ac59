//! The local transaction that is lent to a handler.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

use synod_proto::ids::MessageId;

use super::store::InboxStore;
use crate::outbox::{Message, PublishError, publish};
use crate::resource::Connection;

/// The local transaction of an inbox's or a [barrier](crate::steps::Barrier)'s handler, which dereferences to the store's
/// connection. It is committed after the handler has returned and dropped it. It is owned, because the handler may run
/// in its own task.
pub struct HandlerTransaction<S: InboxStore> {
    store: S,
    tx: Option<S::Local>,
    /// Receives `tx` on drop.
    slot: Arc<Mutex<Option<S::Local>>>,
}

/// The error of a handler that has returned without dropping its transaction.
pub(crate) const KEPT_TRANSACTION: &str = "the handler kept its transaction; drop it before returning";

impl<S: InboxStore> HandlerTransaction<S> {
    /// Like [`Outbox::publish`](crate::outbox::Outbox::publish), on the outbox of the handler's database. A handler needs no
    /// `Outbox` for it, and so can be a consumer of its own service's.
    ///
    /// # Errors
    /// See [`PublishError`].
    pub async fn publish(&mut self, message: Message) -> Result<MessageId, PublishError> {
        let store = self.store.clone();
        publish(&store, self, message).await
    }

    #[cfg(feature = "sea-orm")]
    pub(crate) fn local(&self) -> &S::Local {
        self.tx.as_ref().expect("held until drop")
    }

    pub(crate) fn local_mut(&mut self) -> &mut S::Local {
        self.tx.as_mut().expect("held until drop")
    }

    /// Runs a handler. Returns its output, and the transaction unless the handler has kept it.
    pub(crate) async fn lend<Fut: Future>(
        store: &S,
        tx: S::Local,
        handler: impl FnOnce(Self) -> Fut,
    ) -> (Fut::Output, Option<S::Local>) {
        let slot = Arc::new(Mutex::new(None));
        let output = handler(Self {
            store: store.clone(),
            tx: Some(tx),
            slot: slot.clone(),
        })
        .await;
        let returned = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        (output, returned)
    }
}

impl<S: InboxStore> std::fmt::Debug for HandlerTransaction<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HandlerTransaction")
    }
}

impl<S: InboxStore> Deref for HandlerTransaction<S> {
    type Target = Connection<S>;

    fn deref(&self) -> &Connection<S> {
        self.tx.as_deref().expect("held until drop")
    }
}

impl<S: InboxStore> DerefMut for HandlerTransaction<S> {
    fn deref_mut(&mut self) -> &mut Connection<S> {
        self.local_mut()
    }
}

impl<S: InboxStore> Drop for HandlerTransaction<S> {
    fn drop(&mut self) {
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = self.tx.take();
    }
}
