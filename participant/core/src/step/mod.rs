//! Steps: work that cannot be prepared, and that is confirmed or cancelled according to the transaction's outcome. This
//! is try-confirm-cancel (P. Helland, *Life beyond Distributed Transactions*, CIDR 2007, "tentative operations"), or a
//! saga's compensation (H. Garcia-Molina and K. Salem, *Sagas*, SIGMOD 1987).
//!
//! A step commits an *intent* row before its try. Exactly one transaction deletes that row, and publishes a message in
//! its place:
//!
//! ```text
//!            ,-- a branch of the global transaction, after a successful try --> confirm
//!   intent --+
//!            `-- a local transaction, if the row is not locked ---------------> cancel
//! ```
//! A prepared branch keeps the row locked until its outcome is known, and a branch that finds no row votes to abort. So
//! cancelling is safe at any time, and [`plan_cancellations`] only decides when it is appropriate.

pub mod barrier;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};
use synod_proto::ids::{BranchId, CallId, ExecutionId, Gtid, MessageId, UnixMillis};
use synod_proto::limits::MAX_DEADLINE_MS;

/// Identifies one execution of a step. It is the same in the step's try, confirm and cancel, and is new whenever a call
/// is executed again or a transaction is retried.
///
/// Its text form, which serde also uses, is `GTID/CALL/EXECUTION/NUMBER`: at most 81 ASCII characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct StepId {
    /// The branch that confirms the step.
    pub branch: BranchId,
    /// The step's number within the branch, starting at 1.
    pub number: u32,
}

/// One of the three operations of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// Makes a reservation, or in a saga does the work.
    Try = 0,
    /// Completes the work after the transaction has committed.
    Confirm = 1,
    /// Releases the reservation, or in a saga compensates the work.
    Cancel = 2,
}

impl StepId {
    /// Returns the idempotency key of one of the step's phases. It is a UUID, because payment providers accept as few
    /// as 45 characters, and it never changes, also not between versions of this library. For a confirm or cancel, it
    /// is also the id of the outbox message.
    #[must_use]
    pub fn idempotency_key(self, phase: Phase) -> String {
        self.message_id(phase).to_string()
    }

    /// Returns the idempotency key in its binary form.
    #[doc(hidden)]
    #[must_use]
    pub fn message_id(self, phase: Phase) -> MessageId {
        let BranchId {
            gtid,
            call,
            execution,
        } = self.branch;
        // The call and execution ids are random, so the bits need no mixing. `TimelineSpan::is_try_of` relies on the
        // position of the phase.
        let branch =
            u128::from_be_bytes(gtid.to_bytes()) ^ (u128::from(call.0) << 64 | u128::from(execution.0));
        let mut bytes = (branch ^ (u128::from(self.number) << 2 | phase as u128)).to_be_bytes();
        // Version 8 and the variant of RFC 9562.
        bytes[6] = 0x80 | (bytes[6] & 0x0f);
        bytes[8] = 0x80 | (bytes[8] & 0x3f);
        MessageId(bytes)
    }
}

impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.branch, self.number)
    }
}

/// The text is not a [`StepId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParseStepIdError;

impl fmt::Display for ParseStepIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid step id; expected GTID/CALL/EXECUTION/NUMBER")
    }
}

impl core::error::Error for ParseStepIdError {}

impl FromStr for StepId {
    type Err = ParseStepIdError;

    fn from_str(text: &str) -> Result<Self, ParseStepIdError> {
        let parse = || {
            let mut parts = text.splitn(4, '/');
            let branch = BranchId {
                gtid: parts.next()?.parse().ok()?,
                call: CallId(u64::from_str_radix(parts.next()?, 16).ok()?),
                execution: ExecutionId(u64::from_str_radix(parts.next()?, 16).ok()?),
            };
            let number = parts.next()?.parse().ok()?;
            Some(Self { branch, number })
        };
        parse().ok_or(ParseStepIdError)
    }
}

impl From<StepId> for String {
    fn from(id: StepId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for StepId {
    type Error = ParseStepIdError;

    fn try_from(text: String) -> Result<Self, ParseStepIdError> {
        text.parse()
    }
}

/// A step that has begun, and is neither confirmed nor cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    /// The step.
    pub id: StepId,
    /// The deadline of its transaction.
    pub deadline: UnixMillis,
}

/// A deadline further ahead than this was set by a wrong clock, and may be years away.
const MAX_REMAINING_MS: u64 = 2 * MAX_DEADLINE_MS;

/// Selects the steps to cancel. `intents` are those of a database, in the order in which they were inserted. `released`
/// are the steps that this process no longer works on: their try failed, or their branch was prepared or rolled back.
/// Other steps may be running in any process, and are left alone until their deadline, if that is plausible.
///
/// Returns at most one step per transaction, its latest. The driver skips it if its row is locked or missing. With the
/// row's lock, it plans again, and skips it if the outbox, read after the intents, still holds a cancel of the transaction. So
/// no step is cancelled while a later one is undecided, or before that one's cancel has succeeded.
#[must_use]
pub fn plan_cancellations(intents: &[Intent], released: &BTreeSet<StepId>, wall: UnixMillis) -> Vec<StepId> {
    let latest: BTreeMap<Gtid, _> = intents
        .iter()
        .map(|intent| (intent.id.branch.gtid, intent))
        .collect();
    let may_be_running =
        |intent: &Intent| wall < intent.deadline && intent.deadline <= wall.plus(MAX_REMAINING_MS);
    let due = latest
        .into_values()
        .filter(|intent| released.contains(&intent.id) || !may_be_running(intent));
    due.map(|intent| intent.id).collect()
}

#[cfg(test)]
mod tests;
