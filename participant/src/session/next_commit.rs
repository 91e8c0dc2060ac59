//! The failure that an application's test has asked of a participant's next commit.

use std::sync::{Mutex, PoisonError};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitFault {
    Abort,
    LostResponse,
}

#[derive(Default)]
pub(crate) struct NextCommit(Mutex<Option<CommitFault>>);

impl NextCommit {
    pub(crate) fn set(&self, fault: CommitFault) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(fault);
    }

    /// Returns whether this fault was asked for, and clears it.
    pub(crate) fn take(&self, fault: CommitFault) -> bool {
        let mut asked = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        asked.take_if(|asked| *asked == fault).is_some()
    }
}
