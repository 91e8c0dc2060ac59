//! The byte form of a state, as a checkpoint holds it: on disk, on its way to another replica, and in a backup.
//!
//! It comes in parts, so that neither its writer nor its reader ever holds a second copy of a large state. The first
//! part holds the state without most outcomes. Each further part holds some chapters of outcomes.

use super::Machine;
use super::records::Chapter;
use alloc::borrow::Cow;
use alloc::vec::Vec;
use bytes::{Bytes, BytesMut};
use synod_proto::codec;
use synod_proto::version::ProtocolVersion;

/// The newest version of this form that this program knows: that of the protocol. See [`Machine::format`].
pub const FORMAT: u32 = ProtocolVersion::NEWEST.0;

/// A part with outcomes is full at this length, in bytes. Its last chapter may go beyond.
const PART_BYTES: usize = 256 << 10;

impl Machine {
    /// The version of the form that this state is written in. It follows the version of the log. So a program that can
    /// read the log can read the state, and an older program can replace a newer one until the log's version is raised.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.version.0
    }

    /// The state, part by part, for a [`Restoring`].
    pub fn parts(&self) -> impl Iterator<Item = Bytes> {
        let (rest, passed) = self.outcomes.apart();
        let first = Self {
            outcomes: rest,
            ..self.clone()
        };
        let records = self.outcomes.records.chapters().map(Cow::Borrowed);
        let mut chapters = passed.map(Cow::Owned).chain(records).peekable();
        let outcomes = core::iter::from_fn(move || {
            chapters.peek()?;
            let mut part = BytesMut::new();
            while part.len() < PART_BYTES
                && let Some(chapter) = chapters.next()
            {
                codec::append(&chapter, &mut part);
            }
            Some(part.freeze())
        });
        core::iter::once_with(move || codec::encode(&first)).chain(outcomes)
    }
}

/// A state that is read part by part.
#[derive(Debug)]
pub struct Restoring {
    version: ProtocolVersion,
    machine: Option<Machine>,
}

impl Restoring {
    /// Starts reading a checkpoint in `format`. Returns `None` if a binary that supports protocol versions up to
    /// `newest` cannot read it.
    #[must_use]
    pub fn of(format: u32, newest: ProtocolVersion) -> Option<Self> {
        let (version, machine) = (ProtocolVersion(format), None);
        let is_known = (ProtocolVersion::FIRST..=newest).contains(&version);
        is_known.then_some(Self { version, machine })
    }

    /// Takes the next part.
    ///
    /// # Errors
    /// The bytes are no part of a checkpoint in this format.
    pub fn take(&mut self, part: &[u8]) -> Result<(), codec::Error> {
        let Some(machine) = &mut self.machine else {
            self.machine = Some(Machine {
                version: self.version,
                ..codec::decode(part)?
            });
            return Ok(());
        };
        let chapters: Vec<Chapter> = codec::decode_all(part)?;
        for chapter in chapters {
            machine.outcomes.records.restore(chapter)?;
        }
        machine.outcomes.forget_passed();
        Ok(())
    }

    /// The state, once every part was taken; `None`: there was none.
    #[must_use]
    pub fn finish(self) -> Option<Machine> {
        self.machine
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry;
    use crate::paxos::Slot;
    use synod_proto::command::Command;
    use synod_proto::ids::UnixMillis;

    /// A protocol version that exists only in tests.
    const NEWER: ProtocolVersion = ProtocolVersion(FORMAT + 1);

    fn read_back(machine: &Machine) -> Option<Machine> {
        let mut restoring = Restoring::of(machine.format(), NEWER).expect("this program knows its own forms");
        machine
            .parts()
            .for_each(|part| restoring.take(&part).expect("it was written so"));
        restoring.finish()
    }

    /// J9: an older program reads the state for as long as it can read the log.
    #[test]
    fn j9_the_form_of_a_state_is_that_of_its_log() {
        let mut machine = Machine::default();
        assert_eq!(
            (machine.format(), read_back(&machine)),
            (1, Some(machine.clone()))
        );
        let raise = Command::RaiseVersion(NEWER).encode();
        let value = entry::encode(UnixMillis(9), UnixMillis(3), &[raise]);
        assert!(
            machine.apply(Slot(1), &value).is_err(),
            "the shipped binary rejects the test version"
        );
        machine
            .apply_with_version(Slot(1), &value, NEWER)
            .expect("an entry");
        assert_eq!(
            (machine.format(), read_back(&machine)),
            (NEWER.0, Some(machine.clone()))
        );
        for unknown in [0, NEWER.0] {
            assert!(
                Restoring::of(unknown, ProtocolVersion::NEWEST).is_none(),
                "{unknown}"
            );
        }
    }
}
