//! A replica's data directory: creation, identity check and exclusive locking.
//!
//! | file | contents |
//! |---|---|
//! | `identity` | format, cluster name, replica id, initial members and the directory's incarnation, in TOML; written once |
//! | `lock` | empty; locked by the process that uses the directory |
//! | `segment-0000000001.log` … | the [`log`](crate::log) |
//! | `segment-0000000002.log.new` | a segment being created; it has no records yet, and is removed at the next start |
//!
//! A new directory is complete once `identity.new` is renamed to `identity`, by which time the log exists. A
//! directory with only one of the two has therefore lost files. It is rejected, since reinitializing it would
//! forget the replica's promises.
//!
//! `identity` also records the *initial members*: the replicas that the directory was created for. Until a
//! membership change is decided, a quorum is a majority of the initial members, regardless of later
//! configuration; two different sets could decide two values for one slot. They can be changed only in a
//! directory that has never participated in the protocol.

use crate::config::ReplicaSettings;
use crate::error_text::format_error;
use crate::log::checkpoints::{is_checkpoint, write_first};
use crate::log::file_disk::DirectoryLock;
use crate::log::format::{segment_number, unfinished_number};
use crate::log::inspect::identity_of_segments;
use crate::log::{Disk as _, FileDisk, Log, LogError, LogIdentity, LogOptions, OpenedLog};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::ids::{ClusterName, Incarnation, ReplicaId};

pub const FORMAT: u32 = 2;

const IDENTITY: &str = "identity";
const IDENTITY_NEW: &str = "identity.new";
/// The name of the same file during a restore. It keeps an interrupted restore from starting as an empty
/// directory.
const IDENTITY_RESTORED: &str = "identity.restored.new";
const LOCK: &str = "lock";
/// An entry in the root of a new file system, which may be used as a data directory.
pub const LOST_AND_FOUND: &str = "lost+found";

/// Entries allowed in a directory without an identity, besides a partially created log.
const ALLOWED_ENTRIES: [&str; 4] = [LOCK, IDENTITY_NEW, IDENTITY_RESTORED, LOST_AND_FOUND];

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct DataDir {
    disk: Arc<FileDisk>,
    identity: LogIdentity,
    initial_members: BTreeSet<ReplicaId>,
    options: LogOptions,
}

