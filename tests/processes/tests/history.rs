//! Why was it slow, why did it abort: from the library's labels and timelines to the CLI.

use std::sync::Mutex;
use std::time::Duration;

use serde_json::{Value, json};
use synod::stores::redb::RedbDatabase;
use synod::{Attached, BoxError, Error, Participant, RetryOptions, TransactionHandle};
use synod_rigs::cluster::Cluster;
use synod_rigs::console::ConsoleProcess;
use synod_rigs::process::{Signal, run};
use synod_rigs::{STEP_TIMEOUT, eventually};

/// Long enough to make a transaction slow.
const DELAY: Duration = Duration::from_millis(1_050);

struct Service {
    participant: Participant,
    database: Attached<RedbDatabase>,
}

impl Service {
    async fn start(cluster: &Cluster, name: &str) -> Self {
        let participant = cluster.participant().await;
        let store = RedbDatabase::open(cluster.directory().join(format!("{name}.redb"))).unwrap();
        let database = participant.attach(store).await.unwrap();
        Self {
            participant,
            database,
        }
    }

    async fn write(&self, txn: &TransactionHandle, is_shared: bool, delay: Duration) -> Result<(), Error> {
        let mut tx = match is_shared {
            true => txn.begin_shared(&self.database).await?,
            false => txn.begin(&self.database).await?,
        };
        tx.put_u64("rows", "one", 1).await?;
        tokio::time::sleep(delay).await;
        tx.end();
        Ok(())
    }

    /// Calls this service, which runs `handler`.
    async fn call(
        &self,
        caller: &TransactionHandle,
        target: &str,
        handler: impl AsyncFnOnce(&TransactionHandle) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let method = "POST".parse().unwrap();
        let call = caller.start_call(&method, target)?;
        let accepted = self.participant.accept_call(&method, &call.headers())?.unwrap();
        let incoming = accepted.join();
        let (result, headers) = accepted.serve(handler(&incoming), |_| None).await;
        result??;
        call.complete("200".parse().unwrap(), &headers)
    }
}

/// Returns each span of an attempt as indented text, with its error.
fn spans(attempt: &Value) -> Vec<String> {
    let timeline = attempt["report"]["timeline"].as_array().unwrap().iter();
    // An election can occur at any time on a loaded machine.
    let timeline = timeline.filter(|span| span["kind"] != "wait for a leader");
    let describe = |span: &Value| {
        let [kind, name, error] = ["kind", "name", "error"].map(|key| span[key].as_str().unwrap_or_default());
        let indent = "  ".repeat(span["depth"].as_u64().unwrap().try_into().unwrap());
        format!("{indent}{kind} {name} {error}").trim_end().to_owned()
    };
    timeline.map(describe).collect()
}

async fn text(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = run(cluster.cli_command(None, arguments)).await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Places an order whose first attempt is slow and aborts. Returns the gtids of the attempts.
async fn place([orders, stock, ledger]: &[Service; 3], order: &str) -> Vec<String> {
    let gtids = Mutex::new(Vec::new());
    let options = RetryOptions::default().timeout(STEP_TIMEOUT);
    let placing = orders.participant.transaction_with(options, async |txn| {
        let is_first = {
            let mut gtids = gtids.lock().unwrap();
            gtids.push(txn.gtid().to_string());
            gtids.len() == 1
        };
        if is_first {
            txn.label("order", order);
            txn.label("customer", "ada\u{1b}[2J");
        }
        orders.write(&txn, false, Duration::ZERO).await?;
        let reserve = async |incoming: &TransactionHandle| {
            let delay = if is_first { DELAY } else { Duration::ZERO };
            stock.write(incoming, false, delay).await?;
            let book = async |nested: &TransactionHandle| ledger.write(nested, true, Duration::ZERO).await;
            ledger.call(incoming, "/book", book).await
        };
        stock.call(&txn, "/reserve?email=ada", reserve).await?;
        if is_first {
            let call = txn.start_call(&"POST".parse().unwrap(), "/pay")?;
            return Err(call.fail("connection refused", true, None).into());
        }
        Ok::<_, BoxError>(())
    });
    placing.await.unwrap().1.completed(STEP_TIMEOUT).await.unwrap();
    gtids.into_inner().unwrap()
}

#[tokio::test]
async fn slow_request_is_explained_until_the_leader_changes() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start("history", directory.path()).await;
    let services = [
        Service::start(&cluster, "orders").await,
        Service::start(&cluster, "stock").await,
        Service::start(&cluster, "ledger").await,
    ];
    // An unplanned election clears the history too, so repeat the request until it meets none.
    let mut round = 0;
    let (label, gtids, listed, slow, shown, printed) = loop {
        round += 1;
        let ballot = async || {
            cluster
                .status(cluster.leader().await)
                .await
                .map(|status| status.ballot)
        };
        let before = ballot().await;
        let gtids = place(&services, &format!("o-{round}")).await;
        let label = format!("order=o-{round}");
        let (_, listed) = cluster.cli(&["txn", "list", "--label", &label]).await;
        let (_, slow) = cluster.cli(&["txn", "list", "--slow", "--label", &label]).await;
        let (_, shown) = cluster.cli(&["txn", "get", &gtids[0]]).await;
        let printed = text(&cluster, &["txn", "get", &gtids[1]]).await;
        if gtids.len() == 2 && ballot().await == before {
            break (label, gtids, listed, slow, shown, printed);
        }
        assert!(
            round < 10,
            "no request succeeded at the second attempt under one leader"
        );
    };

    let [aborted, committed] = &shown["attempts"].as_array().unwrap()[..] else {
        panic!("{shown:#}");
    };
    assert_eq!(
        listed["transactions"],
        json!([committed]),
        "one row for both attempts"
    );
    assert_eq!(
        slow["transactions"], listed["transactions"],
        "the retry counts the first attempt's time"
    );
    assert_eq!(
        (&aborted["status"], &aborted["next"]),
        (&json!("aborted"), &json!(gtids[1]))
    );
    assert_eq!(committed["report"]["previous"], gtids[0]);
    let work = [
        "branch orders",
        "call /reserve",
        "  branch stock",
        "  call /book",
        "    shared branch ledger",
        "  prepare stock",
    ];
    assert_eq!(
        spans(aborted),
        [&work[..], &["call /pay connection refused", "decision"]].concat()
    );
    assert_eq!(
        spans(committed),
        [&work[..], &["prepare orders", "decision"]].concat()
    );
    assert!(aborted["report"]["timeline"][2]["duration_us"].as_u64() >= Some(1_000_000));
    assert_eq!(aborted["databases"].as_array().unwrap().len(), 3);
    for expected in [
        &gtids[0],
        "2 attempts took",
        "connection refused",
        "customer=ada\u{fffd}[2J",
    ] {
        assert!(printed.contains(expected), "{printed}");
    }

    let leader = cluster.leader().await;
    cluster.kill(leader).await;
    cluster.leader().await;
    let reason = "a change of leader clears it, and the current leader took over at";
    let listed = text(&cluster, &["txn", "list", "--label", &label]).await;
    assert!(
        listed.starts_with(&format!("no transaction in the history matches: {reason}")),
        "{listed}"
    );
    let printed = text(&cluster, &["txn", "get", &gtids[0]]).await;
    // The log has only the kind of the abort (T31).
    assert!(
        printed.contains("\ncause: requested\n") && printed.contains(reason),
        "{printed}"
    );
}

