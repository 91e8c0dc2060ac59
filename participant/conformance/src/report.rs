//! Human-readable report of a conformance run.

use std::fmt;

use super::{Check, CheckVerdict, ContractViolation};

/// A check and its verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// The check that was run.
    pub check: Check,
    /// The check's verdict.
    pub verdict: CheckVerdict,
}

impl CheckReport {
    /// Asserts that the check did not fail.
    ///
    /// # Panics
    ///
    /// Panics with the details of the failure if it did.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(!matches!(self.verdict, CheckVerdict::Failed(_)), "\n{self}");
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.check.name();
        match &self.verdict {
            CheckVerdict::Passed => write!(f, "passed   {name}"),
            CheckVerdict::Skipped(reason) => write!(f, "skipped  {name}: {reason}"),
            CheckVerdict::Failed(failure) => {
                write!(f, "FAILED   {name}")?;
                for line in failure.to_string().lines() {
                    write!(f, "\n         {line}")?;
                }
                Ok(())
            }
        }
    }
}

/// The results of all checks, in order. Displays as one line per check, plus four lines per failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConformanceReport(pub(super) Vec<CheckReport>);

impl ConformanceReport {
    /// Returns the failed checks.
    pub fn failed(&self) -> impl Iterator<Item = (Check, &ContractViolation)> {
        self.0.iter().filter_map(|entry| match &entry.verdict {
            CheckVerdict::Failed(failure) => Some((entry.check, failure)),
            CheckVerdict::Passed | CheckVerdict::Skipped(_) => None,
        })
    }

    /// Asserts that no check failed.
    ///
    /// # Panics
    ///
    /// Panics with the full report if any check failed.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.failed().next().is_none(), "\n{self}");
    }
}

impl fmt::Display for ConformanceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for entry in &self.0 {
            writeln!(f, "{entry}")?;
        }
        let is_skipped = |entry: &&CheckReport| matches!(entry.verdict, CheckVerdict::Skipped(_));
        write!(
            f,
            "{} checks: {} failed, {} skipped",
            self.0.len(),
            self.failed().count(),
            self.0.iter().filter(is_skipped).count()
        )
    }
}
