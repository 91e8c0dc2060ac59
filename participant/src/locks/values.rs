//! The coordinator's key-value store for small values, with watches.

use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::session::RequestError;
use synod_proto::ids::{FencingToken, Version};
use synod_proto::locks::{
    ListKind, LockCommand, LockName, LockServiceRequest, LockServiceResponse, PutValue, ValueChange,
    VersionedValue,
};

use super::LockError;
use super::error::unexpected;
use super::requests::{REQUEST_TIMEOUT, change, name};
use crate::random::random_u64;
use crate::session::{Participant, SessionHandle};

/// Timeout of a watch request. The coordinator responds after a few seconds even if nothing changed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Client for the coordinator's key-value store, which holds small values such as election results, addresses
/// and configuration.
///
/// A name is 1 to 1024 bytes long and a value at most 64 KiB. Reads are linearizable: they observe every
/// previously acknowledged write.
#[derive(Clone, Debug)]
pub struct Values {
    session: SessionHandle,
}

impl Participant {
    /// Returns a client for the coordinator's key-value store.
    #[must_use]
    pub fn values(&self) -> Values {
        let session = self.session().clone();
        Values { session }
    }
}

impl Values {
    /// Returns the value of `name`, or `None` if there is none.
    ///
    /// # Errors
    /// Returns [`LockError::Invalid`] or [`LockError::Unavailable`].
    pub async fn get(&self, name: impl Into<String>) -> Result<Option<VersionedValue>, LockError> {
        let name = self::name(name.into())?;
        match self
            .session
            .locks(LockServiceRequest::Get(name), REQUEST_TIMEOUT)
            .await?
        {
            LockServiceResponse::Value(value) => Ok(value),
            other => Err(unexpected(other)),
        }
    }

    /// Sets the value of `name` unconditionally and returns the new version.
    ///
    /// # Errors
    /// Same as [`get`](Self::get). Also returns [`LockError::Overloaded`], or [`LockError::Conflict`] if the
    /// value belongs to an [elected](super::Lease::campaign) process.
    pub async fn set(&self, name: impl Into<String>, value: impl Into<Bytes>) -> Result<Version, LockError> {
        self.put(name.into(), Some(value.into()), None).await
    }

    /// Sets the value if its version is `expected`, and returns the new version. Pass [`Version::NONE`] to
    /// set it only if it does not exist.
    ///
    /// # Errors
    /// Returns [`LockError::Conflict`] and changes nothing if the version differs. Otherwise the same as
    /// [`set`](Self::set).
    pub async fn compare_and_set(
        &self,
        name: impl Into<String>,
        expected: Version,
        value: impl Into<Bytes>,
    ) -> Result<Version, LockError> {
        self.put(name.into(), Some(value.into()), Some(expected)).await
    }

    /// Deletes the value if its version is `expected`.
    ///
    /// # Errors
    /// Same as [`compare_and_set`](Self::compare_and_set).
    pub async fn delete(&self, name: impl Into<String>, expected: Version) -> Result<(), LockError> {
        self.put(name.into(), None, Some(expected)).await.map(drop)
    }

    async fn put(
        &self,
        name: String,
        value: Option<Bytes>,
        expected: Option<Version>,
    ) -> Result<Version, LockError> {
        put(&self.session, self::name(name)?, value, expected, None).await
    }

    /// Returns the values whose names start with `prefix`, sorted by name, and the version to
    /// [watch](Self::watch) from.
    ///
    /// # Errors
    /// Returns [`LockError::Unavailable`] if no leader responds.
    pub async fn list(&self, prefix: impl Into<String>) -> Result<(Vec<VersionedValue>, Version), LockError> {
        let (prefix, mut all, mut first) = (prefix.into(), Vec::new(), None);
        loop {
            let request = LockServiceRequest::List {
                what: ListKind::Values,
                prefix: prefix.clone(),
                after: all.last().map(|last: &VersionedValue| last.name.to_string()),
            };
            let (page, version) = match self.session.locks(request, REQUEST_TIMEOUT).await? {
                LockServiceResponse::Values(page, version) => (page, version),
                other => return Err(unexpected(other)),
            };
            // Use the first page's version, so that a watch also reports changes made while later pages are
            // read.
            let version = *first.get_or_insert(version);
            if page.is_empty() {
                return Ok((all, version));
            }
            all.extend(page);
        }
    }

