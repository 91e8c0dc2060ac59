//! Uses every feature that has a table, once through the agent and once through the library.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use synod::inbox::{Delivery, Inbox};
use synod::locks::FencingToken;
use synod::outbox::{Consumer, Message, Outbox};
use synod::resource::FencingStore;
use synod::steps::{Barrier, BarrierStore, Step, StepContext, StepId, StepStore, Steps};
use synod::{BoxError, Participant};
use synod_rigs::STEP_TIMEOUT;
use synod_rigs::process::{ChildProcess, command};
use synod_sdk_tests::application::{Application, publish_script, request, run_work};
use synod_sdk_tests::sql::Sql;
use synod_sdk_tests::wire::Wire;
use synod_sdk_tests::worker::Worker;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

pub(super) const SERVICE: &str = "shop";
pub(super) const TOPIC: &str = "placed";

/// Long enough for several polls, and for a review of the blocked rows.
const IDLE_TIME: Duration = Duration::from_millis(1200);

const RECORD_EFFECT: &str = "INSERT INTO effects (body) VALUES ('done')";

pub(super) struct Agent {
    process: ChildProcess,
    socket: PathBuf,
    url: String,
    /// Keeps the topic's relay running.
    worker: tokio::sync::Mutex<Worker>,
    _directory: TempDir,
}

impl Agent {
    pub(super) async fn start(url: &str, coordinator: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let mut agent = command("synod");
        agent
            .args(["agent", "--name", SERVICE, "--database", url])
            .args([
                "--endpoints",
                coordinator.trim_start_matches("http://"),
                "--listen",
            ])
            .arg(&socket);
        let mut process = ChildProcess::start("agent", agent, directory.path());
        process.line("listening").await;
        let worker = Worker::subscribe(&socket, json!({ "topic": TOPIC, "batch": true })).await;
        Self {
            process,
            socket,
            url: url.to_owned(),
            worker: worker.into(),
            _directory: directory,
        }
    }

    pub(super) async fn stop(self) {
        drop(self.worker);
        assert_eq!(self.process.terminate().await, Some(0));
    }

    pub(super) async fn run_features(&self) {
        let application = Application::new(&self.socket, &self.url);
        application
            .client()
            .await
            .unwrap()
            .commit(RECORD_EFFECT)
            .await
            .unwrap();
        self.handle_messages().await;
        let step = self.run_steps().await;
        self.guard_step(&step).await;
        sleep(IDLE_TIME).await;
    }

    /// The first message is retried, and the others of its key then share a batch.
    async fn handle_messages(&self) {
        const MESSAGE_COUNT: u32 = 8;
        let publish = publish_script(&self.url, TOPIC, 0..MESSAGE_COUNT, 1);
        Sql::connect(&self.url)
            .await
            .unwrap()
            .run(&publish)
            .await
            .unwrap();
        let mut worker = self.worker.lock().await;
        worker.next().await;
        worker.end(json!({ "message": "not yet" })).await;
        let mut handled_count = 0;
        while handled_count < MESSAGE_COUNT as usize {
            let job = request(&mut worker.0, json!({ "op": "next" })).await.unwrap();
            if let Some(messages) = job["messages"].as_array() {
                worker.commit(&self.url).await;
                handled_count += messages.len();
            }
        }
    }

    /// Confirms one step and cancels another, whose id it returns.
    async fn run_steps(&self) -> Value {
        let mut worker = Worker::subscribe(&self.socket, json!({ "step": Payment::NAME })).await;
        let mut wire = Wire::connect(&self.socket).await.unwrap();
        let mut id = Value::Null;
        for error in [Value::Null, json!({ "message": "refused" })] {
            request(&mut wire, json!({ "op": "begin" })).await.unwrap();
            let step = json!({ "op": "try", "step": Payment::NAME, "input": "null" });
            id = request(&mut wire, step).await.unwrap()["id"].take();
            request(&mut wire, json!({ "op": "tried", "id": id, "output": "null" }))
                .await
                .unwrap();
            wire.request(&json!({ "op": "end", "error": error, "branches": {} }))
                .await
                .unwrap();
            worker.next().await;
            worker.end(Value::Null).await;
        }
        id
    }

