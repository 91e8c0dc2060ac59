//! The local transaction that is lent to a handler.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, PoisonError};

use super::store::InboxStore;
use crate::resource::Connection;

/// The local transaction of an inbox's or a [barrier](crate::steps::Barrier)'s handler, which dereferences to the store's
/// connection. It is committed after the handler has returned and dropped it. It is owned, because the handler may run
/// in its own task.
pub struct HandlerTransaction<S: InboxStore> {
    tx: Option<S::Local>,
    /// Receives `tx` on drop.
    slot: Arc<Mutex<Option<S::Local>>>,
}

/// The error of a handler that has returned without dropping its transaction.
pub(crate) const KEPT_TRANSACTION: &str = "the handler kept its transaction; drop it before returning";

impl<S: InboxStore> HandlerTransaction<S> {
    pub(crate) fn local_mut(&mut self) -> &mut S::Local {
        self.tx.as_mut().expect("held until drop")
    }

    /// Runs a handler. Returns its output, and the transaction unless the handler has kept it.
    pub(crate) async fn lend<Fut: Future>(
        tx: S::Local,
        handler: impl FnOnce(Self) -> Fut,
    ) -> (Fut::Output, Option<S::Local>) {
        let slot = Arc::new(Mutex::new(None));
        let output = handler(Self {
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
