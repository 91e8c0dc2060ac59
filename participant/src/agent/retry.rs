//! The retry policy of all SDKs, which is that of [`RetryOptions`]. The SDK carries the state from one attempt to the
//! next, because they may use different agents.

use std::time::Duration;

use http::StatusCode;
use synod_proto::limits::DEFAULT_DEADLINE_MS;

use super::failure::{FailureReply, Reason};
use super::protocol::{Begin, RetryRequest};
use super::reply::{Reply, millis};
use super::service::Service;
use crate::transaction::retry::{DEFAULT_TIMEOUT, MAX_ATTEMPTS_AFTER_STEP, next_delay};
use crate::transaction::{RetryOptions, TransactionOptions};

/// Returns the deadline of an attempt, which ends no later than the time for all attempts.
pub(super) fn attempt_deadline(begin: &Begin) -> Result<Duration, FailureReply> {
    let deadline_ms = begin.deadline_ms.unwrap_or(DEFAULT_DEADLINE_MS);
    TransactionOptions::default()
        .deadline(Duration::from_millis(deadline_ms))
        .validate()?;
    let timeout_ms = begin
        .timeout_ms
        .unwrap_or(millis(DEFAULT_TIMEOUT).max(deadline_ms));
    let remaining_ms = timeout_ms.saturating_sub(begin.elapsed_ms);
    if remaining_ms == 0 {
        let message =
            format!("the transaction's timeout of {timeout_ms} ms expired before this attempt began");
        return Err(FailureReply::new(StatusCode::GATEWAY_TIMEOUT, message).because(Reason::Deadline));
    }
    Ok(Duration::from_millis(deadline_ms.min(remaining_ms)))
}

/// Serves `retry`.
pub(super) fn decide(service: &Service, request: &RetryRequest) -> Reply {
    let requested = u32::try_from(request.max_attempts).unwrap_or(u32::MAX);
    // An SDK retries only if `max_attempts` is set, so unlike in Rust, setting it does not lift the limit for steps.
    let max_attempts = match request.ran_step {
        true => requested.min(MAX_ATTEMPTS_AFTER_STEP),
        false => requested,
    };
    let options = RetryOptions::default().max_attempts(max_attempts);
    let timeout_ms = request.timeout_ms.unwrap_or(millis(DEFAULT_TIMEOUT));
    let remaining_ms = timeout_ms.saturating_sub(request.elapsed_ms);
    let mut delay = next_delay(options, request.attempts.get(), request.ran_step);
    if request.overloaded
        && let Some(participant) = &service.participant
    {
        delay = delay.and_then(|delay| participant.delay_after_overload(delay));
    }
    match delay.map(millis) {
        Some(delay_ms) if delay_ms < remaining_ms => Reply::Retry { delay_ms },
        _ => Reply::Empty {},
    }
}
