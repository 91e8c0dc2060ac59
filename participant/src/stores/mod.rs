//! The built-in [resource managers](crate::resource::ResourceManager).
//!
//! Each has a feature of the same name. [`redb`] is embedded, and enabled by default. Each of
//! them also stores an [outbox](crate::outbox), an [inbox](crate::inbox) and fencing tokens.
//!
//! The SQL stores are built on sqlx. The modules `sea_orm`, `diesel_async` and `tokio_postgres` let an application use those
//! libraries instead, and `driver` is the interface for another one.
//!
//! # URLs and credentials
//! `open` takes a URL, or `@FILE` for a file that contains one. That file, PostgreSQL's password file, and TLS certificates
//! and keys are read again for each login. Once the database is open, a failed login is a retryable error. With several
//! hosts, as in `postgres://shop@db-1,db-2:5433/orders`, connections go to the writable primary. An unknown parameter is
//! an error.
//!
//! The store's `pool()` follows new credentials within a second, and drops its connections to a read-only server. That does
//! not apply to a pool given to `open_pool`. If you call `set_connect_options` on either, those options replace the URL,
//! also for the library's connections.
//!
//! # Connection limits
//! On an SQL database, a branch occupies one of the store's connections (32 by default) from `begin` until it is
//! prepared: when the handler returns, or when the initiator commits. This includes the time spent on later
//! calls, so size `max_connections` for the number of concurrent requests.
//!
//! The oldest transaction gets the next free connection. A wait fails after the store's `acquire_timeout` (5 s), or
//! [at once](ResourceError::Overloaded) if the queue is too long. Both errors are retryable.
//!
//! Waits for connections can form a cycle that no database detects: a service calls back into itself, two
//! services call each other after `begin`, or two requests begin the same databases in opposite orders. If such
//! requests take all connections, the coordinator fails one of them with [`Error::Deadlock`](crate::Error::Deadlock).
//! To avoid that, begin databases in a fixed order, and make calls that may come back before `begin`.

mod copies;
#[cfg(feature = "diesel-async")]
pub mod diesel_async;
#[cfg(feature = "driver")]
pub mod driver;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
mod rebind;
#[cfg(feature = "redb")]
pub mod redb;
#[cfg(feature = "sea-orm")]
pub mod sea_orm;
#[cfg(any(feature = "postgres", feature = "mysql"))]
pub(crate) mod sql;
#[cfg(feature = "tokio-postgres")]
pub mod tokio_postgres;

#[cfg(all(feature = "driver", not(any(feature = "postgres", feature = "mysql"))))]
compile_error!("the features `sea-orm`, `diesel-async` and `driver` also need `postgres` or `mysql`");

use synod_proto::ids::ClusterId;

use crate::resource::ResourceError;

pub use crate::risk::Risk;
pub use copies::{Identify, Provenance};
pub use rebind::Rebind;

/// Checks that the database is bound to the expected cluster id.
fn check_cluster_id(found: Option<ClusterId>, expected: ClusterId) -> Result<(), ResourceError> {
    match found {
        Some(found) if found == expected => Ok(()),
        Some(found) => Err(ResourceError::ForeignClusterId { expected, found }),
        None => Err(ResourceError::Invalid(
            "the database is not yet bound to a coordinator; attach it to a participant first".into(),
        )),
    }
}

/// Reserved lock name under which the coordinator's restore count is stored as a fencing token. No real lock
/// has this name.
const RESTORE_COUNT_KEY: &str = "";
