//! Error texts for people. A refusal passes through several error types and processes. Each of their texts contains the
//! words of the refusing service exactly once.

use std::error::Error;
use std::fmt;

use synod_proto::text::clip_text;
use tonic::Status;

use super::{BranchError, BranchFailure};

/// The text of an error and of its causes, without repetitions.
pub(crate) fn reason_of(error: &(dyn Error + 'static)) -> String {
    clip_text(with_causes(own_text(error), error))
}

/// The text of one error, without its causes and without what a library adds to another's words.
fn own_text(error: &(dyn Error + 'static)) -> String {
    if let Some(status) = error.downcast_ref::<Status>() {
        return match status.message() {
            "" => status.code().to_string(),
            message => clip_text(message.to_owned()),
        };
    }
    let failure = error
        .downcast_ref::<BranchError>()
        .map(|error| &error.failure)
        .or_else(|| error.downcast_ref::<BranchFailure>());
    failure.map_or_else(|| clip_text(error.to_string()), BranchFailure::reason)
}

fn with_causes(mut text: String, error: &(dyn Error + 'static)) -> String {
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = own_text(cause);
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// An error with its causes, as people read it. Also used for `Debug`, since `main` prints the error that it returns by that.
pub(crate) fn write_for_people(error: &(dyn Error + 'static), f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(&with_causes(error.to_string(), error))
}

/// Gives errors a `Debug` that reads as a sentence with its causes.
macro_rules! debug_for_people {
    ($($error:ty),+ $(,)?) => {$(
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                $crate::error::text::write_for_people(self, f)
            }
        }
    )+};
}
pub(crate) use debug_for_people;

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the order was not placed")]
    struct NotPlaced(#[source] Status);

    #[test]
    fn a_reason_has_every_text_once() {
        let words = "ada has only 5 cents";
        let refusal = || Status::out_of_range(words);
        assert_eq!(reason_of(&refusal()), words);
        assert_eq!(
            reason_of(&Status::not_found("")),
            "Some requested entity was not found"
        );
        let rejected = || BranchFailure::Rejected(refusal().into());
        assert_eq!(
            rejected().to_string(),
            format!("the branch was rolled back: {words}")
        );
        assert_eq!(reason_of(&rejected()), words);
        // The same words after another service has passed the error on.
        assert_eq!(reason_of(&Status::from(rejected())), words);
        assert_eq!(
            reason_of(&NotPlaced(refusal())),
            format!("the order was not placed: {words}")
        );
        let long = BranchFailure::Rejected("x".repeat(2 << 20).into());
        assert!(long.to_string().len() < 1000 && reason_of(&long).ends_with("… [cut]"));
    }
}
