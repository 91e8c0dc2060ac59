//! One-phase commit (T15). This file is a submodule of both `postgres` and `mysql`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use synod::outbox::{Consumer, Message, Outbox, sink_fn};
use synod::resource::OnePhaseOutcome::{Aborted, Committed, Unknown};
use synod::resource::{
    BranchContext, OnePhaseOutcome, OnePhaseResult, ResourceError, ResourceManager, Watermark,
};
use synod::testing::Coordinator;
use synod::{Attached, Error, OnePhaseId, Participant, Transaction, TransactionStatus, is_retryable};
use synod_conformance::PrivateServer;
use synod_processes::cluster::Cluster;
use synod_processes::console::ConsoleProcess;
use synod_processes::proxy::{Proxy, RequestFault};
use synod_processes::{eventually, process};
use synod_proto::v1;

use super::dialect::{COUNT_BLOCKED, GATE_COMMITS, ONE_PHASE, Options, Store};
use super::{SELL, SERVER, administration, connect, run};
use crate::{CLUSTER_ID, COUNT, branch, query};

const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// A database whose store connects through a proxy. The count of its item `bolt` starts at 0.
pub(super) struct ProxiedShop {
    pub(super) url: String,
    pub(super) store: Store,
    proxy: Proxy,
}

/// A branch that has sold a bolt.
pub(super) struct Sale {
    pub(super) id: OnePhaseId,
    pub(super) tx: <Store as ResourceManager>::Transaction,
    context: BranchContext,
}

