//! Names for the figures of a run: of what the session core ignored, and of what it told its user's trace.

use synod_participant_core::session::{Ignored, Notice};

pub(super) fn name_of_ignored(reason: Ignored) -> &'static str {
    match reason {
        Ignored::StaleConnection => "ignored: a stream that was given up",
        Ignored::UnknownRequest => "ignored: a late or repeated answer",
        Ignored::WrongAnswer => "ignored: another question's answer",
        Ignored::UnknownResource => "ignored: a database of another session",
        Ignored::UnknownBranch => "ignored: a branch that is not known",
        Ignored::FinishInFlight => "ignored: an outcome that is being applied",
        Ignored::FinishScheduled => "ignored: an outcome that waits for its next attempt",
        Ignored::InDoubt => "ignored: the end of a branch in doubt",
        Ignored::SameBranch => "ignored: a branch that is known",
        Ignored::TooManyBranches => "ignored: one branch too many",
        Ignored::SameResource => "ignored: a database that is attached",
        Ignored::ListFailed => "ignored: a list that failed",
        Ignored::Undecided => "ignored: no outcome yet",
    }
}

pub(super) fn name_of_notice(notice: &Notice) -> &'static str {
    match notice {
        Notice::Lost { .. } => "noticed: a stream was lost",
        Notice::Refused { .. } => "noticed: a session was refused",
        Notice::ForeignCoordinator { .. } => "noticed: a foreign coordinator",
        Notice::FinishFailed { .. } => "noticed: an outcome could not be applied",
        Notice::LongInDoubt { .. } => "noticed: a branch waits for long",
        Notice::Hazard { .. } => "a hazard noticed",
        Notice::Contradiction { .. } => "noticed: a contradiction",
    }
}
