//! Copies of a database. A copy has its original's resource id, so it would receive the original's outcomes (T11).

use crate::resource::ResourceError;

/// An operator's statement that a database is a copy, or that it is not. `synod database identify` makes it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identify {
    /// What the database is.
    pub provenance: Provenance,
    /// The operator's name, for the audit log.
    pub author: String,
    /// The reason, for the audit log.
    pub reason: String,
}

/// Whether a database is a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provenance {
    /// The database has moved, or replaces one that is gone. It keeps its identity.
    Original,
    /// The database gets a new resource id and is unbound. It loses what belongs to the original: prepared branches,
    /// commit markers, undelivered messages, unfinished steps and fencing tokens.
    Copy {
        /// Proceeds even if the store cannot tell the database from the original.
        force: bool,
    },
}

impl Identify {
    /// Creates a request. The author and the reason are recorded in the audit log.
    #[must_use]
    pub fn new(provenance: Provenance, author: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            provenance,
            author: author.into(),
            reason: reason.into(),
        }
    }

    /// Validates the request, and returns the message for the audit log. `is_known_copy` is the store's own finding.
    pub(super) fn check(&self, is_known_copy: bool) -> Result<String, ResourceError> {
        let Self { author, reason, .. } = self;
        crate::admin::check_audit_info(author, reason).map_err(ResourceError::Invalid)?;
        match self.provenance {
            Provenance::Original => Ok(format!("{author} declared the database to be the original: {reason}")),
            Provenance::Copy { force } if force || is_known_copy => {
                Ok(format!("{author} gave the database a new identity: {reason}"))
            }
            Provenance::Copy { .. } => Err(ResourceError::Invalid(
                "nothing shows that this database is a copy, and the original would lose its prepared branches and \
                 undelivered messages; check the URL, and add --force if it is a copy"
                    .into(),
            )),
        }
    }
}

/// Returns the error for a database whose identity was assigned at `home`.
pub(super) fn copy_error(home: &str) -> ResourceError {
    ResourceError::Invalid(format!(
        "the database has the identity of `{home}`; if it is a copy, give it its own with `synod database identify \
         DATABASE --as copy --author NAME --reason TEXT`, where DATABASE is its redb file or URL. That deletes its \
         undelivered messages, so if it has moved or replaces that database, use `--as original` instead"
    ))
}
