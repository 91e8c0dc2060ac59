//! Tests of the driver on healthy, full and failing disks (L9).

use super::*;
use crate::log::{self, Log, LogOptions, MemoryDisk, OpenedLog};
use crate::sessions::{ResponseReceiver, response_queue};
use bytes::Bytes;
use std::io;
use std::sync::Arc;
use synod_coordinator_core::replica::Config;
use synod_proto::auth::Principal;
use synod_proto::command::{Decide, Proposal};
use synod_proto::history::EncodedReport;
use synod_proto::ids::{ClusterId, Gtid, Incarnation, ProcessNonce, RequestId, SessionId, UnixMillis};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{AbortCause, AbortKind, Decision, Rejection, SessionRequest, SessionResponse};
use synod_snapshots::assert_snapshot;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Code;

const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// A single-replica cluster, whose progress depends only on its own disk.
struct SingleReplica {
    disk: Arc<MemoryDisk>,
    events: mpsc::Sender<SessionEvent>,
    health: watch::Receiver<ReplicaHealth>,
    shutdown: CancellationToken,
    running: JoinHandle<Result<(), StorageFailure>>,
    _peer_events: mpsc::Sender<PeerEvent>,
}

impl SingleReplica {
    fn start() -> Self {
        let disk = Arc::new(MemoryDisk::default());
        let (own, incarnation) = (ReplicaId(1), Incarnation([7; 16]));
        let identity = log::LogIdentity {
            cluster: "test".parse().expect("a valid cluster name"),
            replica: own,
            incarnation,
        };
        let options = LogOptions {
            segment_bytes: 64 << 10,
            ..LogOptions::default()
        };
        Log::create(&disk, &identity, options).expect("a new log");
        let OpenedLog { log, recovered, .. } =
            Log::open(disk.clone(), identity, options).expect("an empty log");
        let config = Config::new(own, [own].into(), incarnation);
        let replica = Replica::new(config, recovered, ProcessNonce(42), 42);
        let (published, health) = watch::channel(ReplicaHealth::NotServing);
        let storage = Storage::start(log).expect("a thread");
        let (events, sessions) = mpsc::channel(16);
        let (peer_events, peers) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let stop = shutdown.clone();
        let running = tokio::spawn(async move {
            let mut driver = Driver::new(
                own,
                replica,
                storage,
                WallClock::system(),
                published,
                PeerRegistry::default(),
            );
            let mut events = DriverChannels { peers, sessions };
            let result = driver.run(&mut events, &stop).await;
            result.and(driver.close().await)
        });
        Self {
            disk,
            events,
            health,
            shutdown,
            running,
            _peer_events: peer_events,
        }
    }

    async fn wait_for_health(&mut self, wanted: ReplicaHealth) {
        let changed = self.health.wait_for(|health| *health == wanted);
        timeout(STEP_TIMEOUT, changed)
            .await
            .expect("in time")
            .expect("the driver runs");
    }

    async fn open(&self, session: u64) -> ResponseReceiver {
        let (sender, responses) = response_queue();
        self.events
            .send(SessionEvent::Opened(SessionId(session), sender, None))
            .await
            .expect("the driver runs");
        responses
    }

    async fn cluster_id(&self) -> ClusterId {
        let (responder, status) = oneshot::channel();
        self.events
            .send(SessionEvent::Status(responder))
            .await
            .expect("the driver runs");
        status
            .await
            .expect("a response")
            .cluster_id()
            .expect("a serving leader has a cluster id")
    }

