//! An adapter that speaks the agent's protocol directly, so that the agent is tested without another language. If
//! `INTEGRATION` names a defect, it violates a rule, which shows that the harness notices.

use std::collections::BTreeMap;
use std::env::var;
use std::path::Path;
use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use base64::Engine as _;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use serde_json::{Value, json};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::{Wire, body};
use tokio::sync::{Mutex, Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// An error in the format of the protocol: either a reply, or what `end` takes.
type Result<T> = std::result::Result<T, Value>;

/// Begins each transaction on PostgreSQL, as a driver without autocommit does. Only the `begin` script makes it writable. A
/// setting of the session would reach other clients through a pooler.
const BEGIN: &str = "BEGIN READ ONLY";

/// How long after its timeout a handler is given up.
const HANG_DELAY: Duration = Duration::from_millis(250);

/// The ids of the messages whose handlers never return.
static HUNG_MESSAGES: std::sync::Mutex<Vec<Value>> = std::sync::Mutex::new(Vec::new());
static FIRST_AGENT: AtomicUsize = AtomicUsize::new(0);
/// The connections of each pool that branches may take. One more is reserved for other work.
static POOLS: [Semaphore; 2] = [const { Semaphore::const_new(2) }; 2];
/// The gtids of the scopes that hold a permit of each pool.
static HOLDERS: [std::sync::Mutex<Vec<Value>>; 2] = [const { std::sync::Mutex::new(Vec::new()) }; 2];
/// When a wait for a pool last ended in a deadlock.
static DEADLOCKED_AT: std::sync::Mutex<Option<Instant>> = std::sync::Mutex::new(None);
/// The connections that have run a branch and are clean, with their databases.
static IDLE: Mutex<Vec<(String, Sql)>> = Mutex::const_new(Vec::new());
static INTERRUPT: Notify = Notify::const_new();
/// A connection that has outlived its scope, which only a broken adapter keeps.
static LEAKED: Mutex<Option<Sql>> = Mutex::const_new(None);
static HTTP: LazyLock<reqwest::Client> = LazyLock::new(|| {
    let redirects = if has_defect("follows-redirects") {
        reqwest::redirect::Policy::default()
    } else {
        reqwest::redirect::Policy::none()
    };
    reqwest::Client::builder()
        .redirect(redirects)
        .pool_max_idle_per_host(0)
        .build()
        .unwrap()
});

fn has_defect(name: &str) -> bool {
    var("INTEGRATION").unwrap() == name
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn lost(error: impl std::fmt::Display) -> Value {
    json!({ "error": "retry", "status": 503, "message": error.to_string(), "retryable": true, "is_lost": true })
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn sql_error(error: sqlx::Error) -> Value {
    let Some(server) = error.as_database_error() else {
        return json!({ "message": error.to_string(), "retryable": true });
    };
    let number = server
        .try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>()
        .map(|one| one.number().to_string());
    let code = number.or(server.code().map(Into::into));
    json!({ "message": server.message(), "code": code, "table": server.table(), "constraint": server.constraint() })
}

async fn note(event: &str, body: &Value) -> Result<()> {
    let request = HTTP
        .post(format!("{}/note/{event}", var("PEER").unwrap()))
        .body(text(body).to_owned());
    request.send().await.map(drop).map_err(lost)
}

async fn probe() -> Result<()> {
    let request = HTTP.post(format!("{}/probe", var("PEER").unwrap()));
    match request.send().await.map_err(lost)?.status().is_success() {
        true => Ok(()),
        false => {
            Err(json!({ "message": "the peer is unavailable", "retryable": !has_defect("hides-retryable") }))
        }
    }
}

async fn connect(database: &str) -> Result<Sql> {
    Sql::connect(&var(format!("DATABASE_{}", database.to_uppercase())).unwrap())
        .await
        .map_err(sql_error)
}

/// Runs a statement on another connection of the pool, where it commits at once.
async fn run_on_pool(database: &str, statement: &str) -> Result<()> {
    if has_defect("takes-last-connection") {
        let permit = timeout(Duration::from_secs(1), POOLS[0].acquire()).await;
        drop(permit.map_err(|_| failure("the pool is exhausted"))?);
    }
    let mut sql = connect(database).await?;
    sql.run(statement).await.map(drop).map_err(sql_error)
}

fn failure(message: &str) -> Value {
    json!({ "message": message })
}

fn insert_sql(id: &str) -> String {
    format!("INSERT INTO ledger VALUES ('{id}')")
}

/// Returns the statement for the operation `publish`.
fn publish_sql(op: &Value, body: &str) -> String {
    let routine = match var("DATABASE_A").unwrap().starts_with("postgres") {
        true => "SELECT synod.publish",
        false => "CALL synod_publish",
    };
    let (topic, key) = (op["topic"].as_str().unwrap_or("events"), text(&op["key"]));
    let Some(count) = op["count"].as_u64() else {
        return format!(
            "{routine}('{topic}', '{}', '{key}', NULL, NULL)",
            body.replace('\'', "''")
        );
    };
    let body = base64::engine::general_purpose::STANDARD.encode(body);
    let messages = (0..count).map(|_| json!({ "topic": topic, "key": key, "body": body }));
    format!("{routine}_many('{}')", Value::from_iter(messages))
}

/// The right to one of a pool's connections.
struct Slot {
    pool: usize,
    gtid: Value,
    _permit: SemaphorePermit<'static>,
}

impl Slot {
    async fn acquire(pool: usize, gtid: Value) -> Self {
        let permit = POOLS[pool].acquire().await.unwrap();
        HOLDERS[pool].lock().unwrap().push(gtid.clone());
        Self {
            pool,
            gtid,
            _permit: permit,
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut holders = HOLDERS[self.pool].lock().unwrap();
        let index = holders.iter().position(|gtid| *gtid == self.gtid).unwrap();
        holders.remove(index);
    }
}

struct Branch {
    sql: Sql,
    scripts: Value,
    /// Set while a statement runs, and after a script has failed.
    is_broken: bool,
    has_ended: bool,
    /// What an ORM would write at its last flush.
    unflushed: Vec<String>,
    _slot: Option<Slot>,
}

impl Branch {
    /// Returns the receipt, if that was asked for and the script can be joined.
    async fn run_script(&mut self, statements: Value, with_receipt: bool) -> Result<Option<String>> {
        self.is_broken = true;
        let can_join =
            self.is_postgres() || self.scripts["compound"] == true || var("MULTI_STATEMENTS").is_ok();
        let mut receipt = None;
        if can_join {
            let script = join_script(&self.scripts, &statements, with_receipt);
            receipt = self.sql.run(&script).await.map_err(sql_error)?.pop();
        } else {
            for statement in statements.as_array().unwrap() {
                self.sql.run(text(statement)).await.map_err(sql_error)?;
            }
        }
        if has_defect("takes-another-result") {
            receipt = self.sql.run("SELECT 1").await.map_err(sql_error)?.pop();
        }
        self.is_broken = false;
        Ok(receipt)
    }

    async fn release(mut self) {
        if !self.has_ended && has_defect("leaks-transaction") {
            *LEAKED.lock().await = Some(self.sql);
            return;
        }
        if !self.has_ended && !self.is_broken {
            let mut rollback = json!(["ROLLBACK"]);
            if let Some([first, rest @ ..]) = self.scripts["rollback"].as_array().map(Vec::as_slice) {
                _ = self.sql.run(text(first)).await;
                rollback = rest.into();
            }
            _ = self.run_script(rollback, false).await;
        }
        if !self.is_broken {
            IDLE.lock()
                .await
                .push((text(&self.scripts["database"]).to_owned(), self.sql));
        }
    }

    fn is_postgres(&self) -> bool {
        self.scripts["engine"] == "postgres"
    }
}

async fn release(branches: &mut BTreeMap<String, Branch>) {
    join_all(std::mem::take(branches).into_values().map(Branch::release)).await;
}

struct Scope {
    wire: Wire,
    opening: Value,
    opened_at: Instant,
    is_initiator: bool,
    /// The field `branches` of `end`.
    reports: BTreeMap<String, Value>,
    /// Whether the transaction may have committed.
    is_committing: bool,
    branches: BTreeMap<String, Branch>,
    hooks: Vec<String>,
    /// Everything that a savepoint's rollback cannot undo, with its field in `undone`.
    journal: Vec<(&'static str, Value)>,
    undone: BTreeMap<&'static str, Vec<Value>>,
    status: u16,
    is_rollback_only: bool,
    /// Whether a successful `end` asks for the next job.
    is_worker: bool,
    /// Whether the work is in the operation `hang`.
    is_hung: bool,
    /// Set if the scope must fail even if its work succeeds.
    misuse: Option<Value>,
    ran_step: bool,
}

async fn exchange(wire: &mut Wire, request: &Value) -> Result<Value> {
    let seconds = match text(&request["op"]) {
        _ if has_defect("has-no-timeouts") => 3600,
        "begin" | "join" => 5,
        _ => 30,
    };
    let requesting = async {
        if has_defect("ignores-reply-number") {
            let request = wire.numbered(request);
            return wire.exchange(&request).await;
        }
        wire.request(request).await
    };
    timeout(Duration::from_secs(seconds), requesting)
        .await
        .map_err(lost)?
        .map_err(lost)
}

impl Scope {
    async fn open(request: &Value) -> Result<Self> {
        let (addresses, index) = (var("SYNOD_AGENT").unwrap(), FIRST_AGENT.load(Ordering::Relaxed));
        let path = addresses
            .split(',')
            .nth(index % 2)
            .unwrap()
            .trim_start_matches("unix://");
        let limit = Duration::from_secs(if has_defect("has-no-timeouts") { 3600 } else { 5 });
        let connected = timeout(limit, Wire::connect(Path::new(path)))
            .await
            .map_err(lost)
            .and_then(|wire| wire.map_err(lost));
        let wire = connected.inspect_err(|_| FIRST_AGENT.store(index + 1, Ordering::Relaxed))?;
        let mut scope = Self {
            wire,
            opening: Value::Null,
            opened_at: Instant::now(),
            is_initiator: request["op"] == "begin",
            reports: BTreeMap::new(),
            is_committing: false,
            branches: BTreeMap::new(),
            hooks: Vec::new(),
            journal: Vec::new(),
            undone: BTreeMap::new(),
            status: 200,
            is_rollback_only: false,
            is_worker: request["op"] == "subscribe",
            is_hung: false,
            misuse: None,
            ran_step: false,
        };
        scope.opening = scope.request(request).await?;
        Ok(scope)
    }

    /// Repeats a request outside a scope, until an agent serves it or rejects it for good.
    async fn open_within(limit: Duration, request: &Value) -> Result<Self> {
        let deadline = Instant::now() + limit;
        loop {
            match Self::open(request).await {
                Err(error) if error["error"] != "failed" && Instant::now() < deadline => {
                    sleep(Duration::from_millis(100)).await;
                }
                opened => return opened,
            }
        }
    }

    async fn request(&mut self, request: &Value) -> Result<Value> {
        self.ran_step |=
            request["op"] == "try" || (request["op"] == "call" && !has_defect("trusts-lost-calls"));
        let mut reply = exchange(&mut self.wire, request).await?;
        self.ran_step = reply["ran_step"].as_bool().unwrap_or(self.ran_step);
        reply["retryable"] = (reply["error"] == "retry").into();
        if reply["error"].is_null() {
            Ok(reply)
        } else {
            Err(reply)
        }
    }

    async fn enlist(&mut self, database: &str) -> Result<&mut Branch> {
        if !self.branches.contains_key(database) {
            let slot = match self.opening["gtid"].is_null() {
                // A barrier may run inside a try, whose transaction holds a connection already.
                true => None,
                false => Some(self.acquire_slot(database).await?),
            };
            let timeout_ms = self.opening["timeout_ms"].clone();
            let branch = self.begin(database, slot).await.map_err(|mut error| {
                if !has_defect("hides-enlisting") {
                    error["enlist_timeout_ms"] = timeout_ms;
                }
                error
            })?;
            self.branches.insert(database.to_owned(), branch);
        }
        Ok(self.branches.get_mut(database).unwrap())
    }

    /// Waits for a slot, and reports the wait. Unlike an SDK's queue, this one is in order of arrival and rejects no scope.
    /// After a deadlock, it reserves all slots for callees instead of one.
    async fn acquire_slot(&mut self, database: &str) -> Result<Slot> {
        let deadlocked_at = *DEADLOCKED_AT.lock().unwrap();
        if let Some(deadlocked_at) = deadlocked_at.filter(|_| self.is_initiator) {
            sleep_until(deadlocked_at + Duration::from_secs(5)).await;
        }
        let pool = usize::from(database == "b");
        let gives_up_at =
            Instant::now() + Duration::from_millis(self.opening["lock_timeout_ms"].as_u64().unwrap());
        let mut acquiring = pin!(Slot::acquire(pool, self.opening["gtid"].clone()));
        let mut delay_ms = 25;
        while Instant::now() < gives_up_at {
            if let Ok(slot) = timeout(Duration::from_millis(delay_ms), &mut acquiring).await {
                return Ok(slot);
            }
            let holders = HOLDERS[pool].lock().unwrap().clone();
            if !holders.is_empty() {
                let report = json!({ "op": "pool_wait", "database": database, "holders": holders });
                let reply = self.request(&report).await;
                if reply.as_ref().is_err_and(|error| error["reason"] == "deadlock") {
                    *DEADLOCKED_AT.lock().unwrap() = Some(Instant::now());
                }
                delay_ms = reply?["delay_ms"].as_u64().unwrap();
            }
        }
        let error = json!({ "message": "the pool had no free connection", "retryable": true });
        Err(self.misuse.insert(error).clone())
    }

    /// Takes a connection, and runs the `begin` script.
    async fn begin(&mut self, database: &str, slot: Option<Slot>) -> Result<Branch> {
        let idle = IDLE
            .lock()
            .await
            .extract_if(.., |(name, _)| name == database)
            .next();
        let sql = match idle {
            Some((_, sql)) => sql,
            None => connect(database).await?,
        };
        let start = self.opened_at.elapsed();
        let mut scripts = self.opening["branches"][database].clone();
        if scripts.is_null() || start > Duration::from_secs(1) {
            scripts = self
                .request(&json!({ "op": "branch", "database": database }))
                .await?;
        }
        self.reports
            .insert(database.to_owned(), json!({ "start_us": start.as_micros() }));
        let mut begin = scripts["begin"].take();
        let mut branch = Branch {
            sql,
            scripts,
            is_broken: false,
            has_ended: false,
            unflushed: Vec::new(),
            _slot: slot,
        };
        if branch.is_postgres() {
            begin.as_array_mut().unwrap().insert(0, BEGIN.into());
        }
        if let Err(error) = branch.run_script(begin, false).await {
            // The other connections probably lead to the same server.
            IDLE.lock().await.clear();
            if has_defect("keeps-old-primary") {
                *LEAKED.lock().await = Some(branch.sql);
            }
            return Err(error);
        }
        Ok(branch)
    }

    fn work<'a>(&'a mut self, ops: &'a Value, attempt: u64) -> BoxFuture<'a, Result<()>> {
        async move {
            for op in ops.as_array().unwrap() {
                match self.perform(op, attempt).await {
                    Err(error) if op["ignore"] != true => return Err(error),
                    _ => {}
                }
            }
            Ok(())
        }
        .boxed()
    }

    async fn perform(&mut self, op: &Value, attempt: u64) -> Result<()> {
        let database = op["database"].as_str().unwrap_or("a");
        let is = |name| op.get(name);
        if let Some(statement) = is("sql").or(is("native")) {
            self.execute(database, text(&op["on"]), text(statement)).await?;
        } else if let Some(id) = is("orm") {
            self.enlist(database).await?.unflushed.push(insert_sql(text(id)));
        } else if let Some(ops) = is("publish") {
            let statement = publish_sql(op, &ops.to_string());
            self.execute(database, text(&op["on"]), &statement).await?;
        } else if let Some(statement) = is("local") {
            self.run_in_savepoint(text(statement), text(&op["end"])).await?;
        } else if let Some(ops) = is("savepoint") {
            self.work_in_savepoint(ops, text(&op["end"]), attempt).await?;
        } else if let Some(ops) = is("spawn") {
            // The harness lets the rest outlast the scope, so it need not run.
            self.work(&json!([ops[0]]), attempt).await?;
            if !has_defect("ignores-running-work") {
                self.misuse = Some(failure("nested work is still running"));
            }
        } else if let Some(ops) = is("foreign") {
            match has_defect("joins-ambient-scope") {
                true => self.work(ops, attempt).await?,
                false => drop(transact(&json!({ "ops": ops })).await?),
            }
        } else if let Some(ops) = is("nest") {
            if !has_defect("nests-in-handler") {
                return Err(failure(
                    "a plain consumer cannot begin a transaction; make it transactional",
                ));
            }
            transact(&json!({ "ops": ops })).await?;
        } else if let Some(event) = is("hang") {
            self.is_hung = true;
            note(text(event), &var("LISTEN").unwrap().into()).await?;
            std::future::pending::<()>().await;
        } else if is("probe").is_some() {
            probe().await?;
        } else if is("call").is_some() {
            self.call(op).await?;
        } else if let Some(key) = is("independent") {
            self.request(&json!({ "op": "independent", "key": key })).await?;
        } else if is("rollback_only").is_some() {
            self.is_rollback_only = true;
        } else if let Some(input) = is("step") {
            self.run_step(input).await?;
        } else if let Some(name) = is("lock") {
            let branches = (!has_defect("hides-snapshot")).then_some(&self.reports);
            self.request(&json!({ "op": "lock", "name": name, "branches": branches }))
                .await?;
        } else if let Some(event) = is("note") {
            note(text(event), &Value::Null).await?;
        } else if let Some(event) = is("hook") {
            self.hooks.push(text(event).to_owned());
        } else if let Some(ms) = is("sleep") {
            sleep(Duration::from_millis(ms.as_u64().unwrap())).await;
        } else if let Some(status) = is("status") {
            self.status = u16::try_from(status.as_u64().unwrap()).unwrap();
        } else if is("keep").is_some() && has_defect("keeps-handle") {
            *LEAKED.lock().await = Some(connect(database).await?);
        } else if is("fail").is_some_and(|when| when == "permanent" || attempt == 1) {
            return Err(json!({ "message": "the work failed" }));
        }
        Ok(())
    }

    async fn execute(&mut self, database: &str, on: &str, statement: &str) -> Result<()> {
        match on {
            "unregistered" | "detached" if has_defect("guards-only-its-pools") => {
                run_on_pool(database, statement).await
            }
            "pool" | "unregistered" | "detached" if !has_defect("has-no-guard") => {
                let error =
                    failure("the statement is not part of the transaction; use `enlist` or `outside`");
                Err(self.misuse.insert(error).clone())
            }
            "pool" | "outside" => run_on_pool(database, statement).await,
            _ => self.run_in_branch(database, statement).await,
        }
    }

    async fn run_in_branch(&mut self, database: &str, statement: &str) -> Result<()> {
        if database != "a" && !statement.starts_with("SELECT") {
            self.journal.push(("databases", database.into()));
        }
        let branch = self.enlist(database).await?;
        branch.is_broken = true;
        let result = branch.sql.run(statement).await;
        let ends_transaction = matches!(&*statement.to_uppercase(), "COMMIT" | "ROLLBACK");
        if ends_transaction && branch.is_postgres() {
            branch.sql.run(BEGIN).await.map_err(sql_error)?;
        }
        branch.is_broken = false;
        result.map(drop).map_err(sql_error)
    }

    async fn run_in_savepoint(&mut self, statement: &str, end: &str) -> Result<()> {
        self.run_in_branch("a", "SAVEPOINT nested").await?;
        self.run_in_branch("a", statement).await?;
        match end {
            "commit" => self.run_in_branch("a", "RELEASE SAVEPOINT nested").await?,
            "rollback" => self.run_in_branch("a", "ROLLBACK TO SAVEPOINT nested").await?,
            _ if has_defect("commits-open-savepoint") => {}
            _ => self.misuse = Some(failure("a local transaction is still open")),
        }
        Ok(())
    }

    async fn work_in_savepoint(&mut self, ops: &Value, end: &str, attempt: u64) -> Result<()> {
        self.run_in_branch("a", "SAVEPOINT block").await?;
        let (hook_count, journal_length) = (self.hooks.len(), self.journal.len());
        self.work(ops, attempt).await?;
        if end == "commit" {
            return self.run_in_branch("a", "RELEASE SAVEPOINT block").await;
        }
        if !has_defect("keeps-undone-hooks") {
            self.hooks.truncate(hook_count);
        }
        for (field, id) in self.journal.split_off(journal_length) {
            if !has_defect("keeps-undone-calls") {
                self.undone.entry(field).or_default().push(id);
            }
        }
        self.run_in_branch("a", "ROLLBACK TO SAVEPOINT block").await
    }

    async fn run_step(&mut self, input: &Value) -> Result<()> {
        if has_defect("tries-early") {
            note("try", input).await?;
        }
        let request = json!({ "op": "try", "database": "a", "step": "payment", "input": input.to_string() });
        let step = self.request(&request).await?;
        self.journal.push(("steps", step["id"].clone()));
        note("try", input).await?;
        let insert = insert_sql(text(input));
        match text(input).split_once(':') {
            Some(("write", _)) if has_defect("tries-in-branch") => self.run_in_branch("a", &insert).await?,
            Some(("write", _)) => run_on_pool("a", &insert).await?,
            Some(("barrier", _)) => {
                let ops = json!([{ "sql": insert }]);
                barrier(&json!({ "id": step["id"], "phase": "try", "input": input, "ops": ops })).await?;
            }
            _ => {}
        }
        let tried = json!({ "op": "tried", "id": step["id"], "output": "null" });
        self.request(&tried).await.map(drop)
    }

    async fn call(&mut self, op: &Value) -> Result<()> {
        let url = format!("{}/join", text(&op["call"]));
        if !has_defect("keeps-offers") {
            self.opening["branches"].take();
        }
        let call = self
            .request(&json!({ "op": "call", "method": "POST", "target": url, "branches": self.reports }))
            .await?;
        self.journal.push(("calls", call["call"].clone()));
        let request = HTTP
            .post(url)
            .header("synod-context-bin", text(&call["headers"]["synod-context-bin"]));
        let sending = async {
            let response = request.json(&json!({ "ops": op["ops"] })).send().await?;
            let votes = response
                .headers()
                .get("synod-votes-bin")
                .map(|votes| votes.to_str().unwrap().to_owned());
            Ok::<_, reqwest::Error>((response.status(), votes, response.text().await?))
        };
        let discard = json!({ "op": "discard", "call": call["call"] });
        let (status, votes, body) = match sending.await {
            Ok(response) => response,
            Err(error) => {
                let mut result = json!({ "op": "result", "call": call["call"], "error": lost(&error) });
                result["error"]["unsent"] = error.is_connect().into();
                let reported = self.request(&result).await;
                return match op["discard"] == true && !has_defect("needs-response-to-discard") {
                    true => self.request(&discard).await.map(drop),
                    false => reported.map(drop),
                };
            }
        };
        self.request(
            &json!({ "op": "result", "call": call["call"], "status": status.as_u16(), "votes": votes }),
        )
        .await?;
        match (op["discard"] == true, status.is_success()) {
            (true, _) => self.request(&discard).await.map(drop),
            (_, true) => Ok(()),
            (_, false) => Err(json!({ "message": body })),
        }
    }

    async fn flush(&mut self) -> Result<()> {
        if let Some(misuse) = self.misuse.take() {
            return Err(misuse);
        }
        for (database, branch) in &mut self.branches {
            for statement in branch.unflushed.drain(..) {
                match has_defect("flushes-elsewhere") {
                    true => connect(database)
                        .await?
                        .run(&statement)
                        .await
                        .map_err(sql_error)?,
                    false => branch.sql.run(&statement).await.map_err(sql_error)?,
                };
            }
        }
        Ok(())
    }

    async fn prepare(&mut self) -> Result<()> {
        for (database, branch) in &mut self.branches {
            let receipt = branch.run_script(branch.scripts["end"].clone(), true).await?;
            branch.has_ended = true;
            self.reports.get_mut(database).unwrap()["receipt"] = receipt.into();
        }
        if has_defect("omits-branch") {
            self.reports.remove("b");
        }
        Ok(())
    }

    /// Ends the scope of a callee or a handler, and returns the reply to `end`.
    async fn end(&mut self, worked: Result<()>) -> Result<Value> {
        let prepared = async {
            worked?;
            self.flush().await?;
            self.prepare().await
        };
        let error = prepared.await.err();
        self.send_end(error).await
    }

    async fn send_end(&mut self, error: Option<Value>) -> Result<Value> {
        release(&mut self.branches).await;
        let reports = std::mem::take(&mut self.reports);
        let request = json!({
            "op": "end",
            "error": error,
            "branches": reports,
            "undone": std::mem::take(&mut self.undone),
            "hooks": !self.hooks.is_empty(),
            "next": self.is_worker && !self.is_initiator && error.is_none(),
        });
        match (self.request(&request).await, error) {
            (Err(lost), Some(earlier)) if lost["is_lost"] == true && !earlier["error"].is_null() => {
                Err(earlier)
            }
            (Err(_), Some(own)) if has_defect("hides-overlap") => Err(own),
            (reply, _) => reply,
        }
    }

    /// Ends the scope of an initiator. Returns whether its writes are visible.
    async fn commit(&mut self, worked: Result<()>) -> Result<bool> {
        let finishing = async {
            if !has_defect("prepares-after-error") {
                worked?;
            }
            self.flush().await?;
            self.prepare().await
        };
        let error = finishing.await.err();
        self.is_committing = error.is_none();
        Ok(self.send_end(error).await?["visible"] == true)
    }
}

fn outcome(result: Result<Value>) -> Json<Value> {
    Json(match result {
        Ok(output) => json!({ "outcome": "committed", "output": output }),
        Err(error) => {
            let kind = error["error"]
                .as_str()
                .filter(|kind| *kind != "failed")
                .unwrap_or("aborted");
            let outcome = match error["reason"].as_str() {
                None | Some("deadlock" | "overload" | "sibling") => kind,
                Some(reason) => reason,
            };
            json!({
                "outcome": outcome,
                "reason": error["reason"],
                "message": error["message"],
                "gtid": error["gtid"],
                "status": error["status"],
            })
        }
    })
}

fn in_doubt(gtid: &Value) -> Value {
    json!({ "error": "in_doubt", "gtid": gtid })
}

/// Returns whether the transaction has committed.
async fn resolve(gtid: &Value) -> Result<bool> {
    let request = json!({ "op": "resolve", "gtid": gtid });
    match Scope::open_within(Duration::from_secs(30), &request).await {
        Ok(resolved) => Ok(resolved.opening["outcome"] == "committed"),
        Err(error) if has_defect("hides-doubt") => Err(error),
        Err(_) => Err(in_doubt(gtid)),
    }
}

/// Runs the work once and commits it. Returns whether its writes are visible.
async fn attempt(scope: &mut Scope, body: &Value) -> Result<bool> {
    let limit = Duration::from_millis(body["cancel_after_ms"].as_u64().unwrap_or(u64::MAX));
    let worked = timeout(limit, scope.work(&body["ops"], 0))
        .await
        .unwrap_or_else(|_| Err(failure("cancelled")));
    conclude(scope, worked).await
}

/// Commits or aborts an initiator's scope, and runs its hooks. Returns whether its writes are visible.
async fn conclude(scope: &mut Scope, worked: Result<()>) -> Result<bool> {
    let ended = tokio::select! {
        biased;
        () = INTERRUPT.notified() => return Err(match has_defect("reports-interruption") {
            true => failure("interrupted"),
            false => in_doubt(&scope.opening["gtid"]),
        }),
        ended = scope.commit(worked) => ended,
    };
    let may_commit = scope.is_committing && !has_defect("skips-resolve");
    let is_visible = match ended {
        Err(error) if may_commit && (error["is_lost"] == true || error["error"] == "in_doubt") => {
            if !resolve(&scope.opening["gtid"]).await? {
                return Err(lost("aborted"));
            }
            false
        }
        ended => ended?,
    };
    run_hooks(std::mem::take(&mut scope.hooks)).await?;
    Ok(is_visible || has_defect("drops-visible"))
}

async fn run_hooks(hooks: Vec<String>) -> Result<()> {
    for event in hooks {
        if event.starts_with("write:") {
            run_on_pool("a", &insert_sql(&event)).await?;
        }
        note(&event, &Value::Null).await?;
    }
    Ok(())
}

/// Runs a callee's hooks once its branches have committed, or at once if it has no ticket.
async fn run_hooks_after_commit(hooks: Vec<String>, ticket: Value) -> Result<()> {
    let request = json!({ "op": "await_commit", "ticket": ticket });
    while !ticket.is_null() && !has_defect("runs-hooks-early") {
        match text(
            &Scope::open_within(Duration::from_secs(30), &request)
                .await?
                .opening["outcome"],
        ) {
            "committed" => break,
            "aborted" => return Ok(()),
            _ => {}
        }
    }
    run_hooks(hooks).await
}

/// Makes as many attempts as the agent allows. Returns the response to `/initiate`.
async fn transact(body: &Value) -> Result<Value> {
    let default_attempts = if has_defect("retries-by-default") { 3 } else { 1 };
    let max_attempts = body["max_attempts"].as_u64().unwrap_or(default_attempts);
    let patience = Duration::from_secs(if has_defect("never-repeats-begin") { 0 } else { 10 });
    let began_at = Instant::now();
    let mut ran_step = false;
    let mut attempts = 0;
    loop {
        let begin = json!({
            "op": "begin",
            "deadline_ms": body["deadline_ms"],
            "skip_visibility_wait": body["skip_visibility_wait"],
        });
        let mut scope = Scope::open_within(patience, &begin).await?;
        let mut error = match attempt(&mut scope, body).await {
            Ok(is_visible) => {
                return Ok(
                    json!({ "outcome": "committed", "visible": is_visible, "gtid": scope.opening["gtid"] }),
                );
            }
            Err(error) => error,
        };
        attempts += 1;
        ran_step |= scope.ran_step;
        if ran_step && matches!(error["status"].as_u64(), Some(502..=504)) {
            error["status"] = 500.into();
        }
        if max_attempts == 1 || !(error["error"] == "retry" || has_defect("retries-any-error")) {
            return Err(error);
        }
        if has_defect("has-own-retry-policy") && attempts < max_attempts {
            continue;
        }
        let retry = json!({
            "op": "retry",
            "attempts": attempts,
            "max_attempts": max_attempts,
            "elapsed_ms": began_at.elapsed().as_millis(),
            "ran_step": ran_step,
            "overloaded": error["reason"] == "overload",
        });
        match Scope::open_within(patience, &retry).await?.opening["delay_ms"].as_u64() {
            Some(delay_ms) => sleep(Duration::from_millis(delay_ms)).await,
            None => return Err(error),
        }
    }
}

async fn initiate(Json(body): Json<Value>) -> Json<Value> {
    match transact(&body).await {
        Ok(response) => Json(response),
        Err(error) => outcome(Err(error)),
    }
}

async fn report_outcome(Json(body): Json<Value>) -> Json<Value> {
    outcome(match resolve(&body["gtid"]).await {
        Ok(true) => Ok(Value::Null),
        Ok(false) => Err(failure("aborted")),
        Err(error) => Err(error),
    })
}

async fn unmarked(headers: HeaderMap, Json(body): Json<Value>) -> (StatusCode, Json<Value>) {
    if headers.contains_key("synod-context-bin") && !has_defect("has-no-middleware") {
        return (StatusCode::BAD_REQUEST, Json(failure("this route does not join")));
    }
    (StatusCode::OK, outcome(run_outside(&body["ops"][0], false).await))
}

async fn late(Json(body): Json<Value>) -> Json<Value> {
    let is_unguarded = body["on"] == "pool" && has_defect("drops-guard-after-scope");
    outcome(run_outside(&body, !is_unguarded).await)
}

async fn join(
    kind: Option<extract::Path<String>>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> (StatusCode, HeaderMap, String) {
    let context = headers
        .get("synod-context-bin")
        .map(|value| ("synod-context-bin", value.to_str().unwrap()));
    let kind = kind.map(|kind| kind.0).unwrap_or_default();
    let mode = match &*kind {
        "" => "required",
        "read" | "stale" if !has_defect("ignores-read-only") => "read_only",
        _ => "optional",
    };
    let mut request = match context.is_some() || mode == "required" {
        true => json!({ "op": "join", "method": "POST", "headers": BTreeMap::from_iter(context) }),
        false => json!({ "op": "begin" }),
    };
    request["route"] = format!("POST {kind}/join").into();
    request["mode"] = mode.into();
    request["stale_reads"] = (kind == "stale").into();
    let is_success = |status| status == 200 || (status == 303 && context.is_none());
    let mut is_refusal = false;
    let (mut status, reply) = match Scope::open(&request).await {
        Err(rejection) => (200, rejection),
        Ok(mut scope) => {
            let mut worked = scope.work(&body["ops"], 0).await;
            if scope.status == 0 {
                scope.status = if has_defect("assumes-status") { 200 } else { 500 };
            }
            if !is_success(scope.status) && !has_defect("ignores-status") {
                worked =
                    Err(json!({ "message": "rejected", "retryable": matches!(scope.status, 502 | 503) }));
            }
            if worked.is_ok() && scope.is_rollback_only {
                is_refusal = !has_defect("replaces-refusal");
                worked = Err(failure("rollback-only"));
            }
            let (Ok(ended) | Err(ended)) = scope.end(worked).await;
            if ended["error"].is_null() {
                tokio::spawn(run_hooks_after_commit(scope.hooks, ended["ticket"].clone()));
            }
            if scope.ran_step && matches!(scope.status, 502..=504) && !has_defect("invites-proxy") {
                scope.status = 500;
            }
            (scope.status, ended)
        }
    };
    let agent_knows_more = reply["reason"] == "overlap" || (status == 500 && !reply["reason"].is_null());
    let has_own_response = (!is_success(status) || is_refusal) && !agent_knows_more;
    if !has_own_response && !reply["error"].is_null() {
        status = reply["status"]
            .as_u64()
            .map_or(503, |status| u16::try_from(status).unwrap());
    }
    let headers = reply["headers"].as_object().into_iter().flatten();
    let headers = headers.map(|(name, value)| (name.parse().unwrap(), text(value).parse().unwrap()));
    let mut message = text(&reply["message"]).to_owned();
    if context.is_none() && mode != "required" && !has_defect("shows-internal-text") {
        let reference = format!("{:016x}", fastrand::u64(..));
        eprintln!("{reference}: {message}");
        message = format!("the request failed; reference {reference}");
    }
    (StatusCode::from_u16(status).unwrap(), headers.collect(), message)
}

/// Has no local transactions of its own, so it only stands for an SDK that notices one, or for one that does not.
async fn enclosed(Json(body): Json<Value>) -> Json<Value> {
    match has_defect("begins-in-local-transaction") {
        true => initiate(Json(body)).await,
        false => outcome(Err(failure(
            "a local transaction is open; begin the Synod transaction first",
        ))),
    }
}

async fn barrier(body: &Value) -> Result<Value> {
    let input = body["input"].to_string();
    let request = json!({
        "op": "barrier",
        "database": "a",
        "id": body["id"],
        "phase": body["phase"],
        "input": input,
        "timeout_ms": 23_000,
    });
    let mut scope = Scope::open(&request).await?;
    if !scope.opening["output"].is_null() {
        return Ok(scope.opening["output"].take());
    }
    let mut worked = scope.work(&body["ops"], 0).await;
    if worked.is_ok() && body["phase"] == "try" {
        let scripts = scope
            .request(&json!({ "op": "output", "output": body["output"].to_string() }))
            .await;
        worked = scripts
            .map(|scripts| scope.branches.get_mut("a").unwrap().scripts["end"] = scripts["end"].clone());
    }
    let may_commit = worked.is_ok();
    match scope.end(worked).await {
        Err(error) if may_commit && error["is_lost"] == true => Err(in_doubt(&Value::Null)),
        ended => Ok(ended?["output"].take()),
    }
}

async fn work_on(kind: &str, name: &str, timeout_ms: u64) -> Result<()> {
    let is_transactional = name == "transactions";
    let subscribe = json!({
        "op": "subscribe",
        "database": "a",
        kind: name,
        "timeout_ms": timeout_ms,
        "batch": name == "batches",
        "transactional": is_transactional,
    });
    let mut scope = Scope::open(&subscribe).await?;
    scope.is_initiator = is_transactional;
    loop {
        let job = scope.opening.clone();
        scope.opened_at = Instant::now();
        let handled = if let Some(messages) = job["messages"].as_array() {
            handle_until_timeout(&mut scope, messages).await
        } else if let Some(step) = job.get("step") {
            note(
                text(&step["phase"]),
                &serde_json::from_str(text(&step["input"])).unwrap(),
            )
            .await
        } else {
            scope.opening = scope.request(&json!({ "op": "next" })).await?;
            continue;
        };
        if let Err(error) = &handled {
            eprintln!("a handler of {name} failed: {error}");
        }
        if is_transactional {
            // The message's own retries follow an abort, and the next request notices a lost connection.
            _ = conclude(&mut scope, handled).await;
            scope.hooks.clear();
            scope.opening = Value::Null;
        } else {
            scope.opening = scope.end(handled).await?;
        }
    }
}

/// Dropping a future stops any handler. One that was in the operation `hang` stands for a thread that is still running.
async fn handle_until_timeout(scope: &mut Scope, messages: &[Value]) -> Result<()> {
    let timed_out = |message: &str| json!({ "message": message, "timed_out": true });
    let is_hung = |message: &Value| HUNG_MESSAGES.lock().unwrap().contains(&message["id"]);
    if messages.iter().any(is_hung) && !has_defect("repeats-hung-handler") {
        return Err(timed_out(
            "the handler of an earlier attempt is still running in this process; give its blocking calls a timeout",
        ));
    }
    let limit = Duration::from_millis(scope.opening["timeout_ms"].as_u64().unwrap()) + HANG_DELAY;
    let handled = timeout(limit, handle_messages(scope, messages)).await;
    if std::mem::take(&mut scope.is_hung) {
        HUNG_MESSAGES.lock().unwrap().push(messages[0]["id"].clone());
    }
    handled.unwrap_or_else(|_| Err(timed_out("the handler is still running after its timeout")))
}

async fn handle_messages(scope: &mut Scope, messages: &[Value]) -> Result<()> {
    let handled_count = if has_defect("drops-end-of-batch") {
        1
    } else {
        messages.len()
    };
    for message in &messages[..handled_count] {
        let ops = serde_json::from_slice(&body(message)).unwrap();
        scope.work(&ops, message["attempt"].as_u64().unwrap()).await?;
    }
    Ok(())
}

/// Runs a statement outside any scope, on the connection of an earlier one if that has leaked.
async fn run_outside(body: &Value, needs_leak: bool) -> Result<Value> {
    let mut sql = match LEAKED.lock().await.take() {
        Some(sql) => sql,
        None if needs_leak => return Err(json!({ "message": "the scope has ended" })),
        None => connect("a").await?,
    };
    sql.run(text(&body["sql"]))
        .await
        .map(|_| Value::Null)
        .map_err(sql_error)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let subjects = [
        ("topic", "events", 21_000),
        ("topic", "batches", 21_000),
        ("topic", "transactions", 21_000),
        ("step", "payment", 22_000),
    ];
    let hanging = ("topic", "hanging", 1_000);
    for (kind, name, timeout_ms) in subjects.repeat(2).into_iter().chain([hanging]) {
        tokio::spawn(async move {
            while work_on(kind, name, timeout_ms).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        });
    }
    let reset = async || {
        FIRST_AGENT.store(0, Ordering::Relaxed);
        outcome(Ok(Value::Null))
    };
    let interrupt = async || {
        INTERRUPT.notify_waiters();
        outcome(Ok(Value::Null))
    };
    let routes = Router::new()
        .route("/initiate", post(initiate))
        .route("/interrupt", post(interrupt))
        .route("/resolve", post(report_outcome))
        .route("/join", post(join))
        .route("/{kind}/join", post(join))
        .route("/unmarked/join", post(unmarked))
        .route(
            "/barrier",
            post(async |Json(body): Json<Value>| outcome(barrier(&body).await)),
        )
        .route("/enclosed", post(enclosed))
        .route("/late", post(late))
        .route(
            "/local",
            post(async |Json(body): Json<Value>| outcome(run_outside(&body, false).await)),
        )
        .route("/reset", post(reset));
    let listener = tokio::net::TcpListener::bind(var("LISTEN").unwrap())
        .await
        .unwrap();
    axum::serve(listener, routes).await.unwrap();
}
