//! The barrier's decision: what a provider does with a try, confirm or cancel that may be duplicated, late or out of
//! order. Seata calls this the *TCC fence*, and DTM the *sub-transaction barrier*.
//!
//! ```text
//!                        ,-- confirm --> confirmed
//!   no row -- try --> tried
//!      |                 `-- cancel ---> cancelled
//!      `-- cancel, without its handler ---^
//! ```

use serde::{Deserialize, Serialize};
use synod_proto::ids::UnixMillis;

use super::{Phase, StepId};

/// The last phase of a step that a provider has recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepState {
    Tried,
    Confirmed,
    Cancelled,
}

/// What to do with a request that succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run the handler, and record the state atomically with its effect.
    Run(StepState),
    /// Record the state without running the handler.
    Record(StepState),
    /// Change nothing, and return the result of the first request.
    Repeat,
}

/// The reason why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    NotTried,
    Confirmed,
    Cancelled,
    /// The phase has already succeeded with another input.
    Mismatch,
    /// The step's row may have been pruned.
    Expired,
}

/// Decides on a request. `state` is that of the step's row, which the driver must keep locked until it has carried out
/// the action. `is_same_input` says whether the row has this request's input for this phase. The rows of steps from before
/// `horizon` may have been pruned.
///
/// # Errors
/// The request must have no effect.
pub fn admit(
    id: StepId,
    phase: Phase,
    state: Option<StepState>,
    is_same_input: bool,
    horizon: UnixMillis,
) -> Result<Action, Rejection> {
    use StepState::{Cancelled, Confirmed, Tried};
    match (state, phase) {
        // A try could be a duplicate or cancelled, and a cancel could have a reservation to release.
        (None, _) if id.branch.gtid.began_at() < horizon => Err(Rejection::Expired),
        (None, Phase::Try) => Ok(Action::Run(Tried)),
        (None, Phase::Confirm) => Err(Rejection::NotTried),
        (None, Phase::Cancel) => Ok(Action::Record(Cancelled)),
        (Some(Tried), Phase::Confirm) => Ok(Action::Run(Confirmed)),
        (Some(Tried), Phase::Cancel) => Ok(Action::Run(Cancelled)),
        (Some(Tried | Confirmed), Phase::Try)
        | (Some(Confirmed), Phase::Confirm)
        | (Some(Cancelled), Phase::Cancel) => {
            is_same_input.then_some(Action::Repeat).ok_or(Rejection::Mismatch)
        }
        (Some(Confirmed), Phase::Cancel) => Err(Rejection::Confirmed),
        (Some(Cancelled), Phase::Try | Phase::Confirm) => Err(Rejection::Cancelled),
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use synod_proto::ids::{CallId, ExecutionId, Gtid};

    use super::*;

    /// Covers all sequences of six events, each of which is a request, the horizon passing the step, or the
    /// deletion of its row after that.
    #[test] // Covers G1, G3, T13.
    fn no_sequence_of_requests_and_pruning_has_an_illegal_effect() {
        use Phase::{Cancel, Confirm, Try};
        let branch = Gtid::new(UnixMillis(7), [0; 10]).branch(CallId(1), ExecutionId(1));
        let id = StepId { branch, number: 1 };
        for sequence in 0..5_usize.pow(6) {
            let (mut state, mut horizon) = (None, UnixMillis(7));
            let (mut effects, mut succeeded) = (Vec::new(), Vec::new());
            for event in (0..6).map(|at| sequence / 5_usize.pow(at) % 5) {
                let Some(&phase) = [Try, Confirm, Cancel].get(event) else {
                    horizon = UnixMillis(8);
                    state = state.filter(|_| event == 3);
                    continue;
                };
                let has = |phase| succeeded.contains(&phase);
                let rejection = match phase {
                    _ if state.is_none() && horizon == UnixMillis(8) => Some(Rejection::Expired),
                    Try | Confirm if has(Cancel) => Some(Rejection::Cancelled),
                    Confirm if !has(Try) => Some(Rejection::NotTried),
                    Cancel if has(Confirm) => Some(Rejection::Confirmed),
                    _ => None,
                };
                let result = admit(id, phase, state, true, horizon);
                let for_other_input = match result {
                    Ok(Action::Repeat) => Err(Rejection::Mismatch),
                    result => result,
                };
                assert_eq!(admit(id, phase, state, false, horizon), for_other_input);
                assert_eq!(result.err(), rejection, "sequence {sequence}");
                let Ok(action) = result else { continue };
                assert_eq!(action == Action::Repeat, has(phase), "sequence {sequence}");
                if let Action::Run(next) | Action::Record(next) = action {
                    state = Some(next);
                    succeeded.push(phase);
                }
                effects.extend(matches!(action, Action::Run(_)).then_some(phase));
            }
            assert!(
                matches!(
                    (&succeeded[..], &effects[..]),
                    ([] | [Cancel], [])
                        | ([Try], [Try])
                        | ([Try, Confirm], [Try, Confirm])
                        | ([Try, Cancel], [Try, Cancel])
                ),
                "sequence {sequence}: {succeeded:?} succeeded, and {effects:?} ran"
            );
        }
    }
}