/// Error returned when a data directory cannot be used. The caller prefixes the message with the directory's
/// path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataDirError {
    #[error("is in use by another process; stop that process, or give this replica its own directory")]
    Locked,
    #[error("is not a directory; specify an empty or new directory")]
    NotADirectory,
    #[error("is not a data directory; specify the one passed to `synod start`, or a copy of it")]
    NotFound,
    #[error(
        "is already a replica's data directory, and a restore never overwrites one; move it aside and \
         keep it"
    )]
    AlreadyInitialized,
    #[error("is only partially restored from a backup; run the same `synod restore directory` command again")]
    PartiallyRestored,
    #[error("is in use by a running replica; stop the replica, or inspect a copy of the directory")]
    Running,
    #[error("cannot be created or written to; grant this user write access, or specify another directory")]
    Unwritable(#[source] io::Error),
    #[error(
        "is not empty and is not a Synod data directory (it contains `{0}`); specify an empty or new \
         directory"
    )]
    UnknownFile(String),
    #[error("belongs to cluster `{found}`, not `{expected}`; check the cluster name and the directory")]
    OtherCluster {
        found: ClusterName,
        expected: ClusterName,
    },
    #[error("belongs to replica {found}, not {expected}; check the replica id and the directory")]
    OtherReplica { found: ReplicaId, expected: ReplicaId },
    #[error("has directory format {0}, but this binary reads format {FORMAT}; use the version that wrote it")]
    UnknownFormat(i64),
    #[error(
        "contains a log (`{0}`) but no `identity` file; restore that file, or move the contents aside \
         and readmit this replica (`synod member readmit`)"
    )]
    IdentityMissing(String),
    #[error(
        "has a corrupt `identity` file ({0}); restore that file, or move the directory aside and \
         readmit this replica (`synod member readmit`)"
    )]
    IdentityUnreadable(String),
    #[error("cannot be initialized with a log")]
    Log(#[source] LogError),
    #[error("cannot be read or written; check the disk")]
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

impl DataDir {
    /// Opens and locks a replica's data directory. A missing or empty directory is initialized with an empty
    /// log and the replicas in `settings` as its initial members. Blocks on disk I/O, for up to a second when
    /// initializing.
    ///
    /// # Errors
    ///
    /// See [`DataDirError`]. A rejected directory is left unchanged.
    pub fn open(settings: &ReplicaSettings) -> Result<Self, DataDirError> {
        let (disk, entries) = lock_and_list(&settings.data)?;
        let has = |name: &str| entries.iter().any(|entry| entry == name);
        let (identity, initial_members) = if has(IDENTITY) {
            read_identity(&settings.data)?
        } else if has(IDENTITY_RESTORED) {
            return Err(DataDirError::PartiallyRestored);
        } else {
            initialize(settings, &disk, &entries, None)?
        };
        if identity.cluster != settings.cluster {
            return Err(DataDirError::OtherCluster {
                found: identity.cluster,
                expected: settings.cluster.clone(),
            });
        }
        if identity.replica != settings.replica {
            return Err(DataDirError::OtherReplica {
                found: identity.replica,
                expected: settings.replica,
            });
        }
        Ok(Self {
            disk,
            identity,
            initial_members,
            options: settings.log_options(),
        })
    }

    /// Returns the replicas that the directory was created for.
    #[must_use]
    pub fn initial_members(&self) -> &BTreeSet<ReplicaId> {
        &self.initial_members
    }

    /// Replaces the initial members of a directory that has never participated in the protocol.
    ///
    /// # Errors
    ///
    /// Fails if the `identity` file cannot be replaced.
    pub fn set_initial_members(&mut self, replicas: &BTreeSet<ReplicaId>) -> Result<(), DataDirError> {
        let path = self.disk.path();
        let new = path.join(IDENTITY_NEW);
        write_identity(&new, &self.identity, replicas)
            .and_then(|()| fs::rename(&new, path.join(IDENTITY)))
            .and_then(|()| self.disk.sync_directory())
            .map_err(DataDirError::Unwritable)?;
        self.initial_members.clone_from(replicas);
        Ok(())
    }

    /// Initializes a new directory, as [`open`](Self::open) does, with a state read from a backup.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::AlreadyInitialized`] if the directory is already initialized, and otherwise fails as
    /// `open` does.
    pub fn restore(settings: &ReplicaSettings, machine: &StateMachine) -> Result<(), DataDirError> {
        let (disk, entries) = lock_and_list(&settings.data)?;
        if entries.iter().any(|entry| entry == IDENTITY) {
            return Err(DataDirError::AlreadyInitialized);
        }
        initialize(settings, &disk, &entries, Some(machine)).map(drop)
    }

    /// Returns the directory's disk. The directory stays locked until every clone of it is dropped.
    #[must_use]
    pub fn disk(&self) -> Arc<FileDisk> {
        Arc::clone(&self.disk)
    }

    /// Opens the replicated log and logs the recovery report. Blocks while it reads the whole log.
    pub fn open_log(&self) -> Result<OpenedLog<FileDisk>, LogError> {
        let opened = Log::open(self.disk(), self.identity.clone(), self.options)?;
        opened.report.log();
        Ok(opened)
    }

    #[must_use]
    pub fn identity(&self) -> &LogIdentity {
        &self.identity
    }
}

/// A data directory opened read-only: no file is created, repaired or removed.
#[derive(Debug)]
pub struct ReadOnlyDataDir {
    /// Holds a shared lock, so no replica can start in the directory until this is dropped.
    pub disk: Arc<FileDisk>,
    /// The identity, from the `identity` file or, failing that, from the segment headers.
    pub identity: Option<LogIdentity>,
    /// The initial members, known only from the `identity` file.
    pub replicas: Option<BTreeSet<ReplicaId>>,
    /// Errors encountered while reading the `identity` file.
    pub problems: Vec<String>,
}

impl ReadOnlyDataDir {
    /// Opens a data directory, or a copy of one, read-only.
    ///
    /// # Errors
    ///
    /// Returns [`DataDirError::NotFound`], [`DataDirError::Running`], or [`DataDirError::Io`] if it
    /// cannot be read. Corruption is not an error.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        if !path.is_dir() {
            return Err(DataDirError::NotFound);
        }
        let lock = match File::open(path.join(LOCK)) {
            Ok(file) => Some(DirectoryLock::shared(file).map_err(|error| match error {
                TryLockError::WouldBlock => DataDirError::Running,
                TryLockError::Error(source) => DataDirError::Io(source),
            })?),
            // A copy may lack the lock file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(DataDirError::Io(source)),
        };
        let disk = Arc::new(FileDisk::read_only(path.to_owned(), lock));
        let (identity, replicas, problems) = match read_identity(path) {
            Ok((identity, replicas)) => (Some(identity), Some(replicas), Vec::new()),
            Err(error) => {
                let identity = identity_of_segments(&*disk).map_err(DataDirError::Io)?;
                (
                    identity,
                    None,
                    vec![format!("the directory {}", format_error(&error))],
                )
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

/// Locks the directory and lists its entries.
fn lock_and_list(path: &Path) -> Result<(Arc<FileDisk>, Vec<String>), DataDirError> {
    create_if_absent(path)?;
    // Check before locking, so that no lock file is created in an unrelated directory.
    reject_unknown_files(&entries(path)?)?;
    let lock = lock(path)?;
    let entries = entries(path)?;
    reject_unknown_files(&entries)?;
    Ok((Arc::new(FileDisk::locked(path.to_owned(), lock)), entries))
}

/// Syncs the parent directory, making the entry for `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

fn create_if_absent(path: &Path) -> Result<(), DataDirError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => return Err(DataDirError::NotADirectory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(source) => return Err(DataDirError::Unwritable(source)),
    }
    // If a crash lost the directory entry, every write that the replica had acknowledged would be lost with
    // it.
    let created = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .and_then(|()| sync_parent(path));
    created.map_err(DataDirError::Unwritable)
}

fn entries(path: &Path) -> Result<Vec<String>, DataDirError> {
    let names = fs::read_dir(path).and_then(|entries| {
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    });
    names.map_err(DataDirError::Io)
}

/// Returns the number of a complete or partially created segment.
fn number_of(entry: &str) -> Option<u64> {
    segment_number(entry).or_else(|| unfinished_number(entry))
}

/// Returns whether the file is a segment or a checkpoint.
fn is_log_file(entry: &str) -> bool {
    number_of(entry).is_some() || is_checkpoint(entry)
}

/// Checks that a directory without an identity is empty, apart from the leftovers of an interrupted [`initialize`].
fn reject_unknown_files(entries: &[String]) -> Result<(), DataDirError> {
    let has = |name: &str| entries.iter().any(|entry| entry == name);
    if has(IDENTITY) {
        return Ok(());
    }
    // `initialize` creates `identity.new` and then only the first segment, plus a checkpoint when restoring.
    let is_unfinished =
        |entry: &str| has(IDENTITY_RESTORED) || (has(IDENTITY_NEW) && number_of(entry) == Some(1));
    let (log_files, others): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| is_log_file(entry));
    if let Some(entry) = others
        .into_iter()
        .find(|entry| !ALLOWED_ENTRIES.contains(&entry.as_str()))
    {
        return Err(DataDirError::UnknownFile(entry.clone()));
    }
    match log_files.into_iter().find(|entry| !is_unfinished(entry)) {
        Some(entry) => Err(DataDirError::IdentityMissing(entry.clone())),
        None => Ok(()),
    }
}

fn lock(path: &Path) -> Result<DirectoryLock, DataDirError> {
    let opened = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join(LOCK));
    let file = opened.map_err(DataDirError::Unwritable)?;
    DirectoryLock::exclusive(file).map_err(|error| match error {
        TryLockError::WouldBlock => DataDirError::Locked,
        TryLockError::Error(source) => DataDirError::Io(source),
    })
}

