//! Framing of a peer connection: the dialer's [`PREFACE`], followed by frames. A frame is a four-byte
//! big-endian length and a [`TransportMessage`].
//!
//! Peers do not use gRPC: a batch of decisions takes four messages between replicas, and gRPC would add
//! headers to each.

use super::message::TransportMessage;
use bytes::{Buf as _, BufMut as _, BytesMut};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use synod_proto::codec;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The preface of a peer connection. It is distinct from HTTP/2, which starts with `PRI`, and from TLS, whose
/// first byte is not a letter.
pub(super) const PREFACE: [u8; 8] = *b"SYNODLNK";

/// The start of the record with which a TLS server responds to the preface. No frame is that long.
const TLS_ALERT: [u8; 2] = [21, 3];

pub(super) const MAX_HANDSHAKE_BYTES: usize = 64 << 10;

/// Size of the length prefix of a frame.
const HEADER_BYTES: usize = size_of::<u32>();

/// A buffer that has grown beyond this size is released once it is empty.
pub(super) const MAX_RETAINED_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct FrameReader<R> {
    io: R,
    buffer: BytesMut,
    /// Set whenever bytes arrive, since on a slow network one long message can take longer than the
    /// keep-alive timeout.
    pub(super) received_data: Arc<AtomicBool>,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(super) fn new(io: R) -> Self {
        Self {
            io,
            buffer: BytesMut::new(),
            received_data: Arc::new(AtomicBool::new(true)),
        }
    }

    /// Returns the next message, or `None` at the end of the stream. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails, or with `InvalidData` if the frame exceeds `max_bytes` or cannot be
    /// decoded.
    pub(super) async fn next(&mut self, max_bytes: usize) -> io::Result<Option<TransportMessage>> {
        loop {
            if let Some(message) = self.try_next(max_bytes)? {
                return Ok(Some(message));
            }
            let missing = self.length().unwrap_or_default() + HEADER_BYTES - self.buffer.len();
            self.buffer.reserve(missing.max(MAX_RETAINED_BYTES / 4));
            if self.io.read_buf(&mut self.buffer).await? == 0 {
                return match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
            self.received_data.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the next message if it is completely buffered.
    pub(super) fn try_next(&mut self, max_bytes: usize) -> io::Result<Option<TransportMessage>> {
        let Some(length) = self.length() else {
            return Ok(None);
        };
        if self.buffer.starts_with(&TLS_ALERT) {
            return Err(invalid(
                "the other replica requires TLS, but this one does not use it".to_owned(),
            ));
        }
        if length > max_bytes {
            return Err(invalid(format!(
                "frame of {length} bytes exceeds the limit of {max_bytes}"
            )));
        }
        let Some(frame) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
            return Ok(None);
        };
        let message = codec::decode(frame).map_err(|_| {
            invalid("cannot decode a peer message; check that all replicas run the same version".to_owned())
        })?;
        self.buffer.advance(HEADER_BYTES + length);
        if self.buffer.is_empty() && self.buffer.capacity() > MAX_RETAINED_BYTES {
            self.buffer = BytesMut::new();
        }
        Ok(Some(message))
    }

    /// Returns the length of the next frame if its prefix is buffered.
    fn length(&self) -> Option<usize> {
        let length = self.buffer.first_chunk()?;
        Some(u32::from_be_bytes(*length) as usize)
    }
}

fn invalid(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

pub(super) fn put_frame(message: &TransportMessage, buffer: &mut BytesMut) {
    let begin = buffer.len();
    buffer.put_u32(0);
    codec::append(message, buffer);
    let length = buffer.len() - begin - HEADER_BYTES;
    let length = u32::try_from(length).expect("messages are limited to far less than 4 GiB");
    buffer[begin..begin + HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    fn rejected(text: &str) -> TransportMessage {
        TransportMessage::Rejected(text.to_owned())
    }

    /// Messages are the same however the bytes are split. A truncated frame is an error.
    #[tokio::test]
    async fn frames_round_trip() {
        let mut bytes = BytesMut::new();
        let texts = ["one", "", &"long".repeat(100_000), "last"];
        for text in texts {
            put_frame(&rejected(text), &mut bytes);
        }
        for chunk in [1_000_000, 70_001, 4_097, 5] {
            let (mut writer, reader) = tokio::io::duplex(chunk);
            let sent = bytes.clone();
            let writing = tokio::spawn(async move {
                writer.write_all(&sent).await.expect("the reader is open");
                writer
                    .write_all(&[0, 0, 0, 2, 1])
                    .await
                    .expect("the reader is open");
            });
            let mut frames = FrameReader::new(reader);
            for text in texts {
                assert_eq!(frames.next(1 << 20).await.expect("whole"), Some(rejected(text)));
            }
            let cut = frames.next(1 << 20).await.expect_err("truncated frame");
            assert_eq!(cut.kind(), io::ErrorKind::UnexpectedEof);
            writing.await.expect("no panic");
        }
    }

    /// A20: an untrusted length prefix does not cause a large allocation.
    #[tokio::test] // Covers A20.
    async fn oversized_frame_is_rejected_by_its_length_prefix() {
        let mut frames = FrameReader::new(&[0xff; 4][..]);
        let error = frames.next(100).await.expect_err("too long");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(frames.buffer.capacity() <= MAX_RETAINED_BYTES);
    }
}
