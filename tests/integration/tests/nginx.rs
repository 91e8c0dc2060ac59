//! Transactions through nginx, which balances two instances of `http_service` on one PostgreSQL database. The
//! test is the initiator. nginx has its default proxy settings unless a test changes one.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use reqwest::Method;
use sqlx::PgPool;
use synod::testing::Coordinator;
use synod::{BoxError, Participant, Transaction, TransactionOptions};
use synod_conformance::PrivateServer;
use synod_integration::nginx_server;
use synod_rigs::process::{ChildProcess, ReservedPort, command};
use synod_rigs::{Failpoint, STEP_TIMEOUT, eventually};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::tutorial::{shell, succeed};
use tempfile::TempDir;

static SERVER: LazyLock<PrivateServer> = LazyLock::new(|| {
    let server = PrivateServer::postgres().unwrap();
    // The tests share this limit, and some prepare 100 branches at once.
    server
        .start_with(&[("max_prepared_transactions", "1000")])
        .unwrap();
    server
});

/// Much longer than [`STEP_TIMEOUT`], so that a branch that is released only at its deadline fails the test.
const DEADLINE: Duration = Duration::from_secs(300);

const INSTANCES: [&str; 2] = ["first", "second"];

/// Enough for any votes. nginx rejects this `proxy_buffer_size` unless `proxy_buffers` is raised too.
const LARGER_BUFFER: &str = "proxy_buffer_size 16k; proxy_buffers 8 16k;";

// ---- the agent's HTTPS client ----

#[tokio::test(flavor = "multi_thread")]
async fn agent_sends_over_https_only_to_a_trusted_server_and_needs_no_ca_for_http() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let certify = "for name in server other; do
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout $name.key -out $name.crt \
                -subj /CN=$name -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
        done";
    succeed(shell(directory, certify)).await;
    let ports = [(); 2].map(|()| ReservedPort::take());
    let [secure, plain] = ports.each_ref().map(ReservedPort::address);
    let server = format!(
        "log_format paths $uri;
        server {{
            listen {secure} ssl; listen {plain};
            ssl_certificate server.crt; ssl_certificate_key server.key;
            access_log paths.log paths;
            return 204;
        }}"
    );
    let _nginx = nginx_server::start(directory, &server, &plain).await;
    let received = || fs::read_to_string(directory.join("paths.log")).unwrap();

    for (name, base_url, ca_file, is_delivered) in [
        ("untrusted", format!("https://{secure}"), "other.crt", false),
        ("trusted", format!("https://{secure}"), "server.crt", true),
        ("plain", format!("http://{plain}"), "/dev/null", true),
    ] {
        let url = SERVER.create_database(name).unwrap();
        let mut agent = command("synod");
        agent
            .args(["agent", "--name=orders", "--database", &url])
            .env("SYNOD_CONSUMERS__HOOK__URL", format!("{base_url}/{name}"))
            .env("SYNOD_CONSUMERS__HOOK__TOPICS", "placed")
            .env("SSL_CERT_FILE", directory.join(ca_file))
            .env_remove("SSL_CERT_DIR");
        let mut agent = ChildProcess::start(name, agent, directory);
        agent.line("relaying").await;
        let mut connection = Sql::connect(&url).await.unwrap();
        connection
            .run("SELECT synod.publish('placed', 'order 17')")
            .await
            .unwrap();
        eventually(&format!("the agent has tried the {name} server"), async || {
            match is_delivered {
                true => received().contains(&format!("/{name}\n")),
                false => agent.log_output().contains("certificate"),
            }
            .then_some(())
        })
        .await;
    }
    assert!(!received().contains("untrusted"));
}

// ---- an instance dies during a request ----