/// Creates the files of a new directory. Returns its identity and initial members.
fn initialize(
    settings: &ReplicaSettings,
    disk: &Arc<FileDisk>,
    entries: &[String],
    machine: Option<&StateMachine>,
) -> Result<(LogIdentity, BTreeSet<ReplicaId>), DataDirError> {
    let path = &settings.data;
    let identity = LogIdentity {
        cluster: settings.cluster.clone(),
        replica: settings.replica,
        incarnation: new_incarnation().map_err(DataDirError::Io)?,
    };
    let initial_members = settings.peers.keys().copied().collect();
    // These are leftovers of an interrupted `initialize`. Nothing in them was acknowledged.
    for entry in entries.iter().filter(|entry| is_log_file(entry)) {
        fs::remove_file(path.join(entry)).map_err(DataDirError::Io)?;
    }
    let new = path.join(match machine {
        Some(_) => IDENTITY_RESTORED,
        None => IDENTITY_NEW,
    });
    write_identity(&new, &identity, &initial_members)
        .and_then(|()| disk.sync_directory())
        .map_err(DataDirError::Unwritable)?;
    Log::create(disk, &identity, settings.log_options()).map_err(DataDirError::Log)?;
    if let Some(machine) = machine {
        write_first(&**disk, &identity.cluster, machine).map_err(DataDirError::Io)?;
    }
    fs::rename(&new, path.join(IDENTITY))
        .and_then(|()| disk.sync_directory())
        .map_err(DataDirError::Io)?;
    Ok((identity, initial_members))
}

