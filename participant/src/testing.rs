//! An in-process coordinator for an application's tests (feature `testing`).
//!
//! ```
//! use synod::stores::redb::RedbDatabase;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), synod::BoxError> {
//! let coordinator = synod::testing::Coordinator::start().await?;
//! let participant = coordinator.participant().await?;
//! let directory = tempfile::tempdir()?;
//! let orders = participant.attach(RedbDatabase::open(directory.path().join("orders.redb"))?).await?;
//!
//! let txn = participant.begin();
//! let mut tx = txn.begin(&orders).await?;
//! tx.put("orders", "order-1", "2 bolts").await?;
//! tx.end();
//! txn.commit().await?;
//! # Ok(())
//! # }
//! ```

use std::collections::BTreeMap;

use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::security::Security;
use synod_coordinator::server;
use synod_proto::ids::ReplicaId;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{BoxError, ConnectError};
use crate::session::Participant;

/// A real coordinator with one replica, which runs on the current tokio runtime and listens on a free loopback
/// port. Dropping it stops the replica and deletes its data.
///
/// Every coordinator has its own cluster id, and a database is bound to the first one that it is attached to.
/// Give each coordinator new databases.
#[derive(Debug)]
#[must_use = "dropping the coordinator stops it"]
pub struct Coordinator {
    address: String,
    _stop_on_drop: DropGuard,
}

impl Coordinator {
    /// Starts a coordinator in a temporary directory.
    ///
    /// # Errors
    /// Fails if the directory or the listener cannot be created.
    pub async fn start() -> Result<Self, BoxError> {
        let directory = tempfile::tempdir()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (id, address) = (ReplicaId(1), listener.local_addr()?.to_string());
        let peers = BTreeMap::from([(id, address.clone())]);
        let settings = ReplicaSettings::new("testing".parse()?, id, peers, directory.path().join("replica"));
        let replica = server::open(settings).await?;
        let shutdown = CancellationToken::new();
        let _stop_on_drop = shutdown.clone().drop_guard();
        tokio::spawn(async move {
            if let Err(error) = replica
                .run(
                    listener,
                    Security::Loopback,
                    tonic::service::Routes::default(),
                    shutdown,
                )
                .await
            {
                tracing::error!(%error, "the test coordinator stopped");
            }
            drop(directory);
        });
        let address = format!("http://{address}");
        Ok(Self {
            address,
            _stop_on_drop,
        })
    }

    /// Returns the address to pass to [`ParticipantBuilder::coordinators`](crate::ParticipantBuilder::coordinators).
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Connects a new participant with the default options. Use one for each service under test.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond within 10 s.
    pub async fn participant(&self) -> Result<Participant, ConnectError> {
        Participant::builder()
            .coordinators([self.address()])
            .connect()
            .await
    }
}
