//! The isolation levels of a branch.

use crate::resource::ResourceError;

/// Transaction isolation level of a branch, ordered from the weakest to the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Isolation {
    /// Each statement sees the data committed before it began.
    #[default]
    ReadCommitted,
    /// All statements see the data committed before the first one. A row modified since then cannot be
    /// written.
    RepeatableRead,
    /// Transactions in this database behave as if they ran one at a time. An in-doubt branch can cause other
    /// transactions to fail until its outcome is known.
    Serializable,
}

impl Isolation {
    pub(in crate::stores) fn check_continuation(self, begun_with: Self) -> Result<(), ResourceError> {
        match self <= begun_with {
            true => Ok(()),
            false => Err(ResourceError::Invalid(format!(
                "the branch on this database runs at {}, and cannot continue at {}; set the level at the first `begin`",
                begun_with.sql(),
                self.sql()
            ))),
        }
    }

    pub(in crate::stores) fn sql(self) -> &'static str {
        match self {
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }
}
