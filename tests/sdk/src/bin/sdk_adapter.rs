//! An adapter that speaks the agent's protocol directly, so that the agent is tested without another language. With
//! `INTEGRATION=breaks-N` it violates rule N, which shows that the harness notices.

use std::collections::BTreeMap;
use std::env::var;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use base64::Engine as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde_json::{Value, json};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::Wire;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};

/// An error in the format of the protocol: either a reply, or what `end` takes.
type Result<T> = std::result::Result<T, Value>;

static FIRST_AGENT: AtomicUsize = AtomicUsize::new(0);
static POOLS: [Semaphore; 2] = [const { Semaphore::const_new(2) }; 2];
/// A connection that has outlived its scope, which only a broken adapter keeps.
static LEAKED: Mutex<Option<Sql>> = Mutex::const_new(None);
static HTTP: LazyLock<reqwest::Client> = LazyLock::new(|| {
    let redirects = if breaks(5) {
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

fn breaks(rule: u32) -> bool {
    var("INTEGRATION").unwrap() == format!("breaks-{rule}")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn lost(error: impl std::fmt::Display) -> Value {
    json!({ "error": "retry", "message": error.to_string(), "retryable": true, "is_lost": true })
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn sql_error(error: sqlx::Error) -> Value {
    let Some(server) = error.as_database_error() else {
        return json!({ "message": error.to_string(), "retryable": true });
    };
    let number = server
        .try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>()
        .map(|one| one.number().to_string());
    json!({ "message": server.message(), "code": number.or(server.code().map(Into::into)) })
}

async fn note(event: &str, body: &Value) -> Result<()> {
    let request = HTTP
        .post(format!("{}/note/{event}", var("PEER").unwrap()))
        .body(text(body).to_owned());
    request.send().await.map(drop).map_err(lost)
}

async fn connect(database: &str) -> Result<Sql> {
    Sql::connect(&var(format!("DATABASE_{}", database.to_uppercase())).unwrap())
        .await
        .map_err(sql_error)
}

struct Branch {
    sql: Sql,
    end: Value,
    /// What an ORM would write at its last flush.
    unflushed: Vec<String>,
    _permit: SemaphorePermit<'static>,
}

struct Scope {
    wire: Wire,
    opening: Value,
    branches: BTreeMap<String, Branch>,
    hooks: Vec<String>,
    status: u16,
}

async fn exchange(wire: &mut Wire, request: &Value) -> Result<Value> {
    let seconds = match text(&request["op"]) {
        _ if breaks(8) => 3600,
        "begin" | "join" => 5,
        _ => 30,
    };
    timeout(Duration::from_secs(seconds), wire.request(request))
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
        let limit = Duration::from_secs(if breaks(8) { 3600 } else { 5 });
        let connected = timeout(limit, Wire::connect(Path::new(path)))
            .await
            .map_err(lost)
            .and_then(|wire| wire.map_err(lost));
        let wire = connected.inspect_err(|_| FIRST_AGENT.store(index + 1, Ordering::Relaxed))?;
        let mut scope = Self {
            wire,
            opening: Value::Null,
            branches: BTreeMap::new(),
            hooks: Vec::new(),
            status: 200,
        };
        scope.opening = scope.request(request).await?;
        Ok(scope)
    }

    async fn request(&mut self, request: &Value) -> Result<Value> {
        let mut reply = exchange(&mut self.wire, request).await?;
        reply["retryable"] = (reply["error"] == "retry").into();
        if reply["error"].is_null() {
            Ok(reply)
        } else {
            Err(reply)
        }
    }

    async fn enlist(&mut self, database: &str) -> Result<&mut Branch> {
        if !self.branches.contains_key(database) {
            let permit = POOLS[usize::from(database == "b")].acquire().await.unwrap();
            let scripts = self
                .request(&json!({ "op": "branch", "database": database }))
                .await?;
            let mut sql = connect(database).await?;
            if scripts["engine"] == "postgres" {
                sql.run("SET default_transaction_read_only = on")
                    .await
                    .map_err(sql_error)?;
                sql.run("BEGIN").await.map_err(sql_error)?;
            }
            for statement in scripts["begin"].as_array().unwrap() {
                sql.run(text(statement)).await.map_err(sql_error)?;
            }
            let branch = Branch {
                sql,
                end: scripts["end"].clone(),
                unflushed: Vec::new(),
                _permit: permit,
            };
            self.branches.insert(database.to_owned(), branch);
        }
        Ok(self.branches.get_mut(database).unwrap())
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
            self.enlist(database)
                .await?
                .sql
                .run(text(statement))
                .await
                .map_err(sql_error)?;
        } else if let Some(id) = is("orm") {
            self.enlist(database)
                .await?
                .unflushed
                .push(format!("INSERT INTO ledger VALUES ('{}')", text(id)));
        } else if let Some(ops) = is("publish") {
            let sql = &mut self.enlist(database).await?.sql;
            let routine = if matches!(sql, Sql::Postgres(_)) {
                "SELECT synod.publish"
            } else {
                "CALL synod_publish"
            };
            let body = ops.to_string().replace('\'', "''");
            sql.run(&format!(
                "{routine}('events', '{body}', '{}', NULL, NULL)",
                text(&op["key"])
            ))
            .await
            .map_err(sql_error)?;
        } else if is("call").is_some() {
            self.call(op).await?;
        } else if let Some(input) = is("step") {
            if breaks(10) {
                note("try", input).await?;
            }
            let request =
                json!({ "op": "try", "database": "a", "step": "payment", "input": input.to_string() });
            let step = self.request(&request).await?;
            note("try", input).await?;
            self.request(&json!({ "op": "tried", "id": step["id"], "output": "null" }))
                .await?;
        } else if let Some(name) = is("lock") {
            self.request(&json!({ "op": "lock", "name": name })).await?;
        } else if let Some(event) = is("note") {
            note(text(event), &Value::Null).await?;
        } else if let Some(event) = is("hook") {
            self.hooks.push(text(event).to_owned());
        } else if let Some(ms) = is("sleep") {
            sleep(Duration::from_millis(ms.as_u64().unwrap())).await;
        } else if let Some(status) = is("status") {
            self.status = u16::try_from(status.as_u64().unwrap()).unwrap();
        } else if is("keep").is_some() && breaks(3) {
            *LEAKED.lock().await = Some(connect(database).await?);
        } else if is("fail").is_some_and(|when| when == "permanent" || attempt == 1) {
            return Err(json!({ "message": "the work failed" }));
        }
        Ok(())
    }

    async fn call(&mut self, op: &Value) -> Result<()> {
        let url = format!("{}/join", text(&op["call"]));
        let call = self
            .request(&json!({ "op": "call", "method": "POST", "target": url }))
            .await?;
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
        let (status, votes, body) = match sending.await {
            Ok(response) => response,
            Err(error) => {
                return self
                    .request(&json!({ "op": "result", "call": call["call"], "error": lost(error) }))
                    .await
                    .map(drop);
            }
        };
        self.request(
            &json!({ "op": "result", "call": call["call"], "status": status.as_u16(), "votes": votes }),
        )
        .await?;
        match (op["discard"] == true, status.is_success()) {
            (true, _) => self
                .request(&json!({ "op": "discard", "call": call["call"] }))
                .await
                .map(drop),
            (_, true) => Ok(()),
            (_, false) => Err(json!({ "message": body })),
        }
    }

    async fn prepare(&mut self) -> Result<()> {
        for (database, branch) in &mut self.branches {
            for statement in branch.unflushed.drain(..) {
                match breaks(1) {
                    true => connect(database)
                        .await?
                        .run(&statement)
                        .await
                        .map_err(sql_error)?,
                    false => branch.sql.run(&statement).await.map_err(sql_error)?,
                };
            }
            for statement in branch.end.as_array().unwrap() {
                branch.sql.run(text(statement)).await.map_err(sql_error)?;
            }
        }
        Ok(())
    }

    /// Prepares if the work has succeeded, closes the connections, and returns the reply to `end`.
    async fn end(&mut self, mut result: Result<()>) -> Result<Value> {
        if result.is_ok() || breaks(2) {
            result = self.prepare().await;
        }
        for (_, branch) in std::mem::take(&mut self.branches) {
            if breaks(9) && result.is_err() {
                *LEAKED.lock().await = Some(branch.sql);
            }
        }
        self.request(&json!({ "op": "end", "error": result.err() })).await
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
            json!({ "outcome": error["reason"].as_str().unwrap_or(kind), "message": error["message"] })
        }
    })
}

async fn attempt(body: &Value) -> Result<Value> {
    let mut scope = Scope::open(&json!({ "op": "begin", "deadline_ms": body["deadline_ms"] })).await?;
    let limit = Duration::from_millis(body["cancel_after_ms"].as_u64().unwrap_or(u64::MAX));
    let worked = timeout(limit, scope.work(&body["ops"], 0))
        .await
        .unwrap_or_else(|_| Err(json!({ "message": "cancelled" })));
    let has_worked = worked.is_ok();
    match scope.end(worked).await {
        Err(error)
            if has_worked && !breaks(7) && (error["is_lost"] == true || error["error"] == "in_doubt") =>
        {
            loop {
                match Scope::open(&json!({ "op": "resolve", "gtid": scope.opening["gtid"] })).await {
                    Ok(resolved) if resolved.opening["outcome"] == "committed" => break,
                    Ok(_) => return Err(lost("aborted")),
                    Err(_) => sleep(Duration::from_millis(100)).await,
                }
            }
        }
        ended => drop(ended?),
    }
    for event in scope.hooks {
        note(&event, &Value::Null).await?;
    }
    Ok(Value::Null)
}

async fn initiate(Json(body): Json<Value>) -> Json<Value> {
    for _ in 1..body["max_attempts"].as_u64().unwrap_or(20) {
        match attempt(&body).await {
            Err(error) if error["error"] == "retry" || breaks(4) => {
                sleep(Duration::from_millis(fastrand::u64(..200))).await;
            }
            result => return outcome(result),
        }
    }
    outcome(attempt(&body).await)
}

async fn join(headers: HeaderMap, Json(body): Json<Value>) -> (StatusCode, HeaderMap, String) {
    let context = headers
        .get("synod-context-bin")
        .map(|value| ("synod-context-bin", value.to_str().unwrap()));
    let request = json!({ "op": "join", "method": "POST", "headers": BTreeMap::from_iter(context) });
    let (mut status, reply) = match Scope::open(&request).await {
        Err(rejection) => (200, rejection),
        Ok(mut scope) => {
            let mut worked = scope.work(&body["ops"], 0).await;
            if scope.status != 200 && !breaks(6) {
                worked = Err(json!({ "message": "rejected" }));
            }
            let (Ok(ended) | Err(ended)) = scope.end(worked).await;
            (scope.status, ended)
        }
    };
    if status == 200 && !reply["error"].is_null() {
        status = reply["status"]
            .as_u64()
            .map_or(503, |status| u16::try_from(status).unwrap());
    }
    let headers = reply["headers"].as_object().into_iter().flatten();
    let headers = headers.map(|(name, value)| (name.parse().unwrap(), text(value).parse().unwrap()));
    (
        StatusCode::from_u16(status).unwrap(),
        headers.collect(),
        text(&reply["message"]).to_owned(),
    )
}

async fn barrier(body: &Value) -> Result<Value> {
    let input = body["input"].to_string();
    let request =
        json!({ "op": "barrier", "database": "a", "id": body["id"], "phase": body["phase"], "input": input });
    let mut scope = Scope::open(&request).await?;
    if !scope.opening["output"].is_null() {
        return Ok(scope.opening["output"].take());
    }
    let mut worked = scope.work(&body["ops"], 0).await;
    if worked.is_ok() && body["phase"] == "try" {
        let scripts = scope
            .request(&json!({ "op": "output", "output": body["output"].to_string() }))
            .await;
        worked = scripts.map(|scripts| scope.branches.get_mut("a").unwrap().end = scripts["end"].clone());
    }
    Ok(scope.end(worked).await?["output"].take())
}

async fn work_on(kind: &str, name: &str) -> Result<()> {
    let mut scope = Scope::open(&json!({ "op": "subscribe", "database": "a", kind: name })).await?;
    loop {
        let job = scope.request(&json!({ "op": "next" })).await?;
        let handled = if let Some(message) = job.get("message") {
            let body = base64::engine::general_purpose::STANDARD
                .decode(text(&message["body"]))
                .unwrap();
            scope
                .work(
                    &serde_json::from_slice(&body).unwrap(),
                    message["attempt"].as_u64().unwrap(),
                )
                .await
        } else if let Some(step) = job.get("step") {
            note(
                text(&step["phase"]),
                &serde_json::from_str(text(&step["input"])).unwrap(),
            )
            .await
        } else {
            continue;
        };
        scope.end(handled).await?;
    }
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
    for (kind, name) in [("topic", "events"), ("step", "payment")].repeat(2) {
        tokio::spawn(async move {
            while work_on(kind, name).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        });
    }
    let reset = async || {
        FIRST_AGENT.store(0, Ordering::Relaxed);
        outcome(Ok(Value::Null))
    };
    let routes = Router::new()
        .route("/initiate", post(initiate))
        .route("/join", post(join))
        .route(
            "/barrier",
            post(async |Json(body): Json<Value>| outcome(barrier(&body).await)),
        )
        .route(
            "/late",
            post(async |Json(body): Json<Value>| outcome(run_outside(&body, true).await)),
        )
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
