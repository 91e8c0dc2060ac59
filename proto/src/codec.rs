//! Encoding of values that only Synod itself reads: messages between replicas, rows of the embedded store and
//! votes in headers. It is derived with serde and postcard, so the order of fields and variants is part of
//! the format. Log commands have their own encoding; see [`command`](crate::command).

use alloc::vec::Vec;
use bytes::{BufMut, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

pub use postcard::Error;

/// A postcard flavor that writes to the buffer passed to [`append`].
struct BufFlavor<'a, B>(&'a mut B);

impl<B: BufMut> Flavor for BufFlavor<'_, B> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> Result<(), Error> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match bytes {
            // Most numbers encode as one byte, which avoids a `memcpy` call.
            [byte] => self.0.put_u8(*byte),
            _ => self.0.put_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Error> {
        Ok(())
    }
}

/// Appends the encoding of `value` to `out`.
///
/// # Panics
///
/// Panics if serialization fails, which cannot happen with a derived `Serialize`.
pub fn append(value: &impl Serialize, out: &mut impl BufMut) {
    postcard::serialize_with_flavor(value, BufFlavor(out)).expect("derived serialization cannot fail");
}

/// Encodes `value`.
///
/// # Panics
///
/// See [`append`].
pub fn encode(value: &impl Serialize) -> Bytes {
    let mut out = BytesMut::new();
    append(value, &mut out);
    out.freeze()
}

/// Decodes a single value.
///
/// # Errors
///
/// Fails unless the bytes are exactly one value.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Error> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(Error::DeserializeBadEncoding),
    }
}

/// Decodes the next value and advances `bytes` past it.
///
/// # Errors
///
/// Fails if the bytes do not start with a valid value.
pub fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, Error> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}

/// Decodes concatenated values.
///
/// # Errors
///
/// Fails unless the bytes are a sequence of valid values.
pub fn decode_all<'a, T: Deserialize<'a>>(mut bytes: &'a [u8]) -> Result<Vec<T>, Error> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(take(&mut bytes)?);
    }
    Ok(values)
}
