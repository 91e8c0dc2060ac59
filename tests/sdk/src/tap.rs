//! A proxy between an adapter and its agent, which can stop at a point of the protocol, or replace a reply. It checks
//! all traffic against the protocol's schema.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use serde_json::Value;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;

use crate::schema;
use crate::wire::Wire;

/// A line that is about to be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    Request(&'static str),
    Reply(&'static str),
    /// The `end` with which a transactional consumer commits.
    JobCommitRequest,
    /// The reply to that.
    JobCommitReply,
}

/// Forwards the line when `()` is sent, and cuts the connection when it is dropped.
pub(crate) type Held = oneshot::Sender<()>;

type Breakpoint = (Point, oneshot::Sender<Held>);

#[derive(Clone, Debug, Default)]
pub(crate) struct Tap {
    breakpoint: Arc<Mutex<Option<Breakpoint>>>,
    replacements: Arc<Mutex<Vec<(Point, Value)>>>,
    scripts: Arc<Mutex<Option<Value>>>,
    version: Arc<Mutex<Option<u32>>>,
    lock_timeout_ms: Arc<Mutex<Option<u64>>>,
    latest_scope: Arc<Mutex<Vec<Value>>>,
    /// The values of `timeout_ms` in the requests `subscribe` and `barrier`.
    handler_timeouts: Arc<Mutex<BTreeSet<u64>>>,
    /// The messages of each job.
    batches: Arc<Mutex<Vec<Vec<Value>>>>,
    /// The first violation of the schema.
    violation: Arc<OnceLock<String>>,
}

impl Tap {
    pub(crate) fn start(path: &Path, agent: PathBuf) -> Self {
        let (listener, tap) = (UnixListener::bind(path).unwrap(), Self::default());
        let own = tap.clone();
        tokio::spawn(async move {
            while let Ok((app, _)) = listener.accept().await {
                tokio::spawn(own.clone().forward(Wire::new(app), agent.clone()));
            }
        });
        tap
    }

    /// Holds the next line at this point.
    pub(crate) fn stop_at(&self, point: Point) -> oneshot::Receiver<Held> {
        let (sender, reached) = oneshot::channel();
        *self.breakpoint.lock().unwrap() = Some((point, sender));
        reached
    }

    /// Cuts the next connection that reaches this point.
    pub(crate) fn cut_at(&self, point: Point) {
        drop(self.stop_at(point));
    }

    /// Sends `reply` to the next connection that reaches this point. At a request, the agent does not receive it. The reply
    /// gets the request's `seq`, unless it has one.
    pub(crate) fn reply_at(&self, point: Point, reply: Value) {
        self.replacements.lock().unwrap().push((point, reply));
    }

    /// Replaces these fields in the scripts of every branch on `a`, until the tap is disarmed.
    pub(crate) fn replace_scripts(&self, fields: Value) {
        *self.scripts.lock().unwrap() = Some(fields);
    }

    /// Replaces the protocol version in every `hello`, until the tap is disarmed.
    pub(crate) fn replace_version(&self, version: u32) {
        *self.version.lock().unwrap() = Some(version);
    }

    /// Replaces the limit on every scope's wait for a pool, until the tap is disarmed.
    pub(crate) fn replace_lock_timeout(&self, timeout_ms: u64) {
        *self.lock_timeout_ms.lock().unwrap() = Some(timeout_ms);
    }

    /// Returns the requests that the agent has served since the latest `begin`, including that.
    pub(crate) fn latest_scope(&self) -> Vec<Value> {
        self.latest_scope.lock().unwrap().clone()
    }

    pub(crate) fn handler_timeouts(&self) -> BTreeSet<u64> {
        self.handler_timeouts.lock().unwrap().clone()
    }

    /// Returns the messages of each job since the previous call.
    pub(crate) fn take_batches(&self) -> Vec<Vec<Value>> {
        std::mem::take(&mut self.batches.lock().unwrap())
    }

    pub(crate) fn violation(&self) -> Option<&String> {
        self.violation.get()
    }

