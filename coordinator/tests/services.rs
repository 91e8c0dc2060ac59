//! The gRPC interface of a cluster: limits, clear errors and health.

use crate::support::{
    Cluster, STEP, Session, abort_call, commit, commit_call, deliver, eventually, gtid, gtid_at, named, now,
    resource, within,
};
use bytes::Bytes;
use std::time::Duration;
use synod_proto::ids::{Lineage, RequestId};
use synod_proto::session::{Decision, Refusal, Request, Response};
use synod_proto::{codec, v1};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

/// Every kind of bad input to a single call has its own code, and a text that says what is wrong (J8). None leaves a
/// trace in the register.
#[tokio::test]
async fn bad_calls_are_refused_by_name() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (_session, _) = Session::attached(&mut client, resource(1)).await;
        let good = commit_call(gtid(), lineage, &[named(1, resource(1))]);

        let mut wide = good.clone();
        wide.branches = (0..65).map(|n| named(n, resource(1)).into()).collect();
        let mut twice = good.clone();
        twice.branches.push(good.branches[0].clone());
        let mut nobody = good.clone();
        nobody.branches.clear();
        let mut short = good.clone();
        short.gtid = good.gtid.slice(..15);
        let mut random = good.clone();
        random.gtid = vec![7; 16].into();
        let mut late = good.clone();
        late.deadline_unix_ms += 24 * 3_600_000;
        let future = commit_call(gtid_at(now().plus(60_000)), lineage, &[named(1, resource(1))]);
        let foreign = commit_call(gtid(), Lineage([9; 16]), &[named(1, resource(1))]);
        let unknown = commit_call(gtid(), lineage, &[named(1, resource(77))]);

        let cases = [
            (
                wide,
                Code::InvalidArgument,
                "`CommitRequest.branches` has 65 branches, more than 64",
            ),
            (twice, Code::InvalidArgument, "twice"),
            (
                nobody,
                Code::InvalidArgument,
                "`CommitRequest.branches` is missing",
            ),
            (
                short,
                Code::InvalidArgument,
                "`CommitRequest.gtid` has 15 bytes instead of 16",
            ),
            (random, Code::InvalidArgument, "is not a gtid"),
            (late, Code::InvalidArgument, "the deadline is more than"),
            (future, Code::OutOfRange, "ahead of the coordinator's clock"),
            (foreign, Code::FailedPrecondition, "another coordinator"),
            (unknown, Code::InvalidArgument, "never attached"),
        ];
        for (call, code, text) in cases {
            let status = client.commit(call).await.expect_err(text);
            assert_eq!(
                (status.code(), status.message().contains(text)),
                (code, true),
                "{text}: {status}"
            );
        }
        let list = client
            .list(v1::ListRequest::default())
            .await
            .expect("a list")
            .into_inner();
        assert_eq!(list.transactions, Vec::new(), "nothing was half done");

        let reply = client.commit(good).await.expect("an answer").into_inner();
        assert_eq!(Decision::try_from(reply), Ok(Decision::Committed));
    })
    .await;
}

/// T14: the register holds as many outcomes as `outcome_count_max` says, and a commit that waits for a database counts
/// as twenty. A full register refuses new transactions for now, and still answers for those that it has.
#[tokio::test]
async fn the_register_is_as_large_as_configured() {
    within(async {
        let cluster = Cluster::start_with(|settings| settings.outcome_count_max = 21).await;
        let (leader, _, lineage) = cluster.roles().await;
        let mut client = cluster.client(leader).await;
        let (_session, _) = Session::attached(&mut client, resource(1)).await;
        let calls = [(); 3].map(|()| commit_call(gtid(), lineage, &[named(1, resource(1))]));
        for call in &calls[..2] {
            client.commit(call.clone()).await.expect("there is room");
        }
        let refused = client.commit(calls[2].clone()).await.expect_err("it is full");
        assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
        assert!(
            refused.message().contains("outcomes in the register"),
            "{refused:?}"
        );
        client.commit(calls[0].clone()).await.expect("it is known");
    })
    .await;
}