impl ProxiedShop {
    pub(super) async fn new(server: &PrivateServer) -> Self {
        let name = format!("one_phase_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = server.create_database(&name).unwrap();
        let items = "CREATE TABLE items (name VARCHAR(40) PRIMARY KEY, count BIGINT); \
                     INSERT INTO items VALUES ('bolt', 0), ('gate', -1)";
        query(&url, [items]).await.unwrap();
        let proxy = Proxy::to(&url).await;
        let store = Options::default()
            .lock_timeout(LONG_TIMEOUT)
            .open(&proxy.url)
            .await
            .unwrap();
        Self { url, store, proxy }
    }

    pub(super) async fn sold_count(&self) -> u32 {
        let [count] = query(&self.url, ["SELECT -count FROM items WHERE name = 'bolt'"])
            .await
            .unwrap();
        count[0].parse().unwrap()
    }

    pub(super) async fn begin_sale(&self) -> Sale {
        self.begin_sale_within(LONG_TIMEOUT).await
    }

    async fn begin_sale_within(&self, left: Duration) -> Sale {
        let resource = self.store.identity(Some(CLUSTER_ID)).await.unwrap().resource;
        eventually("a sale begins", async || {
            let context = branch(left);
            let mut tx = self.store.begin(&context).await.ok()?;
            run(&mut tx, SELL).await.ok()?;
            let id = OnePhaseId::new(context.branch.gtid, resource);
            Some(Sale { id, tx, context })
        })
        .await
    }

    /// Returns the error of a commit that has failed or is in doubt.
    pub(super) async fn commit(&self, sale: Sale) -> Result<(), ResourceError> {
        match self.store.commit_one_phase(&sale.context, sale.tx).await? {
            OnePhaseResult::Committed => Ok(()),
            OnePhaseResult::InDoubt(error) => Err(error),
        }
    }

    pub(super) async fn resolve(&self, id: OnePhaseId) -> OnePhaseOutcome {
        eventually("the commit is resolved", async || {
            let resolved = self.store.resolve_one_phase(id).await;
            resolved.inspect_err(|error| println!("{error}")).ok()
        })
        .await
    }

    pub(super) async fn prune_all(&self) -> u64 {
        let watermark = Watermark {
            up_to: branch(LONG_TIMEOUT).deadline,
            unfinished: Vec::new(),
        };
        self.store.forget(&watermark).await.unwrap()
    }

    /// Sells a bolt, with a fault at its one-phase commit. A slow transaction takes two phases, and is repeated.
    async fn sell_with_fault(
        &self,
        participant: &Participant,
        database: &Attached<Store>,
        fault: RequestFault,
    ) -> Result<synod::Committed, Error> {
        self.proxy.arm(fault, |request| {
            String::from_utf8_lossy(request).contains(ONE_PHASE)
        });
        eventually("a commit takes one phase", async || {
            query(&self.url, ["UPDATE items SET count = 0"]).await.unwrap();
            let result = sell(participant, database).await.commit().await;
            self.proxy.is_triggered().then_some(result)
        })
        .await
    }
}

pub(super) async fn sell(participant: &Participant, database: &Attached<Store>) -> Transaction {
    let txn = participant.begin();
    let mut tx = txn.begin(database).await.unwrap();
    run(&mut tx, SELL).await.unwrap();
    tx.end();
    txn
}

/// Runs a command, and returns its exit code and everything that it has printed.
async fn output_of(command: tokio::process::Command) -> (Option<i32>, String) {
    let output = process::run(command).await;
    (
        output.status.code(),
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn e7_t15_commit_returns_the_outcome_after_a_lost_request_or_reply() {
    let (shop, coordinator) = (
        ProxiedShop::new(&SERVER).await,
        Coordinator::start().await.unwrap(),
    );
    let builder = Participant::builder().coordinators([coordinator.address()]);
    let participant = builder.outcome_timeout(LONG_TIMEOUT).connect().await.unwrap();
    let database = participant.attach(shop.store.clone()).await.unwrap();

    let lost = shop
        .sell_with_fault(&participant, &database, RequestFault::LoseRequest)
        .await;
    assert!(lost.as_ref().is_err_and(is_retryable), "{lost:?}");
    assert_eq!(shop.sold_count().await, 0);

    // MySQL responds to each statement, so the connection may end before the commit.
    eventually("a commit succeeds without its reply", async || {
        let result = shop
            .sell_with_fault(&participant, &database, RequestFault::LoseResponse)
            .await;
        assert_eq!(shop.sold_count().await, u32::from(result.is_ok()), "{result:?}");
        result.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_in_doubt_error_has_an_id_that_only_its_database_resolves() {
    let (shop, other) = (ProxiedShop::new(&SERVER).await, ProxiedShop::new(&SERVER).await);
    let coordinator = Coordinator::start().await.unwrap();
    let builder = Participant::builder().coordinators([coordinator.address()]);
    let participant = builder.outcome_timeout(Duration::ZERO).connect().await.unwrap();
    let database = participant.attach(shop.store.clone()).await.unwrap();
    shop.proxy.delay_responses(Duration::from_millis(2));
    for fault in [RequestFault::LoseRequest, RequestFault::LoseResponse] {
        let result = shop.sell_with_fault(&participant, &database, fault).await;
        let Err(Error::InDoubt(in_doubt)) = result else {
            panic!("{result:?}");
        };
        let id = in_doubt.one_phase_id().unwrap();
        assert!(in_doubt.to_string().contains(&id.to_string()), "{in_doubt}");
        participant.outcome(in_doubt.gtid()).await.unwrap_err();
        let foreign = other.store.resolve_one_phase(id).await;
        assert!(matches!(foreign, Err(ResourceError::Invalid(_))), "{foreign:?}");

        let outcome = match (in_doubt.resolve().await, shop.sold_count().await) {
            (Ok(_), 1) => "committed",
            (Err(Error::Aborted { .. }), 0) => "aborted",
            other => panic!("{fault:?}: {other:?}"),
        };
        let mut resolve = process::command("synod");
        resolve.args(["database", "resolve", &shop.url, &id.to_string()]);
        assert_eq!(output_of(resolve).await, (Some(0), format!("{id}: {outcome}\n")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_commit_that_arrives_after_its_resolution_fails_despite_pruning() {
    let shop = ProxiedShop::new(&SERVER).await;
    let sale = shop.begin_sale().await;
    let id = sale.id;
    assert_eq!(shop.resolve(id).await, Aborted);
    assert_eq!(shop.prune_all().await, 0);
    let error = shop.commit(sale).await.unwrap_err();
    assert!(is_retryable(&error), "{error}");
    assert_eq!((shop.resolve(id).await, shop.sold_count().await), (Aborted, 0));
    assert_eq!(shop.store.committed(&[id.gtid()]).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_running_commit_is_in_doubt_then_committed_and_unknown_once_pruned() {
    let shop = ProxiedShop::new(&SERVER).await;
    let mut gate = connect(&shop.url).await;
    run(&mut gate, GATE_COMMITS).await.unwrap();
    run(&mut gate, "BEGIN; DELETE FROM items WHERE name = 'gate'")
        .await
        .unwrap();
    let sale = shop.begin_sale().await;
    let id = sale.id;
    let resolving = async {
        eventually("the commit waits", async || {
            (query(&shop.url, [COUNT_BLOCKED]).await.ok()? == [["1"]]).then_some(())
        })
        .await;
        let error = shop.store.resolve_one_phase(id).await.unwrap_err();
        assert!(is_retryable(&error), "{error}");
        run(&mut gate, "ROLLBACK").await.unwrap();
        shop.resolve(id).await
    };
    let (committed, outcome) = tokio::join!(shop.commit(sale), resolving);
    committed.unwrap();
    assert_eq!((outcome, shop.sold_count().await), (Committed, 1));
    assert_eq!(shop.store.committed(&[id.gtid()]).await.unwrap(), [id.marker()]);

    assert_eq!(shop.prune_all().await, 1);
    // The second resolution finds the tombstone of the first.
    assert_eq!([shop.resolve(id).await, shop.resolve(id).await], [Unknown; 2]);
    assert_eq!(shop.resolve(shop.begin_sale().await.id).await, Aborted);
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_commit_that_is_blocked_at_the_deadline_aborts() {
    let shop = ProxiedShop::new(&SERVER).await;
    let mut gate = connect(&shop.url).await;
    run(&mut gate, GATE_COMMITS).await.unwrap();
    run(&mut gate, "BEGIN; DELETE FROM items WHERE name = 'gate'")
        .await
        .unwrap();
    let sale = shop.begin_sale_within(Duration::from_secs(1)).await;
    let id = sale.id;
    shop.commit(sale).await.unwrap_err();
    assert_eq!(shop.resolve(id).await, Aborted);
    run(&mut gate, "ROLLBACK").await.unwrap();
    assert_eq!(shop.sold_count().await, 0);
}

/// The former primary may lack a commit of the new one.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn t15_read_only_server_resolves_nothing() {
    let server = administration::start_server();
    let shop = ProxiedShop::new(&server).await;
    let id = shop.begin_sale().await.id;
    administration::make_read_only(&mut connect(&shop.url).await).await;
    let error = shop.store.resolve_one_phase(id).await.unwrap_err();
    assert!(is_retryable(&error), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_log_never_answers_for_a_one_phase_commit() {
    let shop = ProxiedShop::new(&SERVER).await;
    let directory = tempfile::tempdir().unwrap();
    // The CLI reads the history, which a change of leader clears.
    let mut cluster = Cluster::new("one-phase", directory.path()).with_stable_leader();
    cluster.start_all().await;
    cluster.leader().await;
    let participant = cluster.participant().await;
    let console = ConsoleProcess::start(&cluster, None, &[]).await;
    let database = participant.attach(shop.store.clone()).await.unwrap();
    let gtid = eventually("a commit takes one phase", async || {
        let txn = sell(&participant, &database).await;
        txn.label("order", "o-17");
        let handle = synod::TransactionHandle::clone(&txn);
        let gtid = txn.commit().await.unwrap().gtid();
        assert_eq!(handle.gtid(), gtid);
        let late = handle.begin(&database).await.unwrap_err();
        assert!(late.to_string().contains(&gtid.to_string()), "{late}");
        gtid.is_one_phase().then_some(gtid)
    })
    .await;
    let original = gtid.original();
    assert_eq!(
        participant.outcome(original).await.unwrap(),
        TransactionStatus::Undecided
    );
    let shown = ["Committed in one phase", "o-17"];
    let page = console.wait_for_page("/transactions", &shown).await;
    assert!(page.contains(&gtid.to_string()), "{page}");

    // An id that a reader copies must not lead to the log.
    for command in ["txn list --label order=o-17", &format!("txn get {gtid}")] {
        for format in ["", "--json"] {
            let arguments = Vec::from_iter(command.split(' ').chain(format.split_whitespace()));
            let (_, text) = output_of(cluster.cli_command(None, &arguments)).await;
            assert!(text.contains(&gtid.to_string()), "{text}");
            assert!(!text.contains(&original.to_string()), "{text}");
        }
    }

    let channel = cluster.channel(cluster.leader().await).await.unwrap();
    let mut admin = v1::admin_client::AdminClient::new(channel);
    let abort = |gtid: synod::Gtid| v1::ResolveRequest {
        gtid: gtid.into(),
        author: "ada".to_owned(),
        reason: "stuck".to_owned(),
        action: Some(v1::resolve_request::Action::Abort(v1::Empty {})),
    };
    let rejection = admin.resolve(abort(gtid)).await.unwrap_err();
    assert!(
        rejection.message().contains("synod database resolve"),
        "{rejection}"
    );
    // An operator can take the original form from a service's log output.
    admin.resolve(abort(original)).await.unwrap();

    for id in [
        original.to_string(),
        gtid.to_string(),
        OnePhaseId::new(gtid, database.id()).to_string(),
    ] {
        let (code, text) = output_of(cluster.cli_command(None, &["txn", "get", &id])).await;
        assert!(
            code == Some(0) && text.contains(": committed in one phase"),
            "{text}"
        );
        assert!(text.contains(&format!("{gtid}@{}", database.id())), "{text}");
        assert!(!text.contains("abort"), "{text}");
        let resolve = [
            "txn", "resolve", &id, "--abort", "--author", "ada", "--reason", "stuck",
        ];
        let (code, text) = output_of(cluster.cli_command(None, &resolve)).await;
        assert!(
            code == Some(1) && text.contains("synod database resolve"),
            "{text}"
        );
        let page = console
            .wait_for_page(&format!("/transactions/{id}"), &shown)
            .await;
        assert!(!page.contains("stuck"), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn t15_unreported_commit_with_a_message_is_never_shown_as_aborted() {
    let shop = ProxiedShop::new(&SERVER).await;
    let consumer = Consumer::new("shipping", sink_fn(async |_| Ok(()))).topic("sales");
    let outbox = Outbox::builder(&shop.store).consumer(consumer);
    let outbox = outbox.open_without_relay().await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("unreported", directory.path()).with_stable_leader();
    cluster.start_all().await;
    cluster.leader().await;

    // Without a participant, the leader gets no report.
    let mut sale = shop.begin_sale().await;
    let gtid = sale.context.branch.gtid.to_string();
    outbox
        .publish(&mut sale.tx, Message::new("sales", "bolt"))
        .await
        .unwrap();
    shop.commit(sale).await.unwrap();
    let resolve = [
        "txn", "resolve", &gtid, "--abort", "--author", "ada", "--reason", "stuck",
    ];
    let (code, text) = output_of(cluster.cli_command(None, &resolve)).await;
    assert_eq!(code, Some(0), "{text}");

    let shown = "has probably committed";
    let console = ConsoleProcess::start(&cluster, None, &["--database", &shop.url]).await;
    for path in ["/transactions", &format!("/transactions/{gtid}")] {
        let page = console.wait_for_page(path, &["Unknown", shown]).await;
        assert!(!page.contains("stuck"), "{page}");
    }
    let get = ["txn", "get", &gtid, "--database", &shop.url];
    let (_, text) = output_of(cluster.cli_command(None, &get)).await;
    assert!(text.contains(shown) && !text.contains("stuck"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn t15_only_a_one_phase_commit_works_during_a_coordinator_outage() {
    let (shop, other) = (ProxiedShop::new(&SERVER).await, ProxiedShop::new(&SERVER).await);
    let coordinator = Coordinator::start().await.unwrap();
    let participant = coordinator.participant().await.unwrap();
    let database = participant.attach(shop.store.clone()).await.unwrap();
    let second = participant.attach(other.store.clone()).await.unwrap();
    drop(coordinator);
    eventually("the outage begins", async || {
        (!participant.is_ready()).then_some(())
    })
    .await;

    let is_unavailable = |result: Result<(), Error>| matches!(result, Err(Error::Unavailable(_)));
    let txn = sell(&participant, &database).await;
    assert!(is_unavailable(txn.begin(&second).await.map(drop)));
    assert!(is_unavailable(txn.commit().await.map(drop)));
    let txn = crate::in_two_phases(sell(&participant, &database).await);
    assert!(is_unavailable(txn.commit().await.map(drop)));
    sell(&participant, &database).await.abort("no").await.unwrap();
    assert_eq!(database.in_doubt().await.unwrap(), []);

    assert!(
        sell(&participant, &database)
            .await
            .commit()
            .await
            .unwrap()
            .is_visible()
    );
    assert_eq!(shop.sold_count().await, 1);
}
