//! A lock workload: each client repeatedly acquires and releases a lock.

use crate::stats::StatsCollector;
use crate::{ComparisonError, LoadArgs, stats};
use futures::future::try_join_all;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use synod::Participant;
use synod::locks::Lease;

/// Lease TTL; longer than any run.
const TTL: Duration = Duration::from_secs(600);

/// Runs the lock workload against Synod. Each client has its own lease, and the clients are spread evenly
/// over the sessions.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, ComparisonError> {
    let (mut participants, mut clients) = (Vec::new(), Vec::new());
    for _ in 0..args.sessions {
        let addresses = args.endpoints.iter().map(|endpoint| format!("http://{endpoint}"));
        let participant = Participant::builder().coordinators(addresses).connect().await?;
        for _ in 0..args.in_flight / args.sessions {
            clients.push(participant.lease(TTL).await?);
        }
        participants.push(participant);
    }
    let lock_and_unlock = async |lease: &mut Lease, name: &str| Ok(lease.lock(name).await?.release().await?);
    measure(args, clients, lock_and_unlock).await
}

pub(crate) async fn measure<C>(
    args: &LoadArgs,
    clients: Vec<C>,
    lock_and_unlock: impl AsyncFn(&mut C, &str) -> Result<(), ComparisonError>,
) -> Result<serde_json::Value, ComparisonError> {
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(StatsCollector::new(since));
    let client = async |(number, mut client): (usize, C)| {
        let name = format!("lock-{}", if args.one_name { 0 } else { number });
        while Instant::now() < ends {
            let begun = Instant::now();
            lock_and_unlock(&mut client, &name).await?;
            tally.borrow_mut().end(begun, Instant::now());
        }
        Ok::<_, ComparisonError>(())
    };
    try_join_all(clients.into_iter().enumerate().map(client)).await?;
    Ok(stats(&tally.borrow(), 0))
}
