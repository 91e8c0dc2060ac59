//! Runs a program through Synod. Each of three services has a database, and two instances of the library and of the agent.
//! Calls exchange their real headers, without a transport.

use std::path::PathBuf;
use std::sync::Mutex;

use futures::future::join_all;
use reqwest::header::HeaderMap;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Executor as _, Row as _, raw_sql};
use synod::call::{CONTEXT_HEADER, OutgoingCall, RouteMode, VOTES_HEADER};
use synod::stores::mysql::MySqlDatabase;
use synod::stores::postgres::PostgresDatabase;
use synod::{Attached, BoxError, Participant, RetryOptions, TransactionHandle};
use synod_sdk_tests::sql::{Sql, join_script};
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::{Engine, World};

use super::program::{Action, Handler, Mode, Program, Reads, read_sql};

pub(super) const DATABASES: [&str; 3] = ["a", "b", "c"];

type Result<T> = std::result::Result<T, BoxError>;

#[derive(Clone, Copy)]
pub(super) enum Keys {
    Truthful,
    Unique,
}

pub(super) struct Services {
    engine: Engine,
    pools: [ConnectionPool; 3],
    instances: Vec<Instance>,
}

/// The connections of an application that uses the agent.
struct ConnectionPool {
    url: String,
    idle: Mutex<Vec<Sql>>,
}

struct Instance {
    agent: PathBuf,
    participant: Participant,
    databases: Vec<LibraryDatabase>,
}

enum LibraryDatabase {
    Postgres(Attached<PostgresDatabase>),
    MySql(Attached<MySqlDatabase>),
}

impl Services {
    pub(super) async fn start(world: &mut World) -> Self {
        world.server.create_database("c").unwrap();
        let urls = DATABASES.map(|name| world.database_url(name));
        let variables = [
            ("SYNOD_DATABASES__A__URL", &*urls[0]),
            ("SYNOD_DATABASES__B__URL", &*urls[1]),
            ("SYNOD_DATABASES__C__URL", &*urls[2]),
        ];
        let engine = world.adapter.engine;
        let mut instances = Vec::new();
        for index in 0..2 {
            world.agents[index].take().unwrap().kill().await;
            world.start_agent_with(index, &variables).await;
            let participant = world.cluster.participant().await;
            let mut databases = Vec::new();
            for url in &urls {
                databases.push(LibraryDatabase::attach(&participant, engine, url).await.unwrap());
            }
            instances.push(Instance {
                agent: world.socket(index),
                participant,
                databases,
            });
        }
        let pools = urls.map(|url| ConnectionPool {
            url,
            idle: Mutex::default(),
        });
        Self {
            engine,
            pools,
            instances,
        }
    }

    /// Returns what the program has read if it commits, and otherwise its error.
    pub(super) async fn run(&self, program: &Program, keys: Keys) -> std::result::Result<Reads, String> {
        let shorter_lock_wait = match self.engine {
            _ if program.must_commit() => "",
            Engine::Postgres => "SET LOCAL lock_timeout = 50;",
            _ => "SET innodb_lock_wait_timeout = 1;",
        };
        let run = ProgramRun {
            services: self,
            keys,
            shorter_lock_wait,
        };
        run.handle(&program.initiator, None)
            .await
            .result
            .map_err(|error| error.to_string())
    }
}

struct ProgramRun<'a> {
    services: &'a Services,
    keys: Keys,
    /// Precedes each write, so that a program that waits for its own lock fails sooner.
    shorter_lock_wait: &'static str,
}

struct CallResponse {
    result: Result<Reads>,
    headers: HeaderMap,
}

impl CallResponse {
    fn status(&self) -> StatusCode {
        if self.result.is_ok() {
            StatusCode::OK
        } else {
            StatusCode::CONFLICT
        }
    }
}

/// What a handler does through the library or through the agent.
trait HandlerScope {
    type Call;

    async fn declare_key(&mut self, key: u32) -> Result<()>;

    async fn execute(&mut self, sql: String) -> Result<Vec<String>>;

    async fn start_call(&mut self) -> Result<(Self::Call, HeaderMap)>;

    /// Ignores all errors, as a careless application would.
    async fn finish_call(&mut self, call: Self::Call, response: &CallResponse, is_discarded: bool);
}

