//! The session's policy for poisoned mutexes.

use std::sync::PoisonError;

/// Ignores mutex poisoning: the core is modified only by calls that do not panic partway.
pub(super) fn unpoisoned<T>(locked: Result<T, PoisonError<T>>) -> T {
    locked.unwrap_or_else(PoisonError::into_inner)
}
