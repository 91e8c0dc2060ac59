//! The result of one check, and the rules that it can find violated.

use std::fmt;

/// The rule that a failed check found violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContractRule {
    /// A numbered MUST of the [`ResourceManager`](synod::resource::ResourceManager) contract.
    Must(u8),
    /// One of the harness's [`Claims`](super::Claims).
    Claim(&'static str),
    /// A basic operation or the harness itself failed.
    Ordinary,
}

/// One-line summaries of the contract, for reports. The trait's documentation has the full text.
const MUSTS: [&str; 16] = [
    "a local transaction's writes are neither visible nor durable before commit; dropping it, even in \
     a panic, rolls it back and releases its locks",
    "begin and prepare reject a foreign cluster id, an expired deadline and a transaction that began \
     below the watermark",
    "a lock wait fails no later than the context's deadline",
    "after a vote to commit, the branch is durable with its context and locks, and commit succeeds \
     despite any crash",
    "the resource manager never commits or aborts a prepared branch unilaterally, regardless of its age",
    "a branch votes read-only only if it made no writes and no locking reads; that vote ends the branch",
    "after a failed prepare or an abort, the branch is not prepared; an execution is prepared at most \
     once",
    "commit applies the whole branch and its proof of commit in one local transaction, and is durable \
     before it returns",
    "commit and abort are idempotent at any time, from any process and concurrently; they return \
     AlreadyApplied only with proof, otherwise Unknown",
    "while the branch's prepare is in progress, commit waits or returns Busy, never Unknown",
    "proof of commit is retained until forget allows its deletion",
    "in_doubt lists exactly the prepared branches of this database, each with its context",
    "the identity is stored in the database, is random and never changes; a binding is durable and is \
     never replaced",
    "if a prepare, commit or abort future is dropped, the operation either never starts or runs to \
     completion",
    "committed returns only branches that have committed",
    "the coordinator's restore count is durable and never decreases",
];

impl fmt::Display for ContractRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Must(number) => match MUSTS.get(usize::from(*number).wrapping_sub(1)) {
                Some(text) => write!(f, "MUST {number}: {text}"),
                None => write!(f, "MUST {number}"),
            },
            Self::Claim(claim) => write!(f, "the harness claims: {claim}"),
            Self::Ordinary => f.write_str("basic operations must succeed for the checks to run"),
        }
    }
}

/// Details of a rule violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractViolation {
    /// The violated rule.
    pub rule: ContractRule,
    /// The step at which the check failed.
    pub step: String,
    /// The expected result.
    pub expected: String,
    /// The actual result.
    pub found: String,
}

impl fmt::Display for ContractViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            rule,
            step,
            expected,
            found,
        } = self;
        write!(
            f,
            "step:     {step}\nexpected: {expected}\nfound:    {found}\nrule:     {rule}"
        )
    }
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckVerdict {
    /// The check passed.
    Passed,
    /// The check failed; holds the first violation.
    Failed(ContractViolation),
    /// The harness does not support or claim what the check tests.
    Skipped(&'static str),
}