impl ProgramRun<'_> {
    /// `request` is `None` for the initiator.
    async fn handle(&self, handler: &Handler, request: Option<&HeaderMap>) -> CallResponse {
        let instance = &self.services.instances[handler.instance];
        match handler.uses_agent {
            true => Box::pin(self.handle_with_agent(instance, handler, request)).await,
            false => Box::pin(self.handle_with_library(instance, handler, request)).await,
        }
    }

    async fn work(&self, scope: &mut impl HandlerScope, handler: &Handler) -> Result<Reads> {
        match (self.keys, handler.key) {
            (Keys::Unique, _) => scope.declare_key(handler.number).await?,
            (Keys::Truthful, Some(key)) => scope.declare_key(key).await?,
            (Keys::Truthful, None) => {}
        }
        let mut reads = Reads::new();
        for action in &handler.actions {
            match action {
                Action::Read(row) => {
                    let value = scope.execute(read_sql("actual", *row)).await?;
                    reads.entry(handler.number).or_default().extend(value);
                }
                Action::Write(row) => {
                    let update = handler.write_sql("actual", *row);
                    scope
                        .execute(format!("{}{update}", self.shorter_lock_wait))
                        .await?;
                }
                Action::Calls(callees) => {
                    for result in self.call(scope, callees).await? {
                        if result.is_ok() || !handler.ignores_failed_calls {
                            reads.extend(result?);
                        }
                    }
                }
            }
        }
        if handler.fails {
            Err("the handler fails".into())
        } else {
            Ok(reads)
        }
    }

    /// Makes parallel calls, and returns the results of those that are not discarded.
    async fn call(&self, scope: &mut impl HandlerScope, callees: &[Handler]) -> Result<Vec<Result<Reads>>> {
        let mut calls = Vec::new();
        for callee in callees {
            let (call, headers) = scope.start_call().await?;
            calls.push(async move { (callee, call, self.handle(callee, Some(&headers)).await) });
        }
        let mut results = Vec::new();
        for (callee, call, response) in join_all(calls).await {
            scope.finish_call(call, &response, callee.is_discarded).await;
            results.extend((!callee.is_discarded).then_some(response.result));
        }
        Ok(results)
    }

    async fn handle_with_library(
        &self,
        instance: &Instance,
        handler: &Handler,
        request: Option<&HeaderMap>,
    ) -> CallResponse {
        let work = async |txn: &TransactionHandle| {
            if handler.mode == Mode::StaleReads {
                txn.accept_stale_reads()?;
            }
            let database = &instance.databases[handler.service];
            self.work(&mut LibraryScope { txn, database }, handler).await
        };
        let Some(request) = request else {
            let once = RetryOptions::default().max_attempts(1);
            let result = instance
                .participant
                .transaction_with(once, async |txn| work(&txn).await)
                .await;
            return CallResponse {
                result: result.map(|(reads, _)| reads),
                headers: HeaderMap::new(),
            };
        };
        let mode = if handler.mode == Mode::Writing {
            RouteMode::Required
        } else {
            RouteMode::ReadOnly
        };
        let accepted =
            instance
                .participant
                .accept_route(&handler.number.to_string(), mode, &Method::POST, request);
        let accepted = accepted.unwrap().unwrap();
        let txn = accepted.join();
        let (served, headers) = accepted
            .serve(work(&txn), |result| {
                result.as_ref().err().map(ToString::to_string)
            })
            .await;
        CallResponse {
            result: served.unwrap_or_else(|error| Err(error.into())),
            headers,
        }
    }

    async fn handle_with_agent(
        &self,
        instance: &Instance,
        handler: &Handler,
        request: Option<&HeaderMap>,
    ) -> CallResponse {
        let opening = match request {
            None => json!({ "op": "begin" }),
            Some(request) => json!({
                "op": "join",
                "method": "POST",
                "headers": { CONTEXT_HEADER.as_str(): request[CONTEXT_HEADER].to_str().unwrap() },
                "route": handler.number.to_string(),
                "mode": if handler.mode == Mode::Writing { "required" } else { "read_only" },
                "stale_reads": handler.mode == Mode::StaleReads,
            }),
        };
        let mut scope = AgentScope {
            wire: Wire::connect(&instance.agent).await.unwrap(),
            database: DATABASES[handler.service],
            pool: &self.services.pools[handler.service],
            scripts: Value::Null,
            connection: None,
            reports: json!({}),
        };
        scope.scripts = scope.request(opening).await.unwrap()["branches"][scope.database].clone();
        let worked = self.work(&mut scope, handler).await;
        let reply = scope.end(&worked).await;
        CallResponse {
            headers: headers_of(&reply),
            result: into_result(reply).and(worked),
        }
    }
}

// ---- the library ----

impl LibraryDatabase {
    async fn attach(participant: &Participant, engine: Engine, url: &str) -> Result<Self> {
        Ok(match engine {
            Engine::Postgres => Self::Postgres(participant.attach(PostgresDatabase::open(url).await?).await?),
            _ => Self::MySql(participant.attach(MySqlDatabase::open(url).await?).await?),
        })
    }
}

struct LibraryScope<'a> {
    txn: &'a TransactionHandle,
    database: &'a LibraryDatabase,
}