#[tokio::test]
#[ignore = "quiet"]
async fn console_loses_nothing_in_a_planned_change_of_leader() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new("planned", directory.path()).with_stable_leader();
    cluster.start_all().await;
    let console = ConsoleProcess::start(&cluster, None, &[]).await;
    let orders = Service::start(&cluster, "orders").await;
    let write = async |order: &str| {
        let writing = orders.participant.transaction(async |txn| {
            txn.label("order", order);
            orders.write(&txn, false, Duration::ZERO).await
        });
        writing.await.unwrap();
    };
    // The search ignores spaces around a value.
    let find = async |order: &str| {
        let search = format!("/transactions?search={order}");
        console
            .wait_for_page(&search, &[&format!("order= {order}")])
            .await;
    };
    for change in ["transfer", "restart"] {
        write(&format!(" before-{change} ")).await;
        find(&format!("before-{change}")).await;
        let leader = cluster.leader().await;
        // The console is paused, so it cannot have the last transaction when the leader steps down.
        console.signal(Signal::STOP);
        write(change).await;
        if change == "transfer" {
            let next = (leader % 3 + 1).to_string();
            cluster
                .cli(&["member", "lead", &next, "--author", "ann", "--reason", "a test"])
                .await;
            cluster.leader_other_than(Some(leader)).await;
            console.signal(Signal::CONT);
        } else {
            let resume = async { console.signal(Signal::CONT) };
            assert_eq!(tokio::join!(cluster.terminate(leader), resume).0, Some(0));
        }
        find(change).await;
    }
}

#[tokio::test]
async fn abort_causes_omit_the_credentials_paths_and_queries_of_urls() {
    const MESSAGE: &str = "cannot reach https://ada:secret@bank/pay?token=secret";
    let directory = tempfile::tempdir().unwrap();
    let cluster = Cluster::start("causes", directory.path()).await;
    let orders = Service::start(&cluster, "orders").await;
    let method = "POST".parse().unwrap();
    let [aborted, failed_call, failed_handler] = [(); 3].map(|()| orders.participant.begin());
    let gtids = [&aborted, &failed_call, &failed_handler].map(|txn| txn.gtid().to_string());

    orders.write(&aborted, false, Duration::ZERO).await.unwrap();
    aborted.abort(MESSAGE).await.unwrap();

    failed_call
        .start_call(&method, "/pay")
        .unwrap()
        .fail(MESSAGE, false, None);
    failed_call.commit().await.unwrap_err();

    let call = failed_handler.start_call(&method, "/pay").unwrap();
    let accepted = orders
        .participant
        .accept_call(&method, &call.headers())
        .unwrap()
        .unwrap();
    let incoming = accepted.join();
    let handler = orders.write(&incoming, false, Duration::ZERO);
    let (_, headers) = accepted.serve(handler, |_| Some(MESSAGE.to_owned())).await;
    call.complete("200".parse().unwrap(), &headers).unwrap();
    failed_handler.commit().await.unwrap_err();

    for gtid in gtids {
        let shown = eventually("the cause is recorded", async || {
            let shown = cluster.cli(&["txn", "get", &gtid]).await.1.to_string();
            shown.contains("cannot reach https://bank/…").then_some(shown)
        })
        .await;
        assert!(
            !shown.contains("secret") && !shown.contains("bank/pay"),
            "{shown}"
        );
    }
}
