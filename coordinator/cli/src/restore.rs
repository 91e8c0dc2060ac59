//! `synod backup` writes the state to a file, and `synod restore` has a new cluster go on from that file.

mod check;

use super::client::{self, Asked, How};
use super::exit::{Exit, Failure};
use super::output::show;
use super::start;
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process;
use synod_coordinator::checkpoint::{CheckpointError, Decoder};
use synod_coordinator::data_dir::{Directory, sync_parent};
use synod_coordinator::server::RunError;
use synod_coordinator_core::machine::Machine;
use synod_proto::ids::{ClusterId, ReplicaId};
use synod_proto::v1;

/// How many bytes of a backup are read at once.
const CHUNK_BYTES: usize = 1 << 20;

/// The highest number of a restore. The log's slots have room for a few more.
const NUMBER_MAX: i64 = 2_000;

#[derive(Debug, clap::Args)]
pub(super) struct Backup {
    /// The file to write. It must not exist yet.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    #[command(flatten)]
    asked: Asked,
}

#[derive(Debug, clap::Subcommand)]
pub(super) enum Verb {
    /// Make a replica's data directory from a backup: on every machine, with the same file, before any replica starts.
    Directory {
        /// The backup.
        #[arg(long, value_name = "FILE")]
        from: PathBuf,
        /// Needed only if the backup is older than the cluster's last restore: 2 for the second restore, 3 for the
        /// third. Services refuse a lower number than they know.
        #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=NUMBER_MAX))]
        number: u32,
        #[command(flatten)]
        replica: start::Args,
    },
    /// Show which transactions databases wait for that the backup does not know, and what other databases know.
    Check(Asked),
    /// End a restore. Commits in all databases what has committed in one. From then on, transactions without an outcome
    /// are aborted at their deadline again.
    Release {
        #[command(flatten)]
        how: How,
        /// Go on although a database has not answered, or not all waiting transactions are known. Other databases may
        /// then abort what such a database has committed.
        #[arg(long)]
        yes: bool,
    },
}

pub(super) fn backup(args: &Backup) -> Result<Exit, Failure> {
    let (file, to) = (args.to.as_path(), args.to.display());
    let cannot = |error: io::Error| {
        let text = format!("cannot write `{to}`: {error}");
        Failure::new(Exit::Failed, text)
    };
    // Two backups at the same time must not write into one file.
    let mut unfinished = args.to.clone().into_os_string();
    unfinished.push(format!(".{}.new", process::id()));
    let unfinished = PathBuf::from(unfinished);
    let check_free = || match file.exists() {
        true => {
            let text = format!("`{to}` exists: a backup never replaces a file; name another one");
            Err(Failure::new(Exit::Failed, text))
        }
        false => Ok(()),
    };
    check_free()?;
    let mut output = File::create(&unfinished).map_err(cannot)?;
    let written = client::block_on(async {
        let mut parts = client::at_leader(&args.asked.endpoints, async |client| {
            client.coordinator.backup(v1::BackupRequest {}).await
        })
        .await?;
        // Read while it comes: a state that cannot be read is no backup.
        let mut decoder = Decoder::default();
        loop {
            let part = parts.message().await.map_err(|status| {
                let text = format!("the backup broke off: {}; try again", status.message());
                Failure::new(Exit::Unreachable, text)
            })?;
            let Some(v1::BackupPart { bytes }) = part else {
                break;
            };
            decoder.take(&bytes).map_err(unreadable)?;
            output.write_all(&bytes).map_err(cannot)?;
        }
        decoder.finish().map_err(unreadable)
    });
    let named = written.and_then(|read| {
        output.sync_all().map_err(cannot)?;
        let on_disk = read_with(Decoder::checking(), &unfinished)?;
        on_disk.check().map_err(unreadable)?;
        check_free()?;
        fs::rename(&unfinished, file).map_err(cannot)?;
        sync_parent(file).map_err(cannot)?;
        Ok(read)
    });
    let (cluster, machine) = named.inspect_err(|_| drop(fs::remove_file(&unfinished)))?;
    tell(&cluster, &machine, "backed up", args.asked.json)
}

