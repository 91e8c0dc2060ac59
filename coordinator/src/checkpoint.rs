//! The encoding of checkpoints and backups.
//!
//! ```text
//! checkpoint = "SYNODCKP" · format u32 · frame (cluster name) · frame (state chunk)* · frame (empty)
//! frame      = length u32 · crc u32 · bytes
//! ```
//!
//! Integers are little-endian. Each frame's CRC32C is chained from the previous frame's, so a missing or
//! reordered frame is detected. The first is chained from a checksum of `format`, so that corruption is not
//! mistaken for a newer version. The core defines `format` and the encoding of the state
//! ([`checkpoint`](synod_coordinator_core::state_machine::checkpoint)).

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use synod_coordinator_core::state_machine::StateMachine;
use synod_coordinator_core::state_machine::checkpoint::{FORMAT, StateDecoder};
use synod_proto::codec;
use synod_proto::ids::ClusterName;
use synod_proto::version::ProtocolVersion;

const MAGIC: &[u8; 8] = b"SYNODCKP";
const FRAME_HEADER_BYTES: usize = 8;

/// Error returned when a checkpoint or backup cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    #[error("not a Synod checkpoint or backup")]
    BadMagic,
    #[error(
        "unsupported format {found} (this binary reads formats {} to {FORMAT}); use the version that \
         wrote it",
        ProtocolVersion::FIRST
    )]
    UnknownFormat { found: u32 },
    #[error("the data is corrupt")]
    Corrupt,
    #[error("the data is truncated")]
    Truncated,
}

