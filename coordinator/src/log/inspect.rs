//! Reads a log without changing it: cuts, repairs and writes nothing. Whatever is damaged, it reads the rest; only a
//! directory that cannot be listed stops it.

use super::disk::{BLOCK_BYTES, Disk, DiskFile};
use super::format::{Record, decode_segment_header, segment_name, segment_numbers, unfinished_names};
use super::recover::{Base, Scan};
use super::report::OpenReport;
use super::{Identity, ReadError, Reader};
use crate::error_text::chain;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use synod_coordinator_core::durable::Meta;
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::paxos::{Accepted, Ballot, Slot};
use synod_proto::version::ProtocolVersion;

#[derive(Debug)]
pub struct Inspection<D: Disk> {
    /// The state as of the last readable batch.
    pub meta: Meta,
    /// Slots of which the latest record is lost.
    pub unreadable: BTreeSet<Slot>,
    /// The state in the newest readable checkpoint.
    pub machine: Option<Machine>,
    /// Torn tail, damaged places, and the segments whose making was interrupted.
    pub report: OpenReport,
    /// Why segments or the log's end cannot be read, one sentence each.
    pub problems: Vec<String>,
    index: BTreeMap<Slot, Record>,
    reader: Reader<D>,
}

/// Reads the log of `identity` on `disk`, as far as it can be read. Reads the whole log.
///
/// # Errors
/// The directory cannot be listed.
pub fn inspect<D: Disk>(disk: &Arc<D>, identity: &Identity) -> io::Result<Inspection<D>> {
    let names = disk.list()?;
    let Base {
        newest,
        machine,
        mut problems,
        ..
    } = Base::find(&**disk, &names, identity, ProtocolVersion::NEWEST);
    let mut scan = Scan::new(&newest);
    let mut founds = Vec::new();
    scan.report.unfinished = unfinished_names(&names);
    let numbers = segment_numbers(&names).into_iter();
    for number in numbers.filter(|number| *number >= newest.first_segment) {
        if let Err(error) = scan.read(&**disk, identity, number, &mut founds) {
            problems.push(chain(&error));
        }
    }
    if let Err(error) = scan.judge_end(&founds) {
        problems.push(chain(&error));
    }
    Ok(Inspection {
        meta: scan.last.meta,
        unreadable: scan.lost,
        machine,
        report: scan.report,
        problems,
        index: scan.index,
        reader: Reader::new(disk, identity),
    })
}

impl<D: Disk> Inspection<D> {
    /// The slots that have a readable record, ascending, each with the ballot that it was accepted in.
    pub fn slots(&self) -> impl Iterator<Item = (Slot, Ballot)> {
        self.index.iter().map(|(slot, record)| (*slot, record.ballot))
    }

    /// The value accepted last in a slot; `None` if there is no readable record of it.
    ///
    /// # Errors
    /// It cannot be read any more.
    pub fn read(&mut self, slot: Slot) -> Result<Option<Accepted>, ReadError> {
        let record = self.index.get(&slot).copied();
        record.map(|record| self.reader.read(slot, &record)).transpose()
    }
}

/// The identity that the segments' headers name, for a directory that has lost its identity file.
///
/// # Errors
/// The directory cannot be listed.
pub fn identity_of_segments(disk: &impl Disk) -> io::Result<Option<Identity>> {
    for number in segment_numbers(&disk.list()?) {
        let mut block = vec![0; BLOCK_BYTES];
        let read = disk
            .open(&segment_name(number))
            .and_then(|file| file.read_at(&mut block, 0));
        let header = read.ok().and_then(|()| decode_segment_header(&block));
        if let Some(header) = header
            && let Ok(cluster) = header.cluster.parse()
        {
            return Ok(Some(Identity {
                cluster,
                replica: header.replica,
                incarnation: header.incarnation,
            }));
        }
    }
    Ok(None)
}