/// J6, A20: a message over 1 MiB is refused before it is decoded; the caller is told the sizes, and others go on.
#[tokio::test]
async fn messages_over_a_mebibyte_are_refused() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (mut other, _) = Session::attached(&mut client, resource(1)).await;

        let huge = abort_call(gtid(), lineage, &"x".repeat(1 << 20));
        let is_clear = |status: &Status| {
            status.code() == Code::OutOfRange
                && status.message().contains("too large")
                && status.message().contains("1048576")
        };
        let status = client.abort(huge).await.expect_err("too large");
        assert!(is_clear(&status), "{status}");

        let mut session = Session::open(&mut client).await;
        let command = vec![0; 1 << 20].into();
        let decide = v1::Decide { request: 1, command };
        session
            .send_wire(vec![v1::SessionRequest {
                request: Some(v1::session_request::Request::Decide(decide)),
            }])
            .await;
        let status = session.end().await;
        assert!(is_clear(&status), "{status}");

        other.commit(2, gtid(), lineage, &[named(1, resource(1))]).await;
    })
    .await;
}

/// One malformed request in a session is refused by its number; its neighbours are answered.
#[tokio::test]
async fn a_malformed_request_does_not_end_its_session() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        let good = Request::Decide {
            request: RequestId(3),
            command: commit(gtid(), lineage, &[named(1, resource(1))]).encode(),
        };
        let query = v1::QueryOutcome {
            request: 2,
            gtid: vec![1, 2, 3].into(),
        };
        let bad = v1::SessionRequest {
            request: Some(v1::session_request::Request::Outcome(query)),
        };
        let garbage = Request::Decide {
            request: RequestId(4),
            command: vec![1, 2, 3].into(),
        };
        session.send_wire(vec![bad, good.into(), garbage.into()]).await;
        let mut answers = Vec::new();
        while answers.len() < 3 {
            match session.next().await {
                Response::Refused {
                    request,
                    refusal: Refusal::Invalid { text },
                } => answers.push((request.0, text)),
                Response::Recorded { request, decision } => {
                    answers.push((request.0, format!("{decision:?}")));
                }
                Response::Deliver { .. } => {}
                other => panic!("{other:?}"),
            }
        }
        answers.sort();
        assert_eq!(
            answers[0],
            (2, "`QueryOutcome.gtid` has 3 bytes instead of 16".to_owned())
        );
        assert_eq!(answers[1], (3, "Committed".to_owned()));
        assert!(
            answers[2].0 == 4 && answers[2].1.starts_with("malformed proposal"),
            "{answers:?}"
        );

        // A malformed request without a number ends the session.
        let nobody = v1::SessionRequest {
            request: Some(v1::session_request::Request::Acknowledge(
                v1::Acknowledge::default(),
            )),
        };
        session.send_wire(vec![nobody]).await;
        let status = session.end().await;
        assert_eq!(
            (status.code(), status.message().contains("`Acknowledge.branch`")),
            (Code::InvalidArgument, true),
            "{status}"
        );
    })
    .await;
}

/// A20: the requests of one session that wait for deliveries are bounded. Above, the oldest are refused, and answers
/// make room again.
#[tokio::test]
async fn a_session_that_asks_too_much_is_told() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let named = named(1, resource(1));
        session
            .commit(1, gtid, lineage, std::slice::from_ref(&named))
            .await;
        let wait = |number: u64| Request::AwaitDelivery {
            request: RequestId(number),
            gtid,
        };
        // Each waits for a delivery that is not acknowledged. Whoever sent the oldest has most likely given up.
        const AWAITED_COUNT_MAX: u64 = 8192;
        let numbers: Vec<u64> = (2..AWAITED_COUNT_MAX + 5).collect();
        for numbers in numbers.chunks(1_000) {
            session.send(numbers.iter().copied().map(wait)).await;
        }
        let deliver = deliver(gtid, &named);
        let mut refused = Vec::new();
        while refused.len() < 3 {
            match session.next().await {
                repeated if repeated == deliver => {}
                Response::Refused {
                    request: RequestId(number),
                    refusal: Refusal::Overloaded { what },
                } if what == "requests of this session that wait for deliveries" => refused.push(number),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(refused, [2, 3, 4]);

        session
            .send([Request::Acknowledge {
                branch: named.id(gtid),
                resource: named.resource,
            }])
            .await;
        let mut delivered_count = 0;
        while delivered_count < AWAITED_COUNT_MAX {
            match session.next().await {
                Response::Delivered { .. } => delivered_count += 1,
                repeated if repeated == deliver => {}
                other => panic!("{other:?}"),
            }
        }
        session.send([wait(1)]).await;
        assert_eq!(
            session.next().await,
            Response::Delivered {
                request: RequestId(1),
                gtid
            }
        );
    })
    .await;
}

