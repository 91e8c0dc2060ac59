//! A client for the coordinator's RPCs outside a session, such as the administrative ones.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use synod_proto::net::Connector;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::wire::LEADER_METADATA_KEY;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::error::is_security_failure;
use crate::error::text::{error_message, impl_debug_as_display};
use crate::session::endpoint;
#[cfg(feature = "tls")]
use crate::tls::Tls;

impl_debug_as_display!(LeaderError);

/// Delay before a call is retried, and the longest one before a replica is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The shortest delay before a replica is asked again. It grows with the search's duration, since most elections take milliseconds.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Interval at which a leader that is in use is pinged, and the time after which a ping without a response starts a search.
const PING_INTERVAL: Duration = Duration::from_millis(100);

/// Delay before a replica is asked again after it denied access. Certificates and roles are reloaded slowly.
const DENIED_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Idle time before HTTP/2 sends a ping. With the timeout below, it detects a dead connection to a leader that is alive.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// See [`KEEP_ALIVE_INTERVAL`].
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// A client that sends RPCs of the coordinator's gRPC services to the current leader. It is meant for
/// tools; transactions and locks use a [`Participant`](crate::Participant).
///
/// All replicas are asked concurrently who leads, so one that does not respond causes no delay.
#[derive(Clone, Debug)]
pub struct LeaderClient {
    addresses: Vec<String>,
    timeout: Duration,
    connector: Connector,
}

/// A connection to the replica that was the leader when [`LeaderClient::find`] returned.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LeaderConnection {
    /// The leader's address.
    pub address: String,
    /// The channel for a generated client.
    pub channel: Channel,
    /// The status in which the replica reported that it leads.
    pub status: v1::StatusResponse,
}

/// Error returned by a [`LeaderClient`].
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum LeaderError {
    /// Neither a leader nor the replica that it redirected to responded in time. The message has the last result of
    /// each replica. A call that was sent may have taken effect.
    #[error("{0}")]
    Unavailable(String),
    /// Every address belongs to a gRPC server that is not a replica. Fix the addresses.
    #[error("{address}: this gRPC server is not a coordinator replica")]
    NotAReplica {
        /// One of the addresses.
        address: String,
    },
    /// The leader returned an error, or a majority of the replicas denied access or failed the TLS handshake, and
    /// the others are down.
    #[error("{address}: {}", error_message(&**status))]
    Rejected {
        /// The address of the leader, or of one of the replicas.
        address: String,
        /// Its response, or the reason why the handshake failed.
        status: Box<Status>,
    },
}