    async fn guard_step(&self, id: &Value) {
        let mut wire = Wire::connect(&self.socket).await.unwrap();
        let mut sql = Sql::connect(&self.url).await.unwrap();
        for phase in ["try", "confirm"] {
            let barrier = json!({ "op": "barrier", "id": id, "phase": phase, "input": "null" });
            request(&mut wire, barrier).await.unwrap();
            let scripts = request(&mut wire, json!({ "op": "branch" })).await.unwrap();
            run_work(&mut sql, &scripts, RECORD_EFFECT).await.unwrap();
            request(&mut wire, json!({ "op": "end" })).await.unwrap();
        }
    }
}

/// Reports the id of each step that it confirms or cancels.
struct Payment(mpsc::UnboundedSender<StepId>);

impl Step for Payment {
    const NAME: &str = "payment";
    type Input = ();
    type Output = ();
    type Error = BoxError;

    async fn on_try(&self, _: StepContext, (): &()) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_confirm(&self, step: StepContext, (): (), (): ()) -> Result<(), BoxError> {
        Ok(self.0.send(step.id)?)
    }

    async fn on_cancel(&self, step: StepContext, (): ()) -> Result<(), BoxError> {
        Ok(self.0.send(step.id)?)
    }
}

pub(super) async fn run_library<S: StepStore + BarrierStore + FencingStore>(store: S, coordinator: &str) {
    let participant = Participant::builder()
        .coordinators([coordinator])
        .connect()
        .await
        .unwrap();
    let database = participant.attach(store.clone()).await.unwrap();
    let (applied, mut applied_bodies) = mpsc::unbounded_channel();
    let handle = move |message: Delivery, _| {
        let applied = applied.clone();
        async move {
            match message.body == "flaky" && message.attempt == 1 {
                true => Err("not yet".into()),
                false => Ok(applied.send(message.body)?),
            }
        }
    };
    let inbox = Inbox::builder(&store, SERVICE)
        .handle(TOPIC, handle)
        .open()
        .await
        .unwrap();
    let consumer = Consumer::new(SERVICE, inbox.clone()).topic(TOPIC);
    let outbox = Outbox::builder(&store).consumer(consumer).open().await.unwrap();
    let (ended, mut ended_steps) = mpsc::unbounded_channel();
    let steps = Steps::builder(&database, SERVICE)
        .step(Payment(ended))
        .open()
        .await
        .unwrap();

    // One transaction commits, and one aborts.
    let mut step = None;
    for commits in [true, false] {
        let txn = participant.begin();
        steps.run::<Payment>(&txn, &()).await.unwrap();
        let mut tx = txn.begin(&database).await.unwrap();
        store
            .record_token(&mut tx, "lock", FencingToken(1))
            .await
            .unwrap();
        let message = |body: &'static str| Message::new(TOPIC, body).key("library");
        let messages = [
            message("flaky"),
            message("scheduled").delay(Duration::from_millis(1)),
        ];
        outbox.publish_many(&mut tx, messages).await.unwrap();
        outbox.publish(&mut tx, message("plain")).await.unwrap();
        tx.end();
        match commits {
            true => drop(txn.commit().await.unwrap()),
            false => drop(txn),
        }
        step = timeout(STEP_TIMEOUT, ended_steps.recv()).await.unwrap();
    }

    // A message from a broker is parked and retried, and then arrives again.
    let step = step.unwrap();
    let intake = inbox.intake().await.unwrap();
    let from_broker = Delivery::new("broker", step.to_string(), TOPIC)
        .with_key("k")
        .with_body("flaky");
    intake.accept(vec![from_broker.clone()]).await;
    let mut pending = vec!["flaky", "flaky", "plain", "scheduled"];
    while !pending.is_empty() {
        let body = timeout(STEP_TIMEOUT, applied_bodies.recv())
            .await
            .unwrap()
            .unwrap();
        if let Some(index) = pending.iter().position(|expected| body == expected) {
            pending.remove(index);
        }
    }
    intake.accept(vec![from_broker]).await;

    let barrier = Barrier::builder(&store, SERVICE).open().await.unwrap();
    let succeed = async |_| Ok::<_, BoxError>(());
    barrier.on_try(step, &(), succeed).await.unwrap();
    barrier.on_confirm(step, &(), succeed).await.unwrap();
    sleep(IDLE_TIME).await;
}
