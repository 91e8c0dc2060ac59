//! Participant databases and their display names.
#![warn(missing_docs)]

use crate::ids::ResourceId;
use crate::limits::MAX_DATABASE_NAME_BYTES;
use alloc::string::{String, ToString as _};
use core::fmt;
use serde::{Deserialize, Serialize};

/// A database's display name, shown next to its id in listings and errors. It is not an identifier: names
/// need not be unique and may change. Empty if the database has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DatabaseName(String);

impl DatabaseName {
    /// Creates a name from any string by removing control characters and truncating it to the limit. Never
    /// fails.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let mut name = String::new();
        for letter in text.trim().chars().filter(|letter| !letter.is_control()) {
            if name.len() + letter.len_utf8() > MAX_DATABASE_NAME_BYTES {
                break;
            }
            name.push(letter);
        }
        name.truncate(name.trim_end().len());
        Self(name)
    }

    /// Validates a name received from another process. Returns `None` if [`new`](Self::new) could not have
    /// produced it.
    #[must_use]
    pub fn read(text: String) -> Option<Self> {
        (Self::new(&text).0 == text).then_some(Self(text))
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the name is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A database's id and display name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Database {
    /// The database's resource id.
    pub id: ResourceId,
    /// The name with which it was last attached.
    pub name: DatabaseName,
}

impl Database {
    /// Returns the name, or the id if there is no name.
    #[must_use]
    pub fn name_or_id(&self) -> String {
        match self.name.is_empty() {
            true => self.id.to_string(),
            false => self.name.to_string(),
        }
    }
}

/// Creates an unnamed database.
impl From<ResourceId> for Database {
    fn from(id: ResourceId) -> Self {
        Self {
            id,
            name: DatabaseName::default(),
        }
    }
}

/// Formats as `name (id)`, or just the id if there is no name.
impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.is_empty() {
            true => write!(f, "{}", self.id),
            false => write!(f, "{} ({})", self.name, self.id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_sanitized_and_truncated() {
        let long = "é".repeat(MAX_DATABASE_NAME_BYTES);
        for (text, name) in [
            ("wallets", "wallets"),
            ("  the new\n\u{1b}wallets ", "the newwallets"),
            ("\n", ""),
            (&long, &long[..MAX_DATABASE_NAME_BYTES]),
        ] {
            let made = DatabaseName::new(text);
            assert_eq!(made.as_str(), name);
            assert_eq!(DatabaseName::read(name.to_string()), Some(made));
        }
        for text in ["a\nb", " a", "a ", &long] {
            assert_eq!(DatabaseName::read(text.to_string()), None, "{text:?}");
        }
    }
}
