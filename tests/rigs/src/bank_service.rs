//! Handle to a bank service: a `test_service` process that serves `Bank`.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_proto::ids::Gtid;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::Failpoint;
use super::bank::bank_client::BankClient;
use super::bank::{InspectRequest, TransferRequest, TransferResponse};
use super::process::command;
use super::service::ServiceProcess;

/// Default time that a commit waits for its outcome before it is in doubt.
pub const OUTCOME_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct BankService {
    service: ServiceProcess,
    coordinators: String,
    other: String,
    /// See [`OUTCOME_TIMEOUT`]. A change takes effect at the next start.
    pub outcome_timeout: Duration,
    /// Overrides the library's default from the next start.
    pub shared_branch_idle_timeout: Option<Duration>,
    /// The directory of the certificate for the coordinator, from the next start. `None` means plaintext.
    pub tls_dir: Option<PathBuf>,
    /// Additional environment variables, from the next start.
    pub environment: Vec<(&'static str, PathBuf)>,
}

impl Deref for BankService {
    type Target = ServiceProcess;

    fn deref(&self) -> &ServiceProcess {
        &self.service
    }
}

impl DerefMut for BankService {
    fn deref_mut(&mut self) -> &mut ServiceProcess {
        &mut self.service
    }
}

impl BankService {
    /// Creates two bank services that know each other's address, without starting them.
    pub fn pair(names: [&'static str; 2], coordinators: &str, directory: &Path) -> [Self; 2] {
        let [here, there] = names.map(|name| ServiceProcess::new(name, directory));
        let (here_address, there_address) = (here.address(), there.address());
        [(here, there_address), (there, here_address)].map(|(service, other)| Self {
            service,
            coordinators: coordinators.to_owned(),
            other,
            outcome_timeout: OUTCOME_TIMEOUT,
            shared_branch_idle_timeout: None,
            tls_dir: None,
            environment: Vec::new(),
        })
    }

    /// Sets the only coordinator address that the service uses from its next start.
    pub fn connect_via(&mut self, address: &str) {
        self.coordinators = address.to_owned();
    }

    /// Starts or restarts the process and waits until it is ready.
    pub async fn start(&mut self) {
        let mut serve = command("test_service");
        serve.args([
            "serve",
            "--coordinators",
            &self.coordinators,
            "--other",
            &self.other,
            "--outcome-timeout-ms",
            &self.outcome_timeout.as_millis().to_string(),
        ]);
        if let Some(timeout) = self.shared_branch_idle_timeout {
            serve.arg(format!("--shared-branch-idle-timeout-ms={}", timeout.as_millis()));
        }
        serve.envs(self.tls_dir.iter().map(|dir| ("SYNOD_TLS_DIR", dir)));
        serve.envs(self.environment.clone());
        self.service.start_with(serve).await;
    }

    /// Waits until a transaction pauses at the armed failpoint, and returns its gtid.
    pub async fn paused(&mut self, point: Failpoint) -> Gtid {
        let subject = self.service.paused(point).await;
        subject
            .parse()
            .unwrap_or_else(|_| panic!("paused at {point:?} by `{subject}`, which is not a gtid"))
    }

    /// Returns a client that connects lazily and reconnects after the service restarts.
    pub fn client(&self) -> BankClient<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).unwrap();
        BankClient::new(endpoint.connect_timeout(Duration::from_secs(2)).connect_lazy())
    }

    /// Starts a transfer to the other service in the background. It continues even if the handle is dropped.
    pub fn transfer(
        &self,
        request: TransferRequest,
    ) -> tokio::task::JoinHandle<Result<TransferResponse, Status>> {
        let mut client = self.client();
        tokio::spawn(async move { Ok(client.transfer(request).await?.into_inner()) })
    }

    /// Returns the number of in-doubt branches, or `None` if the service does not respond.
    pub async fn in_doubt_count(&self) -> Option<u32> {
        Some(
            self.client()
                .inspect(InspectRequest {})
                .await
                .ok()?
                .into_inner()
                .in_doubt_count,
        )
    }
}
