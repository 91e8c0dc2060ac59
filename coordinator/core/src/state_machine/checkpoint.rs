//! Checkpoint encoding of the state machine, used on disk, in snapshot transfers and in backups.
//!
//! The state is split into chunks, so that neither writer nor reader holds a second copy of a large state.
//! The first chunk holds everything except the bulk of the outcomes. Each further chunk holds some time
//! buckets of outcomes.
//!
//! A checksum does not show that Synod wrote a checkpoint. The decoder therefore also checks the invariants that the
//! state machine relies on, so that an invalid state is rejected instead of causing a panic later.

use super::losses::LossState;
use super::outcome_table::TimeBucket;
use super::{MAX_COUNTER, StateMachine};
use alloc::borrow::Cow;
use alloc::vec::Vec;
use bytes::{Bytes, BytesMut};
use synod_proto::codec;
use synod_proto::version::ProtocolVersion;

/// Newest checkpoint format that this binary supports, equal to the protocol version. See
/// [`StateMachine::format`].
pub const FORMAT: u32 = ProtocolVersion::NEWEST.0;

/// Target size of a chunk of outcomes, in bytes. Its last time bucket may exceed it.
const CHUNK_BYTES: usize = 256 << 10;

impl StateMachine {
    /// Returns the format in which this state is written. It follows the log's version, so any binary that
    /// can read the log can read the state, and a downgrade is possible until the log's version is raised.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.version.0
    }

    /// Encodes the state as chunks for a [`StateDecoder`].
    pub fn encode_chunks(&self) -> impl Iterator<Item = Bytes> {
        let (rest, passed) = self.outcomes.split_for_checkpoint();
        let first = Self {
            outcomes: rest,
            ..self.clone()
        };
        debug_assert!(first.is_valid(), "the decoder would reject this checkpoint");
        let records = self.outcomes.records.buckets().map(Cow::Borrowed);
        let mut buckets = passed.map(Cow::Owned).chain(records).peekable();
        let outcomes = core::iter::from_fn(move || {
            buckets.peek()?;
            let mut part = BytesMut::new();
            while part.len() < CHUNK_BYTES
                && let Some(bucket) = buckets.next()
            {
                codec::append(&bucket, &mut part);
            }
            Some(part.freeze())
        });
        core::iter::once_with(move || first.encode_first_chunk()).chain(outcomes)
    }

    fn encode_first_chunk(&self) -> Bytes {
        match self.version >= ProtocolVersion::LOSSES {
            true => codec::encode(&(self, &self.losses)),
            false => codec::encode(self),
        }
    }

    fn decode_first_chunk(chunk: &[u8], version: ProtocolVersion) -> Result<Self, codec::Error> {
        let (machine, losses) = match version >= ProtocolVersion::LOSSES {
            true => codec::decode(chunk)?,
            false => (codec::decode(chunk)?, LossState::default()),
        };
        Ok(Self {
            losses,
            version,
            ..machine
        })
    }

    /// Checks the first chunk. Time buckets check themselves.
    fn is_valid(&self) -> bool {
        self.applied_up_to.0 <= MAX_COUNTER
            && self.outcomes.is_valid()
            && self.locks.is_valid()
            && self.audit_log().is_valid()
    }
}

/// Decodes a state machine chunk by chunk.
#[derive(Debug)]
pub struct StateDecoder {
    version: ProtocolVersion,
    machine: Option<StateMachine>,
}

impl StateDecoder {
    /// Starts reading a checkpoint in `format`. Returns `None` if a binary that supports protocol versions up to
    /// `newest` cannot read it.
    #[must_use]
    pub fn for_format(format: u32, newest: ProtocolVersion) -> Option<Self> {
        let (version, machine) = (ProtocolVersion(format), None);
        let is_known = (ProtocolVersion::FIRST..=newest).contains(&version);
        is_known.then_some(Self { version, machine })
    }

    /// Decodes the next chunk.
    ///
    /// # Errors
    /// Fails if the bytes are not a checkpoint chunk in this format.
    pub fn push_chunk(&mut self, part: &[u8]) -> Result<(), codec::Error> {
        let Some(machine) = &mut self.machine else {
            let machine = StateMachine::decode_first_chunk(part, self.version)?;
            if !machine.is_valid() {
                return Err(codec::Error::DeserializeBadEncoding);
            }
            self.machine = Some(machine);
            return Ok(());
        };
        let buckets: Vec<TimeBucket> = codec::decode_all(part)?;
        for bucket in buckets {
            machine.outcomes.records.restore(bucket)?;
        }
        machine.outcomes.drop_expired();
        Ok(())
    }

    /// Returns the state after the last chunk, or `None` if there were no chunks.
    #[must_use]
    pub fn finish(self) -> Option<StateMachine> {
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

    fn read_back(machine: &StateMachine) -> Option<StateMachine> {
        let mut decoder =
            StateDecoder::for_format(machine.format(), NEWER).expect("the binary supports its own format");
        machine
            .encode_chunks()
            .for_each(|part| decoder.push_chunk(&part).expect("the chunk decodes"));
        decoder.finish()
    }

    /// J9: an older binary can read the state as long as it can read the log.
    #[test] // Covers J9.
    fn checkpoint_format_follows_log_version() {
        let mut machine = StateMachine::default();
        assert_eq!(
            (machine.format(), read_back(&machine)),
            (ProtocolVersion::FIRST.0, Some(machine.clone()))
        );
        let raise = Command::RaiseVersion(NEWER).encode();
        let value = entry::encode(UnixMillis(9), UnixMillis(3), &[raise]);
        assert!(
            machine.apply(Slot(1), &value).is_err(),
            "the shipped binary rejects the test version"
        );
        machine
            .apply_with_version(Slot(1), &value, NEWER)
            .expect("a valid entry");
        assert_eq!(
            (machine.format(), read_back(&machine)),
            (NEWER.0, Some(machine.clone()))
        );
        for unknown in [0, ProtocolVersion::FIRST.before().0, NEWER.0] {
            assert!(
                StateDecoder::for_format(unknown, ProtocolVersion::NEWEST).is_none(),
                "{unknown}"
            );
        }
    }
}
