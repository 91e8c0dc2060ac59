//! The fixtures of the tests of TCC and saga steps. The tests are in `shared/steps.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use synod::steps::StepStore;
use synod::steps::Steps;
use synod::{Attached, Participant, Transaction, TransactionHandle, TransactionOptions};
use synod_coordinator::config::ReplicaSettings;
use synod_coordinator::connection_limit::ConnectionLimiter;
use synod_coordinator::log::{Log, LogIdentity, LogOptions, MemoryDisk, Storage};
use synod_coordinator::security::Security;
use synod_coordinator::server::{Platform, load, run_on};
use synod_proto::environment::WallClock;
use synod_proto::ids::{Incarnation, ProcessNonce, ReplicaId};
use synod_proto::net::Connector;
use synod_rigs::process::{ChildProcess, ReservedPort};
use synod_rigs::provider::Provider;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;

const DEADLINE: Duration = Duration::from_secs(300);

pub(crate) fn begin(participant: &Participant) -> Transaction {
    participant
        .begin_with(TransactionOptions::default().deadline(DEADLINE))
        .unwrap()
}

/// An instance of the service in the test's process.
pub(crate) struct Instance<S: StepStore> {
    pub(crate) participant: Participant,
    pub(crate) database: Attached<S>,
    pub(crate) steps: Steps<S>,
    /// How far the participant's clock is ahead.
    skew_ms: Arc<AtomicU64>,
}

impl<S: StepStore> Instance<S> {
    pub(crate) async fn start(coordinator: &Coordinator, store: S, provider: &Provider) -> Self {
        let skew_ms = Arc::<AtomicU64>::default();
        let (clock, skew) = (coordinator.clock.clone(), skew_ms.clone());
        let clock = WallClock::new(move || clock.now().plus(skew.load(Ordering::SeqCst)));
        let participant = coordinator.participant_with(clock).await;
        let database = participant.attach(store).await.unwrap();
        Self {
            steps: provider.open(&database).await,
            participant,
            database,
            skew_ms,
        }
    }

    pub(crate) async fn pay(&self, txn: &TransactionHandle, name: &str) {
        self.steps.run::<Provider>(txn, &name.to_owned()).await.unwrap();
    }

    /// Moves this instance's clock, and no other, past the deadlines of all transactions.
    pub(crate) fn pass_deadlines(&self) {
        let skew_ms = DEADLINE.as_millis().try_into().unwrap();
        self.skew_ms.store(skew_ms, Ordering::SeqCst);
    }
}

/// An instance of the service in its own process. Its tries are not recorded, and its confirms and cancels hang.
pub(crate) struct ChildInstance {
    process: ChildProcess,
    port: ReservedPort,
    _logs: tempfile::TempDir,
}

impl ChildInstance {
    pub(crate) async fn start(coordinator: &Coordinator, url: &str) -> Self {
        let (port, logs) = (ReservedPort::take(), tempfile::tempdir().unwrap());
        let arguments = ["steps", &port.address(), url, &coordinator.address];
        let process = crate::bank::start_service("service", arguments, logs.path()).await;
        Self {
            process,
            port,
            _logs: logs,
        }
    }

    /// Runs a step in a call, whose branch is prepared when this returns.
    pub(crate) async fn pay(&mut self, txn: &TransactionHandle, name: &str) {
        let response = txn.send(self.request(name)).await;
        response.unwrap().error_for_status().unwrap();
        self.process.line("trying").await;
    }

    /// Starts the step `interrupted` in a call, and kills the process during the try.
    pub(crate) async fn kill_during_try(mut self, txn: &TransactionHandle) {
        let request = self.request("interrupted");
        let (response, ()) = tokio::join!(txn.send(request), async {
            self.process.line("trying").await;
            self.process.kill().await;
        });
        response.unwrap_err();
    }

    fn request(&self, name: &str) -> reqwest::RequestBuilder {
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let url = format!("http://{}/step", self.port.address());
        client.post(url).body(name.to_owned())
    }
}

/// A real replica with its log in memory, whose clocks follow the test's runtime. Outcomes are retained for at least ten
/// minutes, which a test can only skip in virtual time.
pub(crate) struct Coordinator {
    address: String,
    clock: WallClock,
}

impl Coordinator {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (wall, started_at) = (WallClock::system().now(), Instant::now());
        let clock = WallClock::new(move || wall.plus(started_at.elapsed().as_millis().try_into().unwrap()));

        let (replica, incarnation) = (ReplicaId(1), Incarnation([1; 16]));
        let peers = [(replica, address.clone())].into();
        let settings = ReplicaSettings::new("steps".parse().unwrap(), replica, peers, "/".into());
        let identity = LogIdentity {
            cluster: settings.cluster.clone(),
            replica,
            incarnation,
        };
        let disk = Arc::new(MemoryDisk::default());
        let options = LogOptions {
            segment_bytes: 64 << 10,
            ..LogOptions::default()
        };
        Log::create(&disk, &identity, options).unwrap();
        let opened = Log::open(disk, identity, options).unwrap();
        let seed = fastrand::u64(..);
        let (replica, log) = load(&settings, &[replica].into(), opened, ProcessNonce(seed), seed).unwrap();
        let platform = Platform {
            incarnation,
            storage: Storage::inline(log, Duration::ZERO),
            clock: clock.clone(),
            connector: Connector::tcp(),
            incoming: TcpListenerStream::new(listener),
            limiter: ConnectionLimiter::global(),
            security: Security::Loopback,
            routes: tonic::service::Routes::default(),
            snapshots: None,
        };
        tokio::spawn(async move { run_on(platform, &settings, replica, CancellationToken::new()).await });
        Self { address, clock }
    }

    pub(crate) async fn participant(&self) -> Participant {
        self.participant_with(self.clock.clone()).await
    }

    /// Returns a participant whose own coordinator is down, and for which every transaction's deadline has passed.
    pub(crate) fn late_stranger(&self) -> Participant {
        let clock = self.clock.clone();
        let clock = WallClock::new(move || clock.now().plus(DEADLINE.as_millis().try_into().unwrap()));
        let builder = Participant::builder().coordinators(["127.0.0.1:9"]);
        builder.clock(clock).connect_lazy().unwrap()
    }

    async fn participant_with(&self, clock: WallClock) -> Participant {
        let builder = Participant::builder().coordinators([&self.address]);
        builder.clock(clock).connect().await.unwrap()
    }
}

/// Lets the runtime's tasks run for `duration` of virtual time.
pub(crate) async fn fast_forward(duration: Duration) {
    tokio::time::pause();
    tokio::time::sleep(duration).await;
    tokio::time::resume();
}
