//! The byte format of checkpoints and backups.
//!
//! ```text
//! checkpoint = "SYNODCKP" · format u32 · frame (the cluster's name) · frame (a part of the state)* · frame (empty)
//! frame      = length u32 · crc u32 · bytes
//! ```
//!
//! Numbers are little-endian. Each CRC32C continues the one of the frame before, so a missing or misplaced frame is
//! noticed. The first one continues a checksum of `format`, so that damage is not taken for a newer version. The
//! core defines `format` and the parts of the state ([`checkpoint`](synod_coordinator_core::machine::checkpoint)).

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use synod_coordinator_core::machine::Machine;
use synod_coordinator_core::machine::checkpoint::{FORMAT, Restoring};
use synod_proto::codec;
use synod_proto::ids::ClusterId;
use synod_proto::version::ProtocolVersion;

const MAGIC: &[u8; 8] = b"SYNODCKP";
const FRAME_HEAD_BYTES: usize = 8;

/// Why bytes are no checkpoint that can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    #[error("this is no checkpoint or backup of Synod's")]
    Foreign,
    #[error(
        "it has format {found}; this program reads formats up to {FORMAT}: use the version that wrote it"
    )]
    UnknownFormat { found: u32 },
    #[error("it is damaged")]
    Corrupt,
    #[error("its end is missing")]
    Short,
}

/// The checkpoint of a state, some bytes at a time.
pub fn encode(cluster: &ClusterId, machine: &Machine) -> impl Iterator<Item = Bytes> {
    let head = Bytes::copy_from_slice(cluster.as_str().as_bytes());
    let frames = std::iter::once(head).chain(machine.parts()).chain([Bytes::new()]);
    let mut start = Some(machine.format());
    let mut checksum = checksum_of_format(machine.format());
    frames.map(move |frame| {
        let mut bytes = BytesMut::with_capacity(MAGIC.len() + 4 + FRAME_HEAD_BYTES + frame.len());
        if let Some(format) = start.take() {
            bytes.put_slice(MAGIC);
            bytes.put_u32_le(format);
        }
        checksum = checksum_of(checksum, &frame);
        bytes.put_u32_le(u32::try_from(frame.len()).expect("the bounds of values and locks are far below"));
        bytes.put_u32_le(checksum);
        bytes.put_slice(&frame);
        bytes.freeze()
    })
}

fn checksum_of_format(format: u32) -> u32 {
    crc32c::crc32c(&format.to_le_bytes())
}

fn checksum_of(before: u32, frame: &[u8]) -> u32 {
    let length = (frame.len() as u64).to_le_bytes();
    crc32c::crc32c_append(crc32c::crc32c_append(before, &length), frame)
}

/// Reads a checkpoint that comes piece by piece.
#[derive(Debug)]
pub struct Decoder {
    newest_version: ProtocolVersion,
    buffer: BytesMut,
    format: Option<u32>,
    checksum: u32,
    cluster: Option<ClusterId>,
    /// From the first frame on.
    restoring: Option<Restoring>,
    only_checks: bool,
    has_ended: bool,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            newest_version: ProtocolVersion::NEWEST,
            buffer: BytesMut::new(),
            format: None,
            checksum: 0,
            cluster: None,
            restoring: None,
            only_checks: false,
            has_ended: false,
        }
    }
}

impl Decoder {
    /// A decoder that only checks the bytes, and does not keep the state in memory.
    #[must_use]
    pub fn checking() -> Self {
        Self {
            only_checks: true,
            ..Self::default()
        }
    }

    /// Accepts the checkpoint formats of protocol versions up to `newest_version`.
    pub(crate) fn with_newest_version(self, newest_version: ProtocolVersion) -> Self {
        Self {
            newest_version,
            ..self
        }
    }

