//! `synod backup` writes the cluster's state to a file, and `synod restore` starts a new cluster from that
//! file.

mod check;
mod release;
mod report;

use super::client::{self, ClientArgs, OperatorArgs};
use super::exit::{CliError, ExitKind};
use super::output::show;
use super::progress::ProgressLine;
use super::signals::{TerminationSignals, signal_exit_code};
use super::start;
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use synod_coordinator::checkpoint::{CheckpointDecoder, CheckpointError};
use synod_coordinator::data_dir::{DataDir, sync_parent};
use synod_coordinator::server::RunError;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{ClusterName, ReplicaId};
use synod_proto::v1;

/// Size of the read buffer for a backup file.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum restore number. The log's slot numbering allows a few more.
const MAX_NUMBER: i64 = 2_000;

#[derive(Debug, clap::Args)]
pub(super) struct BackupArgs {
    /// The output file, which must not exist.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum RestoreSubcommand {
    /// Create a replica's data directory from a backup. Run this on every machine, with the same file, before
    /// starting any replica.
    Directory {
        /// The backup file.
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// The restore's sequence number: 2 for the second restore, 3 for the third. Needed only if the
        /// backup predates the cluster's last restore. Services reject a number lower than one they have
        /// seen.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=MAX_NUMBER))]
        number: u32,
        #[command(flatten)]
        replica: start::StartArgs,
    },
    /// List what waits after a restore of the coordinator or of a database, and where it has committed.
    Check(ClientArgs),
    /// Finish a restore. A waiting transaction commits if a database has committed it, or if all branches
    /// of its recorded commit are still prepared. The others are aborted.
    Release {
        #[command(flatten)]
        operator: OperatorArgs,
        /// Proceed even if that aborts a transaction, or a database has not responded. An aborted transaction may
        /// have committed in a database that is absent, or has no marker of it any more.
        #[arg(long)]
        yes: bool,
    },
}

pub(super) fn backup(args: &BackupArgs) -> Result<ExitCode, CliError> {
    client::block_on(async {
        let mut signals = TerminationSignals::listen()?;
        tokio::select! {
            written = write_backup(args) => written.map(Into::into),
            signal = signals.next() => Ok(signal_exit_code(signal.as_raw())),
        }
    })
}

/// Leaves no file behind if it fails or is dropped.
async fn write_backup(args: &BackupArgs) -> Result<ExitKind, CliError> {
    let (file, to) = (args.to.as_path(), args.to.display());
    let cannot = |error: io::Error| {
        let text = format!("cannot write `{to}`: {error}");
        CliError::new(ExitKind::Failed, text)
    };
    let check_free = || match file.exists() {
        true => {
            let text = format!("`{to}` exists, and a backup never overwrites a file; specify another path");
            Err(CliError::new(ExitKind::Failed, text))
        }
        false => Ok(()),
    };
    check_free()?;
    let unfinished = tempfile::Builder::new()
        .prefix(file.file_name().unwrap_or_default())
        .suffix(".new")
        .tempfile_in(file.parent().unwrap_or(file));
    let mut unfinished = unfinished.map_err(cannot)?;
    let progress = ProgressLine::bytes("downloading the backup", None);
    let mut chunks = client::call_leader(&args.client.endpoints, async |client| {
        client.admin.backup(v1::BackupRequest {}).await
    })
    .await?;
    // Decode while streaming, to verify that the backup is usable.
    let mut decoder = CheckpointDecoder::default();
    loop {
        let chunk = chunks.message().await.map_err(|status| {
            let text = format!("the backup was interrupted: {}; retry it", status.message());
            CliError::new(ExitKind::Unreachable, text)
        })?;
        let Some(v1::BackupChunk { bytes }) = chunk else {
            break;
        };
        decoder.feed(&bytes).map_err(unreadable)?;
        unfinished.as_file_mut().write_all(&bytes).map_err(cannot)?;
        progress.advance(bytes.len());
    }
    drop(progress);
    let (cluster, machine) = decoder.finish().map_err(unreadable)?;
    unfinished.as_file().sync_all().map_err(cannot)?;
    let on_disk = read_with(CheckpointDecoder::checking(), unfinished.path())?;
    on_disk.check().map_err(unreadable)?;
    check_free()?;
    unfinished
        .persist(file)
        .map_err(|failure| cannot(failure.error))?;
    sync_parent(file).map_err(cannot)?;
    print_summary(&cluster, &machine, "backed up", args.client.json)
}

