//! The built-in [resource managers](crate::resource::ResourceManager).
//!
//! [`redb`] is embedded and always available. `postgres` and `mariadb` require the features `postgres` and `mysql`. Each of
//! them also stores an [outbox](crate::outbox), an [inbox](crate::inbox) and fencing tokens.

#[cfg(feature = "mysql")]
pub mod mariadb;
#[cfg(feature = "postgres")]
pub mod postgres;
mod rebind;
pub mod redb;
#[cfg(any(feature = "postgres", feature = "mysql"))]
mod sql;

use synod_proto::ids::Lineage;

use crate::resource::ResourceError;

pub use rebind::Rebind;

/// Refuses a coordinator that the database does not belong to.
fn check_lineage(found: Option<Lineage>, expected: Lineage) -> Result<(), ResourceError> {
    match found {
        Some(found) if found == expected => Ok(()),
        Some(found) => Err(ResourceError::ForeignLineage { expected, found }),
        None => Err(ResourceError::Invalid(
            "the database belongs to no coordinator yet: attach it to a participant first".into(),
        )),
    }
}

/// A database stores the number of the coordinator's restores as the fencing token of this name. No lock has this name.
const RESTORES: &str = "";