fn write_identity(path: &Path, identity: &LogIdentity, replicas: &BTreeSet<ReplicaId>) -> io::Result<()> {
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

fn read_identity(directory: &Path) -> Result<(LogIdentity, BTreeSet<ReplicaId>), DataDirError> {
    let bytes = fs::read(directory.join(IDENTITY)).map_err(DataDirError::Io)?;
    let text = String::from_utf8(bytes).map_err(unreadable)?;
    let table: toml::Table = text
        .parse()
        .map_err(|error: toml::de::Error| unreadable(error.message()))?;
    // Check the format first, since another format may have other keys.
    match table.get("format").and_then(toml::Value::as_integer) {
        Some(format) if format == i64::from(FORMAT) => {}
        Some(found) => return Err(DataDirError::UnknownFormat(found)),
        None => return Err(unreadable("the `format` key is missing")),
    }
    let file: IdentityFile = table
        .try_into()
        .map_err(|error: toml::de::Error| unreadable(error.message()))?;
    let identity = LogIdentity {
        cluster: file.cluster.parse().map_err(unreadable)?,
        replica: ReplicaId(file.replica),
        incarnation: file.incarnation.parse().map_err(unreadable)?,
    };
    Ok((identity, file.replicas.into_iter().map(ReplicaId).collect()))
}

fn unreadable(reason: impl Into<Box<dyn Error>>) -> DataDirError {
    DataDirError::IdentityUnreadable(reason.into().to_string())
}

/// Returns a random (version 4) UUID.
fn new_incarnation() -> io::Result<Incarnation> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    bytes[6] = (bytes[6] & 0x0f) | 0x40;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    Ok(Incarnation(bytes))
}
