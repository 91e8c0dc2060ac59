//! Tests of a three-replica cluster on real sockets and disks: outcomes, redirects, crashes, shutdowns and
//! restarts.

use synod_proto::history::EncodedReport;
use synod_proto::ids::{ClusterId, Gtid, RequestId};
use synod_proto::routing::RoutingHints;
use synod_proto::session::{
    AbortCause, AbortKind, BranchStatus, CompletionStatus, Decision, Rejection, SessionRequest,
    SessionResponse, TransactionStatus, TransactionSummary,
};
use synod_proto::v1;
use synod_rigs::in_process::TestCluster;
use synod_rigs::session::{RawSession, abort_call, commit, commit_call, deliver, gtid, named, resource};
use synod_rigs::{eventually, within};
use tonic::Code;
use tonic::transport::Channel;

pub(crate) type GrpcClient = v1::coordinator_client::CoordinatorClient<Channel>;

async fn outcome(client: &mut GrpcClient, gtid: Gtid) -> TransactionStatus {
    let reply = client
        .outcome(v1::OutcomeRequest { gtid: gtid.into() })
        .await
        .expect("a response");
    reply.into_inner().try_into().expect("well formed")
}

async fn decided(client: &mut GrpcClient, call: v1::CommitRequest) -> Decision {
    client
        .commit(call)
        .await
        .expect("a response")
        .into_inner()
        .try_into()
        .expect("well formed")
}

async fn aborted(client: &mut GrpcClient, gtid: Gtid, cluster_id: ClusterId, reason: &str) -> Decision {
    let reply = client.abort(abort_call(gtid, cluster_id, reason)).await;
    let decision = reply.expect("a response").into_inner();
    decision.try_into().expect("well formed")
}

/// The outcome does not have a service's reason (T31).
fn requested() -> AbortCause {
    AbortCause::new(AbortKind::Requested, "")
}