impl LeaderClient {
    /// Creates a client without connecting. The addresses are as for a
    /// [participant](crate::ParticipantBuilder::coordinators). `timeout` limits each
    /// [`find`](Self::find) and [`call`](Self::call).
    #[must_use]
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>, timeout: Duration) -> Self {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Self {
            addresses,
            timeout,
            connector: Connector::tcp(),
        }
    }

    /// Uses mutual TLS for every connection.
    #[cfg(feature = "tls")]
    #[must_use]
    #[allow(clippy::needless_pass_by_value, reason = "a builder owns its options")]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.connector = tls.connector();
        self
    }

    /// Connects to the leader, waiting for an election if necessary.
    ///
    /// # Errors
    /// Returns any [`LeaderError`].
    pub async fn find(&self) -> Result<LeaderConnection, LeaderError> {
        self.find_until(Instant::now() + self.timeout).await
    }

    /// Returns once `leader` has stopped responding and another replica leads. Use it beside a long request, which would
    /// otherwise wait for seconds at a leader that is paused or whose machine is lost.
    pub async fn successor(&self, leader: &LeaderConnection) -> LeaderConnection {
        let mut client = CoordinatorClient::new(leader.channel.clone());
        loop {
            sleep(PING_INTERVAL).await;
            let search = async {
                sleep(PING_INTERVAL).await;
                self.find().await
            };
            tokio::select! {
                Ok(_) = client.status(v1::StatusRequest {}) => {}
                found = search => match found {
                    Ok(found) if found.status.replica != leader.status.replica => return found,
                    _ => {}
                }
            }
        }
    }

    /// Runs `call` on a channel to the leader. It is run again after a redirect, a leader change or a broken
    /// connection, so it must be idempotent, as all of the coordinator's RPCs are.
    ///
    /// # Errors
    /// Returns any [`LeaderError`].
    pub async fn call<T>(&self, call: impl AsyncFn(Channel) -> Result<T, Status>) -> Result<T, LeaderError> {
        let deadline = Instant::now() + self.timeout;
        let mut redirected = None;
        loop {
            let leader = match redirected.take() {
                Some(target) => target,
                None => self.find_until(deadline).await?,
            };
            let result = tokio::select! {
                biased;
                result = timeout_at(deadline, call(leader.channel.clone())) => result,
                successor = self.successor(&leader) => {
                    redirected = Some(successor);
                    continue;
                }
            };
            let (address, view) = (leader.address, leader.status);
            let status = match result {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("the request timed out and its result is unknown; retry it"),
            };
            let hint = status.metadata().get(LEADER_METADATA_KEY);
            let redirect = hint.and_then(|hint| hint.to_str().ok());
            // Only a transport error has a source.
            if redirect.is_none() && status.code() != Code::Unavailable && status.source().is_none() {
                let status = Box::new(status);
                return Err(LeaderError::Rejected { address, status });
            }
            if let Some(advertised) = redirect {
                let limit = deadline.min(Instant::now() + KEEP_ALIVE_TIMEOUT);
                redirected = timeout_at(limit, self.locate(advertised, &view))
                    .await
                    .unwrap_or(None);
            }
            // During an election, two replicas may redirect to each other.
            sleep(RETRY_DELAY).await;
            if Instant::now() + RETRY_DELAY >= deadline {
                let reason = match redirect {
                    Some(target) if redirected.is_none() => format!(
                        "redirected to the replica at {target}, which this client cannot reach; list an address \
                         that reaches it among the coordinator addresses"
                    ),
                    _ => error_message(&status),
                };
                return Err(LeaderError::Unavailable(format!("{address}: {reason}")));
            }
        }
    }

    /// Connects to the replica that the one with status `view` has redirected to, or to a new leader. The target of a
    /// leader transfer is still a follower. It is recognized by its id, because a client behind port-forwards or NAT
    /// cannot reach its advertised address.
    async fn locate(&self, advertised: &str, view: &v1::StatusResponse) -> Option<LeaderConnection> {
        let target = advertised_addresses(view).find(|(_, address)| *address == advertised);
        let addresses: BTreeSet<_> = self
            .addresses
            .iter()
            .map(String::as_str)
            .chain([advertised])
            .collect();
        let probe = |address: &str| self.probe(address.to_owned(), Duration::ZERO);
        let mut probes: FuturesUnordered<_> = addresses.into_iter().map(probe).collect();
        while let Some((address, result)) = probes.next().await {
            if let Ok((channel, status)) = result
                && status.replica != view.replica
                && (status.role == "leader" || target.is_some_and(|(replica, _)| replica == status.replica))
            {
                return Some(LeaderConnection {
                    address,
                    channel,
                    status,
                });
            }
        }
        None
    }

    async fn find_until(&self, deadline: Instant) -> Result<LeaderConnection, LeaderError> {
        let began_at = Instant::now();
        let silent = |address: &String| (address.clone(), "no response".to_owned());
        let mut reasons: BTreeMap<_, _> = self.addresses.iter().map(silent).collect();
        let first = |address: &String| self.probe(address.clone(), Duration::ZERO);
        let mut probes: FuturesUnordered<_> = reasons.keys().map(first).collect();
        let (mut denying, mut unreachable) = (BTreeMap::new(), BTreeSet::new());
        while let Ok(Some((address, result))) = timeout_at(deadline, probes.next()).await {
            let mut delay = (began_at.elapsed() / 4).clamp(MIN_RETRY_DELAY, RETRY_DELAY);
            denying.remove(&address);
            unreachable.remove(&address);
            let reason = match result {
                Ok((channel, status)) if status.role == "leader" => {
                    return Ok(LeaderConnection {
                        address,
                        channel,
                        status,
                    });
                }
                Ok((_, status)) => {
                    if let Some(leader) = leader_address(&status).filter(|one| !reasons.contains_key(*one)) {
                        reasons.extend([silent(leader)]);
                        probes.push(first(leader));
                    }
                    match &*status.read_only {
                        "" => "not the leader".to_owned(),
                        reason => reason.to_owned(),
                    }
                }
                Err(status) if status.code() == Code::Unimplemented => {
                    if probes.is_empty() {
                        return Err(LeaderError::NotAReplica { address });
                    }
                    reasons.insert(address, "not a coordinator replica".to_owned());
                    continue;
                }
                Err(status) if is_security_failure(&status) => {
                    delay = DENIED_RETRY_DELAY;
                    error_message(&*denying.entry(address.clone()).or_insert(status))
                }
                Err(status) => {
                    unreachable.insert(address.clone());
                    error_message(&status)
                }
            };
            // Do not wait for a minority that is down: it would most likely deny access too.
            if denying.len() > unreachable.len()
                && denying.len() + unreachable.len() == reasons.len()
                && let Some((address, status)) = denying.pop_first()
            {
                let status = Box::new(status);
                return Err(LeaderError::Rejected { address, status });
            }
            probes.push(self.probe(address.clone(), delay));
            reasons.insert(address, reason);
        }
        let line = |(address, reason)| format!("{address}: {reason}");
        let reasons: Vec<_> = reasons.iter().map(line).collect();
        let message = format!("no leader found: {}", reasons.join("; "));
        Err(LeaderError::Unavailable(message))
    }

    /// Requests a replica's status after `delay`.
    async fn probe(
        &self,
        address: String,
        delay: Duration,
    ) -> (String, Result<(Channel, v1::StatusResponse), Status>) {
        sleep(delay).await;
        let result = async {
            let channel = self.channel(&address)?;
            let mut client = CoordinatorClient::new(channel.clone());
            Ok((channel, client.status(v1::StatusRequest {}).await?.into_inner()))
        };
        let result = result.await;
        (address, result)
    }

    /// Returns a channel that connects when it is first used.
    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let endpoint = endpoint(&self.connector, address)
            .map_err(Status::unavailable)?
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        Ok(self.connector.connect_lazy(&endpoint))
    }
}

/// Returns the address of the leader that a replica follows.
fn leader_address(status: &v1::StatusResponse) -> Option<&String> {
    advertised_addresses(status).find_map(|(replica, address)| (replica == status.leader).then_some(address))
}

/// Returns the ids and addresses of the replicas that a replica knows.
fn advertised_addresses(status: &v1::StatusResponse) -> impl Iterator<Item = (u32, &String)> {
    let peers = status.peers.iter().map(|one| (one.replica, &one.address));
    let members = status.members.iter().map(|one| (one.replica, &one.address));
    members.chain(peers).filter(|(_, address)| !address.is_empty())
}