#[tokio::test(flavor = "multi_thread")]
async fn put_retried_before_the_prepare_takes_effect_once() {
    for (path, total) in [("/rows", 0), ("/counter", 1)] {
        let crash = crash_during(Method::PUT, path, Failpoint::BeforePrepare).await;
        assert_eq!(crash.requests, ["first, second: 502, 200"], "{path}");
        assert_eq!((crash.prepared_at_crash, crash.total), (0, total), "{path}");
        assert_eq!(crash.prepared_at_commit, 1, "{path}");
    }
}

/// Both executions are prepared when the transaction commits. The surviving instance rolls back the one whose
/// vote was lost.
#[tokio::test(flavor = "multi_thread")] // Covers T2.
async fn put_retried_after_the_prepare_commits_one_of_two_executions() {
    let crash = crash_during(Method::PUT, "/rows", Failpoint::AfterPrepare).await;
    assert_eq!(crash.requests, ["first, second: 502, 200"]);
    assert_eq!((crash.prepared_at_crash, crash.prepared_at_commit), (1, 2));
}

/// The second execution waits for the first one's lock, which is a deadlock within the transaction (T28). Only its abort
/// releases that lock, so a new transaction does the work.
#[tokio::test(flavor = "multi_thread")]
async fn put_retried_on_a_prepared_row_takes_effect_once_in_a_new_transaction() {
    let crash = crash_during(Method::PUT, "/counter", Failpoint::AfterPrepare).await;
    assert_eq!(crash.requests[0], "first, second: 502, 503");
    assert!(crash.errors[0].contains("behind this transaction"), "{crash:?}");
    assert_eq!((crash.prepared_at_crash, crash.total), (1, 1));
}

/// nginx does not repeat a POST that it has sent. Its 502 is retryable, so a new transaction does the work.
#[tokio::test(flavor = "multi_thread")]
async fn post_is_not_retried_by_nginx_and_takes_effect_once_in_a_new_transaction() {
    for (failpoint, prepared) in [(Failpoint::BeforePrepare, 0), (Failpoint::AfterPrepare, 1)] {
        let crash = crash_during(Method::POST, "/rows", failpoint).await;
        assert_eq!(crash.requests, ["first: 502", "second: 200"], "{failpoint:?}");
        assert!(crash.errors[0].contains("502 Bad Gateway"), "{crash:?}");
        assert_eq!(crash.prepared_at_crash, prepared, "{failpoint:?}");
    }
}

/// What was observed when the first instance was killed during a call.
#[derive(Debug)]
struct CrashReport {
    /// One line of nginx's access log per attempt of the transaction.
    requests: Vec<String>,
    /// The errors of the attempts that failed.
    errors: Vec<String>,
    prepared_at_crash: i64,
    prepared_at_commit: i64,
    /// The counter's final value.
    total: i64,
}

/// Makes one call in [`Participant::transaction`], and kills the first instance at the failpoint. Asserts that exactly
/// one write commits, that of the second instance, and that nothing stays prepared.
async fn crash_during(method: Method, path: &str, failpoint: Failpoint) -> CrashReport {
    let mut fixture = Fixture::start(Some(failpoint)).await;
    let nginx = fixture.start_nginx("").await;
    let mut first = fixture.instances.remove(0);
    let crash = async {
        first.line("paused").await;
        let prepared = fixture.prepared_count().await;
        first.kill().await;
        prepared
    };
    let errors = Mutex::new(Vec::new());
    let options = TransactionOptions::default().deadline(DEADLINE);
    let work = fixture.participant.transaction_with(options, async |txn| {
        let called = fixture.call(&txn, method.clone(), path).await;
        called.inspect_err(|error| errors.lock().unwrap().push(error.to_string()))?;
        Ok::<_, BoxError>(fixture.prepared_count().await)
    });
    let (prepared_at_crash, committed) = tokio::join!(crash, work);
    let (prepared_at_commit, _) = committed.unwrap();

    assert_eq!(fixture.take_writes().await, [fixture.ports[1].address()]);
    let errors = errors.into_inner().unwrap();
    let total = sqlx::query_scalar("SELECT total FROM counter");
    CrashReport {
        requests: fixture.requests(&nginx, errors.len() + 1).await,
        errors,
        prepared_at_crash,
        prepared_at_commit,
        total: total.fetch_one(&fixture.database).await.unwrap(),
    }
}