    /// Watches the values whose names start with `prefix` for changes after version `after`. Pass the version
    /// returned by [`list`](Self::list) or that of the last change seen. The coordinator retains at most
    /// 10,000 changes, and fewer if they exceed 4 MiB in total.
    #[must_use]
    pub fn watch(&self, prefix: impl Into<String>, after: Version) -> Watch {
        Watch {
            session: self.session.clone(),
            prefix: prefix.into(),
            after,
            ready: Vec::new().into_iter(),
        }
    }

    /// Observes a single value, such as that of the process currently [elected](super::Lease::campaign) under
    /// `name`.
    #[must_use]
    pub fn observe(&self, name: impl Into<String>) -> Observer {
        let name = name.into();
        Observer {
            values: self.clone(),
            watch: None,
            name,
        }
    }
}

/// Writes or deletes a value and returns its new version. If a lock holder owns the value, `token` is that
/// lock's fencing token.
pub(super) async fn put(
    session: &SessionHandle,
    name: LockName,
    value: Option<Bytes>,
    expected: Option<Version>,
    token: Option<FencingToken>,
) -> Result<Version, LockError> {
    let put = LockCommand::Put(PutValue {
        name,
        value,
        expected,
        token,
        id: random_u64() | 1,
    });
    match change(session, put, REQUEST_TIMEOUT).await? {
        LockServiceResponse::Put(version) => Ok(version),
        other => Err(unexpected(other)),
    }
}

/// A stream of value changes, created by [`Values::watch`].
#[derive(Debug)]
pub struct Watch {
    session: SessionHandle,
    prefix: String,
    after: Version,
    ready: std::vec::IntoIter<ValueChange>,
}

impl Watch {
    /// Returns the next change. Waits indefinitely, even while there is no leader. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// - [`LockError::Compacted`] if the watcher fell too far behind and some changes were compacted.
    /// - [`LockError::Unavailable`] if the participant was shut down.
    /// - [`LockError::Denied`] if the certificate's role does not permit reading values.
    pub async fn next(&mut self) -> Result<ValueChange, LockError> {
        loop {
            if let Some(changed) = self.ready.next() {
                return Ok(changed);
            }
            let request = LockServiceRequest::Watch {
                prefix: self.prefix.clone(),
                after: self.after,
            };
            let response = self.session.locks(request, WATCH_TIMEOUT).await;
            let is_closed = matches!(response, Err(RequestError::Closed));
            match response.map_err(LockError::from) {
                Ok(LockServiceResponse::Changes { changes, up_to }) => {
                    (self.after, self.ready) = (up_to, changes.into_iter());
                }
                Ok(other) => return Err(unexpected(other)),
                Err(LockError::Unavailable(_) | LockError::Overloaded(_)) if !is_closed => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// A stream of the states of one value, created by [`Values::observe`].
#[derive(Debug)]
pub struct Observer {
    values: Values,
    name: String,
    watch: Option<Watch>,
}

impl Observer {
    /// Returns the current value on the first call, and waits for a change on later calls. Returns `None` if
    /// the value does not exist or no process is elected. Rapid changes may be coalesced.
    ///
    /// # Errors
    /// Returns [`LockError::Invalid`], or [`LockError::Unavailable`], after which the call can be retried.
    pub async fn next(&mut self) -> Result<Option<Bytes>, LockError> {
        loop {
            let Some(watch) = &mut self.watch else {
                let (values, version) = self.values.list(&*self.name).await?;
                self.watch = Some(self.values.watch(&*self.name, version));
                let own = values.into_iter().find(|value| value.name.as_str() == self.name);
                return Ok(own.map(|value| value.bytes));
            };
            match watch.next().await {
                Ok(changed) if changed.name.as_str() == self.name => return Ok(changed.value),
                Ok(_) => {}
                Err(LockError::Compacted { .. }) => self.watch = None,
                Err(error) => return Err(error),
            }
        }
    }
}
