//! Runs a command while holding a lock, and terminates it if the lock is lost.
//!
//! This process renews the lease. If it is killed, the kernel kills the command, but not the command's
//! children. If it is only stopped, the command keeps running too. In both cases only the fencing token in
//! their environment protects the resources that they modify. On a terminal, the command stays in this
//! process group so that it can read from the terminal; it must then terminate its own children.

use crate::client::{self, Endpoints, ReplicaClient};
use crate::exit::{CliError, ExitKind};
use rustix::process::{Pid, Signal, getppid, kill_process, kill_process_group};
use std::cell::Cell;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::ExitCode;
use std::time::Duration;
use synod_coordinator::stderr;
use synod_proto::environment::uptime;
use synod_proto::locks::{LeaseClock, LockName};
use synod_proto::time::Timestamp;
use synod_proto::v1;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

/// Timeout of one lock request. The request is then retried and keeps its queue position.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Interval between clock checks. Timers fire late after a system suspend.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Id of the lease's only claim.
const CLAIM: u64 = 1;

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

pub(super) fn random() -> Result<u64, CliError> {
    getrandom::u64().map_err(|error| {
        CliError::new(
            ExitKind::Failed,
            format!("cannot generate a random number: {error}"),
        )
    })
}

/// Returns a human-readable holder name: the host name and process id.
pub(super) fn holder_name() -> String {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}, process {}", machine.trim(), std::process::id())
}

/// Runs the command under the lock and returns its exit code.
pub(super) fn run(
    run: &ExecArgs,
    endpoints: &Endpoints,
    value: Option<String>,
) -> Result<ExitCode, CliError> {
    client::block_on(async {
        let lease = ProcessLease::grant(run, endpoints).await?;
        let ended = lease.run(run, value).await;
        lease.end().await;
        ended
    })
}

/// A lease held by this process.
pub(super) struct ProcessLease<'a> {
    endpoints: &'a Endpoints,
    lease: [u8; 16],
    clock: Cell<LeaseClock>,
}

impl<'a> ProcessLease<'a> {
    async fn grant(run: &ExecArgs, endpoints: &'a Endpoints) -> Result<Self, CliError> {
        let mut lease = [0; 16];
        lease[..8].copy_from_slice(&random()?.to_be_bytes());
        lease[8..].copy_from_slice(&random()?.to_be_bytes());
        let request = v1::GrantRequest {
            lease: lease.to_vec().into(),
            ttl_ms: run.ttl * 1_000,
            lock_delay_ms: 0,
            holder: holder_name(),
        };
        let requested_at = uptime();
        client::call_leader(endpoints, async |client| {
            client.locks.grant(request.clone()).await
        })
        .await?;
        let clock = LeaseClock::new(Duration::from_secs(run.ttl.into()), requested_at);
        Ok(Self {
            endpoints,
            lease,
            clock: Cell::new(clock),
        })
    }

    /// Ends the lease immediately. If no leader responds, the lease expires after its TTL.
    async fn end(&self) {
        let lease = self.lease.to_vec().into();
        let request = v1::RevokeRequest { lease };
        let ended = client::call_leader(self.endpoints, async |client| {
            client.locks.revoke(request.clone()).await
        });
        let _ = timeout(REQUEST_TIMEOUT, ended).await;
    }

