//! The auditor: a host that polls all others after faults stop and checks that the system converges in time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod::{Gtid, Participant, TransactionStatus};
use synod_proto::environment::WallClock;
use synod_proto::v1;
use synod_proto::v1::coordinator_client::CoordinatorClient;
use synod_rigs::bank::bank_client::BankClient;
use synod_rigs::bank::{InspectRequest, Verdict};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::history::{TransferHistory, account};
use crate::plan::{MAX_CLOCK_OFFSET_MS, MAX_DEADLINE_MS, PlannedTransfer};
use crate::replica::COORDINATORS;
use crate::{bank_service, client, net};

/// Maximum time to converge. Dead connections are detected within one keep-alive period, and the rest takes a
/// few round trips.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a single request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Shared slot for the auditor's result, read after the simulation has ended.
#[derive(Clone, Debug, Default)]
pub struct SharedAuditResult(Arc<Mutex<AuditResult>>);

/// The auditor's result. See [`SharedAuditResult`].
#[derive(Clone, Debug, Default)]
pub struct AuditResult {
    pub outcomes: BTreeMap<Gtid, TransactionStatus>,
    /// Time from the end of faults to convergence, in milliseconds.
    pub convergence_ms: u128,
    /// Round of the leader's ballot, which counts election attempts.
    pub round: u64,
}

impl SharedAuditResult {
    pub fn take(&self) -> AuditResult {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

struct Auditor {
    replicas: Vec<CoordinatorClient<Channel>>,
    services: [BankClient<Channel>; 2],
}

/// Waits for convergence, runs one more transfer at each service, waits again, and queries every outcome.
pub async fn run(history: TransferHistory, clock: WallClock, findings: SharedAuditResult) -> turmoil::Result {
    let replicas = COORDINATORS.map(|address| {
        let endpoint = Endpoint::from_static(address)
            .connect_timeout(Duration::from_secs(1))
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(1));
        CoordinatorClient::new(net::lazy_channel(&endpoint))
    });
    let auditor = Auditor {
        replicas: replicas.into(),
        services: [1, 2].map(|number| BankClient::new(bank_service::channel(number))),
    };
    let started = Instant::now();
    // After this time, all unprepared work has also expired on every clock (T14).
    let longest_ms = MAX_DEADLINE_MS + u64::try_from(2 * MAX_CLOCK_OFFSET_MS)?;
    let rest = auditor
        .wait_for_convergence(started + CONVERGENCE_TIMEOUT)
        .await?;
    let convergence_ms = started.elapsed().as_millis();
    sleep(Duration::from_millis(longest_ms)).await;
    for number in [1, 2] {
        auditor.transfer(number, &history).await?;
    }
    let round = auditor
        .wait_for_convergence(Instant::now() + CONVERGENCE_TIMEOUT)
        .await?;
    if round != rest {
        return Err(format!("an election occurred without a fault: round {rest} became {round}").into());
    }

    let participant = Participant::builder()
        .coordinators(COORDINATORS)
        .clock(clock)
        .connector(net::connector())
        .connect()
        .await?;
    let gtids: Vec<Gtid> = history.entries().attempts.keys().copied().collect();
    let mut outcomes = BTreeMap::new();
    for gtid in gtids {
        outcomes.insert(gtid, participant.outcome(gtid).await?);
    }
    participant.shutdown().await;
    *findings.0.lock().unwrap() = AuditResult {
        outcomes,
        convergence_ms,
        round: rest,
    };
    Ok(())
}

impl Auditor {
    /// Runs a transfer that must commit. It may need several attempts, because the first can use a dead
    /// connection.
    async fn transfer(&self, number: usize, history: &TransferHistory) -> turmoil::Result {
        let call = PlannedTransfer {
            at_ms: 0,
            service: number,
            transfer: format!("transfer-last-{number}"),
            account: account(number),
            // Succeeds with any balance.
            amount: 0,
            deadline_ms: MAX_DEADLINE_MS,
            is_shared: false,
            timeout_ms: MAX_DEADLINE_MS,
            max_attempts: 10,
        };
        let last_response = client::request_transfer(self.services[number - 1].clone(), &call, history).await;
        if last_response == Some(Verdict::Committed) {
            Ok(())
        } else {
            Err(format!(
                "service {number} cannot commit after faults stopped; last response: {last_response:?}"
            )
            .into())
        }
    }

    /// Waits until all replicas and services are idle. Returns the leader's round.
    async fn wait_for_convergence(&self, deadline: Instant) -> turmoil::Result<u64> {
        loop {
            let pending = match self.check_converged().await {
                Ok(round) => return Ok(round),
                Err(pending) => pending,
            };
            tracing::debug!(%pending, "not converged yet");
            if Instant::now() >= deadline {
                return Err(format!(
                    "not converged {} s after faults stopped: {pending}",
                    CONVERGENCE_TIMEOUT.as_secs()
                )
                .into());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the leader's round if the system has converged, or else a description of the pending work.
    async fn check_converged(&self) -> Result<u64, String> {
        let mut statuses = Vec::new();
        for (number, mut replica) in (1..).zip(self.replicas.iter().cloned()) {
            let reply = timeout(REQUEST_TIMEOUT, replica.status(v1::StatusRequest {})).await;
            let reply = reply.map_err(|_| format!("replica {number} does not respond"))?;
            let reply = reply.map_err(|status| format!("replica {number}: {status}"))?;
            statuses.push(reply.into_inner());
        }
        let round = check_replicas_converged(&statuses)?;
        for (number, mut service) in (1..).zip(self.services.iter().cloned()) {
            let reply = timeout(REQUEST_TIMEOUT, service.inspect(InspectRequest {})).await;
            let reply = reply.map_err(|_| format!("service {number} does not respond"))?;
            let reply = reply.map_err(|status| format!("service {number}: {status}"))?;
            let count = reply.into_inner().in_doubt_count;
            if count > 0 {
                return Err(format!("service {number} has {count} branches in doubt"));
            }
        }
        Ok(round)
    }
}

fn check_replicas_converged(statuses: &[v1::StatusResponse]) -> Result<u64, String> {
    let seen = || {
        let one = |status: &v1::StatusResponse| {
            format!(
                "replica {} is {}, follows {}, applied {}, admission {}, {} unfinished",
                status.replica,
                status.role,
                status.leader,
                status.applied_up_to,
                status.admission,
                status.unfinished_count
            )
        };
        statuses.iter().map(one).collect::<Vec<_>>().join("; ")
    };
    let leaders: Vec<_> = statuses.iter().filter(|status| status.role == "leader").collect();
    let [leader] = leaders[..] else {
        return Err(format!("{} leaders: {}", leaders.len(), seen()));
    };
    let agrees = |status: &v1::StatusResponse| {
        status.leader == leader.replica
            && status.applied_up_to == leader.applied_up_to
            && status.outcome_count == leader.outcome_count
            && status.cluster_id == leader.cluster_id
            && status.admission == "admitted"
            && status.unfinished_count == 0
            && status.hazard_count == 0
    };
    if statuses.iter().all(agrees) {
        Ok(leader.ballot.as_ref().map_or(0, |ballot| ballot.round))
    } else {
        Err(seen())
    }
}