// ---- the gateway's own error page ----

/// The page lacks the votes, which would say whether the service has run a step.
#[tokio::test(flavor = "multi_thread")]
async fn error_page_limits_the_attempts_as_a_step_does() {
    let fixture = Fixture::start(None).await;
    sqlx::raw_sql("DROP TABLE counter")
        .execute(&fixture.database)
        .await
        .unwrap();
    let page = "proxy_intercept_errors on; error_page 500 =503 /sorry; location /sorry { return 503 sorry; }";
    let nginx = fixture.start_nginx(page).await;
    let failing = fixture
        .participant
        .transaction(async |txn| fixture.call(&txn, Method::POST, "/counter").await);
    let error = failing.await.unwrap_err();
    assert_eq!(fixture.requests(&nginx, 3).await.len(), 3, "{error}");
}

// ---- the size of the votes ----

/// Each branch adds about 90 bytes to the response's headers, so the maximum of 64 does not fit in the default 4 KiB.
#[tokio::test(flavor = "multi_thread")]
async fn up_to_64_branches_commit_and_more_abort() {
    let fixture = Fixture::start(None).await;
    let nginx = fixture.start_nginx("").await;
    for count in [16, 17, 32] {
        assert_eq!(fixture.commit_branches(count, 0).await, Ok(()), "{count}");
    }
    drop(nginx);
    let _nginx = fixture.start_nginx(LARGER_BUFFER).await;
    assert_eq!(fixture.commit_branches(64, 0).await, Ok(()));
    for count in [65, 100] {
        let error = fixture.commit_branches(count, 0).await.unwrap_err();
        assert!(
            error.contains("already has the maximum of 64 branches"),
            "{error}"
        );
    }
}

/// The votes share the buffer with the application's own headers. If they do not fit, the initiator never
/// learns of the prepared branches, which must inquire.
#[tokio::test(flavor = "multi_thread")]
async fn votes_that_exceed_proxy_buffer_size_abort_until_it_is_raised() {
    let fixture = Fixture::start(None).await;
    // The default is one memory page. It is explicit here because some machines have larger pages.
    let nginx = fixture.start_nginx("proxy_buffer_size 4k;").await;
    assert_eq!(fixture.commit_branches(16, 2048).await, Ok(()));
    let error = fixture.commit_branches(64, 2048).await.unwrap_err();
    assert!(error.contains("502 Bad Gateway"), "{error}");
    let log = nginx.process.log_output();
    assert!(log.contains("upstream sent too big header"), "{log}");
    // nginx also takes the instance out of rotation for 10 s, which affects unrelated requests.
    assert!(log.contains("upstream server temporarily disabled"), "{log}");
    drop(nginx);

    let _nginx = fixture.start_nginx(LARGER_BUFFER).await;
    assert_eq!(fixture.commit_branches(64, 2048).await, Ok(()));
}

// ---- fixture ----

struct Fixture {
    instances: Vec<ChildProcess>,
    ports: [ReservedPort; 2],
    proxy: ReservedPort,
    participant: Participant,
    http: reqwest::Client,
    database: PgPool,
    _coordinator: Coordinator,
    _logs: TempDir,
}

struct Nginx {
    process: ChildProcess,
    directory: TempDir,
}

