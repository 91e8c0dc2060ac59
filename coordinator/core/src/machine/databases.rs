//! The databases that may take part in transactions. A commit names branches of these alone.

use super::Applied;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use synod_proto::database::{Database, DatabaseName};
use synod_proto::ids::ResourceId;

/// The databases that were attached, and what people call them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Databases {
    names: BTreeMap<ResourceId, DatabaseName>,
}

impl Databases {
    pub(super) fn apply_attach(&mut self, databases: Vec<Database>) -> Applied {
        for Database { id, name } in databases {
            let known = self.names.entry(id).or_default();
            // A service that gives no name leaves the known one.
            if !name.is_empty() {
                *known = name;
            }
        }
        Applied::Attached
    }

    #[must_use]
    pub fn contains(&self, id: ResourceId) -> bool {
        self.names.contains_key(&id)
    }

    /// Whether an attachment of the database would change anything.
    pub(crate) fn is_news(&self, database: &Database) -> bool {
        match self.names.get(&database.id) {
            Some(known) => !database.name.is_empty() && *known != database.name,
            None => true,
        }
    }

    /// The database with its name, if it has one.
    pub(crate) fn get(&self, id: ResourceId) -> Database {
        let name = self.names.get(&id).cloned().unwrap_or_default();
        Database { id, name }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Database> {
        let database = |(id, name): (&ResourceId, &DatabaseName)| Database {
            id: *id,
            name: name.clone(),
        };
        self.names.iter().map(database)
    }

    pub(crate) fn count(&self) -> usize {
        self.names.len()
    }
}