    async fn run(&self, run: &ExecArgs, value: Option<String>) -> Result<ExitCode, CliError> {
        let name = &run.name;
        let mut signals = TerminationSignals::listen()?;
        let (lost, locked) = (self.keep_alive(), self.lock(run, value));
        tokio::pin!(lost, locked);
        let token = tokio::select! {
            token = &mut locked => token?,
            reason = &mut lost => return Err(lock_lost_error(name, &reason)),
            signal = signals.next() => return Ok(signal_exit_code(signal)),
        };
        let is_grouped = !std::io::stdin().is_terminal();
        let mut child = start(run, token, is_grouped)?;
        let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        loop {
            tokio::select! {
                biased;
                reason = &mut lost => {
                    // An eighth of the TTL remains. The command gets half of that to shut down gracefully.
                    let grace = Duration::from_secs(run.ttl.into()) / 16;
                    send_signal(id, Signal::TERM, is_grouped);
                    let _ = timeout(grace, child.wait()).await;
                    // This also kills any children that the command left behind.
                    send_signal(id, Signal::KILL, is_grouped);
                    let _ = child.wait().await;
                    return Err(lock_lost_error(name, &reason));
                }
                status = child.wait() => {
                    let status = status.map_err(|error| failed(&error))?;
                    if uptime() >= self.clock.get().expires_at() {
                        return Err(lock_lost_error(name, SUSPENDED));
                    }
                    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
                    return Ok(ExitCode::from(u8::try_from(code.unwrap_or(1)).unwrap_or(1)));
                }
                signal = signals.next() => send_signal(id, signal, is_grouped),
            }
        }
    }

    /// Waits in the lock's queue. Returns the fencing token.
    async fn lock(&self, run: &ExecArgs, value: Option<String>) -> Result<u64, CliError> {
        let request = v1::LockRequest {
            lease: self.lease.to_vec().into(),
            claim: CLAIM,
            names: vec![run.name.to_string()],
            shared: false,
            permits: 0,
            r#try: run.within == Some(0),
            value: value.map(|value| value.into_bytes().into()),
        };
        let waiting = async {
            loop {
                let reply = client::call_leader(self.endpoints, async |client: &mut ReplicaClient| {
                    within(REQUEST_TIMEOUT, client.locks.lock(request.clone())).await
                });
                match reply.await {
                    Ok(v1::LockResponse { token }) => return Ok(token),
                    // The claim is still queued, or there is no leader. If no leader appears, the lease
                    // expires.
                    Err(failure) if failure.exit == ExitKind::Unreachable => {}
                    Err(failure) => return Err(failure),
                }
            }
        };
        let taken = || {
            let text = format!(
                "lock `{}` was not acquired in time; the command was not run",
                run.name
            );
            Err(CliError::new(ExitKind::LockTaken, text))
        };
        let limit = run.within.filter(|within| *within > 0).map(Duration::from_secs);
        match timeout(limit.unwrap_or(Duration::MAX), waiting).await {
            Ok(Ok(0)) | Err(_) => taken(),
            Ok(response) => response,
        }
    }

    /// Renews the lease periodically. Returns the reason once the lock is lost.
    async fn keep_alive(&self) -> String {
        let mut last = String::from(SUSPENDED);
        loop {
            let (now, clock) = (uptime(), self.clock.get());
            if now >= clock.expires_at() {
                return last;
            }
            if now < clock.next_renewal_at() {
                sleep(CLOCK_CHECK_INTERVAL.min(clock.next_renewal_at().duration_since(now))).await;
                continue;
            }
            let lease = self.lease.to_vec().into();
            let request = v1::KeepAliveRequest { lease };
            // Leave time to try the other replicas if one hangs.
            let limit = clock.expires_at().duration_since(now) / 4;
            let confirmed = client::call_leader(self.endpoints, async |client| {
                match within(limit, client.locks.keep_alive(request.clone())).await {
                    Ok(reply) => Ok(reply.map(|reply| {
                        let is_taken = !reply.force_released.is_empty();
                        if is_taken {
                            Err("an operator revoked it")
                        } else {
                            Ok(())
                        }
                    })),
                    Err(status) if status.code() == Code::NotFound => {
                        Ok(Response::new(Err("its lease expired")))
                    }
                    Err(status) => Err::<_, Status>(status),
                }
            });
            tokio::select! {
                response = confirmed => match response {
                    Ok(Ok(())) => {
                        let mut clock = clock;
                        clock.confirm(now);
                        self.clock.set(clock);
                    }
                    Ok(Err(reason)) => return reason.to_owned(),
                    Err(failure) => {
                        last = failure.message;
                        sleep(CLOCK_CHECK_INTERVAL).await;
                    }
                },
                () = sleep_until(clock.expires_at()) => {
                    last = "no coordinator leader renewed its lease in time".to_owned();
                }
            }
        }
    }
}

