//! Polls the status of every replica in the background. A page therefore never waits for an unresponsive replica,
//! and the charts have data from before the page was opened.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use synod_proto::environment::WallClock;
use synod_proto::net::Connector;
use synod_proto::v1::admin_client::AdminClient;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_proto::v1::{MemberStatus, StatusRequest, StatusResponse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::chart::{ChartSample, MAX_WINDOW};
use crate::outbox_monitor::OutboxMonitor;
use crate::responses::response_within;
use crate::text::missing_leader;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of a status request, as for `synod status`.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of a page's request to the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum response size. It exceeds the coordinator's largest response, a page of a list.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

pub(crate) struct ClusterPoller {
    /// `None` until the first poll has completed.
    latest: watch::Sender<Option<Arc<ClusterView>>>,
}

/// The result of the latest poll, and what the console remembers of earlier ones.
#[derive(Clone, Default)]
pub(crate) struct ClusterView {
    /// Empty until a replica has responded.
    pub(crate) name: String,
    /// The endpoints, followed by the other members.
    pub(crate) replicas: Vec<ReplicaView>,
    /// Oldest first.
    pub(crate) samples: VecDeque<ChartSample>,
    pub(crate) outboxes: OutboxMonitor,
    /// The latest leader that the console has seen.
    last_leader: Option<u32>,
    pub(crate) leader_changed_at_unix_ms: Option<u64>,
}

#[derive(Clone)]
pub(crate) struct ReplicaView {
    pub(crate) address: String,
    /// Remembered while the replica is unreachable.
    pub(crate) id: Option<u32>,
    pub(crate) status: Result<StatusResponse, String>,
    /// Dropped after a failed poll, because the connection may be silent.
    channel: Option<Channel>,
}

impl ClusterPoller {
    pub(crate) fn new() -> Self {
        let latest = watch::Sender::new(None);
        Self { latest }
    }

    pub(crate) async fn cluster(&self) -> Arc<ClusterView> {
        let mut latest = self.latest.subscribe();
        let polled = latest.wait_for(Option::is_some).await;
        polled
            .ok()
            .and_then(|cluster| cluster.clone())
            .expect("`self` owns the sender")
    }

    /// Polls forever.
    pub(crate) async fn run(
        &self,
        endpoints: &[String],
        connector: &Connector,
        outboxes: OutboxMonitor,
    ) -> Infallible {
        let mut cluster = ClusterView {
            outboxes,
            ..ClusterView::default()
        };
        cluster
            .replicas
            .extend(endpoints.iter().map(|address| ReplicaView::new(address, None)));
        let mut polled_at = Instant::now();
        loop {
            cluster.update_members(endpoints.len());
            let previous_at = std::mem::replace(&mut polled_at, Instant::now());
            let replicas = join_all(cluster.replicas.iter().map(|replica| replica.poll(connector))).await;
            let statuses = cluster.replicas.iter().zip(&replicas);
            let statuses =
                statuses.filter_map(|(old, new)| old.status.as_ref().ok().zip(new.status.as_ref().ok()));
            // Two endpoints may lead to one replica, and one endpoint to different replicas in turn.
            let mut counted = BTreeSet::new();
            let statuses =
                statuses.filter(|(old, new)| old.replica == new.replica && counted.insert(new.replica));
            let sample = ChartSample::between(previous_at, polled_at, statuses);
            cluster.samples.push_back(sample);
            cluster
                .samples
                .retain(|sample| polled_at - sample.ended_at <= MAX_WINDOW);
            cluster.replicas = replicas;
            cluster.remember_identities();
            self.latest.send_replace(Some(Arc::new(cluster.clone())));
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl ClusterView {
    /// Returns the leader, or the reason why there is none.
    pub(crate) fn leader(&self) -> Result<(&Channel, &StatusResponse), String> {
        let responding = self
            .replicas
            .iter()
            .filter_map(|one| one.channel.as_ref().zip(one.status.as_ref().ok()));
        let leaders = responding.filter(|(_, status)| status.role == "leader");
        // A deposed leader may not know yet that it is.
        let leader =
            leaders.max_by_key(|(_, status)| status.ballot.map(|ballot| (ballot.round, ballot.replica)));
        leader.ok_or_else(|| match self.statuses().next() {
            Some(_) => missing_leader(self.statuses()),
            None => {
                "no replica responded; check that the coordinator is running, and the endpoints and TLS flags"
                    .to_owned()
            }
        })
    }

    pub(crate) fn admin(&self) -> Result<AdminClient<Channel>, String> {
        Ok(AdminClient::new(self.leader()?.0.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    pub(crate) fn coordinator(&self) -> Result<CoordinatorClient<Channel>, String> {
        Ok(CoordinatorClient::new(self.leader()?.0.clone()))
    }

    /// Returns each warning with the replica that reports it.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = (u32, &str)> {
        self.statuses().flat_map(|status| {
            let texts = [&status.read_only, &status.admission_text]
                .into_iter()
                .chain(&status.warnings);
            texts
                .filter(|text| !text.is_empty())
                .map(|text| (status.replica, text.as_str()))
        })
    }

    /// Returns whether an endpoint leads to no member, as after `synod member replace`.
    pub(crate) fn is_obsolete(&self, endpoint: &ReplicaView) -> bool {
        let responds = |id| self.statuses().any(|status| status.replica == id);
        let may_be_there = |id| endpoint.id.map_or_else(|| !responds(id), |known| known == id);
        self.leader().is_ok_and(|(_, leader)| {
            !leader.redacted && !leader.members.iter().any(|one| may_be_there(one.replica))
        })
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = &StatusResponse> {
        self.replicas
            .iter()
            .filter_map(|replica| replica.status.as_ref().ok())
    }

    /// Returns the members as the leader lists them or, during an election, as any replica does.
    fn members(&self) -> Option<Vec<MemberStatus>> {
        let status = self
            .leader()
            .ok()
            .map(|(_, status)| status)
            .or(self.statuses().next())?;
        Some(
            status
                .members
                .iter()
                .filter(|one| one.role != "applicant")
                .cloned()
                .collect(),
        )
    }

    /// Adds the members that are not among the endpoints, and drops those that have left.
    fn update_members(&mut self, endpoint_count: usize) {
        let Some(members) = self.members() else {
            return;
        };
        let discovered = self.replicas.split_off(endpoint_count);
        for MemberStatus { replica, address, .. } in members {
            let is_listed = self
                .replicas
                .iter()
                .any(|one| one.id == Some(replica) || one.address == address);
            if !is_listed && !address.is_empty() {
                let known = discovered.iter().find(|one| one.address == address).cloned();
                self.replicas
                    .push(known.unwrap_or_else(|| ReplicaView::new(&address, Some(replica))));
            }
        }
    }

    fn remember_identities(&mut self) {
        let name = self.statuses().next().map(|status| status.cluster.clone());
        if let Some(name) = name {
            self.name = name;
        }
        let members = self.members().unwrap_or_default();
        for replica in &mut self.replicas {
            let member = members.iter().find(|member| member.address == replica.address);
            replica.id = replica.id.or(member.map(|member| member.replica));
        }
        if let Ok(leader) = self.leader().map(|(_, status)| status.replica)
            && self
                .last_leader
                .replace(leader)
                .is_some_and(|last| last != leader)
        {
            self.leader_changed_at_unix_ms = Some(WallClock::system().now().0);
        }
    }
}

impl ReplicaView {
    fn new(address: &str, id: Option<u32>) -> Self {
        Self {
            address: address.to_owned(),
            id,
            status: Err("not polled yet".to_owned()),
            channel: None,
        }
    }

    async fn poll(&self, connector: &Connector) -> Self {
        let polled = async {
            let channel = match &self.channel {
                Some(channel) => channel.clone(),
                None => {
                    let endpoint = Endpoint::from_shared(format!("http://{}", self.address));
                    connector.connect_lazy(&endpoint.map_err(|error| error.to_string())?)
                }
            };
            let mut client = CoordinatorClient::new(channel.clone());
            let status = response_within(STATUS_TIMEOUT, client.status(StatusRequest {})).await?;
            Ok::<_, String>((channel, status))
        };
        let polled = polled.await;
        Self {
            address: self.address.clone(),
            id: polled.as_ref().ok().map(|(_, status)| status.replica).or(self.id),
            channel: polled.as_ref().ok().map(|(channel, _)| channel.clone()),
            status: polled.map(|(_, status)| status),
        }
    }
}

/// Awaits the leader's response. It is not retried, since the page refreshes itself.
pub(crate) async fn leader_response<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    response_within(LEADER_TIMEOUT, call).await
}
