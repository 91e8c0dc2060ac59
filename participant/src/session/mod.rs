//! The process's session with the coordinator (the decision and completion phases). One task owns a
//! bidirectional gRPC stream and provides I/O and time to `synod_participant_core::session`, which makes all
//! protocol decisions.
//!
//! | file | contents |
//! |---|---|
//! | `participant.rs` | [`Participant`], the public handle of the session, and its builder |
//! | `handle.rs` | the interface to the rest of the library |
//! | `branch_outcome.rs` | the wait for the commit of a handler's branches |
//! | `completions.rs`, `known_completions.rs` | the wait until a transaction has committed in all of its databases |
//! | `driver.rs` | the task that steps the core and executes its effects |
//! | `store_calls.rs` | the effects on databases |
//! | `state.rs` | what the driver shares with the handles |
//! | `shared_branch.rs` | this process's shared branches, between their calls |
//! | `waiters.rs` | the scopes that the deadlock detector can choose as victims |
//! | `retry_budget.rs` | the limit on retries under overload |
//! | `stream.rs` | opening a stream, batching requests and decoding responses |
//! | `resource.rs` | a type-erased resource manager for the driver |
//! | `attachments.rs` | which resource manager serves each database, and who has attached it |
//! | `logging.rs` | logging of the core's notices |
//! | `recorder/` | the counters and histograms behind the participant's metrics |

mod attachments;
mod branch_outcome;
mod completions;
mod driver;
mod handle;
mod known_completions;
mod logging;
#[cfg(feature = "testing")]
mod next_commit;
mod participant;
mod recorder;
mod resource;
mod retry_budget;
mod shared_branch;
mod state;
mod store_calls;
mod stream;
mod waiters;

pub(crate) use attachments::AttachOptions;
#[cfg(feature = "agent")]
pub(crate) use attachments::AttachmentOwner;
pub(crate) use handle::{MAX_WAITING_HOOK_CALLS, SessionHandle, WorkGuard};
#[cfg(feature = "testing")]
pub(crate) use next_commit::{CommitFault, NextCommit};
pub use participant::{Participant, ParticipantBuilder};
pub(crate) use recorder::{AttemptResult, HookFailure};
pub(crate) use shared_branch::{BranchTaskHandle, SharedBranchRegistry, branch_of};
#[cfg(feature = "grpc")]
pub(crate) use stream::endpoint;
pub(crate) use waiters::{ClaimStatus, Waiter, on_behalf_of};

mod poison;
#[cfg(test)]
mod tests;
