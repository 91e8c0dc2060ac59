//! Three replicas on real sockets and disks: outcomes, redirects, and what a crash, a shutdown and a restart leave.

use crate::support::{
    Cluster, Session, abort_call, commit, commit_call, deliver, eventually, gtid, named, resource, within,
};
use synod_proto::ids::{Gtid, Lineage, RequestId};
use synod_proto::session::{
    AbortCause, AbortKind, BranchStatus, Decision, DeliveryStatus, Refusal, Request, Response,
    TransactionStatus, TransactionSummary,
};
use synod_proto::v1;
use tonic::Code;
use tonic::transport::Channel;

pub(crate) type Client = v1::coordinator_client::CoordinatorClient<Channel>;

async fn outcome(client: &mut Client, gtid: Gtid) -> TransactionStatus {
    let reply = client
        .outcome(v1::OutcomeRequest { gtid: gtid.into() })
        .await
        .expect("an answer");
    reply.into_inner().try_into().expect("well formed")
}

async fn decided(client: &mut Client, call: v1::CommitRequest) -> Decision {
    client
        .commit(call)
        .await
        .expect("an answer")
        .into_inner()
        .try_into()
        .expect("well formed")
}

async fn aborted(client: &mut Client, gtid: Gtid, lineage: Lineage, reason: &str) -> Decision {
    let reply = client.abort(abort_call(gtid, lineage, reason)).await;
    let decision = reply.expect("an answer").into_inner();
    decision.try_into().expect("well formed")
}

fn requested(reason: &str) -> AbortCause {
    AbortCause::new(AbortKind::Requested, reason.to_owned())
}

/// B8, T5, T6: the first proposal is the outcome; every later proposal gets that outcome as its answer, word for word.
#[tokio::test]
async fn single_calls_decide_once() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (_session, attached) = Session::attached(&mut client, resource(1)).await;
        assert_eq!(attached, lineage);

        let one = gtid();
        let branches = [named(1, resource(1)), named(2, resource(1))];
        assert_eq!(outcome(&mut client, one).await, TransactionStatus::Undecided);
        for _ in 0..2 {
            assert_eq!(
                decided(&mut client, commit_call(one, lineage, &branches)).await,
                Decision::Committed
            );
        }
        assert_eq!(
            decided(&mut client, commit_call(one, lineage, &branches[..1])).await,
            Decision::Mismatch
        );
        assert_eq!(
            aborted(&mut client, one, lineage, "too late").await,
            Decision::Committed,
            "the commit was first"
        );
        let pending = |named: &synod_proto::command::NamedBranch| BranchStatus {
            id: Some((named.call, named.execution)),
            resource: named.resource.into(),
            delivery: DeliveryStatus::Pending,
        };
        let committed = TransactionStatus::Committed {
            branches: branches.iter().map(pending).collect(),
            read_only_count: 0,
        };
        assert_eq!(outcome(&mut client, one).await, committed);

        let two = gtid();
        let first = Decision::Aborted(requested("changed my mind"));
        assert_eq!(aborted(&mut client, two, lineage, "changed my mind").await, first);
        let late = decided(&mut client, commit_call(two, lineage, &branches)).await;
        assert_eq!(late, first);

        let mut gtids = Vec::new();
        for selection in [
            v1::Selection::All,
            v1::Selection::Unfinished,
            v1::Selection::Aborted,
        ] {
            let request = v1::ListRequest {
                selection: selection.into(),
                ..Default::default()
            };
            let reply = client.list(request).await.expect("a list").into_inner();
            let page: Vec<TransactionSummary> = reply.try_into().expect("well formed");
            gtids.push(page.into_iter().map(|summary| summary.gtid).collect::<Vec<_>>());
        }
        assert_eq!(gtids, [vec![one.max(two), one.min(two)], vec![one], vec![two]]);
    })
    .await;
}

