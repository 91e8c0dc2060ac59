//! Errors of the on-disk log.

use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use synod_coordinator_core::paxos::Slot;

/// Error returned when opening or writing the log fails. It is `Clone` because every write after the first
/// failure returns the same error.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// There is no space for the next segment. Segments are preallocated, so no batch was partially written.
    /// The replica stays up, read-only, until space is available.
    #[error("cannot create log segment {segment}")]
    Full {
        /// The segment that could not be created.
        segment: u64,
        source: Arc<io::Error>,
    },
    /// A disk write, sync or read failed. The process must exit, since the page cache may no longer match the
    /// disk.
    #[error("the disk failed to {action}; check it before restarting this replica")]
    Io { action: String, source: Arc<io::Error> },
    /// The directory contains no segment.
    #[error(
        "the data directory has an identity but no log segment; give this replica an empty directory \
         and readmit it (`synod member readmit`)"
    )]
    NoSegments,
    /// A segment belongs to another replica, cluster or data directory, or was renamed.
    #[error("`{name}` does not belong to this log: it is {found}, not {expected}; restore the correct file")]
    ForeignSegment {
        name: String,
        found: String,
        expected: String,
    },
    /// A segment has a format that this version of Synod does not support.
    #[error(
        "`{name}` has log format {found}, but this binary reads format {known}; use the version that \
         wrote it"
    )]
    UnknownFormat { name: String, found: u32, known: u32 },
    /// More of the log's tail is unreadable than one torn write can explain. The replica may have lost its
    /// latest promise, so it must not promise or accept.
    #[error(
        "the end of the log is lost ({reason} in segment {segment}), so this replica may have \
         forgotten a promise; give it an empty data directory and readmit it (`synod member readmit`)"
    )]
    TailLost {
        /// The first segment whose contents are unknown.
        segment: u64,
        reason: &'static str,
    },
    /// The log's prefix was compacted, and no checkpoint covers it.
    #[error(
        "the log starts in segment {segment}, and the checkpoints that cover earlier slots \
         (`checkpoint-….state`) are missing; give this replica an empty data directory and readmit it \
         (`synod member readmit`)"
    )]
    PrefixLost { segment: u64 },
    /// A batch is larger than [`MAX_BATCH_BYTES`](super::MAX_BATCH_BYTES). Nothing was written.
    #[error("a batch of {bytes} bytes exceeds the log's maximum batch size")]
    TooLarge { bytes: u64 },
    /// The storage thread has stopped or panicked, so nothing more is written.
    #[error("the storage thread has stopped; restart this replica")]
    Stopped,
}

impl LogError {
    pub(crate) fn io(action: impl Into<String>, source: io::Error) -> Self {
        Self::Io {
            action: action.into(),
            source: Arc::new(source),
        }
    }

    /// Classifies an error from creating a segment as a full disk or an I/O failure. Only here is a full disk
    /// recoverable: no batch is partially written, and a retry starts with a new file. Running out of file
    /// descriptors is treated like a full disk.
    pub(crate) fn from_create_error(segment: u64, source: io::Error) -> Self {
        let is_full = matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        if is_full || lacks_descriptors(&source) {
            Self::Full {
                segment,
                source: Arc::new(source),
            }
        } else {
            Self::io(format!("create log segment {segment}"), source)
        }
    }

    /// Returns whether the disk is full rather than failed, in which case the replica may stay up and serve
    /// reads.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. })
    }

    /// Returns the operator's fix for a [full disk](Self::is_full).
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::Full { source, .. } if lacks_descriptors(source) => {
                "raise the limit on open files (`LimitNOFILE=` in the systemd unit)"
            }
            _ => "free disk space",
        }
    }
}

fn lacks_descriptors(error: &io::Error) -> bool {
    let codes = [Errno::MFILE, Errno::NFILE].map(|errno| Some(errno.raw_os_error()));
    codes.contains(&error.raw_os_error())
}

/// Error returned when a slot's value cannot be read. It does not mean that the slot is empty.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Recovery found that the slot's latest record is, or may be, lost.
    #[error("slot {slot} was found unreadable at startup")]
    Unreadable { slot: Slot },
    /// The record does not match its checksum.
    #[error("slot {slot} is corrupt on disk (segment {segment}, offset {offset})")]
    Corrupt {
        slot: Slot,
        segment: u64,
        /// Byte offset of the value in the segment.
        offset: u64,
    },
    #[error("slot {slot} cannot be read from segment {segment}")]
    Io {
        slot: Slot,
        segment: u64,
        source: io::Error,
    },
    /// Too many reads are queued; retry later.
    #[error("too many log reads are queued")]
    Busy,
    #[error("the storage thread has stopped")]
    Stopped,
}

impl ReadError {
    /// Returns the slot that could not be read, or `None` if no read was attempted.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::Unreadable { slot } | Self::Corrupt { slot, .. } | Self::Io { slot, .. } => Some(*slot),
            Self::Busy | Self::Stopped => None,
        }
    }
}