pub(super) fn run(verb: Verb) -> Result<Exit, Failure> {
    match verb {
        Verb::Directory {
            from,
            number,
            replica,
        } => directory(&from, number, replica),
        Verb::Check(asked) => check::run(&asked),
        Verb::Release { how, yes } => check::release(&how, yes),
    }
}

fn directory(from: &Path, number: u32, replica: start::Args) -> Result<Exit, Failure> {
    let configuration = |text: String| Failure::new(Exit::Configuration, text);
    let (settings, _) = start::settings(replica)?;
    let decoder = read_with(Decoder::default(), from)?;
    let (cluster, machine) = decoder.finish().map_err(unreadable)?;
    if cluster != settings.cluster {
        let text = format!(
            "`{}` is a backup of cluster `{cluster}`, not of `{}`: name the right file or cluster",
            from.display(),
            settings.cluster
        );
        return Err(configuration(text));
    }
    let replicas = settings.peers.keys().copied().collect();
    let restored = restored(machine, number, &replicas);
    let refused = |error| RunError::Directory(settings.data.clone(), error);
    Directory::restore(&settings, &restored).map_err(refused)?;
    let text = format!("`{}` restored", settings.data.display());
    tell(&cluster, &restored, &text, false)
}

/// The state with which the restored cluster begins. It counts at least `number` restores.
fn restored(machine: Machine, number: u32, replicas: &BTreeSet<ReplicaId>) -> Machine {
    let mut restored = machine.restored(replicas);
    while restored.restore_count() < number {
        restored = restored.restored(replicas);
    }
    restored
}

fn read_with(mut decoder: Decoder, file: &Path) -> Result<Decoder, Failure> {
    let cannot = |error: io::Error| {
        let text = format!("cannot read `{}`: {error}", file.display());
        Failure::new(Exit::Configuration, text)
    };
    let mut input = File::open(file).map_err(cannot)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match input.read(&mut chunk).map_err(cannot)? {
            0 => return Ok(decoder),
            count => decoder.take(&chunk[..count]).map_err(unreadable)?,
        }
    }
}

fn tell(cluster: &ClusterId, machine: &Machine, done: &str, is_json: bool) -> Result<Exit, Failure> {
    let (applied_up_to, outcomes) = (machine.applied_up_to(), machine.outcomes());
    let (outcome_count, unfinished_count) = (outcomes.count(), outcomes.unfinished_count());
    let found = json!({
        "cluster": cluster.as_str(),
        "applied_up_to": applied_up_to,
        "stamp_unix_ms": machine.stamp(),
        "outcome_count": outcome_count,
        "unfinished_count": unfinished_count,
    });
    let text = format!(
        "{done}: cluster {cluster} up to slot {applied_up_to}, {outcome_count} outcomes, {unfinished_count} of them not delivered \
         everywhere\n"
    );
    show(is_json, &found, &text)
}

fn unreadable(error: CheckpointError) -> Failure {
    Failure::new(Exit::Failed, format!("the backup cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    use super::restored;
    use synod_coordinator_core::machine::Machine;
    use synod_proto::ids::ReplicaId;

    /// Services refuse a coordinator with fewer restores than they know.
    #[test]
    fn a_restore_has_at_least_the_number_that_is_named() {
        let replicas = [1, 2, 3].map(ReplicaId).into();
        let count = |machine, number| restored(machine, number, &replicas).restore_count();
        assert_eq!(
            (count(Machine::default(), 1), count(Machine::default(), 3)),
            (1, 3)
        );
        let later = restored(Machine::default(), 4, &replicas);
        assert_eq!(count(later, 2), 5, "it counts on");
    }
}