/// A client that goes away leaves no session behind.
#[tokio::test]
async fn a_session_ends_with_its_client() {
    within(async {
        let (cluster, leader, mut client, _) = Cluster::led().await;
        let (session, _) = Session::attached(&mut client, resource(1)).await;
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

/// A call that the log cannot answer in its client's own time ends in DEADLINE_EXCEEDED, not in an outcome (T7).
#[tokio::test]
async fn a_clients_deadline_is_kept() {
    within(async {
        let mut cluster = Cluster::start().await;
        let (leader, followers, lineage) = cluster.roles().await;
        let mut client = cluster.client(leader).await;
        for follower in followers {
            cluster.kill(follower);
        }
        let mut request = tonic::Request::new(abort_call(gtid(), lineage, "nobody hears it"));
        request.set_timeout(Duration::from_millis(100));
        let status = timeout(STEP, client.abort(request))
            .await
            .expect("in time")
            .expect_err("no quorum");
        // The leader may have noticed first that it is alone, and resigned.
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

/// Load balancers see which replica serves.
#[tokio::test]
async fn health_says_which_replicas_serve() {
    within(async {
        let mut cluster = Cluster::start().await;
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

        // The last one of three has no leader, and says so.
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

/// A link from another cluster, or to another replica, is refused, and hears why. (Each mismatch has its case in
/// `peer_transport/mod.rs`.)
#[tokio::test]
async fn greetings_of_strangers_are_refused() {
    within(async {
        let cluster = Cluster::start().await;
        let (leader, _, _) = cluster.roles().await;
        let address = &cluster.peers[&leader];
        let own = leader.0;
        let other = if own == 1 { 2 } else { 1 };
        let cases = [
            (
                greeting(1, "staging", [other, own], &[1, 2, 3]),
                "wrong cluster: that replica belongs to `staging`, this one to `test`",
            ),
            (
                greeting(99, "test", [other, own], &[1, 2, 3]),
                "speaks version 99 of the protocol",
            ),
            (
                greeting(1, "test", [other, other], &[1, 2, 3]),
                "check the addresses under `peers`",
            ),
            (codec::encode(&(ALIVE,)), "did not introduce itself"),
        ];
        for (message, text) in cases {
            let mut link = Link::open(address).await;
            link.say(&message).await;
            let refusal = link.hear_refusal().await;
            assert!(
                refusal.as_ref().is_some_and(|reason| reason.contains(text)),
                "{refusal:?} instead of {text}"
            );
            assert_eq!(link.hear().await, None, "a refusal is the last word");
        }
        // A peer that sends what no replica sends is cut off, too.
        let refusal = loop {
            let mut link = Link::open(address).await;
            link.say(&greeting(1, "test", [other, own], &[1, 2, 3])).await;
            link.say(b"what?").await;
            if let Some(reason) = link.hear_refusal().await {
                break reason;
            }
        };
        assert!(refusal.contains("this version does not know"), "{refusal}");
        eventually("both peers are connected", async || {
            let status = cluster.status(leader).await?;
            let connected_count = status.peers.iter().filter(|peer| peer.connected).count();
            (connected_count == 2).then_some(())
        })
        .await;
    })
    .await;
}

/// The kinds of messages on a link.
const GREETING: u32 = 0;
const REFUSED: u32 = 1;
const ALIVE: u32 = 2;

fn greeting(version: u32, cluster: &str, [replica, to]: [u8; 2], replicas: &[u8]) -> Bytes {
    let process = 7_u64;
    codec::encode(&(GREETING, version, cluster, replica, to, process, replicas))
}

/// The calling end of a link, byte by byte.
struct Link(TcpStream);

impl Link {
    async fn open(address: &str) -> Self {
        let mut stream = TcpStream::connect(address).await.expect("connects");
        stream.write_all(b"SYNODLNK").await.expect("the replica reads");
        Self(stream)
    }

    /// Ignores errors: `hear` shows whether the replica is still there.
    async fn say(&mut self, message: &[u8]) {
        let length = u32::try_from(message.len()).expect("short");
        let _ = self.0.write_u32(length).await;
        let _ = self.0.write_all(message).await;
    }

    /// Why the replica ends the link; `None` where it does not say.
    async fn hear_refusal(&mut self) -> Option<String> {
        loop {
            // Before the refusal, the replica may have sent messages as to a peer.
            if let Ok((REFUSED, reason)) = codec::decode(&self.hear().await?) {
                return Some(reason);
            }
        }
    }

    /// The next message, `None` at the end.
    async fn hear(&mut self) -> Option<Vec<u8>> {
        let length = self.0.read_u32().await.ok()?;
        let mut bytes = vec![0; length as usize];
        self.0.read_exact(&mut bytes).await.ok()?;
        Some(bytes)
    }
}