/// B8, T5, T6: the first proposal becomes the outcome, and every later proposal receives exactly that
/// outcome.
#[tokio::test] // Covers B8.
async fn unary_calls_decide_once() {
    within(async {
        let (cluster, leader, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (_session, attached) = RawSession::attached(&mut client, resource(1)).await;
        assert_eq!(attached, cluster_id);

        let one = gtid();
        let branches = [named(1, resource(1)), named(2, resource(1))];
        assert_eq!(outcome(&mut client, one).await, TransactionStatus::Undecided);
        for _ in 0..2 {
            assert_eq!(
                decided(&mut client, commit_call(one, cluster_id, &branches)).await,
                Decision::Committed
            );
        }
        assert_eq!(
            decided(&mut client, commit_call(one, cluster_id, &branches[..1])).await,
            Decision::Mismatch
        );
        assert_eq!(
            aborted(&mut client, one, cluster_id, "too late").await,
            Decision::Committed,
            "the commit came first"
        );
        let pending = |named: &synod_proto::command::BranchRef| {
            BranchStatus::new(
                Some((named.call, named.execution)),
                named.resource.into(),
                CompletionStatus::Pending,
            )
        };
        let committed = TransactionStatus::Committed {
            branches: branches.iter().map(pending).collect(),
            read_only_count: 0,
        };
        assert_eq!(outcome(&mut client, one).await, committed);

        let two = gtid();
        let first = Decision::Aborted(requested());
        assert_eq!(
            aborted(&mut client, two, cluster_id, "changed my mind").await,
            first
        );
        let late = decided(&mut client, commit_call(two, cluster_id, &branches)).await;
        assert_eq!(late, first);

        let mut gtids = Vec::new();
        for selection in [
            v1::TransactionFilter::All,
            v1::TransactionFilter::Unfinished,
            v1::TransactionFilter::Aborted,
        ] {
            let request = v1::ListRequest {
                filter: selection.into(),
                ..Default::default()
            };
            let reply = cluster
                .admin(leader)
                .await
                .list(request)
                .await
                .expect("a list")
                .into_inner();
            let page: Vec<TransactionSummary> = reply.try_into().expect("well formed");
            gtids.push(page.into_iter().map(|summary| summary.gtid).collect::<Vec<_>>());
        }
        assert_eq!(gtids, [vec![one.max(two), one.min(two)], vec![one], vec![two]]);
    })
    .await;
}

/// T16, B10: a session receives the decision, and the delivery is repeated until it is acknowledged.
#[tokio::test]
async fn a_session_decides_delivers_and_acknowledges() {
    within(async {
        let (_cluster, _, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let named = named(7, resource(1));
        let command = commit(gtid, cluster_id, std::slice::from_ref(&named)).encode();
        let decide = SessionRequest::Decide {
            request: RequestId(2),
            command,
            hints: RoutingHints::NONE,
            report: EncodedReport::NONE,
        };
        let wait = SessionRequest::AwaitDelivery {
            request: RequestId(3),
            gtid,
        };
        session.send([decide]).await;
        let deliver = deliver(gtid, &named);
        let mut responses = vec![session.next().await, session.next().await];
        responses.sort_by_key(|response| matches!(response, SessionResponse::Deliver { .. }));
        let committed = SessionResponse::Recorded {
            request: RequestId(2),
            decision: Decision::Committed,
        };
        assert_eq!(responses, [committed, deliver.clone()]);

        session.send([wait]).await;
        assert_eq!(
            session.next().await,
            deliver,
            "the delivery is repeated until acknowledged"
        );
        session
            .send([SessionRequest::Acknowledge {
                branch: named.id(gtid),
                resource: named.resource,
            }])
            .await;
        let delivered = loop {
            match session.next().await {
                repeated if repeated == deliver => {}
                other => break other,
            }
        };
        assert_eq!(
            delivered,
            SessionResponse::Delivered {
                request: RequestId(3),
                gtid
            }
        );
        eventually("every branch is recorded as acknowledged", async || {
            let status = outcome(&mut client, gtid).await;
            let TransactionStatus::Committed { branches, .. } = status else {
                panic!("{status:?}")
            };
            branches[0].completion == CompletionStatus::Acknowledged
        })
        .await;
    })
    .await;
}

/// A5, T10: a follower responds to unary RPCs and sessions only with a redirect to the leader.
#[tokio::test] // Covers A5.
async fn followers_redirect_clients_to_the_leader() {
    within(async {
        let cluster = TestCluster::start().await;
        let (leader, followers, cluster_id) = cluster.roles().await;
        let address = cluster.peers[&leader].clone();
        for follower in followers {
            let mut client = cluster.client(follower).await;
            let rejected = client
                .commit(commit_call(gtid(), cluster_id, &[named(1, resource(1))]))
                .await
                .expect_err("rejected");
            assert_eq!(rejected.code(), Code::FailedPrecondition);
            let leader_address = rejected
                .metadata()
                .get("synod-leader")
                .expect("the leader's address");
            assert_eq!(leader_address.as_bytes(), address.as_bytes());
            let rejected = client
                .outcome(v1::OutcomeRequest { gtid: gtid().into() })
                .await
                .expect_err("rejected");
            assert_eq!(rejected.code(), Code::FailedPrecondition);

            let mut session = RawSession::open(&mut client).await;
            session
                .send([SessionRequest::Attach {
                    request: RequestId(1),
                    cluster_id: None,
                    instance: None,
                    resources: Vec::new(),
                    for_recovery: false,
                }])
                .await;
            let response = session
                .next_wire()
                .await
                .expect("no error status")
                .expect("a response");
            let Some(v1::session_response::Response::Rejected(rejected)) = response.response else {
                panic!("not rejected")
            };
            let rejection = rejected.rejection.expect("a rejection");
            assert_eq!(
                synod_proto::wire::leader_address(&rejection),
                Some(address.as_str())
            );
            assert_eq!(
                Rejection::try_from(rejection),
                Ok(Rejection::NotLeader { leader: Some(leader) })
            );
        }
    })
    .await;
}

/// A4, B8: a new leader has the outcomes recorded under the old one, and resumes their delivery.
#[tokio::test] // Covers A4.
async fn killed_leader_is_replaced_without_losing_outcomes() {
    within(async {
        let (mut cluster, first, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let branches = [named(1, resource(1))];
        let call = commit_call(gtid, cluster_id, &branches);
        assert_eq!(decided(&mut client, call.clone()).await, Decision::Committed);

        cluster.kill(first);
        assert!(matches!(
            session.end().await.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
        ));
        let (second, _, same) = cluster.roles().await;
        assert_eq!(same, cluster_id, "T11: the cluster id is permanent");
        let mut client = cluster.client(second).await;
        assert_eq!(decided(&mut client, call).await, Decision::Committed);
        // The new leader resumes the unacknowledged delivery.
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        assert_eq!(session.next().await, deliver(gtid, &branches[0]));

        // The killed replica restarts, catches up and follows.
        cluster.start_replica(first).await;
        let (leader, followers, _) = cluster.roles().await;
        assert!(leader == second || followers.contains(&second));
        let decided_up_to = cluster.status(leader).await.expect("a status").decided_up_to;
        eventually("the restarted replica has caught up", async || {
            (cluster.status(first).await?.applied_up_to >= decided_up_to).then_some(())
        })
        .await;
    })
    .await;
}

/// L1, L2: reported outcomes are durable, and survive a simultaneous crash of all replicas.
#[tokio::test]
async fn outcomes_survive_a_full_cluster_restart() {
    within(async {
        let (mut cluster, _, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (session, _) = RawSession::attached(&mut client, resource(1)).await;
        let (one, two) = (gtid(), gtid());
        let branches = [named(1, resource(1))];
        assert_eq!(
            decided(&mut client, commit_call(one, cluster_id, &branches)).await,
            Decision::Committed
        );
        aborted(&mut client, two, cluster_id, "no").await;
        drop(session);
        let ids = cluster.ids();
        for id in &ids {
            cluster.kill(*id);
        }
        for id in &ids {
            cluster.start_replica(*id).await;
        }
        let (leader, _, same) = cluster.roles().await;
        assert_eq!(same, cluster_id);
        let mut client = cluster.client(leader).await;
        assert_eq!(
            decided(&mut client, commit_call(one, cluster_id, &branches)).await,
            Decision::Committed
        );
        assert_eq!(
            outcome(&mut client, two).await,
            TransactionStatus::Aborted(requested())
        );
    })
    .await;
}

/// On shutdown, a replica steps down, notifies its sessions, closes its log and returns. The others continue.
#[tokio::test]
async fn graceful_shutdown_closes_sessions_and_steps_down() {
    within(async {
        let (mut cluster, leader, mut client, cluster_id) = TestCluster::start_with_leader().await;
        let (mut session, _) = RawSession::attached(&mut client, resource(1)).await;
        let one = gtid();
        session.commit(2, one, cluster_id, &[named(1, resource(1))]).await;

        cluster.shut_down(leader).expect("graceful shutdown");
        let end = session.end().await;
        assert_eq!(end.code(), Code::Unavailable, "{end}");
        let (next, _, _) = cluster.roles().await;
        assert_ne!(next, leader);
        let mut client = cluster.client(next).await;
        let (_session, _) = RawSession::attached(&mut client, resource(1)).await;
        let aborted = aborted(&mut client, gtid(), cluster_id, "after").await;
        assert_eq!(aborted, Decision::Aborted(requested()));
        // Without a quorum, the last replica steps down and reports only outcomes that it has applied.
        for id in cluster.ids().into_iter().filter(|id| *id != next) {
            cluster.shut_down(id).expect("graceful shutdown");
        }
        eventually("a leader without a quorum steps down", async || {
            (cluster.status(next).await?.role != "leader").then_some(())
        })
        .await;
        let rejected = client
            .abort(abort_call(gtid(), cluster_id, "alone"))
            .await
            .expect_err("rejected");
        assert!(
            matches!(rejected.code(), Code::Unavailable | Code::DeadlineExceeded),
            "{rejected}"
        );
        let committed = outcome(&mut client, one).await;
        assert!(
            matches!(committed, TransactionStatus::Committed { .. }),
            "T10: an applied outcome is still served: {committed:?}"
        );
    })
    .await;
}
