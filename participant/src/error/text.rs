//! Formatting of human-readable error messages. An error can be wrapped by several error types and cross
//! several processes; each resulting message contains the original message exactly once.

use std::error::Error;
use std::fmt;

use synod_proto::text::truncate_text;
use tonic::Status;

use super::{ErrorClass, chain};

/// Precedes a database's own message, as in sqlx's errors. That message can quote parameters, so timelines omit it.
pub(crate) const DATABASE_ERROR: &str = "error returned from database: ";

/// Follows [`DATABASE_ERROR`] if the code is known, and opens the part that timelines keep.
pub(crate) const DATABASE_ERROR_CODE: &str = "[code ";

/// Formats an error and its source chain, omitting repeated messages.
pub(crate) fn error_message(error: &(dyn Error + 'static)) -> String {
    let text = with_causes(own_message(error), error);
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    let text = label_database_message(text, error);
    truncate_text(text)
}

/// Puts a label before the message of the database's error in `text`, which describes `error`, if that has such a cause.
#[cfg(any(feature = "postgres", feature = "mysql"))]
fn label_database_message(text: String, error: &(dyn Error + 'static)) -> String {
    use super::sql::{as_server_error, read_one, server_code};

    if text.contains(DATABASE_ERROR_CODE) {
        return text;
    }
    let labelled = |cause: &dyn sqlx::error::DatabaseError| {
        let label = database_label(&server_code(cause), cause.table(), cause.constraint());
        match text.contains(DATABASE_ERROR) {
            true => text.replacen(DATABASE_ERROR, &label, 1),
            false => text.replacen(cause.message(), &format!("{label}{}", cause.message()), 1),
        }
    };
    let found = chain(error).find_map(|cause| {
        let of_library = read_one(cause, |cause| cause.as_database_error().map(labelled));
        of_library
            .flatten()
            .or_else(|| as_server_error(cause).map(labelled))
    });
    found.unwrap_or(text)
}

/// Returns the label that precedes a database's message.
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) fn database_label(code: &str, table: Option<&str>, constraint: Option<&str>) -> String {
    let table = table.map_or_else(String::new, |table| format!(", table {table}"));
    let constraint = constraint.map_or_else(String::new, |constraint| format!(", constraint {constraint}"));
    format!("{DATABASE_ERROR}{DATABASE_ERROR_CODE}{code}{table}{constraint}] ")
}

/// Returns the message of a single error, without its sources or the prefixes that libraries add.
fn own_message(error: &(dyn Error + 'static)) -> String {
    if let Some(status) = error.downcast_ref::<Status>() {
        return match status.message() {
            "" => status.code().to_string(),
            message => truncate_text(message.to_owned()),
        };
    }
    let text = error.to_string();
    truncate_text(explain_certificate(&text).unwrap_or(text))
}

/// Rewrites a message in which rustls has printed a certificate's defect in its `Debug` form. The drivers of databases and
/// brokers bring their own rustls, so its types are not available here.
pub(crate) fn explain_certificate(text: &str) -> Option<String> {
    let (context, defect) = text.split_once("invalid peer certificate: ")?;
    let explanation = if defect.starts_with("UnsupportedSignatureAlgorithm") {
        "is signed with an unsupported algorithm; use a CA with a P-256, P-384, Ed25519 or RSA key, and SHA-256 or SHA-384"
    } else if defect.contains("CaUsedAsEndEntity") {
        "is that of a CA; issue one with `basicConstraints = CA:FALSE`"
    } else if defect.contains("UnsupportedCertVersion") {
        "is not X.509 version 3; issue one with subject alternative names"
    } else {
        return None;
    };
    Some(format!("{context}the server's certificate {explanation}"))
}

fn with_causes(mut text: String, error: &(dyn Error + 'static)) -> String {
    // A class is advice rather than a cause, and only a possible commit must never go unmentioned.
    let is_advice = |class: &ErrorClass| *class != ErrorClass::MayHaveCommitted;
    for cause in chain(error)
        .skip(1)
        .filter(|cause| !cause.downcast_ref().is_some_and(is_advice))
    {
        let cause_text = own_message(cause);
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
    }
    text
}

/// Writes an error and its source chain in human-readable form. Used for `Debug`, because that is how an
/// error returned from `main` is printed.
pub(crate) fn write_error_chain(error: &(dyn Error + 'static), f: &mut fmt::Formatter<'_>) -> fmt::Result {
    f.write_str(&with_causes(error.to_string(), error))
}

/// Implements `Debug` for error types as the human-readable message followed by the source chain.
macro_rules! impl_debug_as_display {
    ($($error:ty),+ $(,)?) => {$(
        impl std::fmt::Debug for $error {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                $crate::error::text::write_error_chain(self, f)
            }
        }
    )+};
}
pub(crate) use impl_debug_as_display;

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the order was not placed")]
    struct NotPlaced(#[source] Status);

    #[test]
    fn error_message_has_no_repetitions() {
        let message = "ada has only 5 cents";
        let rejection = || Status::out_of_range(message);
        assert_eq!(error_message(&rejection()), message);
        assert_eq!(
            error_message(&Status::not_found("")),
            "Some requested entity was not found"
        );
        assert_eq!(
            error_message(&NotPlaced(rejection())),
            format!("the order was not placed: {message}")
        );
        let long = Status::internal("x".repeat(2 << 20));
        assert!(error_message(&long).ends_with("… [cut]"));
    }
}
