//! A worker: campaigns in the election and runs the job for as long as it holds the lease.

use std::error::Error;
use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use synod::locks::ElectionGuard;
use synod::{BoxError, Participant, TransactionOptions};
use synod_examples::cluster::endpoint;
use synod_examples::process;
use tonic::transport::Channel;

use crate::proto::AppendRequest;
use crate::proto::journal_client::JournalClient;

/// Lease TTL. When a failed worker's lease expires, another worker is elected.
pub(crate) const TTL: Duration = Duration::from_secs(2);

/// Duration of one unit of work.
const WORK: Duration = Duration::from_millis(100);

/// Transaction deadline, after which a failed worker's transaction is aborted. It exceeds the time for which
/// the driver pauses a worker, so that the lock, not the deadline, fences the resumed worker.
const DEADLINE: Duration = Duration::from_secs(8);

/// Arguments of a worker process.
#[derive(Debug, Args)]
pub(crate) struct WorkerArgs {
    #[arg(long)]
    name: String,
    #[arg(long)]
    journal: SocketAddr,
    /// Coordinator replica addresses, as `http://host:port`
    #[arg(long, value_delimiter = ',', required = true)]
    coordinators: Vec<String>,
}

pub(crate) fn args(name: &str, journal: SocketAddr, coordinators: &[String]) -> Vec<OsString> {
    let (journal, coordinators) = (journal.to_string(), coordinators.join(","));
    let args = [
        "worker",
        "--name",
        name,
        "--journal",
        &journal,
        "--coordinators",
        &coordinators,
    ];
    args.map(OsString::from).to_vec()
}

/// Entry point of a worker process. Runs until the driver stops or kills it.
pub(crate) fn main(args: &WorkerArgs) -> Result<(), Box<dyn Error>> {
    process::init_logging(std::io::stderr);
    let shutdown = process::shutdown_token();
    tokio::runtime::Runtime::new()?.block_on(async {
        let participant = Participant::builder()
            .coordinators(&args.coordinators)
            .connect()
            .await?;
        let journal = endpoint(args.journal).connect_lazy();
        // Workers serve no requests, so the address is a placeholder.
        process::announce(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        let job = async {
            loop {
                if let Err(error) = campaign_and_run(&participant, &journal, &args.name).await {
                    tracing::warn!(error, "campaigning again");
                    tokio::time::sleep(WORK).await;
                }
            }
        };
        shutdown.run_until_cancelled(job).await;
        participant.shutdown().await;
        Ok(())
    })
}

async fn campaign_and_run(participant: &Participant, journal: &Channel, name: &str) -> Result<(), BoxError> {
    // An expired lease also withdraws its candidacy, so each attempt needs a new lease.
    let lease = participant.lease(TTL).await?;
    let elected = lease.campaign("runner", name.to_owned()).await?;
    tracing::info!(token = elected.token().0, "elected");
    while elected.is_held() {
        if let Err(error) = work(participant, journal, name, &elected).await {
            tracing::warn!(error, "a unit of work failed");
        }
    }
    Err(elected.lost().await.into())
}

/// Performs one unit of work: appends a journal line, which commits only if this worker is still elected at
/// commit time.
async fn work(
    participant: &Participant,
    journal: &Channel,
    name: &str,
    elected: &ElectionGuard,
) -> Result<(), BoxError> {
    let txn = participant.begin_with(TransactionOptions::default().deadline(DEADLINE))?;
    txn.require(elected)?;
    // Simulated work. A worker that is paused here still believes that it is elected when it resumes.
    tokio::time::sleep(WORK).await;
    let line = AppendRequest {
        worker: name.to_owned(),
        token: elected.token().0,
    };
    txn.client(journal, JournalClient::new).append(line).await?;
    txn.commit().await?;
    Ok(())
}
