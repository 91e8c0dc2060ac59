//! Without a resource that checks its fencing token, a lock does not protect from a holder that was paused, lost the
//! lock, and goes on.
//!
//! This module has locks, elections and small values, which the coordinator keeps. The holder of a lock may pause at
//! any moment, for longer than its lease: a slow disk, a suspended machine, a long garbage collection. Then another
//! process gets the lock, and for a moment both believe that they hold it. So each grant has a [fencing
//! token](Lock::token) that is higher than all before it, and there are two ways to have it checked:
//!
//! - a global transaction [requires](crate::Transaction::require) the lock: it commits only if the lock is still held
//!   then, and nobody else gets the lock before the transaction has taken effect everywhere;
//! - a local transaction [shows the token](crate::Resource::fence) to its database, which refuses it after a higher
//!   one.
//!
//! Where neither is possible, a [lock delay](LeaseOptions::lock_delay) gives a lost holder time to notice.
//!
//! ```no_run
//! use std::time::Duration;
//! use synod::{BoxError, Participant, Resource, stores::redb::RedbResource};
//!
//! async fn close_the_day(participant: &Participant, books: &Resource<RedbResource>) -> Result<(), BoxError> {
//!     // Kept alive until it and its locks are dropped. If this process dies, its locks are free 10 seconds later.
//!     let lease = participant.lease(Duration::from_secs(10)).await?;
//!     let lock = lease.lock("closing").await?;
//!     let txn = participant.begin();
//!     txn.require(&lock)?;
//!     txn.branch(books, async |mut tx| Ok(tx.put("days", "2026-12-22", "closed").await?)).await?;
//!     txn.commit().await?;
//!     lock.release().await?;
//!     Ok(())
//! }
//! ```
//!
//! Locks are granted in the order in which they were asked for. They can be [shared](Locking::shared),
//! [counted](Locking::permit_of), taken [together](Locking::and), and [tried](Locking::try_now); a wait ends when its
//! future is dropped, by `tokio::time::timeout` for example.
//!
//! An [election](Lease::campaign) is a lock whose holder has a value that others [observe](Values::observe). [`Values`]
//! are small records that every process can read and watch: a configuration, or an address.

mod error;
mod lease;
mod lock;
mod values;

pub use error::{FenceError, LockError, Lost};
pub use lease::{Lease, LeaseOptions};
pub use lock::{Elected, Lock, Locking};
pub use synod_proto::ids::{FencingToken, Version};
pub use synod_proto::locks::{Changed, Value};
pub use values::{Observer, Values, Watch};
