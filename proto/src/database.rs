//! Databases, and the names that people give them.
#![warn(missing_docs)]

use crate::ids::ResourceId;
use crate::limits::DATABASE_NAME_BYTES_MAX;
use alloc::string::String;
use core::fmt;
use serde::{Deserialize, Serialize};

/// A database's name, for people: lists and errors show it beside the id. It identifies nothing: two databases may have
/// the same name, and a name may change. Empty if there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DatabaseName(String);

impl DatabaseName {
    /// Makes a name of any text: without control characters, and cut to the limit. Nothing fails because of a name.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let mut name = String::new();
        for letter in text.trim().chars().filter(|letter| !letter.is_control()) {
            if name.len() + letter.len_utf8() > DATABASE_NAME_BYTES_MAX {
                break;
            }
            name.push(letter);
        }
        name.truncate(name.trim_end().len());
        Self(name)
    }

    /// The name that another program wrote. `None` if that program would not have made it.
    #[must_use]
    pub fn read(text: String) -> Option<Self> {
        (Self::new(&text).0 == text).then_some(Self(text))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether there is none.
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

/// A database: which one it is, and what people call it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Database {
    /// Its identity.
    pub id: ResourceId,
    /// Its name, as it was attached last.
    pub name: DatabaseName,
}

/// Without a name.
impl From<ResourceId> for Database {
    fn from(id: ResourceId) -> Self {
        Self {
            id,
            name: DatabaseName::default(),
        }
    }
}

/// The name with the id, or the id alone.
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
    use alloc::string::ToString as _;

    #[test]
    fn a_name_is_one_line_and_short() {
        let long = "é".repeat(DATABASE_NAME_BYTES_MAX);
        for (text, name) in [
            ("wallets", "wallets"),
            ("  the new\n\u{1b}wallets ", "the newwallets"),
            ("\n", ""),
            (&long, &long[..DATABASE_NAME_BYTES_MAX]),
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
