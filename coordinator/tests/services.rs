//! Tests of a cluster's gRPC interface: limits, error messages and health checks.

use bytes::Bytes;
use std::time::Duration;
use synod_proto::history::EncodedReport;
use synod_proto::ids::{ClusterId, RequestId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{Decision, Rejection, SessionRequest, SessionResponse};
use synod_proto::{codec, v1};
use synod_rigs::in_process::TestCluster;
use synod_rigs::session::{
    RawSession, abort_call, commit, commit_call, deliver, gtid, gtid_at, named, now, resource,
};
use synod_rigs::{STEP_TIMEOUT, eventually, within};
use synod_snapshots::{assert_snapshot, transcript, without_numbers};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// J6, J8, A20, T5, T9, T11, T14: each kind of invalid input to a unary RPC has a specific status code and message.
/// None changes the outcome table.
#[tokio::test] // Covers J8.
async fn invalid_calls_are_rejected_with_specific_errors() {
    within(async {
        let transcript = transcript!();
        let (cluster, leader, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (_session, _) = RawSession::attached(&mut client, resource(1)).await;
        let good = commit_call(gtid(), cluster_id, &[named(1, resource(1))]);

        let mut wide = good.clone();
        wide.branches = (0..65).map(|n| named(n, resource(1)).into()).collect();
        let mut twice = good.clone();
        twice.branches.push(good.branches[0].clone());
        let mut incomplete = good.clone();
        incomplete.branches.clear();
        let mut short = good.clone();
        short.gtid = good.gtid.slice(..15);
        let mut random = good.clone();
        random.gtid = vec![7; 16].into();
        let mut late = good.clone();
        late.deadline_unix_ms += 24 * 3_600_000;
        let future = commit_call(gtid_at(now().plus(60_000)), cluster_id, &[named(1, resource(1))]);
        let foreign = commit_call(gtid(), ClusterId([9; 16]), &[named(1, resource(1))]);
        let unknown = commit_call(gtid(), cluster_id, &[named(1, resource(77))]);

        for (case, call, code) in [
            ("65 branches", wide, Code::InvalidArgument),
            ("a repeated branch", twice, Code::InvalidArgument),
            ("no branches", incomplete, Code::InvalidArgument),
            ("a short gtid", short, Code::InvalidArgument),
            ("a random gtid", random, Code::InvalidArgument),
            ("a distant deadline", late, Code::InvalidArgument),
            ("a future gtid", future, Code::OutOfRange),
            ("a foreign cluster id", foreign, Code::FailedPrecondition),
            ("an unknown database", unknown, Code::InvalidArgument),
        ] {
            let status = client.commit(call).await.expect_err(case);
            assert_eq!(status.code(), code, "{case}: {status}");
            transcript.add(case, status.message());
        }
        let huge = v1::AbortRequest {
            reason: "x".repeat(1 << 20),
            ..Default::default()
        };
        let status = client.abort(huge).await.expect_err("the request is too large");
        assert_eq!(status.code(), Code::OutOfRange, "{status}");
        assert!(
            status.message().contains("too large") && status.message().contains("1048576"),
            "{status}"
        );
        let list = cluster
            .admin(leader)
            .await
            .list(v1::ListRequest::default())
            .await
            .expect("a list")
            .into_inner();
        assert_eq!(list.transactions, Vec::new(), "no rejected call had an effect");

        let reply = client.commit(good).await.expect("a response").into_inner();
        assert_eq!(Decision::try_from(reply), Ok(Decision::Committed));
    })
    .await;
}

/// T14: the outcome table's capacity is `max_outcomes`, and a commit that is waiting for a database
/// counts as twenty outcomes. A full table temporarily rejects new transactions, and still serves those that
/// it contains.
#[tokio::test] // Covers T14.
async fn outcome_table_has_the_configured_capacity() {
    within(async {
        let cluster = TestCluster::start_with(|settings| settings.max_outcomes = 21).await;
        let (leader, _, cluster_id) = cluster.roles().await;
        let mut client = cluster.client(leader).await;
        let (_session, _) = RawSession::attached(&mut client, resource(1)).await;
        let calls = [(); 3].map(|()| commit_call(gtid(), cluster_id, &[named(1, resource(1))]));
        for call in &calls[..2] {
            client.commit(call.clone()).await.expect("the table has capacity");
        }
        let rejected = client
            .commit(calls[2].clone())
            .await
            .expect_err("the table is full");
        assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected:?}");
        assert_snapshot!(rejected.message());
        client
            .commit(calls[0].clone())
            .await
            .expect("the outcome is already recorded");
    })
    .await;
}

/// J6, A20: a message over 1 MiB is rejected before decoding. The error gives the sizes, and other clients
/// are unaffected.
#[tokio::test] // Covers J6.
async fn messages_over_a_mebibyte_are_rejected() {
    within(async {
        let (_cluster, _, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut other, _) = RawSession::attached(&mut client, resource(1)).await;

        let huge = abort_call(gtid(), cluster_id, &"x".repeat(1 << 20));
        let is_clear = |status: &Status| {
            status.code() == Code::OutOfRange
                && status.message().contains("too large")
                && status.message().contains("1048576")
        };
        let status = client.abort(huge).await.expect_err("too large");
        assert!(is_clear(&status), "{status}");

        let mut session = RawSession::open(&mut client).await;
        let command = vec![0; 1 << 20].into();
        let decide = v1::Decide {
            request: 1,
            command,
            hints: Bytes::new(),
            report: Bytes::new(),
        };
        session
            .send_wire(vec![v1::SessionRequest {
                request: Some(v1::session_request::Request::Decide(decide)),
            }])
            .await;
        let status = session.end().await;
        assert!(is_clear(&status), "{status}");

        other
            .commit(2, gtid(), cluster_id, &[named(1, resource(1))])
            .await;
    })
    .await;
}

/// A malformed request in a session is rejected under its request id, and the others in its message are
/// served.
#[tokio::test]
async fn malformed_request_does_not_close_its_session() {
    within(async {
        let transcript = transcript!();
        let (_cluster, _, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        let good = SessionRequest::Decide {
            request: RequestId(3),
            command: commit(gtid(), cluster_id, &[named(1, resource(1))]).encode(),
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        let query = v1::QueryOutcome {
            request: 2,
            gtid: vec![1, 2, 3].into(),
        };
        let bad = v1::SessionRequest {
            request: Some(v1::session_request::Request::Outcome(query)),
        };
        let garbage = SessionRequest::Decide {
            request: RequestId(4),
            command: vec![1, 2, 3].into(),
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        session.send_wire(vec![bad, good.into(), garbage.into()]).await;
        let mut responses = Vec::new();
        while responses.len() < 3 {
            match session.next().await {
                SessionResponse::Rejected {
                    request,
                    rejection: Rejection::Invalid { text },
                } => responses.push((request.0, text)),
                SessionResponse::Recorded { request, decision } => {
                    responses.push((request.0, format!("{decision:?}")));
                }
                SessionResponse::Deliver { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        responses.sort();
        assert_eq!([responses[0].0, responses[2].0], [2, 4]);
        assert_eq!(responses[1], (3, "Committed".to_owned()));
        transcript.add("a short gtid", &responses[0].1);
        transcript.add("an undecodable command", &responses[2].1);

        // A malformed request without an id closes the session.
        let incomplete = v1::SessionRequest {
            request: Some(v1::session_request::Request::Acknowledge(
                v1::Acknowledge::default(),
            )),
        };
        session.send_wire(vec![incomplete]).await;
        let status = session.end().await;
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
        transcript.add("no request id", status.message());
    })
    .await;
}

/// A20: a session's requests that await delivery are bounded. Beyond the limit the oldest are rejected, and
/// responses free capacity.
#[tokio::test] // Covers A20.
async fn excess_delivery_waits_are_rejected() {
    within(async {
        let (_cluster, _, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let named = named(1, resource(1));
        session
            .commit(1, gtid, cluster_id, std::slice::from_ref(&named))
            .await;
        let wait = |number: u64| SessionRequest::AwaitDelivery {
            request: RequestId(number),
            gtid,
        };
        // Each request awaits an unacknowledged delivery. The sender of the oldest has most likely timed out.
        const MAX_AWAITED: u64 = 8192;
        let numbers: Vec<u64> = (2..MAX_AWAITED + 5).collect();
        for numbers in numbers.chunks(1_000) {
            session.send(numbers.iter().copied().map(wait)).await;
        }
        let deliver = deliver(gtid, &named);
        let mut rejected = Vec::new();
        while rejected.len() < 3 {
            match session.next().await {
                repeated if repeated == deliver => {}
                SessionResponse::Rejected {
                    request: RequestId(number),
                    rejection: Rejection::Overloaded { what },
                } if what == "requests of this session awaiting delivery" => rejected.push(number),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(rejected, [2, 3, 4]);

        session
            .send([SessionRequest::Acknowledge {
                branch: named.id(gtid),
                resource: named.resource,
            }])
            .await;
        let mut delivered_count = 0;
        while delivered_count < MAX_AWAITED {
            match session.next().await {
                SessionResponse::Delivered { .. } => delivered_count += 1,
                repeated if repeated == deliver => {}
                other => panic!("{other:?}"),
            }
        }
        session.send([wait(1)]).await;
        assert_eq!(
            session.next().await,
            SessionResponse::Delivered {
                request: RequestId(1),
                gtid
            }
        );
    })
    .await;
}

/// A session is removed when its client disconnects.
#[tokio::test]
async fn a_session_ends_with_its_client() {
    within(async {
        let (cluster, leader, mut client, _) = TestCluster::start_with_leader().await;
        let (session, _) = RawSession::attached(&mut client, resource(1)).await;
        let count = async || Some(cluster.status(leader).await?.session_count);
        eventually("the session is counted", async || {
            (count().await? == 1).then_some(())
        })
        .await;
        drop(session);
        eventually("the session is gone", async || {
            (count().await? == 0).then_some(())
        })
        .await;
    })
    .await;
}

/// T7: a call that the log cannot decide within the client's deadline fails with `DEADLINE_EXCEEDED` rather
/// than reporting an outcome.
#[tokio::test]
async fn client_deadline_is_honored() {
    within(async {
        let mut cluster = TestCluster::start().await;
        let (leader, followers, cluster_id) = cluster.roles().await;
        let mut client = cluster.client(leader).await;
        for follower in followers {
            cluster.kill(follower);
        }
        let mut request = tonic::Request::new(abort_call(gtid(), cluster_id, "never decided"));
        request.set_timeout(Duration::from_millis(100));
        let status = timeout(STEP_TIMEOUT, client.abort(request))
            .await
            .expect("in time")
            .expect_err("no quorum");
        // The leader may have detected the loss of its quorum first, and stepped down.
        let codes = [Code::DeadlineExceeded, Code::Cancelled, Code::Unavailable];
        assert!(codes.contains(&status.code()), "{status}");
    })
    .await;
}

async fn channel(address: &str) -> Option<Channel> {
    Endpoint::from_shared(format!("http://{address}"))
        .ok()?
        .connect()
        .await
        .ok()
}

/// The health service tells load balancers which replicas are serving.
#[tokio::test]
async fn health_check_reports_serving_replicas() {
    within(async {
        let mut cluster = TestCluster::start().await;
        let (leader, followers, _) = cluster.roles().await;
        let check = async |address: &str, service: &str| {
            let mut health = HealthClient::new(channel(address).await?);
            let reply = health
                .check(HealthCheckRequest {
                    service: service.to_owned(),
                })
                .await
                .ok()?;
            Some(reply.into_inner().status())
        };
        for id in cluster.ids() {
            for service in ["", "synod.v1.Coordinator"] {
                eventually("a replica with a leader serves", async || {
                    (check(&cluster.peers[&id], service).await? == ServingStatus::Serving).then_some(())
                })
                .await;
            }
        }

        // The last of the three replicas has no leader, and reports that.
        cluster.kill(leader);
        cluster.kill(followers[0]);
        let last = cluster.peers[&followers[1]].clone();
        eventually("a replica without a leader does not serve", async || {
            (check(&last, "synod.v1.Coordinator").await? == ServingStatus::NotServing).then_some(())
        })
        .await;
    })
    .await;
}

/// A peer connection from another cluster, or to the wrong replica, is rejected with a reason.
/// `peer_transport/mod.rs` tests each mismatch.
#[tokio::test]
async fn invalid_handshakes_are_rejected() {
    within(async {
        let transcript = transcript!();
        let cluster = TestCluster::start().await;
        let (leader, _, _) = cluster.roles().await;
        let address = &cluster.peers[&leader];
        let own = leader.0;
        let other = if own == 1 { 2 } else { 1 };
        let cases = [
            (
                handshake(2, "staging", [other, own], &[1, 2, 3]),
                "another cluster",
            ),
            (
                handshake(1, "test", [other, own], &[1, 2, 3]),
                "a build before 0.1.0",
            ),
            (handshake(99, "test", [other, own], &[1, 2, 3]), "version 99"),
            (
                handshake(2, "test", [other, other], &[1, 2, 3]),
                "another addressee",
            ),
            (codec::encode(&(KEEP_ALIVE,)), "a keep-alive"),
        ];
        for (message, case) in cases {
            let mut connection = RawPeerConnection::open(address).await;
            connection.send(&message).await;
            let rejection = connection.receive_rejection().await.expect(case);

            // The replica ids depend on the election.
            let has_ids = case == "another addressee";
            transcript.add(
                case,
                if has_ids {
                    without_numbers(rejection)
                } else {
                    rejection
                },
            );
            assert_eq!(
                connection.receive().await,
                None,
                "the rejection is the last message"
            );
        }
        // A peer that sends a malformed message is disconnected too.
        let rejection = loop {
            let mut connection = RawPeerConnection::open(address).await;
            connection
                .send(&handshake(2, "test", [other, own], &[1, 2, 3]))
                .await;
            connection.send(b"what?").await;
            if let Some(reason) = connection.receive_rejection().await {
                break reason;
            }
        };
        transcript.add("a malformed message", rejection);
        eventually("both peers are connected", async || {
            let status = cluster.status(leader).await?;
            let connected_count = status.peers.iter().filter(|peer| peer.connected).count();
            (connected_count == 2).then_some(())
        })
        .await;
    })
    .await;
}

/// Tags of the peer messages.
const HANDSHAKE: u32 = 0;
const REJECTED: u32 = 1;
const KEEP_ALIVE: u32 = 2;

fn handshake(version: u32, cluster: &str, [replica, to]: [u8; 2], replicas: &[u8]) -> Bytes {
    let process = 7_u64;
    codec::encode(&(
        HANDSHAKE,
        version,
        cluster,
        replica,
        to,
        process,
        replicas,
        "127.0.0.1:1",
    ))
}

/// The dialing side of a peer connection, at the byte level.
struct RawPeerConnection(TcpStream);

impl RawPeerConnection {
    async fn open(address: &str) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("connects");
        stream.write_all(b"SYNODLNK").await.expect("the replica reads");
        Self(stream)
    }

    /// Sends a frame, ignoring errors. `receive` shows whether the connection is still open.
    async fn send(&mut self, message: &[u8]) {
        let length = u32::try_from(message.len()).expect("short");
        let _ = self.0.write_u32(length).await;
        let _ = self.0.write_all(message).await;
    }

    /// Returns the replica's reason for closing the connection, or `None` if it gives none.
    async fn receive_rejection(&mut self) -> Option<String> {
        loop {
            // The rejection may be preceded by ordinary peer messages.
            if let Ok((REJECTED, reason)) = codec::decode(&self.receive().await?) {
                return Some(reason);
            }
        }
    }

    /// Returns the next message, or `None` at the end of the stream.
    async fn receive(&mut self) -> Option<Vec<u8>> {
        let length = self.0.read_u32().await.ok()?;
        let mut bytes = vec![0; length as usize];
        self.0.read_exact(&mut bytes).await.ok()?;
        Some(bytes)
    }
}
