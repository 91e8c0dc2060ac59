//! A panic in the tested code is a finding like any other.

use crate::checkers::Violation;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Does the work.
///
/// # Errors
/// It panics; the violation has its words.
pub fn caught<T>(work: impl FnOnce() -> T) -> Result<T, Violation> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Violation(text.unwrap_or("a panic without words").to_string())
    })
}
