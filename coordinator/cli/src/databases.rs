//! Labels for databases in listings: the name, plus the id if the name is ambiguous.

use super::output::present;
use super::service::uuid;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_proto::database::Database;
use synod_proto::v1::DatabaseStatus;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct DatabaseLabel {
    pub(super) resource: String,
    pub(super) resource_name: Option<String>,
}

impl From<Database> for DatabaseLabel {
    fn from(database: Database) -> Self {
        Self {
            resource: database.id.to_string(),
            resource_name: Some(database.name.to_string()).filter(|name| !name.is_empty()),
        }
    }
}

impl From<&DatabaseStatus> for DatabaseLabel {
    fn from(status: &DatabaseStatus) -> Self {
        Self {
            resource: uuid(&status.resource),
            resource_name: present(&status.resource_name).map(str::to_owned),
        }
    }
}

/// The ids of the databases in one listing, grouped by name.
pub(super) struct DatabaseNames<'a>(BTreeMap<&'a str, BTreeSet<&'a str>>);

impl<'a> DatabaseNames<'a> {
    pub(super) fn of(databases: impl IntoIterator<Item = &'a DatabaseLabel>) -> Self {
        let mut names: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for one in databases {
            let name = one.resource_name.as_deref().unwrap_or_default();
            names.entry(name).or_default().insert(one.resource.as_str());
        }
        Self(names)
    }

    /// Returns the database's name, followed by its id if another listed database has the same name. Returns
    /// only the id if it has no name.
    pub(super) fn label(&self, database: &DatabaseLabel) -> String {
        let Some(name) = &database.resource_name else {
            return database.resource.clone();
        };
        match self.0.get(name.as_str()).map_or(0, BTreeSet::len) {
            0 | 1 => name.clone(),
            _ => format!("{name} ({})", database.resource),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_name_is_followed_by_the_id() {
        let named = |resource: &str, name: Option<&str>| DatabaseLabel {
            resource: resource.to_owned(),
            resource_name: name.map(str::to_owned),
        };
        let list = [
            named("1", Some("wallets")),
            named("1", Some("wallets")),
            named("2", Some("orders")),
            named("3", Some("orders")),
            named("4", None),
        ];
        let names = DatabaseNames::of(&list);
        let labels: Vec<_> = list.iter().map(|one| names.label(one)).collect();
        assert_eq!(labels, ["wallets", "wallets", "orders (2)", "orders (3)", "4"]);
    }
}