/// T16, B10: a session gets the decision, and the delivery again and again until it acknowledges.
#[tokio::test]
async fn a_session_decides_delivers_and_acknowledges() {
    within(async {
        let (_cluster, _, mut client, lineage) = Cluster::led().await;
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let named = named(7, resource(1));
        let command = commit(gtid, lineage, std::slice::from_ref(&named)).encode();
        let decide = Request::Decide {
            request: RequestId(2),
            command,
        };
        let wait = Request::AwaitDelivery {
            request: RequestId(3),
            gtid,
        };
        session.send([decide]).await;
        let deliver = deliver(gtid, &named);
        let mut told = vec![session.next().await, session.next().await];
        told.sort_by_key(|response| matches!(response, Response::Deliver { .. }));
        let committed = Response::Recorded {
            request: RequestId(2),
            decision: Decision::Committed,
        };
        assert_eq!(told, [committed, deliver.clone()]);

        session.send([wait]).await;
        assert_eq!(
            session.next().await,
            deliver,
            "told again while it does not acknowledge"
        );
        session
            .send([Request::Acknowledge {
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
            Response::Delivered {
                request: RequestId(3),
                gtid
            }
        );
        eventually("every branch is known as acknowledged", async || {
            let status = outcome(&mut client, gtid).await;
            let TransactionStatus::Committed { branches, .. } = status else {
                panic!("{status:?}")
            };
            (branches[0].delivery == DeliveryStatus::Acknowledged).then_some(())
        })
        .await;
    })
    .await;
}

/// A5, T10: a replica that does not lead names the leader, to single calls and to sessions, and gives no other answer.
#[tokio::test]
async fn followers_send_clients_to_the_leader() {
    within(async {
        let cluster = Cluster::start().await;
        let (leader, followers, lineage) = cluster.roles().await;
        let address = cluster.peers[&leader].clone();
        for follower in followers {
            let mut client = cluster.client(follower).await;
            let refused = client
                .commit(commit_call(gtid(), lineage, &[named(1, resource(1))]))
                .await
                .expect_err("refused");
            assert_eq!(refused.code(), Code::FailedPrecondition);
            let leader_address = refused.metadata().get("synod-leader").expect("where to go");
            assert_eq!(leader_address.as_bytes(), address.as_bytes());
            let refused = client
                .outcome(v1::OutcomeRequest { gtid: gtid().into() })
                .await
                .expect_err("refused");
            assert_eq!(refused.code(), Code::FailedPrecondition);

            let mut session = Session::open(&mut client).await;
            session
                .send([Request::Attach {
                    request: RequestId(1),
                    lineage: None,
                    resources: Vec::new(),
                }])
                .await;
            let response = session.next_wire().await.expect("no status").expect("a response");
            let Some(v1::session_response::Response::Refused(refused)) = response.response else {
                panic!("not refused")
            };
            let refusal = refused.refusal.expect("a refusal");
            assert_eq!(
                synod_proto::wire::leader_address(&refusal),
                Some(address.as_str())
            );
            assert_eq!(
                Refusal::try_from(refusal),
                Ok(Refusal::NotLeader { leader: Some(leader) })
            );
        }
    })
    .await;
}

/// A4, B8: a new leader knows the outcomes that were recorded under the old one, and resumes the deliveries.
#[tokio::test]
async fn a_killed_leader_is_replaced_and_nothing_is_forgotten() {
    within(async {
        let (mut cluster, first, mut client, lineage) = Cluster::led().await;
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        let gtid = gtid();
        let branches = [named(1, resource(1))];
        let call = commit_call(gtid, lineage, &branches);
        assert_eq!(decided(&mut client, call.clone()).await, Decision::Committed);

        cluster.kill(first);
        assert!(matches!(
            session.end().await.code(),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal
        ));
        let (second, _, same) = cluster.roles().await;
        assert_eq!(same, lineage, "T11: the lineage is for ever");
        let mut client = cluster.client(second).await;
        assert_eq!(decided(&mut client, call).await, Decision::Committed);
        // The delivery that nobody acknowledged is resumed by the new leader.
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        assert_eq!(session.next().await, deliver(gtid, &branches[0]));

        // The one that died comes back, catches up and follows.
        cluster.start_replica(first).await;
        let (leader, followers, _) = cluster.roles().await;
        assert!(leader == second || followers.contains(&second));
        let decided_up_to = cluster.status(leader).await.expect("a status").decided_up_to;
        eventually("the replica that was away has caught up", async || {
            (cluster.status(first).await?.applied_up_to >= decided_up_to).then_some(())
        })
        .await;
    })
    .await;
}

/// L1, L2: what was answered is on disk: all replicas die at once and the outcomes are there.
#[tokio::test]
async fn outcomes_survive_the_restart_of_all() {
    within(async {
        let (mut cluster, _, mut client, lineage) = Cluster::led().await;
        let (session, _) = Session::attached(&mut client, resource(1)).await;
        let (one, two) = (gtid(), gtid());
        let branches = [named(1, resource(1))];
        assert_eq!(
            decided(&mut client, commit_call(one, lineage, &branches)).await,
            Decision::Committed
        );
        aborted(&mut client, two, lineage, "no").await;
        drop(session);
        let ids = cluster.ids();
        for id in &ids {
            cluster.kill(*id);
        }
        for id in &ids {
            cluster.start_replica(*id).await;
        }
        let (leader, _, same) = cluster.roles().await;
        assert_eq!(same, lineage);
        let mut client = cluster.client(leader).await;
        assert_eq!(
            decided(&mut client, commit_call(one, lineage, &branches)).await,
            Decision::Committed
        );
        assert_eq!(
            outcome(&mut client, two).await,
            TransactionStatus::Aborted(requested("no"))
        );
    })
    .await;
}

/// A replica that is told to end resigns, tells its sessions, closes its log and returns; the others go on.
#[tokio::test]
async fn a_graceful_shutdown_ends_sessions_and_resigns() {
    within(async {
        let (mut cluster, leader, mut client, lineage) = Cluster::led().await;
        let (mut session, _) = Session::attached(&mut client, resource(1)).await;
        let one = gtid();
        session.commit(2, one, lineage, &[named(1, resource(1))]).await;

        cluster.shut_down(leader).expect("an orderly end");
        let end = session.end().await;
        assert_eq!(end.code(), Code::Unavailable, "{end}");
        let (next, _, _) = cluster.roles().await;
        assert_ne!(next, leader);
        let mut client = cluster.client(next).await;
        let (_session, _) = Session::attached(&mut client, resource(1)).await;
        let aborted = aborted(&mut client, gtid(), lineage, "after").await;
        assert_eq!(aborted, Decision::Aborted(requested("after")));
        // Without a quorum the last replica resigns, and answers only what it knows for certain.
        for id in cluster.ids().into_iter().filter(|id| *id != next) {
            cluster.shut_down(id).expect("an orderly end");
        }
        eventually("a leader without a quorum resigns", async || {
            (cluster.status(next).await?.role != "leader").then_some(())
        })
        .await;
        let refused = client
            .abort(abort_call(gtid(), lineage, "alone"))
            .await
            .expect_err("refused");
        assert!(
            matches!(refused.code(), Code::Unavailable | Code::DeadlineExceeded),
            "{refused}"
        );
        let committed = outcome(&mut client, one).await;
        assert!(
            matches!(committed, TransactionStatus::Committed { .. }),
            "T10: a positive fact: {committed:?}"
        );
    })
    .await;
}
