//! Runs a command while a lock is held, and ends the command if the lock is lost.
//!
//! This process renews the lease. If this process is killed, the kernel kills the command, but the command's children
//! go on. If this process is only stopped, the command goes on, too. Then only the fencing token in their environment
//! protects what they change. At a terminal the command stays in this process group, since it could not read from the
//! terminal otherwise. Then it must end its own children.

use crate::client::{self, Client, Endpoints};
use crate::exit::{Exit, Failure};
use rustix::process::{Pid, Signal, getppid, kill_process, kill_process_group};
use std::cell::Cell;
use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::ExitCode;
use std::time::Duration;
use synod_coordinator::stderr;
use synod_proto::environment::uptime;
use synod_proto::locks::{LeaseClock, Name};
use synod_proto::time::Timestamp;
use synod_proto::v1;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

/// How long one call waits in line. Then it asks again, and keeps its place.
const WAIT: Duration = Duration::from_secs(4);

/// How often the clock is checked: timers fire late after the machine was suspended.
const LOOK: Duration = Duration::from_millis(200);

/// The only claim of its lease.
const CLAIM: u64 = 1;

#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// The name of the lock.
    name: Name,
    /// How long the lock survives this process, in seconds: 1 to 86400. A shorter time frees the lock sooner, but also
    /// loses it sooner if the network fails.
    #[arg(long, value_name = "SECONDS", default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    ttl: u32,
    /// How long to wait for the lock, in seconds; 0 does not wait [default: for ever].
    #[arg(long, value_name = "SECONDS")]
    within: Option<u64>,
    /// The command to run. In its environment, SYNOD_LOCK and SYNOD_FENCING_TOKEN name the lock and this grant.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(super) fn random() -> Result<u64, Failure> {
    getrandom::u64().map_err(|error| Failure::new(Exit::Failed, format!("no random number: {error}")))
}

/// This machine and process, for people.
pub(super) fn own_name() -> String {
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("{}, process {}", machine.trim(), std::process::id())
}

/// Runs the command under the lock, and ends with its exit code.
pub(super) fn run(run: &Run, endpoints: &Endpoints, value: Option<String>) -> Result<ExitCode, Failure> {
    client::block_on(async {
        let held = Held::begin(run, endpoints).await?;
        let ended = held.run(run, value).await;
        held.end().await;
        ended
    })
}

/// A lease of this process.
pub(super) struct Held<'a> {
    endpoints: &'a Endpoints,
    lease: [u8; 16],
    clock: Cell<LeaseClock>,
}

impl<'a> Held<'a> {
    async fn begin(run: &Run, endpoints: &'a Endpoints) -> Result<Self, Failure> {
        let mut lease = [0; 16];
        lease[..8].copy_from_slice(&random()?.to_be_bytes());
        lease[8..].copy_from_slice(&random()?.to_be_bytes());
        let request = v1::GrantRequest {
            lease: lease.to_vec().into(),
            ttl_ms: run.ttl * 1_000,
            lock_delay_ms: 0,
            holder: own_name(),
        };
        let asked_at = uptime();
        client::at_leader(endpoints, async |client| {
            client.locks.grant(request.clone()).await
        })
        .await?;
        let clock = LeaseClock::new(Duration::from_secs(run.ttl.into()), asked_at);
        Ok(Self {
            endpoints,
            lease,
            clock: Cell::new(clock),
        })
    }

    /// Ends the lease at once. If no leader answers, the lease ends when its time is over.
    async fn end(&self) {
        let lease = self.lease.to_vec().into();
        let request = v1::EndRequest { lease };
        let ended = client::at_leader(self.endpoints, async |client| {
            client.locks.end(request.clone()).await
        });
        let _ = timeout(WAIT, ended).await;
    }

    async fn run(&self, run: &Run, value: Option<String>) -> Result<ExitCode, Failure> {
        let name = &run.name;
        let mut signals = Signals::listen()?;
        let (lost, locked) = (self.keep(), self.lock(run, value));
        tokio::pin!(lost, locked);
        let token = tokio::select! {
            token = &mut locked => token?,
            reason = &mut lost => return Err(lost_failure(name, &reason)),
            signal = signals.next() => return Ok(ended_by(signal)),
        };
        let is_grouped = !std::io::stdin().is_terminal();
        let mut child = start(run, token, is_grouped)?;
        let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        loop {
            tokio::select! {
                biased;
                reason = &mut lost => {
                    // An eighth of the lease is left. The command has half of that to end in good order.
                    let grace = Duration::from_secs(run.ttl.into()) / 16;
                    tell(id, Signal::TERM, is_grouped);
                    let _ = timeout(grace, child.wait()).await;
                    // Also for child processes that the command has left behind.
                    tell(id, Signal::KILL, is_grouped);
                    let _ = child.wait().await;
                    return Err(lost_failure(name, &reason));
                }
                status = child.wait() => {
                    let status = status.map_err(|error| failed(&error))?;
                    if uptime() >= self.clock.get().ends_at() {
                        return Err(lost_failure(name, STOOD_STILL));
                    }
                    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
                    return Ok(ExitCode::from(u8::try_from(code.unwrap_or(1)).unwrap_or(1)));
                }
                signal = signals.next() => tell(id, signal, is_grouped),
            }
        }
    }

