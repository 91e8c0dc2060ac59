//! A load of locks: each client takes a lock and frees it, again and again.

use crate::tally::Tally;
use crate::{Failure, LoadArgs, figures};
use futures::future::try_join_all;
use std::cell::RefCell;
use std::time::{Duration, Instant};
use synod::Participant;
use synod::locks::Lease;

/// Longer than any run.
const TTL: Duration = Duration::from_secs(600);

/// Takes and frees locks of Synod. Each client has a lease, and the sessions share the clients.
pub(crate) async fn load(args: &LoadArgs) -> Result<serde_json::Value, Failure> {
    let (mut participants, mut clients) = (Vec::new(), Vec::new());
    for _ in 0..args.sessions {
        let addresses = args.endpoints.iter().map(|endpoint| format!("http://{endpoint}"));
        let participant = Participant::builder().coordinators(addresses).connect().await?;
        for _ in 0..args.in_flight / args.sessions {
            clients.push(participant.lease(TTL).await?);
        }
        participants.push(participant);
    }
    let take_and_free = async |lease: &mut Lease, name: &str| Ok(lease.lock(name).await?.release().await?);
    measure(args, clients, take_and_free).await
}

pub(crate) async fn measure<C>(
    args: &LoadArgs,
    clients: Vec<C>,
    take_and_free: impl AsyncFn(&mut C, &str) -> Result<(), Failure>,
) -> Result<serde_json::Value, Failure> {
    let since = Instant::now() + Duration::from_secs_f64(args.warm_up);
    let ends = since + Duration::from_secs_f64(args.seconds);
    let tally = RefCell::new(Tally::new(since));
    let client = async |(number, mut client): (usize, C)| {
        let name = format!("lock-{}", if args.one_name { 0 } else { number });
        while Instant::now() < ends {
            let begun = Instant::now();
            take_and_free(&mut client, &name).await?;
            tally.borrow_mut().end(begun, Instant::now());
        }
        Ok::<_, Failure>(())
    };
    try_join_all(clients.into_iter().enumerate().map(client)).await?;
    Ok(figures(&tally.borrow(), 0))
}