    async fn abort(&self, session: u64, request: u64, cluster_id: ClusterId) {
        let gtid = Gtid::new(self.clock(), [u8::try_from(request % 251).unwrap_or(0); 10]);
        let cause = AbortCause::new(AbortKind::Requested, "x".repeat(500));
        let proposal = Proposal::Abort {
            cause,
            branches: Vec::new(),
        };
        let decide = Decide {
            cluster_id,
            gtid,
            deadline: gtid.began_at().plus(1_000),
            proposal,
            required_locks: Vec::new(),
        };
        let command: Bytes = decide.encode();
        let request = SessionRequest::Decide {
            request: RequestId(request),
            command,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        self.events
            .send(SessionEvent::Requests(
                SessionId(session),
                Principal::Insecure,
                vec![request],
            ))
            .await
            .expect("the driver runs");
    }

    fn clock(&self) -> UnixMillis {
        WallClock::system().now()
    }

    async fn end(self) -> Result<(), StorageFailure> {
        timeout(STEP_TIMEOUT, self.running)
            .await
            .expect("in time")
            .expect("no panic")
    }
}

async fn next(responses: &mut ResponseReceiver) -> Option<SessionResponse> {
    timeout(STEP_TIMEOUT, responses.next()).await.expect("in time")
}

/// A graceful shutdown notifies the open sessions and closes the log.
#[tokio::test]
async fn single_replica_elects_itself_and_shuts_down_gracefully() {
    let mut replica = SingleReplica::start();
    replica.wait_for_health(ReplicaHealth::Serving).await;
    let mut responses = replica.open(1).await;
    let cluster_id = replica.cluster_id().await;
    replica.abort(1, 1, cluster_id).await;
    let Some(SessionResponse::Recorded {
        request: RequestId(1),
        decision: Decision::Aborted(_),
    }) = next(&mut responses).await
    else {
        panic!("not aborted")
    };
    replica.shutdown.cancel();
    let shutdown = next(&mut responses).await;
    assert_eq!(
        (shutdown, responses.close_reason().expect("a reason").code()),
        (None, Code::Unavailable)
    );
    assert_eq!(replica.end().await, Ok(()));
}

/// L9: on a full disk the replica stays up, becomes read-only and reports it. It acknowledges nothing that it
/// cannot write, and resumes once space is available.
#[tokio::test] // Covers L9.
async fn full_disk_makes_the_replica_read_only_until_space_is_freed() {
    let mut replica = SingleReplica::start();
    replica.wait_for_health(ReplicaHealth::Serving).await;
    let mut responses = replica.open(1).await;
    let cluster_id = replica.cluster_id().await;
    replica.disk.limit(Some(0));
    // The current segment is preallocated and accepts more writes; creating the next one fails.
    let mut request = 0;
    loop {
        request += 1;
        replica.abort(1, request, cluster_id).await;
        match next(&mut responses).await {
            Some(SessionResponse::Recorded { .. }) => {}
            // The request that was waiting on the full disk is rejected, or its session is closed.
            None
            | Some(SessionResponse::Rejected {
                rejection: Rejection::NotLeader { leader: None },
                ..
            }) => break,
            other => panic!("{other:?}"),
        }
        assert!(request < 10_000, "the disk never became full");
    }
    let mut responses = replica.open(2).await;
    replica.abort(2, 1_000_000, cluster_id).await;
    let rejected = next(&mut responses).await;
    let Some(SessionResponse::Rejected {
        rejection: Rejection::ReadOnly { text },
        ..
    }) = rejected
    else {
        panic!("{rejected:?}")
    };
    // The segment's number depends on how the requests were batched.
    assert_snapshot!(synod_snapshots::without_numbers(text));
    replica.wait_for_health(ReplicaHealth::NotServing).await;
    replica.disk.limit(None);
    replica.wait_for_health(ReplicaHealth::Serving).await;
    let mut responses = replica.open(3).await;
    replica.abort(3, 2_000_000, cluster_id).await;
    assert!(matches!(
        next(&mut responses).await,
        Some(SessionResponse::Recorded { .. })
    ));
    replica.shutdown.cancel();
    assert_eq!(replica.end().await, Ok(()));
}

/// L9, A11: after a failed write, nothing is acknowledged, sessions are closed, and the replica exits with
/// the disk's error.
#[tokio::test] // Covers L9.
async fn failed_write_stops_the_replica() {
    let mut replica = SingleReplica::start();
    replica.wait_for_health(ReplicaHealth::Serving).await;
    let mut responses = replica.open(1).await;
    let cluster_id = replica.cluster_id().await;
    // Fail many operations, since the first failures may hit only the segment being preallocated.
    for after in 0..1_000 {
        replica.disk.fail(after, io::ErrorKind::Other);
    }
    replica.abort(1, 1, cluster_id).await;
    match next(&mut responses).await {
        None => {}
        // A rejection is accurate here: the request had no effect.
        Some(SessionResponse::Rejected { .. }) => assert_eq!(next(&mut responses).await, None),
        Some(other) => panic!("acknowledged: {other:?}"),
    }
    let StorageFailure(text) = replica.end().await.expect_err("the log has failed");
    assert!(text.contains("the disk failed to write"), "{text}");
}