pub(super) fn run(subcommand: RestoreSubcommand) -> Result<ExitKind, CliError> {
    match subcommand {
        RestoreSubcommand::Directory {
            from,
            number,
            replica,
        } => directory(&from, number, replica),
        RestoreSubcommand::Check(client_args) => check::run(&client_args),
        RestoreSubcommand::Release { operator, yes } => release::run(&operator, yes),
    }
}

fn directory(from: &Path, number: u32, replica: start::StartArgs) -> Result<ExitKind, CliError> {
    let configuration = |text: String| CliError::new(ExitKind::Configuration, text);
    let settings = replica.merge()?.finish()?;
    let decoder = read_with(CheckpointDecoder::default(), from)?;
    let (cluster, machine) = decoder.finish().map_err(unreadable)?;
    if cluster != settings.cluster {
        let text = format!(
            "`{}` is a backup of cluster `{cluster}`, not of `{}`; check the file and the cluster name",
            from.display(),
            settings.cluster
        );
        return Err(configuration(text));
    }
    let replicas = settings.peers.keys().copied().collect();
    let restored = restored(machine, number, &replicas);
    let rejected = |error| RunError::DataDir(settings.data.clone(), error);
    let progress = ProgressLine::spinner("writing the data directory");
    DataDir::restore(&settings, &restored).map_err(rejected)?;
    drop(progress);
    let text = format!("`{}` restored", settings.data.display());
    print_summary(&cluster, &restored, &text, false)
}

/// Returns the initial state of the restored cluster, with a restore count of at least `number`.
fn restored(machine: StateMachine, number: u32, replicas: &BTreeSet<ReplicaId>) -> StateMachine {
    let mut restored = machine.restored(replicas);
    while restored.restore_count() < number {
        restored = restored.restored(replicas);
    }
    restored
}

fn read_with(mut decoder: CheckpointDecoder, file: &Path) -> Result<CheckpointDecoder, CliError> {
    let cannot = |error: io::Error| {
        let text = format!("cannot read `{}`: {error}", file.display());
        CliError::new(ExitKind::Configuration, text)
    };
    let mut input = File::open(file).map_err(cannot)?;
    let progress = ProgressLine::bytes(
        "verifying the backup",
        Some(input.metadata().map_err(cannot)?.len()),
    );
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match input.read(&mut chunk).map_err(cannot)? {
            0 => return Ok(decoder),
            count => {
                decoder.feed(&chunk[..count]).map_err(unreadable)?;
                progress.advance(count);
            }
        }
    }
}

fn print_summary(
    cluster: &ClusterName,
    machine: &StateMachine,
    done: &str,
    is_json: bool,
) -> Result<ExitKind, CliError> {
    let (applied_up_to, outcomes) = (machine.applied_up_to(), machine.outcomes());
    let (outcome_count, unfinished_count) = (outcomes.count(), outcomes.unfinished_count());
    let found = json!({
        "cluster": cluster.as_str(),
        "applied_up_to": applied_up_to,
        "timestamp_unix_ms": machine.timestamp(),
        "outcome_count": outcome_count,
        "unfinished_count": unfinished_count,
    });
    let text = format!(
        "{done}: cluster {cluster} up to slot {applied_up_to}, {outcome_count} outcomes, \
         {unfinished_count} of them not fully delivered\n"
    );
    show(is_json, &found, &text)
}

fn unreadable(error: CheckpointError) -> CliError {
    CliError::new(ExitKind::Failed, format!("the backup cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    use super::restored;
    use synod_coordinator_core::state_machine::StateMachine;
    use synod_proto::ids::ReplicaId;

    /// Services reject a coordinator whose restore count is lower than one they have seen.
    #[test]
    fn restore_count_is_at_least_the_given_number() {
        let replicas = [1, 2, 3].map(ReplicaId).into();
        let count = |machine, number| restored(machine, number, &replicas).restore_count();
        assert_eq!(
            (
                count(StateMachine::default(), 1),
                count(StateMachine::default(), 3)
            ),
            (1, 3)
        );
        let later = restored(StateMachine::default(), 4, &replicas);
        assert_eq!(count(later, 2), 5, "the count continues from the backup's");
    }
}