    /// Takes the next bytes, as many as there are.
    ///
    /// # Errors
    /// They belong to no checkpoint that this program reads.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.buffer.put_slice(bytes);
        if self.format.is_none() {
            let Some((magic, rest)) = self.buffer.split_first_chunk::<8>() else {
                return Ok(());
            };
            if magic != MAGIC {
                return Err(CheckpointError::Foreign);
            }
            let Some(format) = rest.first_chunk().copied().map(u32::from_le_bytes) else {
                return Ok(());
            };
            (self.format, self.checksum) = (Some(format), checksum_of_format(format));
            self.buffer.advance(MAGIC.len() + 4);
        }
        while let Some(mut head) = self.buffer.get(..FRAME_HEAD_BYTES) {
            let (length, checksum) = (head.get_u32_le() as usize, head.get_u32_le());
            if self.buffer.len() - FRAME_HEAD_BYTES < length {
                break;
            }
            self.buffer.advance(FRAME_HEAD_BYTES);
            let frame = self.buffer.split_to(length).freeze();
            self.checksum = checksum_of(self.checksum, &frame);
            if self.checksum != checksum || self.has_ended {
                return Err(CheckpointError::Corrupt);
            }
            self.frame(&frame)?;
        }
        Ok(())
    }

    fn frame(&mut self, frame: &[u8]) -> Result<(), CheckpointError> {
        if let Some(found) = self.format.filter(|_| self.cluster.is_none()) {
            let restoring = Restoring::of(found, self.newest_version);
            self.restoring = Some(restoring.ok_or(CheckpointError::UnknownFormat { found })?);
            let name = std::str::from_utf8(frame).ok().and_then(|name| name.parse().ok());
            self.cluster = Some(name.ok_or(CheckpointError::Corrupt)?);
        } else if frame.is_empty() {
            self.has_ended = true;
        } else if let Some(restoring) = self.restoring.as_mut().filter(|_| !self.only_checks) {
            let taken: Result<(), codec::Error> = restoring.take(frame);
            taken.map_err(|_| CheckpointError::Corrupt)?;
        }
        Ok(())
    }

    /// The cluster and its state, once all was taken.
    ///
    /// # Errors
    /// [`CheckpointError::Short`], or there is more than a checkpoint.
    pub fn finish(mut self) -> Result<(ClusterId, Machine), CheckpointError> {
        let machine = self.restoring.take().and_then(Restoring::finish);
        Ok((self.check()?, machine.ok_or(CheckpointError::Corrupt)?))
    }

    /// The cluster alone, once all was taken.
    ///
    /// # Errors
    /// Those of [`finish`](Self::finish).
    pub fn check(self) -> Result<ClusterId, CheckpointError> {
        match self.cluster {
            _ if !self.has_ended => Err(CheckpointError::Short),
            Some(cluster) if self.buffer.is_empty() => Ok(cluster),
            _ => Err(CheckpointError::Corrupt),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckpointError, Decoder, FORMAT, MAGIC, checksum_of, checksum_of_format, encode};
    use synod_coordinator_core::machine::Machine;
    use synod_proto::ids::ClusterId;

    fn cluster() -> ClusterId {
        "orders".parse().expect("a cluster's name")
    }

    fn read(bytes: &[u8], piece_bytes: usize) -> Result<(ClusterId, Machine), CheckpointError> {
        let mut decoder = Decoder::default();
        bytes
            .chunks(piece_bytes)
            .try_for_each(|piece| decoder.take(piece))?;
        decoder.finish()
    }

    /// A10: a checkpoint is read as it was written, in pieces of any length. A damaged or cut one is not read at all.
    #[test]
    fn a10_a_checkpoint_is_read_as_it_was_written_or_not_at_all() {
        let machine = Machine::default();
        let bytes = encode(&cluster(), &machine).collect::<Vec<_>>().concat();
        for piece_bytes in [1, 7, bytes.len()] {
            assert_eq!(read(&bytes, piece_bytes), Ok((cluster(), machine.clone())));
        }
        for place in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[place] ^= 1;
            assert!(read(&damaged, 64).is_err(), "byte {place}");
            assert!(read(&bytes[..place], 64).is_err(), "cut at {place}");
        }
        assert_eq!(
            read(&[&bytes[..], &[0]].concat(), 64),
            Err(CheckpointError::Corrupt)
        );
    }

    /// A10: a damaged format number is reported as damage, and not as another version.
    #[test]
    fn a10_a_damaged_format_is_no_other_version() {
        let bytes = encode(&cluster(), &Machine::default())
            .collect::<Vec<_>>()
            .concat();
        let with_format = |format: u32| {
            let mut bytes = bytes.clone();
            bytes[MAGIC.len()..][..4].copy_from_slice(&format.to_le_bytes());
            bytes
        };
        for bit in 0..32 {
            let format = Machine::default().format() ^ (1 << bit);
            assert_eq!(
                read(&with_format(format), 64),
                Err(CheckpointError::Corrupt),
                "{format}"
            );
        }
        let found = FORMAT + 1;
        let mut newer = with_format(found);
        let name = cluster();
        let checksum = checksum_of(checksum_of_format(found), name.as_str().as_bytes());
        newer[MAGIC.len() + 8..][..4].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(read(&newer, 64), Err(CheckpointError::UnknownFormat { found }));
    }
}
