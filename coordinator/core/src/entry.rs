//! The value of one slot: a stamp, a watermark and the commands that were waiting when it was formed.
//!
//! ```text
//! version u8 = 1 | stamp u64 | watermark u64 | count u32 | count x (length u32 | command)
//! ```
//! The commands are the bytes that their proposers encoded; they are copied, never encoded again. An empty value is a
//! no-op, and moves neither stamp nor watermark.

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
pub struct Entry {
    /// The log's time when the entry was formed. Lower than an earlier stamp if clocks were ahead then.
    pub stamp: UnixMillis,
    /// Every transaction that began before this time is finished or expired.
    pub watermark: UnixMillis,
    pub commands: Vec<Command>,
}

/// A decided value that is not an entry. The replica must not go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryError {
    /// Too short or too long.
    Length,
    Version(u8),
    /// A command that this program cannot read.
    Command(CommandError),
    /// The log goes on in a version of the protocol that this program does not know.
    Newer {
        needed: ProtocolVersion,
        newest: ProtocolVersion,
    },
}

impl fmt::Display for EntryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("the entry's bytes end early or go on too long"),
            Self::Version(version) => {
                write!(f, "entry format {version} is unknown to this program: upgrade it")
            }
            Self::Command(error) => write!(
                f,
                "a command in the entry: {error}; if a newer program wrote it, upgrade"
            ),
            Self::Newer { needed, newest } => f.write_str(&too_old(*needed, *newest)),
        }
    }
}

impl core::error::Error for EntryError {}

/// The error of a replica whose program is too old for the log.
pub(crate) fn too_old(needed: ProtocolVersion, newest: ProtocolVersion) -> String {
    format!(
        "the log has reached version {needed} of the protocol, and this program knows version {newest}: install the program that the other \
         replicas run, and start it on the same directory"
    )
}

#[must_use]
pub fn encode(stamp: UnixMillis, watermark: UnixMillis, commands: &[Bytes]) -> Bytes {
    let body: usize = commands.iter().map(|command| 4 + command.len()).sum();
    let mut out = BytesMut::with_capacity(HEADER_BYTES + body);
    out.put_u8(VERSION);
    out.put_u64(stamp.0);
    out.put_u64(watermark.0);
    out.put_u32(u32::try_from(commands.len()).expect("an entry holds far fewer than 2^32 commands"));
    for command in commands {
        out.put_u32(u32::try_from(command.len()).expect("commands are limited to 64 KiB"));
        out.put_slice(command);
    }
    out.freeze()
}

/// What stands before an entry's commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) stamp: UnixMillis,
    pub(crate) watermark: UnixMillis,
}

/// Decodes a value; `None` is the no-op.
///
/// # Errors
/// The bytes are not an entry that this program understands.
pub fn decode(value: &Bytes) -> Result<Option<Entry>, EntryError> {
    let mut commands = Vec::new();
    let header = decode_into(value, &mut commands)?;
    Ok(header.map(|Header { stamp, watermark }| Entry {
        stamp,
        watermark,
        commands,
    }))
}

/// As `decode`, but appends the commands to the caller's empty vector. After an error the vector may hold some of them.
pub(crate) fn decode_into(value: &Bytes, commands: &mut Vec<Command>) -> Result<Option<Header>, EntryError> {
    let Some((version, mut rest)) = value.split_first() else {
        return Ok(None);
    };
    if *version != VERSION {
        return Err(EntryError::Version(*version));
    }
    let short = |_| EntryError::Length;
    let header = Header {
        stamp: UnixMillis(rest.try_get_u64().map_err(short)?),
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
    use synod_proto::ids::{Lineage, UnixMillis};

    #[test]
    fn an_entry_reads_back_as_written() {
        let commands = vec![Command::Noop, Command::Establish(Lineage([7; 16]))];
        let encoded = commands.iter().map(Command::encode).collect::<vec::Vec<_>>();
        let value = encode(UnixMillis(9), UnixMillis(3), &encoded);
        let entry = decode(&value).expect("decodes").expect("is no no-op");
        assert_eq!(
            (entry.stamp, entry.watermark, entry.commands),
            (UnixMillis(9), UnixMillis(3), commands)
        );
    }

    #[test]
    fn a_noop_is_empty_and_every_cut_of_an_entry_is_refused() {
        assert_eq!(decode(&noop()), Ok(None));
        let value = encode(UnixMillis(9), UnixMillis(3), &[Command::Noop.encode()]);
        for cut in 1..value.len() {
            assert_eq!(
                decode(&value.slice(..cut)),
                Err(EntryError::Length),
                "cut at {cut}"
            );
        }
        assert_eq!(decode(&Bytes::from_static(&[2])), Err(EntryError::Version(2)));
    }
}
