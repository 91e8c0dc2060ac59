//! The bytes of a link: the caller's [`FIRST_BYTES`], then frames. A frame is a length of four bytes, big-endian, and a
//! [`LinkMessage`].
//!
//! Not gRPC: a group of decisions takes four messages between replicas, and gRPC adds headers to each.

use super::message::LinkMessage;
use bytes::{Buf as _, BufMut as _, BytesMut};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_proto::codec;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The first bytes of a link. HTTP/2 begins with `PRI`, and TLS with a byte that is no letter.
pub(super) const FIRST_BYTES: [u8; 8] = *b"SYNODLNK";

pub(super) const GREETING_BYTES_MAX: usize = 64 << 10;

/// The length before each frame.
const HEADER_BYTES: usize = size_of::<u32>();

/// A buffer that has grown above this is given back once it is empty.
pub(super) const KEPT_BYTES_MAX: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Frames<R> {
    io: R,
    buffer: BytesMut,
    /// Set whenever bytes arrive: on a slow link, a long message takes longer than a peer may be silent.
    pub(super) was_heard: Arc<AtomicBool>,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    pub(super) fn new(io: R) -> Self {
        Self {
            io,
            buffer: BytesMut::new(),
            was_heard: Arc::new(AtomicBool::new(true)),
        }
    }

    /// The next message, `None` at the end of the connection. If the future is dropped, no bytes are lost.
    ///
    /// # Errors
    /// The connection broke; or, as invalid data, the frame is longer than `bytes_max` or no message.
    pub(super) async fn next(&mut self, bytes_max: usize) -> io::Result<Option<LinkMessage>> {
        loop {
            if let Some(message) = self.arrived(bytes_max)? {
                return Ok(Some(message));
            }
            let missing = self.length().unwrap_or_default() + HEADER_BYTES - self.buffer.len();
            self.buffer.reserve(missing.max(KEPT_BYTES_MAX / 4));
            if self.io.read_buf(&mut self.buffer).await? == 0 {
                return match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
            self.was_heard.store(true, Ordering::Relaxed);
        }
    }

    /// The next message, if all its bytes have arrived.
    pub(super) fn arrived(&mut self, bytes_max: usize) -> io::Result<Option<LinkMessage>> {
        let Some(length) = self.length() else {
            return Ok(None);
        };
        if length > bytes_max {
            return Err(invalid(format!(
                "a frame of {length} bytes, more than {bytes_max}"
            )));
        }
        let Some(frame) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
            return Ok(None);
        };
        let message = codec::decode(frame).map_err(|_| {
            invalid("a message that this version does not know; do all replicas run the same one?".to_owned())
        })?;
        self.buffer.advance(HEADER_BYTES + length);
        if self.buffer.is_empty() && self.buffer.capacity() > KEPT_BYTES_MAX {
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }

    /// The length of the next frame, if those four bytes have arrived.
    fn length(&self) -> Option<usize> {
        let length = self.buffer.first_chunk()?;
        Some(u32::from_be_bytes(*length) as usize)
    }
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

pub(super) fn put_frame(message: &LinkMessage, buffer: &mut BytesMut) {
    let begin = buffer.len();
    buffer.put_u32(0);
    codec::append(message, buffer);
    let length = buffer.len() - begin - HEADER_BYTES;
    let length = u32::try_from(length).expect("a message is limited far below 4 GiB");
    buffer[begin..begin + HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    fn refused(text: &str) -> LinkMessage {
        LinkMessage::Refused(text.to_owned())
    }

    /// However the bytes come, the messages are the same; what is cut off is an error, and no message.
    #[tokio::test]
    async fn frames_are_read_as_they_were_written() {
        let mut bytes = BytesMut::new();
        let texts = ["one", "", &"long".repeat(100_000), "last"];
        for text in texts {
            put_frame(&refused(text), &mut bytes);
        }
        for piece in [1_000_000, 70_001, 4_097, 5] {
            let (mut writer, reader) = tokio::io::duplex(piece);
            let sent = bytes.clone();
            let writing = tokio::spawn(async move {
                writer.write_all(&sent).await.expect("the reader is there");
                writer
                    .write_all(&[0, 0, 0, 2, 1])
                    .await
                    .expect("the reader is there");
            });
            let mut frames = Frames::new(reader);
            for text in texts {
                assert_eq!(frames.next(1 << 20).await.expect("whole"), Some(refused(text)));
            }
            let cut = frames.next(1 << 20).await.expect_err("cut off");
            assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
            writing.await.expect("no panic");
        }
    }

    /// A20: the length that a stranger sends does not make this replica reserve so much memory.
    #[tokio::test]
    async fn a_frame_that_is_too_long_is_refused_by_its_length() {
        let mut frames = Frames::new(&[0xff; 4][..]);
        let error = frames.next(100).await.expect_err("too long");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(frames.buffer.capacity() <= KEPT_BYTES_MAX);
    }
}