    /// Waits in line. Returns the fencing token.
    async fn lock(&self, run: &Run, value: Option<String>) -> Result<u64, Failure> {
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
                let reply = client::at_leader(self.endpoints, async |client: &mut Client| {
                    within(WAIT, client.locks.lock(request.clone())).await
                });
                match reply.await {
                    Ok(v1::LockReply { token }) => return Ok(token),
                    // The claim waits, or there is no leader. If that lasts too long, the lease ends.
                    Err(failure) if failure.exit == Exit::Unreachable => {}
                    Err(failure) => return Err(failure),
                }
            }
        };
        let taken = || {
            let text = format!(
                "the lock `{}` was not free in time: the command was not run",
                run.name
            );
            Err(Failure::new(Exit::LockTaken, text))
        };
        let patience = run.within.filter(|within| *within > 0).map(Duration::from_secs);
        match timeout(patience.unwrap_or(Duration::MAX), waiting).await {
            Ok(Ok(0)) | Err(_) => taken(),
            Ok(answer) => answer,
        }
    }

    /// Renews the lease again and again. Returns when the lock is lost, with the reason.
    async fn keep(&self) -> String {
        let mut last = String::from(STOOD_STILL);
        loop {
            let (now, clock) = (uptime(), self.clock.get());
            if now >= clock.ends_at() {
                return last;
            }
            if now < clock.speaks_at() {
                sleep(LOOK.min(clock.speaks_at().duration_since(now))).await;
                continue;
            }
            let lease = self.lease.to_vec().into();
            let request = v1::KeepAliveRequest { lease };
            // A replica that hangs leaves time to ask the others.
            let patience = clock.ends_at().duration_since(now) / 4;
            let confirmed = client::at_leader(self.endpoints, async |client| {
                match within(patience, client.locks.keep_alive(request.clone())).await {
                    Ok(reply) => Ok(reply.map(|reply| {
                        let is_taken = !reply.taken.is_empty();
                        if is_taken {
                            Err("an operator has taken it")
                        } else {
                            Ok(())
                        }
                    })),
                    Err(status) if status.code() == Code::NotFound => {
                        Ok(Response::new(Err("its lease is over")))
                    }
                    Err(status) => Err::<_, Status>(status),
                }
            });
            tokio::select! {
                answer = confirmed => match answer {
                    Ok(Ok(())) => {
                        let mut clock = clock;
                        clock.confirm(now);
                        self.clock.set(clock);
                    }
                    Ok(Err(reason)) => return reason.to_owned(),
                    Err(failure) => {
                        last = failure.text;
                        sleep(LOOK).await;
                    }
                },
                () = until(clock.ends_at()) => {
                    last = "no leader of the coordinator has confirmed it in time".to_owned();
                }
            }
        }
    }
}

const STOOD_STILL: &str = "this process was suspended for too long";

/// Gives up a replica that does not answer in this time. The request may still take effect.
async fn within<T>(
    patience: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    let answer = timeout(patience, call).await;
    answer.unwrap_or_else(|_| Err(Status::unavailable("no answer in time")))
}

/// Sleeps until a moment of the clock that counts while the machine is suspended.
async fn until(moment: Timestamp) {
    while uptime() < moment {
        sleep(LOOK.min(moment.duration_since(uptime()))).await;
    }
}

fn failed(error: &std::io::Error) -> Failure {
    Failure::new(Exit::Failed, format!("cannot follow the command: {error}"))
}

/// The signals that ask a program to end.
struct Signals([(Signal, tokio::signal::unix::Signal); 3]);

impl Signals {
    fn listen() -> Result<Self, Failure> {
        let listen =
            |kind, passed_on| Ok::<_, Failure>((passed_on, signal(kind).map_err(|error| failed(&error))?));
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

/// The exit code that a shell gives for this signal.
fn ended_by(signal: Signal) -> ExitCode {
    ExitCode::from(128 + u8::try_from(signal.as_raw()).unwrap_or(0))
}

fn lost_failure(name: &Name, reason: &str) -> Failure {
    let text = format!("the lock `{name}` was lost, and the command ended: {reason}");
    Failure::new(Exit::LockLost, text)
}

/// Starts the command through this same program, which asks the kernel to end the command together with its parent.
/// Without a terminal, the command gets its own process group, so that signals also reach its children.
fn start(run: &Run, token: u64, is_grouped: bool) -> Result<Child, Failure> {
    let failed =
        |error: std::io::Error| Failure::new(Exit::Failed, format!("cannot run the command: {error}"));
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

/// Does nothing if the program has ended.
fn tell(id: Option<Pid>, signal: Signal, is_grouped: bool) {
    let Some(id) = id else { return };
    let _ = match is_grouped {
        true => kill_process_group(id, signal),
        false => kill_process(id, signal),
    };
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunChild {
    parent: i32,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Becomes the command, which ends when its parent does.
pub(crate) fn run_child(child: &RunChild) -> Failure {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::set_parent_process_death_signal(Some(Signal::KILL)) {
        stderr::say(&format!(
            "synod: the command would survive a killed `synod lock`: {error}"
        ));
    }
    if getppid() != Pid::from_raw(child.parent) {
        return Failure::new(Exit::LockLost, "`synod lock` was killed before its command began");
    }
    let program = &child.command[0];
    let error = std::process::Command::new(program)
        .args(&child.command[1..])
        .exec();
    Failure::new(
        Exit::Failed,
        format!("cannot run `{}`: {error}", program.to_string_lossy()),
    )
}