const SUSPENDED: &str = "this process was suspended for too long";

/// Applies a timeout to a request to one replica. A request that times out may still take effect.
async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    let response = timeout(limit, call).await;
    response.unwrap_or_else(|_| Err(Status::unavailable("request timed out")))
}

/// Sleeps until `deadline` on a clock that includes time spent suspended.
async fn sleep_until(deadline: Timestamp) {
    while uptime() < deadline {
        sleep(CLOCK_CHECK_INTERVAL.min(deadline.duration_since(uptime()))).await;
    }
}

fn failed(error: &std::io::Error) -> CliError {
    CliError::new(ExitKind::Failed, format!("cannot supervise the command: {error}"))
}

/// Listeners for the termination signals.
struct TerminationSignals([(Signal, tokio::signal::unix::Signal); 3]);

impl TerminationSignals {
    fn listen() -> Result<Self, CliError> {
        let listen =
            |kind, passed_on| Ok::<_, CliError>((passed_on, signal(kind).map_err(|error| failed(&error))?));
        Ok(Self([
            listen(SignalKind::terminate(), Signal::TERM)?,
            listen(SignalKind::interrupt(), Signal::INT)?,
            listen(SignalKind::hangup(), Signal::HUP)?,
        ]))
    }

    async fn next(&mut self) -> Signal {
        let [(terminate, one), (interrupt, two), (hang_up, three)] = &mut self.0;
        tokio::select! {
            _ = one.recv() => *terminate,
            _ = two.recv() => *interrupt,
            _ = three.recv() => *hang_up,
        }
    }
}

/// Returns the exit code that a shell reports for this signal.
fn signal_exit_code(signal: Signal) -> ExitCode {
    ExitCode::from(128 + u8::try_from(signal.as_raw()).unwrap_or(0))
}

fn lock_lost_error(name: &LockName, reason: &str) -> CliError {
    let text = format!("lock `{name}` was lost and the command terminated: {reason}");
    CliError::new(ExitKind::LockLost, text)
}

/// Spawns the command through this binary, which asks the kernel to kill the command when its parent dies.
/// Without a terminal, the command gets its own process group, so that signals also reach its children.
fn start(run: &ExecArgs, token: u64, is_grouped: bool) -> Result<Child, CliError> {
    let failed =
        |error: std::io::Error| CliError::new(ExitKind::Failed, format!("cannot run the command: {error}"));
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command
        .args(["run-child", &std::process::id().to_string(), "--"])
        .args(&run.command)
        .env("SYNOD_LOCK", run.name.as_str())
        .env("SYNOD_FENCING_TOKEN", token.to_string());
    if is_grouped {
        command.process_group(0);
    }
    command.spawn().map_err(failed)
}

/// Sends a signal to the command. Does nothing if it has exited.
fn send_signal(id: Option<Pid>, signal: Signal, is_grouped: bool) {
    let Some(id) = id else { return };
    let _ = match is_grouped {
        true => kill_process_group(id, signal),
        false => kill_process(id, signal),
    };
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunChildArgs {
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Replaces this process with the command, which is killed when its parent dies.
pub(crate) fn run_child(child: &RunChildArgs) -> CliError {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        stderr::write_line(&format!(
            "synod: the command will not be terminated if `synod lock` is killed: {error}"
        ));
    }
    if getppid() != Pid::from_raw(child.parent) {
        return CliError::new(
            ExitKind::LockLost,
            "`synod lock` was killed before its command started",
        );
    }
    let program = &child.command[0];
    let error = std::process::Command::new(program)
        .args(&child.command[1..])
        .exec();
    CliError::new(
        ExitKind::Failed,
        format!("cannot run `{}`: {error}", program.to_string_lossy()),
    )
}
