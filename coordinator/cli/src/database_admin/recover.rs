//! `synod database recover`: attaches the database to a participant, as a starting service does, and waits.
//! The participant's session obtains and applies the outcomes; nothing here decides one.

use super::PreparedBranches;
use super::location::{LocationArgs, Store};
use crate::client::{self, ClientArgs};
use crate::exit::{CliError, ExitKind};
use std::collections::BTreeSet;
use std::time::Duration;
use synod::resource::{InDoubtBranch, ResourceManager};
use synod::{AttachError, Participant};
use synod_coordinator::stderr;
use tokio::time::{Instant, sleep, timeout_at};

/// Interval between two listings of the database's prepared branches.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// Time limit in seconds, and the default of `--timeout-ms`. An undecided transaction may last until its
    /// deadline, which is 30 s by default.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    timeout: u32,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: &RecoverArgs) -> Result<ExitKind, CliError> {
    // Report invalid flags even if there is nothing to recover.
    args.client.endpoints.addresses()?;
    let until = Instant::now() + Duration::from_secs(args.timeout.into());
    let opened = timeout_at(until, args.location.parse()?.open_for_recovery()).await;
    match opened.map_err(|_| no_response(args))?? {
        Store::Postgres(store) => recover(args, store, until).await,
        Store::MySql(store) => recover(args, store, until).await,
        Store::Redb(store) => recover(args, store, until).await,
    }
}

async fn recover(
    args: &RecoverArgs,
    store: impl ResourceManager,
    until: Instant,
) -> Result<ExitKind, CliError> {
    let listed = timeout_at(until, PreparedBranches::of(&store)).await;
    let mut prepared = listed.map_err(|_| no_response(args))??;
    // An unbound database has no branches, so it is never attached, which would bind it.
    let result = match prepared.branches.len() {
        0 => Ok(()),
        count => {
            stderr::write_line(&format!("synod: in-doubt branches to recover: {count}"));
            finish(args, store, &mut prepared.branches, until).await
        }
    };
    prepared.show(args.client.json)?;
    result.map(|()| ExitKind::Success)
}

/// Runs a participant until `branches` are finished, and removes the finished ones from the list.
async fn finish(
    args: &RecoverArgs,
    store: impl ResourceManager,
    branches: &mut Vec<InDoubtBranch>,
    until: Instant,
) -> Result<(), CliError> {
    let endpoints = &args.client.endpoints;
    // Rounded up to whole seconds for the error message.
    let left = Duration::from_secs((until - Instant::now()).as_secs() + 1);
    let connecting = endpoints
        .participant(None)?
        .shutdown_timeout(Duration::ZERO)
        .connect_timeout(endpoints.timeout_or(left).min(left));
    let connected = tokio::select! {
        connected = connecting.connect() => connected,
        denial = client::session_denial(endpoints) => return Err(denial),
    };
    let participant = connected.map_err(|error| {
        CliError::new(
            ExitKind::Failed,
            endpoints.adapt_commands(&format!("{error}; check `--endpoints` and `synod status`")),
        )
    })?;
    let finished = timeout_at(until, attach_and_wait(&participant, store, branches)).await;
    // Sends the last acknowledgements.
    participant.shutdown().await;
    let text = match finished {
        Ok(Ok(())) => return Ok(()),
        // The library's message suggests a rebind, which is no way to recover these branches.
        Ok(Err(AttachError::ForeignClusterId { expected, found, .. })) => format!(
            "the database belongs to coordinator {found}, but `--endpoints` names coordinator {expected}; \
             nothing was changed"
        ),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!(
            "the listed branches are still in doubt after {} s; `synod txn get GTID` shows an outcome. An \
             undecided transaction may last until its deadline, and after a restore of the coordinator or the \
             database, `synod restore check` lists what waits for an operator",
            args.timeout
        ),
    };
    Err(CliError::new(ExitKind::Failed, text))
}

async fn attach_and_wait(
    participant: &Participant,
    store: impl ResourceManager,
    branches: &mut Vec<InDoubtBranch>,
) -> Result<(), AttachError> {
    let database = participant.attach(store).await?;
    while !branches.is_empty() {
        sleep(POLL_INTERVAL).await;
        // The session logs its own failures to list the branches.
        let Ok(listed) = database.in_doubt().await else {
            continue;
        };
        // A branch that the database no longer lists is unfinished while the session has no proof of its commit.
        let tracked = participant.in_doubt().into_iter().map(|(branch, ..)| branch);
        let unfinished: BTreeSet<_> = listed
            .iter()
            .map(|one| one.context.branch)
            .chain(tracked)
            .collect();
        branches.retain(|one| unfinished.contains(&one.context.branch));
    }
    Ok(())
}

fn no_response(args: &RecoverArgs) -> CliError {
    let text = format!(
        "the database did not respond within {} s; check the URL and the server",
        args.timeout
    );
    CliError::new(ExitKind::Failed, text)
}