impl Fixture {
    /// Starts everything but nginx. The failpoint applies to the first instance.
    async fn start(mut failpoint: Option<Failpoint>) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!("service_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let url = SERVER.create_database(&name).unwrap();
        let database = PgPool::connect(&url).await.unwrap();
        let tables = "CREATE TABLE writes (instance TEXT); CREATE TABLE counter AS SELECT 0::bigint AS total";
        sqlx::raw_sql(tables).execute(&database).await.unwrap();

        let coordinator = Coordinator::start().await.unwrap();
        let (ports, proxy) = (INSTANCES.map(|_| ReservedPort::take()), ReservedPort::take());
        let logs = tempfile::tempdir().unwrap();
        let mut instances = Vec::new();
        for (name, port) in INSTANCES.iter().zip(&ports) {
            let mut service = command("http_service");
            service.args([&port.address(), &url, coordinator.address(), &proxy.address()]);
            service.args(failpoint.take().map(Failpoint::name));
            let mut instance = ChildProcess::start(name, service, logs.path());
            instance.line("listening").await;
            instances.push(instance);
        }
        Self {
            instances,
            ports,
            proxy,
            participant: coordinator.participant().await.unwrap(),
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            database,
            _coordinator: coordinator,
            _logs: logs,
        }
    }

    /// Starts nginx with additional proxy settings. It sends its first request to the first instance.
    async fn start_nginx(&self, settings: &str) -> Nginx {
        let ([first, second], listen) = (
            self.ports.each_ref().map(ReservedPort::address),
            self.proxy.address(),
        );
        let http = format!(
            "upstream service {{ server {first}; server {second}; }}
            server {{ listen {listen}; location / {{ proxy_pass http://service; {settings} }} }}"
        );
        let directory = tempfile::tempdir().unwrap();
        let process = nginx_server::start(directory.path(), &http, &listen).await;
        Nginx { process, directory }
    }

    async fn call(&self, txn: &Transaction, method: Method, path: &str) -> Result<(), BoxError> {
        let url = format!("http://{}{path}", self.proxy.address());
        let response = txn.send(self.http.request(method, url)).await?;
        match response.error_for_status_ref() {
            Ok(_) => Ok(()),
            // `Participant::transaction` also sees that the call failed with a retryable status.
            Err(error) => Err(format!("{error}: {}", response.text().await?).into()),
        }
    }

    /// Makes one call with `count` branches under it, and commits whatever its response is. Asserts that all
    /// of them commit or none does, and that nothing stays prepared.
    async fn commit_branches(&self, count: usize, padding_bytes: usize) -> Result<(), String> {
        let options = TransactionOptions::default().deadline(DEADLINE);
        let txn = self.participant.begin_with(options).unwrap();
        let path = format!("/branches/{count}/{padding_bytes}");
        let called = self.call(&txn, Method::PUT, &path).await;
        let committed = txn.commit().await;
        assert_eq!(called.is_ok(), committed.is_ok(), "{called:?}, {committed:?}");
        if let Ok(committed) = &committed {
            committed.completed(STEP_TIMEOUT).await.unwrap();
        }
        let expected = if committed.is_ok() { count } else { 0 };
        assert_eq!(self.take_writes().await.len(), expected, "{committed:?}");
        committed.map(drop).map_err(|error| error.to_string())
    }

    async fn prepared_count(&self) -> i64 {
        let count = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()";
        sqlx::query_scalar(count).fetch_one(&self.database).await.unwrap()
    }

    /// Waits until nothing is prepared. Then deletes the committed writes, and returns the instance of each.
    async fn take_writes(&self) -> Vec<String> {
        eventually("no branch is prepared", async || self.prepared_count().await == 0).await;
        let writes = sqlx::query_scalar("DELETE FROM writes RETURNING instance");
        writes.fetch_all(&self.database).await.unwrap()
    }

    /// Returns the access log once it has `count` lines. Each lists the instances that nginx tried for one
    /// request, and their statuses.
    async fn requests(&self, nginx: &Nginx, count: usize) -> Vec<String> {
        eventually("nginx logs the requests", async || {
            let mut log = fs::read_to_string(nginx.directory.path().join("access.log")).unwrap();
            for (name, port) in INSTANCES.iter().zip(&self.ports) {
                log = log.replace(&port.address(), name);
            }
            (log.lines().count() >= count).then(|| log.lines().map(str::to_owned).collect())
        })
        .await
    }
}
