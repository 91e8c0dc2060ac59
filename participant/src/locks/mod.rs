//! Distributed locks, leader election and small values, stored by the coordinator.
//!
//! **A lock is safe only if the protected resource checks its fencing token.** A holder can be paused for
//! longer than its lease at any time, for example by a slow disk, a suspended machine or garbage collection.
//! Another process then acquires the lock, and both briefly believe that they hold it. Each grant therefore
//! has a [fencing token](Lock::token) higher than all previous ones, which can be checked in two ways:
//!
//! - A global transaction can [require](crate::Transaction::require) the lock. It commits only if the lock is
//!   still held, and the lock is not granted again until all branches have committed.
//! - A local transaction can [present the token](crate::Attached::fence) to its database, which rejects it if
//!   it has seen a higher one.
//!
//! If neither is possible, a [lock delay](LeaseOptions::lock_delay) gives the previous holder time to notice
//! the loss.
//!
//! ```no_run
//! use std::time::Duration;
//! use synod::{Attached, BoxError, Participant, stores::redb::RedbDatabase};
//!
//! async fn close_the_day(participant: &Participant, books: &Attached<RedbDatabase>) -> Result<(), BoxError> {
//!     // Renewed until the lease and its locks are dropped. If this process crashes, its locks are released after 10 s.
//!     let lease = participant.lease(Duration::from_secs(10)).await?;
//!     let lock = lease.lock("closing").await?;
//!     let txn = participant.begin();
//!     txn.require(&lock)?;
//!     let mut tx = txn.begin(books).await?;
//!     tx.put("days", "2026-12-22", "closed").await?;
//!     tx.end();
//!     txn.commit().await?;
//!     lock.release().await?;
//!     Ok(())
//! }
//! ```
//!
//! Locks are granted in FIFO order. A request can be [shared](LockAcquisition::shared), take a [semaphore
//! permit](LockAcquisition::permit_of), cover [several locks](LockAcquisition::and), or be [non-blocking](LockAcquisition::try_acquire).
//! To cancel a wait, drop its future, for example with `tokio::time::timeout`.
//!
//! An [election](Lease::campaign) is a lock whose holder publishes a value that others can
//! [observe](Values::observe). [`Values`] is a small key-value store that every process can read and watch,
//! for data such as configuration or addresses.

mod error;
mod lease;
mod lock;
mod requests;
mod values;

pub use error::{FenceError, LockError, LockLost};
pub use lease::{Lease, LeaseOptions};
pub use lock::{ElectionGuard, Lock, LockAcquisition};
pub use synod_proto::ids::{FencingToken, Version};
pub use synod_proto::locks::{ValueChange, VersionedValue};
pub use values::{Observer, Values, Watch};