/// Encodes a checkpoint of the state machine as a sequence of chunks.
pub fn encode(cluster: &ClusterName, machine: &StateMachine) -> impl Iterator<Item = Bytes> {
    let head = Bytes::copy_from_slice(cluster.as_str().as_bytes());
    let frames = std::iter::once(head)
        .chain(machine.encode_chunks())
        .chain([Bytes::new()]);
    let mut start = Some(machine.format());
    let mut checksum = checksum_of_format(machine.format());
    frames.map(move |frame| {
        let mut bytes = BytesMut::with_capacity(MAGIC.len() + 4 + FRAME_HEADER_BYTES + frame.len());
        if let Some(format) = start.take() {
            bytes.put_slice(MAGIC);
            bytes.put_u32_le(format);
        }
        checksum = checksum_of(checksum, &frame);
        bytes.put_u32_le(
            u32::try_from(frame.len())
                .expect("the size limits of values and locks keep a frame far below 4 GiB"),
        );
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

/// An incremental checkpoint decoder.
#[derive(Debug)]
pub struct CheckpointDecoder {
    newest_version: ProtocolVersion,
    buffer: BytesMut,
    format: Option<u32>,
    checksum: u32,
    cluster: Option<ClusterName>,
    /// Present once the first frame has been decoded.
    restoring: Option<StateDecoder>,
    only_checks: bool,
    has_ended: bool,
}

impl Default for CheckpointDecoder {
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

impl CheckpointDecoder {
    /// Creates a decoder that only verifies the bytes, without building the state in memory.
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

    /// Decodes the next chunk, which may have any length.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not part of a checkpoint that this binary can read.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), CheckpointError> {
        self.buffer.put_slice(bytes);
        if self.format.is_none() {
            let Some((magic, rest)) = self.buffer.split_first_chunk::<8>() else {
                return Ok(());
            };
            if magic != MAGIC {
                return Err(CheckpointError::BadMagic);
            }
            let Some(format) = rest.first_chunk().copied().map(u32::from_le_bytes) else {
                return Ok(());
            };
            (self.format, self.checksum) = (Some(format), checksum_of_format(format));
            self.buffer.advance(MAGIC.len() + 4);
        }
        while let Some(mut head) = self.buffer.get(..FRAME_HEADER_BYTES) {
            let (length, checksum) = (head.get_u32_le() as usize, head.get_u32_le());
            if self.buffer.len() - FRAME_HEADER_BYTES < length {
                break;
            }
            self.buffer.advance(FRAME_HEADER_BYTES);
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
            let restoring = StateDecoder::for_format(found, self.newest_version);
            self.restoring = Some(restoring.ok_or(CheckpointError::UnknownFormat { found })?);
            let name = std::str::from_utf8(frame).ok().and_then(|name| name.parse().ok());
            self.cluster = Some(name.ok_or(CheckpointError::Corrupt)?);
        } else if frame.is_empty() {
            self.has_ended = true;
        } else if let Some(restoring) = self.restoring.as_mut().filter(|_| !self.only_checks) {
            let taken: Result<(), codec::Error> = restoring.push_chunk(frame);
            taken.map_err(|_| CheckpointError::Corrupt)?;
        }
        Ok(())
    }

    /// Returns the cluster name and the state, after all input has been decoded.
    ///
    /// # Errors
    ///
    /// Returns [`CheckpointError::Truncated`] if the input is truncated, and [`CheckpointError::Corrupt`] if
    /// it has trailing bytes or an invalid state.
    pub fn finish(mut self) -> Result<(ClusterName, StateMachine), CheckpointError> {
        let machine = self.restoring.take().and_then(StateDecoder::finish);
        Ok((self.check()?, machine.ok_or(CheckpointError::Corrupt)?))
    }

    /// Returns only the cluster name, after all input has been decoded.
    ///
    /// # Errors
    ///
    /// The same as for [`finish`](Self::finish).
    pub fn check(self) -> Result<ClusterName, CheckpointError> {
        match self.cluster {
            _ if !self.has_ended => Err(CheckpointError::Truncated),
            Some(cluster) if self.buffer.is_empty() => Ok(cluster),
            _ => Err(CheckpointError::Corrupt),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{CheckpointDecoder, CheckpointError, FORMAT, MAGIC, checksum_of, checksum_of_format, encode};
    use synod_coordinator_core::state_machine::StateMachine;
    use synod_proto::ids::ClusterName;

    fn cluster() -> ClusterName {
        "orders".parse().expect("a cluster's name")
    }

    fn read(bytes: &[u8], chunk_bytes: usize) -> Result<(ClusterName, StateMachine), CheckpointError> {
        let mut decoder = CheckpointDecoder::default();
        bytes
            .chunks(chunk_bytes)
            .try_for_each(|chunk| decoder.feed(chunk))?;
        decoder.finish()
    }

    /// A10: a checkpoint round-trips with any chunk size. A corrupt or truncated one is rejected.
    #[test] // Covers A10.
    fn checkpoint_round_trips_and_corruption_is_detected() {
        let machine = StateMachine::default();
        let bytes = encode(&cluster(), &machine).collect::<Vec<_>>().concat();
        for chunk_bytes in [1, 7, bytes.len()] {
            assert_eq!(read(&bytes, chunk_bytes), Ok((cluster(), machine.clone())));
        }
        for offset in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[offset] ^= 1;
            assert!(read(&corrupt, 64).is_err(), "byte {offset}");
            assert!(read(&bytes[..offset], 64).is_err(), "truncated at {offset}");
        }
        assert_eq!(
            read(&[&bytes[..], &[0]].concat(), 64),
            Err(CheckpointError::Corrupt)
        );
    }

    /// A10: a corrupt format number is reported as corruption, not as an unknown version.
    #[test] // Covers A10.
    fn corrupt_format_number_is_not_an_unknown_version() {
        let bytes = encode(&cluster(), &StateMachine::default())
            .collect::<Vec<_>>()
            .concat();
        let with_format = |format: u32| {
            let mut bytes = bytes.clone();
            bytes[MAGIC.len()..][..4].copy_from_slice(&format.to_le_bytes());
            bytes
        };
        for bit in 0..32 {
            let format = StateMachine::default().format() ^ (1 << bit);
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