    pub(crate) fn disarm(&self) {
        self.replacements.lock().unwrap().clear();
        self.breakpoint.lock().unwrap().take();
        self.scripts.lock().unwrap().take();
        self.version.lock().unwrap().take();
        self.lock_timeout_ms.lock().unwrap().take();
    }

    async fn forward(self, mut app: Wire, agent: PathBuf) -> io::Result<()> {
        let mut agent = Wire::new(UnixStream::connect(agent).await?);
        // Of the lines of workers, only those of a transactional consumer's commit are points.
        let mut is_worker = false;
        let mut is_transactional = false;
        loop {
            let mut request = tokio::select! {
                request = app.read() => request?,
                // The agent has closed the connection, possibly after a last reply.
                () = agent.interrupted() => return app.write(&agent.read().await?.to_string()).await,
            };
            self.note_violation(schema::check_request(&request));
            if request["op"] == "hello"
                && let Some(version) = *self.version.lock().unwrap()
            {
                request["version"] = version.into();
            }
            is_worker |= request["op"] == "subscribe";
            is_transactional |= request["transactional"] == true;
            if is_worker || request["op"] == "barrier" {
                self.handler_timeouts
                    .lock()
                    .unwrap()
                    .extend(request["timeout_ms"].as_u64());
            }
            let commits_job = is_transactional && request["op"] == "end" && request["error"].is_null();
            let is_request = |point| match point {
                Point::Request(op) => !is_worker && request["op"] == op,
                _ => commits_job && point == Point::JobCommitRequest,
            };
            let is_reply = |point| match point {
                Point::Reply(op) => !is_worker && request["op"] == op,
                _ => commits_job && point == Point::JobCommitReply,
            };
            self.pass(is_request).await?;
            if let Some(reply) = self.take_replacement(&request, is_request) {
                app.write(&reply.to_string()).await?;
                continue;
            }
            let mut reply = tokio::select! {
                biased;
                reply = agent.exchange(&request) => reply?,
                () = app.interrupted() => return Ok(()),
            };
            self.note_violation(schema::check_reply(&request, &reply));
            self.batches
                .lock()
                .unwrap()
                .extend(reply["messages"].as_array().cloned());
            if !is_worker && request["op"] != "hello" && request["op"] != "published" {
                self.record(&request);
                self.edit_scripts(&mut reply);
            }
            if let Some(field) = reply.get_mut("lock_timeout_ms")
                && let Some(timeout_ms) = *self.lock_timeout_ms.lock().unwrap()
            {
                *field = timeout_ms.into();
            }
            self.pass(is_reply).await?;
            let reply = self.take_replacement(&request, is_reply).unwrap_or(reply);
            app.write_reply(reply).await?;
        }
    }

    fn note_violation(&self, checked: Result<(), String>) {
        if let Err(violation) = checked {
            _ = self.violation.set(violation);
        }
    }

    fn record(&self, request: &Value) {
        let mut requests = self.latest_scope.lock().unwrap();
        if request["op"] == "begin" {
            requests.clear();
        }
        requests.push(request.clone());
    }

    fn edit_scripts(&self, reply: &mut Value) {
        let path = if reply["database"] == "a" {
            ""
        } else {
            "/branches/a"
        };
        if let Some(Value::Object(scripts)) = reply.pointer_mut(path)
            && let Some(Value::Object(fields)) = self.scripts.lock().unwrap().clone()
        {
            scripts.extend(fields);
        }
    }

    fn take_replacement(&self, request: &Value, is_here: impl Fn(Point) -> bool) -> Option<Value> {
        let mut replacements = self.replacements.lock().unwrap();
        let index = replacements.iter().position(|(point, _)| is_here(*point))?;
        let (_, mut reply) = replacements.remove(index);
        if reply["seq"].is_null() {
            reply["seq"] = request["seq"].clone();
        }
        Some(reply)
    }

    async fn pass(&self, is_here: impl Fn(Point) -> bool) -> io::Result<()> {
        let Some((_, reached)) = self
            .breakpoint
            .lock()
            .unwrap()
            .take_if(|(point, _)| is_here(*point))
        else {
            return Ok(());
        };
        let (held, released) = oneshot::channel();
        _ = reached.send(held);
        released.await.map_err(io::Error::other)
    }
}
