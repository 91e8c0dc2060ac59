//! Keeps the benchmark's sessions connected to the leader. One task finds the leader for all of them, so that thousands of
//! sessions cost the replicas one connection each.

use super::{SharedLoad, lock};
use crate::client::{self, REPLICA_TIMEOUT, ReplicaClient};
use crate::errors;
use crate::exit::ExitKind;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use synod::grpc::{LeaderClient, LeaderError};
use synod_proto::net::Connector;
use synod_proto::v1;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::Stream;

/// Delay before a session connects to the same leader again.
const RECONNECT_DELAY: Duration = Duration::from_millis(10);

/// Maximum number of sessions that are connecting. With more, this one thread would be late with their handshakes.
const MAX_CONNECTING: usize = 256;

pub(super) struct Sessions {
    load: SharedLoad,
    client: LeaderClient,
    connector: Connector,
    /// The leader's address, or `None` during a search.
    leader: watch::Sender<Option<String>>,
    connecting: Semaphore,
}

impl Sessions {
    pub(super) fn new(load: SharedLoad, client: LeaderClient, connector: Connector) -> Self {
        Self {
            load,
            client,
            connector,
            leader: watch::Sender::new(None),
            connecting: Semaphore::new(MAX_CONNECTING),
        }
    }

    /// Publishes the leader's address, and searches again when a session has lost it. Returns the reason for a denial.
    pub(super) async fn follow_leader(&self) -> String {
        let mut published = self.leader.subscribe();
        loop {
            let mut leader = match self.client.find().await {
                Ok(leader) => leader,
                Err(denial @ LeaderError::Rejected { .. }) => return denial.to_string(),
                Err(error) => {
                    lock(&self.load).end_reason = error.to_string();
                    sleep(RECONNECT_DELAY).await;
                    continue;
                }
            };
            loop {
                self.leader.send_replace(Some(leader.address.clone()));
                leader = tokio::select! {
                    successor = self.client.successor(&leader) => successor,
                    _ = published.wait_for(Option::is_none) => break,
                };
            }
        }
    }

    /// Keeps a session connected to the current leader, until the run is over or is denied.
    pub(super) async fn run(&self, session: usize) {
        let mut published = self.leader.subscribe();
        while lock(&self.load).is_running() {
            let found = published
                .wait_for(Option::is_some)
                .await
                .map(|found| found.clone());
            let Ok(Some(address)) = found else { return };
            let is_replaced =
                |leader: &Option<String>| leader.as_ref().is_some_and(|other| *other != address);
            let result = tokio::select! {
                result = self.connect(session, &address) => result,
                _ = published.wait_for(is_replaced) => continue,
            };
            if let Err(reason) = result {
                lock(&self.load).end_reason = reason;
                self.leader
                    .send_if_modified(|leader| leader.take_if(|known| *known == address).is_some());
                _ = timeout(RECONNECT_DELAY, published.wait_for(is_replaced)).await;
            }
        }
    }

    /// Runs one connection of a session until it closes.
    async fn connect(&self, session: usize, address: &str) -> Result<(), String> {
        let load = &self.load;
        let turn = self.connecting.acquire().await;
        let channel = client::connect(&self.connector, address, REPLICA_TIMEOUT).await;
        let mut leader = ReplicaClient::new(channel.map_err(|error| error.message)?);
        let messages = RequestStream {
            session,
            connection: lock(load).connect(session),
            load: load.clone(),
        };
        let format_status = |status: tonic::Status| {
            let text = errors::format_status(&status);
            if errors::exit_kind(&status) == ExitKind::Failed {
                lock(load).denial = Some(text.clone());
            }
            text
        };
        let opened = leader.coordinator.session(messages).await;
        let mut responses = opened.map_err(format_status)?.into_inner();
        drop(turn);
        while let Some(message) = responses.message().await.map_err(format_status)? {
            lock(load).on_message(session, message, Instant::now())?;
        }
        Ok(())
    }
}

/// The outgoing message stream of one session connection.
struct RequestStream {
    session: usize,
    connection: u64,
    load: SharedLoad,
}

impl Stream for RequestStream {
    type Item = v1::SessionRequests;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        lock(&self.load).poll_message(self.session, self.connection, context)
    }
}
