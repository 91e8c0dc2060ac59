//! A replica's data directory: makes it, checks that it belongs to this replica, and lets only one process use it.
//!
//! | file | holds |
//! |---|---|
//! | `identity` | format, cluster, replica, all replicas and the directory's incarnation, in TOML; written once |
//! | `lock` | nothing; locked by the process that uses the directory |
//! | `segment-0000000001.log` … | the [`log`](crate::log) |
//! | `segment-0000000002.log.new` | a segment that is being made; it holds nothing yet, and the next start removes it |
//!
//! A new directory is complete once `identity.new` is renamed to `identity`; the log exists by then. So if a directory
//! has an identity and no log, or a log and no identity, files are lost. Such a directory is refused: to begin anew in
//! it would forget what the replica has promised.
//!
//! `identity` also names the *founders*: the replicas that the directory was made for. Until the log says otherwise, a
//! quorum is a majority of the founders, whatever a later configuration names: two different sets could decide two
//! values for one slot. Only a directory that never took part can get other founders.

use crate::config::Settings;
use crate::error_text::chain;
use crate::log::checkpoints::{is_checkpoint, write_first};
use crate::log::file_disk::DirectoryLock;
use crate::log::format::{segment_number, unfinished_number};
use crate::log::inspect::identity_of_segments;
use crate::log::{Disk as _, FileDisk, Identity, Log, LogError, Opened, Options};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use synod_coordinator_core::machine::Machine;
use synod_proto::ids::{ClusterId, Incarnation, ReplicaId};

pub const FORMAT: u32 = 1;

const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
/// The same file while a directory is made from a backup. An interrupted restore must not begin as an empty directory.
const IDENTITY_RESTORED: &str = "identity.restored.new";
const LOCK: &str = "lock";
/// A new file system has this entry in its root, and that root may become a data directory.
pub const LOST_AND_FOUND: &str = "lost+found";

/// What a directory without an identity may hold beside an unfinished log.
const OWN: [&str; 4] = [LOCK, IDENTITY_NEW, IDENTITY_RESTORED, LOST_AND_FOUND];

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct Directory {
    disk: Arc<FileDisk>,
    identity: Identity,
    founders: BTreeSet<ReplicaId>,
    options: Options,
}

/// What is wrong with a data directory, and what to do. The caller puts the directory's path before the text.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    #[error("is in use by another process: stop that one, or give this replica a directory of its own")]
    Locked,
    #[error("is not a directory: name one that is empty or does not exist yet")]
    NotADirectory,
    #[error("is no data directory: name the one that `synod start` was given, or a copy of it")]
    NoDirectory,
    #[error(
        "is already a replica's data directory, and a restore never overwrites one: move it away and keep it"
    )]
    Used,
    #[error("is only half made from a backup: run the same `synod restore directory` again")]
    HalfRestored,
    #[error("is in use by a running replica: stop it, or copy the directory and look at the copy")]
    Running,
    #[error("cannot be created or written to: let this user write there, or name another directory")]
    Unwritable(#[source] io::Error),
    #[error(
        "is not a Synod data directory and not empty (it holds `{0}`): name one that is empty or does not exist yet"
    )]
    Foreign(String),
    #[error("belongs to cluster `{found}`, not `{expected}`: name the right cluster or another directory")]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error("belongs to replica {found}, not {expected}: name the right replica or another directory")]
    OtherReplica { found: ReplicaId, expected: ReplicaId },
    #[error("has directory format {0}; this program reads format {FORMAT}: use the version that wrote it")]
    UnknownFormat(i64),
    #[error(
        "holds a log (`{0}`) but no `identity`: restore that file, or move everything away and have this replica take part again \
         (`synod member readmit`)"
    )]
    IdentityMissing(String),
    #[error(
        "has a damaged `identity` ({0}): restore that file, or move the directory away and have this replica take part again \
         (`synod member readmit`)"
    )]
    IdentityUnreadable(String),
    #[error("cannot hold a log")]
    Log(#[source] LogError),
    #[error("cannot be read or written: check the disk")]
    Io(#[source] io::Error),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: u32,
    cluster: String,
    replica: u8,
    replicas: BTreeSet<u8>,
    incarnation: String,
}

impl Directory {
    /// Locks a replica's directory. If there is none, or an empty one, makes a new directory with an empty log, for the
    /// replicas in `settings`. Blocks on the disk: up to a second for a new directory.
    ///
    /// # Errors
    /// Each [`DirectoryError`] says what to do. A directory that is refused is left as it was.
    pub fn open(settings: &Settings) -> Result<Self, DirectoryError> {
        let (disk, entries) = enter(&settings.data)?;
        let has = |name: &str| entries.iter().any(|entry| entry == name);
        let (identity, founders) = if has(IDENTITY) {
            read_identity(&settings.data)?
        } else if has(IDENTITY_RESTORED) {
            return Err(DirectoryError::HalfRestored);
        } else {
            make(settings, &disk, &entries, None)?
        };
        if identity.cluster != settings.cluster {
            return Err(DirectoryError::OtherCluster {
                found: identity.cluster,
                expected: settings.cluster.clone(),
            });
        }
        if identity.replica != settings.replica {
            return Err(DirectoryError::OtherReplica {
                found: identity.replica,
                expected: settings.replica,
            });
        }
        Ok(Self {
            disk,
            identity,
            founders,
            options: settings.log_options(),
        })
    }

    /// The replicas that the directory was made for.
    #[must_use]
    pub fn founders(&self) -> &BTreeSet<ReplicaId> {
        &self.founders
    }

    /// Gives other founders to a directory that never took part.
    ///
    /// # Errors
    /// The file `identity` cannot be replaced.
    pub fn found_with(&mut self, replicas: &BTreeSet<ReplicaId>) -> Result<(), DirectoryError> {
        let path = self.disk.path();
        let new = path.join(IDENTITY_NEW);
        write_identity(&new, &self.identity, replicas)
            .and_then(|()| fs::rename(&new, path.join(IDENTITY)))
            .and_then(|()| self.disk.sync_directory())
            .map_err(DirectoryError::Unwritable)?;
        self.founders.clone_from(replicas);
        Ok(())
    }

    /// Makes a new directory, as [`open`](Self::open) does, with a state that was read from a backup.
    ///
    /// # Errors
    /// [`DirectoryError::Used`] where there is one already; the others are those of `open`.
    pub fn restore(settings: &Settings, machine: &Machine) -> Result<(), DirectoryError> {
        let (disk, entries) = enter(&settings.data)?;
        if entries.iter().any(|entry| entry == IDENTITY) {
            return Err(DirectoryError::Used);
        }
        make(settings, &disk, &entries, Some(machine)).map(drop)
    }

    /// The directory stays locked until every clone of this is dropped.
    #[must_use]
    pub fn disk(&self) -> Arc<FileDisk> {
        Arc::clone(&self.disk)
    }

    /// Opens the log, and traces what was found. Reads the whole log, and blocks meanwhile.
    pub fn open_log(&self) -> Result<Opened<FileDisk>, LogError> {
        let opened = Log::open(self.disk(), self.identity.clone(), self.options)?;
        opened.report.trace();
        Ok(opened)
    }

    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }
}

