//! Converts panics in the code under test into violations.

use crate::checkers::Violation;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs `work` and catches a panic.
///
/// # Errors
///
/// Returns a violation with the panic's message if `work` panics.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, Violation> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Violation(text.unwrap_or("panic without a message").to_string())
    })
}
