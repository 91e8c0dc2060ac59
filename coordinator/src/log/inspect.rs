//! Read-only inspection of a log: nothing is truncated, repaired or written. Corrupt parts are skipped, and
//! only a directory that cannot be listed is an error.

use super::disk::{BLOCK_BYTES, Disk, DiskFile};
use super::format::{IndexEntry, decode_segment_header, segment_name, segment_numbers, unfinished_names};
use super::recover::{CheckpointBase, LogScan};
use super::report::RecoveryReport;
use super::{LogIdentity, ReadError, SegmentReader};
use crate::error_text::format_error;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use synod_coordinator_core::durable::DurableMeta;
use synod_coordinator_core::paxos::{AcceptedValue, Ballot, Slot};
use synod_coordinator_core::state_machine::StateMachine;
use synod_proto::version::ProtocolVersion;

#[derive(Debug)]
pub struct LogInspection<D: Disk> {
    /// The metadata of the last readable batch.
    pub meta: DurableMeta,
    /// Slots whose latest record is lost.
    pub unreadable: BTreeSet<Slot>,
    /// The state in the newest readable checkpoint.
    pub machine: Option<StateMachine>,
    /// The torn tail, corrupt ranges and partially created segments.
    pub report: RecoveryReport,
    /// One message for each error in reading a segment or the log's tail.
    pub problems: Vec<String>,
    index: BTreeMap<Slot, IndexEntry>,
    reader: SegmentReader<D>,
}

/// Scans the whole log of `identity` on `disk`, as far as it is readable.
///
/// # Errors
///
/// Fails if the directory cannot be listed.
pub fn inspect<D: Disk>(disk: &Arc<D>, identity: &LogIdentity) -> io::Result<LogInspection<D>> {
    let names = disk.list()?;
    let CheckpointBase {
        newest,
        machine,
        mut problems,
        ..
    } = CheckpointBase::find(&**disk, &names, identity, ProtocolVersion::NEWEST);
    let mut scan = LogScan::new(&newest);
    let mut segments = Vec::new();
    scan.report.unfinished = unfinished_names(&names);
    let numbers = segment_numbers(&names).into_iter();
    for number in numbers.filter(|number| *number >= newest.first_segment) {
        if let Err(error) = scan.read(&**disk, identity, number, &mut segments) {
            problems.push(format_error(&error));
        }
    }
    if let Err(error) = scan.check_tail(&segments) {
        problems.push(format_error(&error));
    }
    Ok(LogInspection {
        meta: scan.last.meta,
        unreadable: scan.lost,
        machine,
        report: scan.report,
        problems,
        index: scan.index,
        reader: SegmentReader::new(disk, identity),
    })
}

impl<D: Disk> LogInspection<D> {
    /// Returns the slots that have a readable record, in ascending order, each with the ballot in which it
    /// was accepted.
    pub fn slots(&self) -> impl Iterator<Item = (Slot, Ballot)> {
        self.index.iter().map(|(slot, record)| (*slot, record.ballot))
    }

    /// Returns the value last accepted in a slot, or `None` if the slot has no readable record.
    ///
    /// # Errors
    ///
    /// Fails if the record has become unreadable since the scan.
    pub fn read(&mut self, slot: Slot) -> Result<Option<AcceptedValue>, ReadError> {
        let record = self.index.get(&slot).copied();
        record.map(|record| self.reader.read(slot, &record)).transpose()
    }
}

/// Recovers the identity from the segment headers, for a directory that has lost its identity file.
///
/// # Errors
///
/// Fails if the directory cannot be listed.
pub fn identity_of_segments(disk: &impl Disk) -> io::Result<Option<LogIdentity>> {
    for number in segment_numbers(&disk.list()?) {
        let mut block = vec![0; BLOCK_BYTES];
        let read = disk
            .open(&segment_name(number))
            .and_then(|file| file.read_at(&mut block, 0));
        let header = read.ok().and_then(|()| decode_segment_header(&block));
        if let Some(header) = header
            && let Ok(cluster) = header.cluster.parse()
        {
            return Ok(Some(LogIdentity {
                cluster,
                replica: header.replica,
                incarnation: header.incarnation,
            }));
        }
    }
    Ok(None)
}