/// A data directory that is only read: no file is created, repaired or removed.
#[derive(Debug)]
pub struct Untouched {
    /// No replica can start in the directory until this is dropped.
    pub disk: Arc<FileDisk>,
    /// From the file `identity`, or else from the headers of the segments.
    pub identity: Option<Identity>,
    /// From the file `identity` alone.
    pub replicas: Option<BTreeSet<ReplicaId>>,
    /// What is wrong with the file `identity`.
    pub problems: Vec<String>,
}

impl Untouched {
    /// The directory may be a copy.
    ///
    /// # Errors
    /// [`DirectoryError::NoDirectory`], [`DirectoryError::Running`], or [`DirectoryError::Io`] if it cannot be read.
    /// Damage is no error.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        if !path.is_dir() {
            return Err(DirectoryError::NoDirectory);
        }
        let lock = match File::open(path.join(LOCK)) {
            Ok(file) => Some(DirectoryLock::share(file).map_err(|error| match error {
                TryLockError::WouldBlock => DirectoryError::Running,
                TryLockError::Error(source) => DirectoryError::Io(source),
            })?),
            // A copy may lack the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(DirectoryError::Io(source)),
        };
        let disk = Arc::new(FileDisk::read_only(path.to_owned(), lock));
        let (identity, replicas, problems) = match read_identity(path) {
            Ok((identity, replicas)) => (Some(identity), Some(replicas), Vec::new()),
            Err(error) => {
                let identity = identity_of_segments(&*disk).map_err(DirectoryError::Io)?;
                (identity, None, vec![format!("the directory {}", chain(&error))])
            }
        };
        Ok(Self {
            disk,
            identity,
            replicas,
            problems,
        })
    }
}

/// Locks the directory, and lists what is in it.
fn enter(path: &Path) -> Result<(Arc<FileDisk>, Vec<String>), DirectoryError> {
    create_if_absent(path)?;
    // Checked before the lock is taken, so that a directory that is not Synod's does not even get a lock file.
    refuse_foreign(&entries(path)?)?;
    let lock = lock(path)?;
    let entries = entries(path)?;
    refuse_foreign(&entries)?;
    Ok((Arc::new(FileDisk::locked(path.to_owned(), lock)), entries))
}

/// Makes the name of a file or directory durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

fn create_if_absent(path: &Path) -> Result<(), DirectoryError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => return Err(DirectoryError::NotADirectory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(DirectoryError::Unwritable(source)),
    }
    // If a crash lost the directory's name, everything that the replica acknowledges from now on would be lost with it.
    let created = fs::create_dir_all(path).and_then(|()| sync_parent(path));
    created.map_err(DirectoryError::Unwritable)
}

fn entries(path: &Path) -> Result<Vec<String>, DirectoryError> {
    let names = fs::read_dir(path).and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    names.map_err(DirectoryError::Io)
}

