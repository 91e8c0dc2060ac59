//! Encoding of a log entry, the value of one slot: a timestamp, a watermark and a batch of commands.
//!
//! ```text
//! version u8 = 1 | timestamp u64 | watermark u64 | count u32 | count x (length u32 | command)
//! ```
//! Commands are copied as their proposers encoded them and are never re-encoded. An empty value is a no-op,
//! which changes neither log time nor the watermark.

pub use crate::paxos::noop;

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use core::fmt;
use synod_proto::command::{Command, CommandError};
use synod_proto::ids::UnixMillis;
use synod_proto::version::ProtocolVersion;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 1 + 8 + 8 + 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Log time when the entry was created. It is lower than an earlier timestamp if clocks were ahead then.
    pub timestamp: UnixMillis,
    /// Every transaction that began before this time is finished or expired.
    pub watermark: UnixMillis,
    pub commands: Vec<Command>,
}

/// Error returned when a decided value cannot be applied. The replica must stop applying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryError {
    /// The value is truncated or has trailing bytes.
    Length,
    Version(u8),
    /// A command cannot be decoded by this binary.
    Command(CommandError),
    /// The log continues in a protocol version that this binary does not support.
    Newer {
        needed: ProtocolVersion,
        newest: ProtocolVersion,
    },
}

impl fmt::Display for EntryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("the entry is truncated or has trailing bytes"),
            Self::Version(version) => {
                write!(
                    f,
                    "entry format {version} is not supported by this binary; upgrade it"
                )
            }
            Self::Command(error) => write!(
                f,
                "cannot decode a command in the entry: {error}; if a newer binary wrote it, upgrade \
                 this one"
            ),
            Self::Newer { needed, newest } => f.write_str(&too_old(*needed, *newest)),
        }
    }
}

impl core::error::Error for EntryError {}

/// Returns the error message for a replica whose binary is too old for the log.
pub(crate) fn too_old(needed: ProtocolVersion, newest: ProtocolVersion) -> String {
    format!(
        "the log requires protocol version {needed}, but this binary supports only version {newest}; \
         install the binary that the other replicas run and restart on the same data directory"
    )
}

#[must_use]
pub fn encode(timestamp: UnixMillis, watermark: UnixMillis, commands: &[Bytes]) -> Bytes {
    let body: usize = commands.iter().map(|command| 4 + command.len()).sum();
    let mut out = BytesMut::with_capacity(HEADER_BYTES + body);
    out.put_u8(VERSION);
    out.put_u64(timestamp.0);
    out.put_u64(watermark.0);
    out.put_u32(u32::try_from(commands.len()).expect("an entry holds far fewer than 2^32 commands"));
    for command in commands {
        out.put_u32(u32::try_from(command.len()).expect("commands are limited to 64 KiB"));
        out.put_slice(command);
    }
    out.freeze()
}

/// The fields that precede an entry's commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryHeader {
    pub(crate) timestamp: UnixMillis,
    pub(crate) watermark: UnixMillis,
}

/// Decodes a slot's value. Returns `None` for a no-op.
///
/// # Errors
/// Fails if the value is not an entry that this binary can decode.
pub fn decode(value: &Bytes) -> Result<Option<LogEntry>, EntryError> {
    let mut commands = Vec::new();
    let header = decode_into(value, &mut commands)?;
    Ok(header.map(|EntryHeader { timestamp, watermark }| LogEntry {
        timestamp,
        watermark,
        commands,
    }))
}

/// Like `decode`, but appends the commands to the caller's empty vector, which may be partly filled on error.
pub(crate) fn decode_into(
    value: &Bytes,
    commands: &mut Vec<Command>,
) -> Result<Option<EntryHeader>, EntryError> {
    let Some((version, mut rest)) = value.split_first() else {
        return Ok(None);
    };
    if *version != VERSION {
        return Err(EntryError::Version(*version));
    }
    let short = |_| EntryError::Length;
    let header = EntryHeader {
        timestamp: UnixMillis(rest.try_get_u64().map_err(short)?),
        watermark: UnixMillis(rest.try_get_u64().map_err(short)?),
    };
    let count = rest.try_get_u32().map_err(short)? as usize;
    commands.reserve(count.min(value.len() / 5));
    for _ in 0..count {
        let length = rest.try_get_u32().map_err(short)? as usize;
        let command = rest.split_off(..length).ok_or(EntryError::Length)?;
        commands.push(Command::decode(command).map_err(EntryError::Command)?);
    }
    match rest {
        [] => Ok(Some(header)),
        _ => Err(EntryError::Length),
    }
}

#[cfg(test)]
mod tests {
    use super::{EntryError, decode, encode, noop};
    use alloc::vec;
    use bytes::Bytes;
    use synod_proto::command::Command;
    use synod_proto::ids::{ClusterId, UnixMillis};

    #[test]
    fn entry_round_trips() {
        let commands = vec![Command::Noop, Command::Establish(ClusterId([7; 16]))];
        let encoded = commands.iter().map(Command::encode).collect::<vec::Vec<_>>();
        let value = encode(UnixMillis(9), UnixMillis(3), &encoded);
        let entry = decode(&value).expect("decodes").expect("not a no-op");
        assert_eq!(
            (entry.timestamp, entry.watermark, entry.commands),
            (UnixMillis(9), UnixMillis(3), commands)
        );
    }

    #[test]
    fn noop_is_empty_and_truncated_entries_are_rejected() {
        assert_eq!(decode(&noop()), Ok(None));
        let value = encode(UnixMillis(9), UnixMillis(3), &[Command::Noop.encode()]);
        for cut in 1..value.len() {
            assert_eq!(
                decode(&value.slice(..cut)),
                Err(EntryError::Length),
                "truncated at {cut}"
            );
        }
        assert_eq!(decode(&Bytes::from_static(&[2])), Err(EntryError::Version(2)));
    }
}
