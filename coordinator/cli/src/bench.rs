//! `synod bench`: puts load on a cluster as services do, and measures it.
//!
//! Each session behaves like the participant library, with a database that stores nothing. A transaction begins when
//! its commit is requested, and ends when its outcome is known and every branch was told. So this measures the
//! coordinator, and neither the services' work nor their disks.

mod load;

use super::client::{self, Endpoints, LEADER_TIMEOUT};
use super::exit::{Exit, Failure};
use super::output::print;
use super::start::end_on_signal;
use crate::answers;
use load::Load;
use serde_json::json;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use synod_proto::v1;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;

/// How long the last transactions may take to end.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// The pause between two looks for transactions that are due.
const PACE: Duration = Duration::from_millis(1);

/// The pause between two looks for a leader. Short, since the time without a leader is measured, too.
const LOOK_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    endpoints: Endpoints,
    /// How many sessions, each on a connection of its own, as each service has one.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=4096))]
    sessions: u16,
    /// How many transactions are under way at one time, over all sessions.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=16_384))]
    in_flight: u16,
    /// How many branches a transaction has. A commit without branches is delivered to nobody.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=63))]
    branches: u8,
    /// At most N transactions a second, at an even pace. A latency counts from the moment at which the transaction was
    /// due.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    per_second: Option<u32>,
    /// How long to measure. Ctrl-C ends it earlier, and shows the figures until then.
    #[arg(long, value_name = "S", default_value = "10", value_parser = seconds)]
    seconds: Duration,
    /// How long to run before that.
    #[arg(long, value_name = "S", default_value = "1", value_parser = seconds)]
    warm_up: Duration,
    /// Write JSON, in one line.
    #[arg(long)]
    json: bool,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.0..=86_400.0).contains(seconds));
    let seconds = seconds.ok_or("a number from 0 to 86400 is expected")?;
    Ok(Duration::from_secs_f64(seconds))
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let load = client::block_on(measure(args))?;
    let load = lock(&load);
    let figures = load.tally.figures();
    let exit = match (figures.transactions, load.refused_count) {
        (0, 1..) => Exit::Failed,
        _ => Exit::Success,
    };
    if args.json {
        let mut found = json!(figures);
        for (name, count) in [
            ("sessions", args.sessions.into()),
            ("in_flight", args.in_flight.into()),
            ("branches", args.branches.into()),
            ("aborted", load.aborted_count),
            ("resent", load.resent_count),
            ("refused", load.refused_count),
        ] {
            found[name] = json!(count);
        }
        print(&format!("{found}\n"))?;
        return Ok(exit);
    }
    let ms = |us| Duration::from_micros(us).as_secs_f64() * 1e3;
    let latency = figures.latency_us;
    print(&format!(
        "{:.0} transactions/s: {} in {:.1} s, of which {} were aborted\n\
         latency: p50 {:.2} ms, p90 {:.2}, p99 {:.2}, p99.9 {:.2}, max {:.2}\n\
         longest time without one: {:.1} ms; asked again on a new connection: {}\n",
        figures.per_second,
        figures.transactions,
        figures.seconds,
        load.aborted_count,
        ms(latency.p50),
        ms(latency.p90),
        ms(latency.p99),
        ms(latency.p99_9),
        ms(latency.max),
        figures.gap_ms_max,
        load.resent_count,
    ))?;
    if load.refused_count > 0 {
        print(&format!(
            "refused: {} requests, the last one since: {}\n",
            load.refused_count, load.last_refusal
        ))?;
    }
    Ok(exit)
}

/// Returns the load after its end.
async fn measure(args: &Args) -> Result<Shared, Failure> {
    let failed =
        |exit, what: &str, load: &Shared| Failure::new(exit, format!("{what}: {}", lock(load).end_reason));
    let seed = getrandom::u64()
        .map_err(|error| Failure::new(Exit::Failed, format!("no random numbers: {error}")))?;
    let (session_count, place_count) = (args.sessions.into(), args.in_flight.into());
    let load = Load::new(seed, session_count, place_count, args.branches.into());
    let load = Arc::new(Mutex::new(load));
    let mut sessions = JoinSet::new();
    for session in 0..session_count {
        sessions.spawn(keep(session, args.endpoints.list.clone(), load.clone()));
    }
    if !until(args.endpoints.timeout_or(LEADER_TIMEOUT), || {
        lock(&load).is_attached()
    })
    .await
    {
        let what = format!("no leader was found at {}", args.endpoints.list.join(", "));
        return Err(failed(Exit::Unreachable, &what, &load));
    }
    let now = Instant::now();
    let since = now + args.warm_up;
    let ends = since + args.seconds;
    let pause = args
        .per_second
        .map(|count| Duration::from_secs(1) * args.in_flight.into() / count);
    lock(&load).begin(now, since, ends, pause.unwrap_or_default());
    let interrupted = CancellationToken::new();
    end_on_signal(interrupted.clone())?;
    // Without a pause, the end of one transaction begins the next, and a timer would only take the processor.
    let pace = pause.map_or(ends - now, |_| PACE);
    while Instant::now() < ends && timeout(pace, interrupted.cancelled()).await.is_err() {
        lock(&load).begin_due(Instant::now());
    }
    lock(&load).begin_no_more(Instant::now());
    if !until(END_TIMEOUT, || lock(&load).under_way_count() == 0).await {
        let count = lock(&load).under_way_count();
        let what = format!("{count} transactions did not end, so there are no figures");
        return Err(failed(Exit::Failed, &what, &load));
    }
    // If an acknowledgement were lost, the leader would keep its commit for ever. So the connections end in good order.
    lock(&load).end();
    let _ = timeout(END_TIMEOUT, sessions.join_all()).await;
    Ok(load)
}

/// Waits until something has come about. Returns whether it did in time.
async fn until(limit: Duration, mut has_come: impl FnMut() -> bool) -> bool {
    let come = async {
        while !has_come() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(limit, come).await.is_ok()
}

/// Keeps a session connected to whichever replica leads.
async fn keep(session: usize, endpoints: Vec<String>, load: Shared) {
    while !lock(&load).is_over() {
        if let Err(reason) = connect(session, &endpoints, &load).await {
            lock(&load).end_reason = reason;
            sleep(LOOK_PAUSE).await;
        }
    }
}

/// One connection of a session, from its beginning to its end.
async fn connect(session: usize, endpoints: &[String], load: &Shared) -> Result<(), String> {
    let mut leader = client::leader(endpoints).await?;
    let messages = Messages {
        session,
        connection: lock(load).connect(session),
        load: load.clone(),
    };
    let words = |status| answers::words(&status);
    let mut answers = leader
        .coordinator
        .session(messages)
        .await
        .map_err(words)?
        .into_inner();
    while let Some(message) = answers.message().await.map_err(words)? {
        lock(load).on_message(session, message, Instant::now())?;
    }
    Ok(())
}

/// The messages that a session sends on one connection.
struct Messages {
    session: usize,
    connection: u64,
    load: Shared,
}

impl Stream for Messages {
    type Item = v1::SessionRequests;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        lock(&self.load).poll_message(self.session, self.connection, context)
    }
}

/// All sessions are tasks of one thread: nobody waits for the lock.
type Shared = Arc<Mutex<Load>>;

fn lock(load: &Shared) -> MutexGuard<'_, Load> {
    load.lock().expect("no session panics")
}
