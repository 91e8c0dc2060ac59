//! Small values, and their changes.

use std::time::Duration;

use bytes::Bytes;
use synod_participant_core::session::Failure;
use synod_proto::ids::{FencingToken, Version};
use synod_proto::locks::{Answer, Ask, Change, Changed, Listed, Name, Put, Value};

use super::LockError;
use super::error::unexpected;
use super::lease::{PATIENCE, change, name};
use crate::random::random_u64;
use crate::session::{Participant, SessionHandle};

/// The coordinator answers a watch after some seconds, whether or not there was a change.
const WATCH_PATIENCE: Duration = Duration::from_secs(60);

/// Small values that every process under one coordinator can read: who is elected, an address, a configuration. Each
/// has a name of 1 to 1024 bytes and at most 64 KiB. Reads see every write that was answered before.
#[derive(Clone, Debug)]
pub struct Values {
    session: SessionHandle,
}

impl Participant {
    /// The coordinator's small values.
    #[must_use]
    pub fn values(&self) -> Values {
        let session = self.session().clone();
        Values { session }
    }
}

impl Values {
    /// The value of a name, if it has one.
    ///
    /// # Errors
    /// [`LockError::Invalid`], [`LockError::Unavailable`].
    pub async fn get(&self, name: impl Into<String>) -> Result<Option<Value>, LockError> {
        let name = self::name(name.into())?;
        match self.session.locks(Ask::Get(name), PATIENCE).await? {
            Answer::Value(value) => Ok(value),
            other => Err(unexpected(other)),
        }
    }

    /// Sets the value of a name, whatever it was before.
    ///
    /// # Errors
    /// As for [`get`](Self::get); [`LockError::Overloaded`]; [`LockError::Conflict`] where the value belongs to an
    /// [elected](super::Lease::campaign) process.
    pub async fn set(&self, name: impl Into<String>, value: impl Into<Bytes>) -> Result<Version, LockError> {
        self.put(name.into(), Some(value.into()), None).await
    }

    /// Sets a value if its version is `expected`; with [`Version::NONE`], if there is none. Returns the new version.
    ///
    /// # Errors
    /// [`LockError::Conflict`]: nothing was changed. Else as for [`set`](Self::set).
    pub async fn compare_and_set(
        &self,
        name: impl Into<String>,
        expected: Version,
        value: impl Into<Bytes>,
    ) -> Result<Version, LockError> {
        self.put(name.into(), Some(value.into()), Some(expected)).await
    }

    /// Removes the value of a name, if it has this version.
    ///
    /// # Errors
    /// As for [`compare_and_set`](Self::compare_and_set).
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

    /// The values whose names begin with `prefix`, in the order of names, and the version to [watch](Self::watch) from.
    ///
    /// # Errors
    /// [`LockError::Unavailable`].
    pub async fn list(&self, prefix: impl Into<String>) -> Result<(Vec<Value>, Version), LockError> {
        let (prefix, mut all, mut first) = (prefix.into(), Vec::new(), None);
        loop {
            let ask = Ask::List {
                what: Listed::Values,
                prefix: prefix.clone(),
                after: all.last().map(|last: &Value| last.name.to_string()),
            };
            let (page, version) = match self.session.locks(ask, PATIENCE).await? {
                Answer::Values(page, version) => (page, version),
                other => return Err(unexpected(other)),
            };
            // Changes during the reading of later pages will be reported by the watch as well.
            let version = *first.get_or_insert(version);
            if page.is_empty() {
                return Ok((all, version));
            }
            all.extend(page);
        }
    }

    /// The changes after this version of all values whose names begin with `prefix`. The version is that of
    /// [`list`](Self::list), or of the last change that was seen. Some thousand changes are remembered.
    #[must_use]
    pub fn watch(&self, prefix: impl Into<String>, after: Version) -> Watch {
        Watch {
            session: self.session.clone(),
            prefix: prefix.into(),
            after,
            ready: Vec::new().into_iter(),
        }
    }

    /// Who is [elected](super::Lease::campaign) under a name, now and later; or what a value is.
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

/// Changes a value, and returns its new version. `token`: of the lock whose holder owns the value, if any.
pub(super) async fn put(
    session: &SessionHandle,
    name: Name,
    value: Option<Bytes>,
    expected: Option<Version>,
    token: Option<FencingToken>,
) -> Result<Version, LockError> {
    let put = Change::Put(Put {
        name,
        value,
        expected,
        token,
        id: random_u64() | 1,
    });
    match change(session, put, PATIENCE).await? {
        Answer::Put(version) => Ok(version),
        other => Err(unexpected(other)),
    }
}

/// Changes of values, as they come. See [`Values::watch`].
#[derive(Debug)]
pub struct Watch {
    session: SessionHandle,
    prefix: String,
    after: Version,
    ready: std::vec::IntoIter<Changed>,
}

impl Watch {
    /// The next change. Waits for ever, also while no replica leads. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`LockError::Forgotten`]: this program was away for too long, and some changes are not known any more.
    /// [`LockError::Unavailable`]: the participant was shut down.
    pub async fn next(&mut self) -> Result<Changed, LockError> {
        loop {
            if let Some(changed) = self.ready.next() {
                return Ok(changed);
            }
            let ask = Ask::Watch {
                prefix: self.prefix.clone(),
                after: self.after,
            };
            let answer = self.session.locks(ask, WATCH_PATIENCE).await;
            let is_closed = matches!(answer, Err(Failure::Closed));
            match answer.map_err(LockError::from) {
                Ok(Answer::Changes { changes, up_to }) => {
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

/// One value, now and whenever it changes. See [`Values::observe`].
#[derive(Debug)]
pub struct Observer {
    values: Values,
    name: String,
    watch: Option<Watch>,
}

impl Observer {
    /// The value: the first call returns at once, later ones when the value has changed. `None`: there is no value, or
    /// nobody is elected. Quick changes may be reported as one.
    ///
    /// # Errors
    /// [`LockError::Invalid`], [`LockError::Unavailable`]: call again.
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
                Err(LockError::Forgotten { .. }) => self.watch = None,
                Err(error) => return Err(error),
            }
        }
    }
}
