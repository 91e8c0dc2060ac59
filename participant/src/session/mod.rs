//! This process's session with the coordinator (steps 4 and 5): one task that owns one bidirectional stream and moves
//! data and time for `synod_participant_core::session`, which decides.
//!
//! | file | holds |
//! |---|---|
//! | `participant.rs` | [`Participant`], the public handle of the session, and its builder |
//! | `handle.rs` | what the rest of the library calls |
//! | `driver.rs` | the task: steps the core, does its effects |
//! | `shared_branch.rs` | the open branches of this process, between their calls |
//! | `stream.rs` | opening one stream, batching requests into messages, reading answers |
//! | `resource.rs` | what the driver needs of a resource manager, object-safe |
//! | `logging.rs` | writes the core's notices to the trace |

mod driver;
mod handle;
mod logging;
mod participant;
mod resource;
mod shared_branch;
mod stream;

pub(crate) use handle::{SessionHandle, SessionOptions, WorkGuard};
pub use participant::{Participant, ParticipantBuilder};
pub(crate) use shared_branch::{OpenTask, branch_of};
pub(crate) use stream::endpoint;

#[cfg(test)]
mod tests;
