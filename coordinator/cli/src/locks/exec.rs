//! `synod lock` and `synod elect`: acquire a lock through the library, and hold it until the command and all
//! its descendants have exited.

use super::process_tree::ProcessTree;
use super::supervisor::Supervisor;
use crate::client::{self, Endpoints};
use crate::exit::{CliError, ExitKind};
use crate::signals::{TerminationSignals, signal_exit_code};
use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;
use synod::Participant;
use synod::locks::{LeaseOptions, Lock, LockError};
use synod_coordinator::stderr;
use synod_proto::locks::LockName;
use tokio::time::{sleep, timeout};

/// Time to wait for the release of the lock. After that, its lease expires instead.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

/// Delay before a waiter that has lost its lease requests a new one.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The end of `--help` of both subcommands.
pub(crate) const SUPERVISION_HELP: &str = "\
A supervisor process terminates the command and all its descendants when the lock is lost, when the command \
exits, and when this process is killed. If the supervisor is killed too, or if this process is paused, they keep \
running beside the next holder, and only the fencing token protects the resources that they modify. \
Supervision needs Linux.";

#[derive(Debug, clap::Args)]
pub(super) struct ExecArgs {
    /// The name of the lock.
    name: LockName,
    /// Time to live of the lease, in seconds (1 to 86400): how long the lock outlives this process. With a
    /// shorter TTL the lock is freed sooner after a crash, but also lost sooner after a network failure.
    #[arg(long, value_name = "SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    ttl: u32,
    /// Time to wait for the lock, in seconds; 0 does not wait [default: forever].
    #[arg(long, value_name = "SECONDS")]
    within: Option<u64>,
    /// The command to run. It receives the lock name in SYNOD_LOCK and the fencing token in
    /// SYNOD_FENCING_TOKEN.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Returns a human-readable holder name: the host name and process id.
pub(super) fn holder_name() -> String {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}, process {}", machine.trim(), std::process::id())
}

/// Runs the command under the lock and returns its exit code. `value` makes the lock an election.
pub(super) fn run(args: &ExecArgs, endpoints: &Endpoints, value: Option<&str>) -> Result<ExitCode, CliError> {
    if !ProcessTree::is_supported() {
        let text = "running a command under a lock needs Linux with `/proc` mounted, to find the command's descendants; \
                    run this in a Linux container, or take the lock through the library or an SDK";
        return Err(CliError::new(ExitKind::Failed, text));
    }
    client::block_on(async {
        let mut signals = TerminationSignals::listen()?;
        let mut participant = None;
        let waiting = async {
            let participant = participant.insert(args.connect(endpoints, value.is_some()).await?);
            args.wait(participant, value).await
        };
        let acquired = tokio::select! {
            lock = waiting => lock.map(Ok),
            signal = signals.next() => Ok(Err(signal)),
            denial = client::session_denial(endpoints), if endpoints.tls.is_enabled() => Err(denial),
        };
        let exit = match acquired {
            Ok(Ok(lock)) => {
                let exit = args.hold(&lock, &mut signals).await;
                if lock.is_held() {
                    let _expires_instead = timeout(RELEASE_TIMEOUT, lock.release()).await;
                }
                exit
            }
            Ok(Err(signal)) => Ok(signal_exit_code(signal.as_raw())),
            Err(error) => Err(error),
        };
        // Sends the revocation of the lease, which has been dropped.
        if let Some(participant) = participant {
            participant.shutdown().await;
        }
        exit
    })
}

impl ExecArgs {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl.into())
    }

    /// Starts a session. A candidate in an election is a long-running process, so it also waits for a
    /// coordinator that is unavailable from the start.
    async fn connect(&self, endpoints: &Endpoints, is_election: bool) -> Result<Participant, CliError> {
        let leader = match client::find_leader(endpoints).await {
            Ok(leader) => Some(leader.address),
            Err(error) if error.exit == ExitKind::Unreachable && is_election && self.within != Some(0) => {
                stderr::write_line(&format!("synod: still waiting: {}", error.message));
                None
            }
            Err(error) => return Err(error),
        };
        let participant = endpoints.participant(leader)?.connect_lazy();
        participant.map_err(|error| CliError::new(ExitKind::Usage, error.to_string()))
    }

    /// Waits for the lock as long as `--within` allows. An outage ends the lease, but not the wait.
    async fn wait(&self, participant: &Participant, value: Option<&str>) -> Result<Lock, CliError> {
        let waiting = async {
            let mut is_reported = false;
            loop {
                let error = match self.acquire(participant, value).await {
                    // This process may have been paused since the grant.
                    Ok(Some(lock)) if !lock.is_held() => continue,
                    Ok(lock) => return Ok(lock),
                    Err(error) => error,
                };
                let exit = match error {
                    LockError::Lost(_) | LockError::Unavailable(_) => ExitKind::Unreachable,
                    _ => ExitKind::Failed,
                };
                if self.within == Some(0) || matches!(error, LockError::Invalid(_) | LockError::Denied(_)) {
                    return Err(CliError::new(exit, error.to_string()));
                }
                if !std::mem::replace(&mut is_reported, true) {
                    let name = &self.name;
                    stderr::write_line(&format!(
                        "synod: still waiting for `{name}`, with a new lease ({error})"
                    ));
                }
                sleep(RETRY_DELAY).await;
            }
        };
        let limit = self.within.filter(|within| *within > 0);
        let lock = timeout(limit.map_or(Duration::MAX, Duration::from_secs), waiting).await;
        lock.unwrap_or(Ok(None))?.ok_or_else(|| {
            let name = &self.name;
            let text = format!("lock `{name}` was not acquired in time; the command was not run");
            CliError::new(ExitKind::LockTaken, text)
        })
    }

    /// Requests the lock under a new lease. Returns `None` if it is taken and `--within` is 0.
    async fn acquire(
        &self,
        participant: &Participant,
        value: Option<&str>,
    ) -> Result<Option<Lock>, LockError> {
        let options = LeaseOptions::new(self.ttl()).holder(holder_name());
        let lease = participant.lease_with(options).await?;
        let name = self.name.as_str();
        match (value.map(str::to_owned), self.within) {
            (None, Some(0)) => lease.lock(name).try_acquire().await,
            (None, _) => lease.lock(name).await.map(Some),
            (Some(value), Some(0)) => Ok(lease
                .try_campaign(name, value)
                .await?
                .map(|won| won.clone_handle())),
            (Some(value), _) => Ok(Some(lease.campaign(name, value).await?.clone_handle())),
        }
    }

    /// Runs the command, and returns once it and its descendants have exited.
    async fn hold(&self, lock: &Lock, signals: &mut TerminationSignals) -> Result<ExitCode, CliError> {
        // An eighth of the TTL remains when the lock is lost. The command gets half of that to shut down.
        let grace = self.ttl() / 16;
        let environment = [
            ("SYNOD_LOCK", self.name.to_string()),
            ("SYNOD_FENCING_TOKEN", lock.token().0.to_string()),
        ];
        let mut supervisor = Supervisor::start(&self.command, environment, grace)?;
        let reason = loop {
            tokio::select! {
                biased;
                lost = lock.lost() => break lost.to_string(),
                exit = supervisor.wait() => match lock.is_held() {
                    true => return exit,
                    false => break "the lock is lost: this process was paused".to_owned(),
                },
                signal = signals.next() => supervisor.signal(signal),
            }
        };
        supervisor.terminate().await;
        let text = format!(
            "the command of lock `{}` was terminated, because {reason}",
            self.name
        );
        Err(CliError::new(ExitKind::LockLost, text))
    }
}