impl HandlerScope for LibraryScope<'_> {
    type Call = OutgoingCall;

    async fn declare_key(&mut self, key: u32) -> Result<()> {
        Ok(self.txn.independent_by(key)?)
    }

    async fn execute(&mut self, sql: String) -> Result<Vec<String>> {
        let query = raw_sql(AssertSqlSafe(sql));
        match self.database {
            LibraryDatabase::Postgres(database) => {
                let mut tx = self.txn.begin(database).await?;
                let rows = tx.fetch_all(query).await?;
                tx.end();
                Ok(rows.iter().map(|row| row.get_unchecked(0)).collect())
            }
            LibraryDatabase::MySql(database) => {
                let mut tx = self.txn.begin(database).await?;
                let rows = tx.fetch_all(query).await?;
                tx.end();
                Ok(rows.iter().map(|row| row.get_unchecked(0)).collect())
            }
        }
    }

    async fn start_call(&mut self) -> Result<(OutgoingCall, HeaderMap)> {
        let call = self.txn.start_call(&Method::POST, "a service")?;
        let headers = call.headers();
        Ok((call, headers))
    }

    async fn finish_call(&mut self, call: OutgoingCall, response: &CallResponse, is_discarded: bool) {
        let id = call.id();
        _ = call.complete(response.status(), &response.headers);
        if is_discarded {
            _ = self.txn.discard(id);
        }
    }
}

// ---- the agent ----

struct AgentScope<'a> {
    wire: Wire,
    database: &'static str,
    pool: &'a ConnectionPool,
    /// The branch's scripts, or the offered ones while they are valid.
    scripts: Value,
    connection: Option<Sql>,
    reports: Value,
}

impl AgentScope<'_> {
    async fn request(&mut self, request: Value) -> Result<Value> {
        into_result(self.wire.request(&request).await.unwrap())
    }

    async fn enlist(&mut self) -> Result<Sql> {
        if self.scripts.is_null() {
            self.scripts = self
                .request(json!({ "op": "branch", "database": self.database }))
                .await?;
        }
        self.reports[self.database] = json!({});
        let idle = self.pool.idle.lock().unwrap().pop();
        let mut connection = match idle {
            Some(connection) => connection,
            None => Sql::connect(&self.pool.url).await?,
        };
        if self.scripts["engine"] == "postgres" {
            connection.run("BEGIN").await?;
        }
        connection
            .run(&join_script(&self.scripts, &self.scripts["begin"], false))
            .await?;
        Ok(connection)
    }

    /// After an error, closing the connection rolls the branch back.
    async fn end(mut self, worked: &Result<Reads>) -> Value {
        if let Some(mut connection) = self.connection.take().filter(|_| worked.is_ok()) {
            let script = join_script(&self.scripts, &self.scripts["end"], true);
            self.reports[self.database]["receipt"] = connection.run(&script).await.unwrap().pop().into();
            self.pool.idle.lock().unwrap().push(connection);
        }
        let error = worked
            .as_ref()
            .err()
            .map(|error| json!({ "message": error.to_string() }));
        let end = json!({ "op": "end", "branches": self.reports, "error": error });
        self.wire.request(&end).await.unwrap()
    }
}

impl HandlerScope for AgentScope<'_> {
    type Call = Value;

    async fn declare_key(&mut self, key: u32) -> Result<()> {
        self.request(json!({ "op": "independent", "key": key.to_string() }))
            .await
            .map(drop)
    }

    async fn execute(&mut self, sql: String) -> Result<Vec<String>> {
        if self.connection.is_none() {
            self.connection = Some(self.enlist().await?);
        }
        Ok(self.connection.as_mut().unwrap().run(&sql).await?)
    }

    async fn start_call(&mut self) -> Result<(Value, HeaderMap)> {
        if self.connection.is_none() {
            self.scripts = Value::Null;
        }
        let call = json!({ "op": "call", "method": "POST", "target": "a service", "branches": self.reports });
        let reply = self.request(call).await?;
        Ok((reply["call"].clone(), headers_of(&reply)))
    }

    async fn finish_call(&mut self, call: Value, response: &CallResponse, is_discarded: bool) {
        let votes = response.headers[VOTES_HEADER].to_str().unwrap();
        let status = response.status().as_u16();
        _ = self
            .request(json!({ "op": "result", "call": call, "status": status, "votes": votes }))
            .await;
        if is_discarded {
            _ = self.request(json!({ "op": "discard", "call": call })).await;
        }
    }
}

fn into_result(reply: Value) -> Result<Value> {
    if reply["error"].is_null() {
        Ok(reply)
    } else {
        Err(reply["message"].to_string().into())
    }
}

fn headers_of(reply: &Value) -> HeaderMap {
    let headers = reply["headers"].as_object().into_iter().flatten();
    headers
        .map(|(name, value)| (name.parse().unwrap(), value.as_str().unwrap().parse().unwrap()))
        .collect()
}
