//! Decides how a scope ends: its vote, the cause of an abort, whether a new transaction may succeed, and its response.
//!
//! The work reports a *result*, but often sees only a symptom. A deadlock's victim sees a cancelled statement, and may take
//! that for a reason to refuse the request. A handler may replace the error of a call that a retry would get past. So the
//! scope keeps *findings* of its own, and [`judge`] weighs the two against each other.
//!
//! The library, the agent and the simulator all call it. `participant/sdk/vectors/endings.json` has the cases, which also
//! drive the part of the decision that an SDK makes itself.

use alloc::string::String;

/// How the application's work has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkResult {
    Succeeded,
    /// It has failed for a reason of its own, such as a business rule. That may hide the failure of a call or a branch.
    Failed,
    /// It has failed because of a conflict or an outage.
    Transient,
    /// A pool has refused it a connection.
    Overloaded,
    /// It has been cut off at the deadline, so its error says nothing about the cause.
    Expired,
    /// It has misused Synod, or has declared its failure permanent. Another attempt would fail in the same way.
    Permanent,
    /// A transaction may have committed: its own, or an independent one that it has run.
    InDoubt,
}

/// What a scope has seen beside the result of its work.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The description of overlapping branches (T26).
    pub overlap: Option<String>,
    /// Set if one of the scope's own waits could never end (T28).
    pub endless_wait: Option<EndlessWait>,
    /// The first call, branch or try that has failed, and was not discarded.
    pub failed_part: Option<PartFailure>,
    /// Whether the try of a step may have started, in this scope or under one of its calls.
    pub may_have_run_step: bool,
}

/// A wait for a lock or a connection that no other transaction's commit would end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndlessWait {
    /// The leader has chosen this scope as the victim of a cycle, which the text describes.
    Deadlock(String),
    /// Another branch of the same transaction holds the lock.
    SiblingLock,
}

/// Why a call, a branch or a try has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PartFailure {
    /// For no reason that is known to pass.
    #[default]
    Final,
    /// Because of a conflict or an outage.
    Transient,
    /// A pool has refused a connection.
    Overload,
    /// A callee was the victim of a deadlock, which the text describes.
    Deadlock(String),
}

impl PartFailure {
    #[must_use]
    pub const fn transient_if(is_transient: bool) -> Self {
        if is_transient {
            Self::Transient
        } else {
            Self::Final
        }
    }

    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        !matches!(self, Self::Final)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Why the scope votes to abort. Without a cause, it votes to commit.
    pub cause: Option<Cause>,
    pub retry: Retry,
    pub response: Response,
    /// See [`Findings::may_have_run_step`].
    pub may_have_run_step: bool,
}

impl Verdict {
    /// Returns what a callee's failure means to its caller.
    #[must_use]
    pub fn for_caller(&self) -> PartFailure {
        match (&self.cause, self.retry) {
            (Some(Cause::Wait(EndlessWait::Deadlock(cycle))), _) => PartFailure::Deadlock(cycle.clone()),
            (_, Retry::AfterOverload) => PartFailure::Overload,
            (_, retry) => PartFailure::transient_if(retry.is_advised()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The work's own error.
    Work,
    /// The work has succeeded, although a call, a branch or a try has failed.
    Part,
    Deadline,
    Overlap(String),
    /// A wait of this scope, or a callee's.
    Wait(EndlessWait),
}

/// Whether the work should run again in a new transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// It must not, even if the application asks for that.
    Forbidden,
    /// Nothing suggests that it would succeed.
    NotAdvised,
    Advised,
    /// It may succeed once an overloaded pool's queue has drained.
    AfterOverload,
}

impl Retry {
    #[must_use]
    pub const fn is_advised(self) -> bool {
        matches!(self, Self::Advised | Self::AfterOverload)
    }
}

/// What becomes of the response that a handler has produced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    Own,
    /// It reports the failure well, but needs its [`safe_status`].
    Masked,
    /// Synod's error takes its place.
    Replaced,
}

/// Returns the verdict on a scope whose work has ended. `own_status` is the HTTP status of the handler's response, if it has one.
#[must_use]
pub fn judge(work: WorkResult, own_status: Option<u16>, findings: Findings) -> Verdict {
    let may_have_run_step = findings.may_have_run_step;
    let (cause, retry) = find_cause(work, findings);
    let is_masked = own_status.is_some_and(|status| safe_status(status, may_have_run_step) != status);
    // Frameworks respond with 500 to any error that they do not know.
    let is_unexplained = own_status == Some(500);
    let response = match &cause {
        None => Response::Own,
        Some(Cause::Part | Cause::Overlap(_) | Cause::Wait(_)) => Response::Replaced,
        Some(Cause::Deadline) if is_unexplained => Response::Replaced,
        Some(Cause::Work) if is_unexplained && retry.is_advised() => Response::Replaced,
        Some(Cause::Deadline | Cause::Work) if is_masked => Response::Masked,
        Some(Cause::Deadline | Cause::Work) => Response::Own,
    };
    Verdict {
        cause,
        retry,
        response,
        may_have_run_step,
    }
}

/// Returns the status with which to report a failure. Gateways and service meshes are commonly configured to send a request
/// again after 502, 503 and 504, which would repeat its steps.
#[must_use]
pub const fn safe_status(status: u16, may_have_run_step: bool) -> u16 {
    match status {
        502..=504 if may_have_run_step => 500,
        other => other,
    }
}

fn find_cause(work: WorkResult, findings: Findings) -> (Option<Cause>, Retry) {
    if let Some(overlap) = findings.overlap {
        return (Some(Cause::Overlap(overlap)), Retry::Forbidden);
    }
    // This precedes a deadlock, whose retry could repeat a transaction that has committed.
    if work == WorkResult::InDoubt {
        return (Some(Cause::Work), Retry::Forbidden);
    }
    let callees_wait = match &findings.failed_part {
        Some(PartFailure::Deadlock(cycle)) => Some(EndlessWait::Deadlock(cycle.clone())),
        _ => None,
    };
    // This precedes a misuse, which a victim's cancelled statement can cause.
    if let Some(wait) = findings.endless_wait.or(callees_wait) {
        let retry = match wait {
            EndlessWait::Deadlock(_) => Retry::Advised,
            EndlessWait::SiblingLock => Retry::NotAdvised,
        };
        return (Some(Cause::Wait(wait)), retry);
    }
    let retry = match (work, &findings.failed_part) {
        (WorkResult::Expired | WorkResult::Permanent, _) => Retry::NotAdvised,
        (WorkResult::Overloaded, _) | (_, Some(PartFailure::Overload)) => Retry::AfterOverload,
        (WorkResult::Transient, _) | (_, Some(PartFailure::Transient)) => Retry::Advised,
        _ => Retry::NotAdvised,
    };
    let cause = match work {
        WorkResult::Succeeded => findings.failed_part.map(|_| Cause::Part),
        WorkResult::Expired => Some(Cause::Deadline),
        _ => Some(Cause::Work),
    };
    (cause, retry)
}

#[cfg(test)]
mod tests;
