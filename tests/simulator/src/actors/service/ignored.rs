//! Coverage labels for the inputs that the session core ignored and the notices that it emitted.

use synod_participant_core::session::{SessionIgnoreReason, SessionNotice};

pub(super) fn name_of_ignored(reason: SessionIgnoreReason) -> &'static str {
    match reason {
        SessionIgnoreReason::StaleConnection => "ignored: stale connection",
        SessionIgnoreReason::UnknownRequest => "ignored: late or duplicate response",
        SessionIgnoreReason::MismatchedResponse => "ignored: mismatched response",
        SessionIgnoreReason::UnknownResource => "ignored: unknown database",
        SessionIgnoreReason::UnknownBranch => "ignored: unknown branch",
        SessionIgnoreReason::FinishInFlight => "ignored: phase 2 in flight",
        SessionIgnoreReason::FinishScheduled => "ignored: phase 2 retry scheduled",
        SessionIgnoreReason::InDoubt => "ignored: end of an in-doubt branch",
        SessionIgnoreReason::DuplicateBranch => "ignored: duplicate branch",
        SessionIgnoreReason::TooManyBranches => "ignored: too many branches",
        SessionIgnoreReason::DuplicateResource => "ignored: database already attached",
        SessionIgnoreReason::ListFailed => "ignored: listing failed",
        SessionIgnoreReason::Undecided => "ignored: undecided",
        SessionIgnoreReason::Held => "ignored: database held or not inspected",
    }
}

pub(super) fn name_of_notice(notice: &SessionNotice) -> &'static str {
    match notice {
        SessionNotice::Lost { .. } => "notice: stream lost",
        SessionNotice::Outage(_) => "notice: coordinator outage",
        SessionNotice::Rejected { .. } => "notice: session rejected",
        SessionNotice::ForeignCoordinator { .. } => "notice: foreign coordinator",
        SessionNotice::FinishFailed { .. } => "notice: phase 2 failed",
        SessionNotice::InspectionFailed { .. } => "notice: inspection failed",
        SessionNotice::Loss { .. } => "notice: lost commits",
        SessionNotice::LongInDoubt { .. } => "notice: branch in doubt for long",
        SessionNotice::Hazard { .. } => "notice: heuristic hazard",
        SessionNotice::Contradiction { .. } => "notice: contradictory outcomes",
    }
}