/// The number of a segment, finished or not.
fn number_of(entry: &str) -> Option<u64> {
    segment_number(entry).or_else(|| unfinished_number(entry))
}

/// Whether the file is part of a log.
fn is_of_log(entry: &str) -> bool {
    number_of(entry).is_some() || is_checkpoint(entry)
}

/// A directory without an identity must be empty, or hold no more than an interrupted [`make`] has left.
fn refuse_foreign(entries: &[String]) -> Result<(), DirectoryError> {
    let has = |name: &str| entries.iter().any(|entry| entry == name);
    if has(IDENTITY) {
        return Ok(());
    }
    // `make` creates only the first segment, and `identity.new` before it; from a backup also a checkpoint.
    let is_unfinished =
        |entry: &str| has(IDENTITY_RESTORED) || (has(IDENTITY_NEW) && number_of(entry) == Some(1));
    let (of_log, others): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| is_of_log(entry));
    if let Some(entry) = others.into_iter().find(|entry| !OWN.contains(&entry.as_str())) {
        return Err(DirectoryError::Foreign(entry.clone()));
    }
    match of_log.into_iter().find(|entry| !is_unfinished(entry)) {
        Some(entry) => Err(DirectoryError::IdentityMissing(entry.clone())),
        None => Ok(()),
    }
}

fn lock(path: &Path) -> Result<DirectoryLock, DirectoryError> {
    let opened = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join(LOCK));
    let file = opened.map_err(DirectoryError::Unwritable)?;
    DirectoryLock::take(file).map_err(|error| match error {
        TryLockError::WouldBlock => DirectoryError::Locked,
        TryLockError::Error(source) => DirectoryError::Io(source),
    })
}

/// Makes the files of a new directory. Returns its identity and its founders.
fn make(
    settings: &Settings,
    disk: &Arc<FileDisk>,
    entries: &[String],
    machine: Option<&Machine>,
) -> Result<(Identity, BTreeSet<ReplicaId>), DirectoryError> {
    let path = &settings.data;
    let identity = Identity {
        cluster: settings.cluster.clone(),
        replica: settings.replica,
        incarnation: new_incarnation().map_err(DirectoryError::Io)?,
    };
    let founders = settings.peers.keys().copied().collect();
    // An interrupted `make` has left these. Nothing was acknowledged from them.
    for entry in entries.iter().filter(|entry| is_of_log(entry)) {
        fs::remove_file(path.join(entry)).map_err(DirectoryError::Io)?;
    }
    let new = path.join(match machine {
        Some(_) => IDENTITY_RESTORED,
        None => IDENTITY_NEW,
    });
    write_identity(&new, &identity, &founders)
        .and_then(|()| disk.sync_directory())
        .map_err(DirectoryError::Unwritable)?;
    Log::create(disk, &identity, settings.log_options()).map_err(DirectoryError::Log)?;
    if let Some(machine) = machine {
        write_first(&**disk, &identity.cluster, machine).map_err(DirectoryError::Io)?;
    }
    fs::rename(&new, path.join(IDENTITY))
        .and_then(|()| disk.sync_directory())
        .map_err(DirectoryError::Io)?;
    Ok((identity, founders))
}

fn write_identity(path: &Path, identity: &Identity, replicas: &BTreeSet<ReplicaId>) -> io::Result<()> {
    let text = toml::to_string(&IdentityFile {
        format: FORMAT,
        cluster: identity.cluster.to_string(),
        replica: identity.replica.0,
        replicas: replicas.iter().map(|replica| replica.0).collect(),
        incarnation: identity.incarnation.to_string(),
    });
    let text = text.map_err(io::Error::other)?;
    let mut file = File::create(path)?;
    writeln!(
        file,
        "# Identity of this data directory. Written by Synod; do not edit."
    )?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

fn read_identity(directory: &Path) -> Result<(Identity, BTreeSet<ReplicaId>), DirectoryError> {
    let bytes = fs::read(directory.join(IDENTITY)).map_err(DirectoryError::Io)?;
    let text = String::from_utf8(bytes).map_err(unreadable)?;
    let table: toml::Table = text
        .parse()
        .map_err(|error: toml::de::Error| unreadable(error.message()))?;
    // The format comes first, since another format may have other keys.
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(format) if format == i64::from(FORMAT) => {}
        Some(found) => return Err(DirectoryError::UnknownFormat(found)),
        None => return Err(unreadable("it names no format")),
    }
    let file: IdentityFile = table
        .try_into()
        .map_err(|error: toml::de::Error| unreadable(error.message()))?;
    let identity = Identity {
        cluster: file.cluster.parse().map_err(unreadable)?,
        replica: ReplicaId(file.replica),
        incarnation: file.incarnation.parse().map_err(unreadable)?,
    };
    Ok((identity, file.replicas.into_iter().map(ReplicaId).collect()))
}

fn unreadable(reason: impl Into<Box<dyn Error>>) -> DirectoryError {
    DirectoryError::IdentityUnreadable(reason.into().to_string())
}

/// A random UUID (version 4).
fn new_incarnation() -> io::Result<Incarnation> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    Ok(Incarnation(bytes))
}
