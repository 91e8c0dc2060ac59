//! The byte form of values that only Synod's own programs read: messages between replicas, rows of the embedded store,
//! votes in headers. serde and postcard derive it from the types, so the order of fields and variants is part of it.
//! The log's commands have a form of their own, see [`command`](crate::command).

use alloc::vec::Vec;
use bytes::{BufMut, Bytes, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

pub use postcard::Error;

/// What [`append`] writes to.
struct End<'a, B>(&'a mut B);

impl<B: BufMut> Flavor for End<'_, B> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> Result<(), Error> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match bytes {
            // Most numbers are one byte, which needs no call of `memcpy`.
            [byte] => self.0.put_u8(*byte),
            _ => self.0.put_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Error> {
        Ok(())
    }
}

/// # Panics
/// Never for a derived `Serialize`.
pub fn append(value: &impl Serialize, out: &mut impl BufMut) {
    postcard::serialize_with_flavor(value, End(out)).expect("a derived form holds every value");
}

/// # Panics
/// As [`append`].
pub fn encode(value: &impl Serialize) -> Bytes {
    let mut out = BytesMut::new();
    append(value, &mut out);
    out.freeze()
}

/// # Errors
/// The bytes are not exactly one value.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Error> {
    match postcard::take_from_bytes(bytes)? {
        (value, []) => Ok(value),
        _ => Err(Error::DeserializeBadEncoding),
    }
}

/// Takes the next value off the bytes.
///
/// # Errors
/// The bytes do not begin with a value.
pub fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, Error> {
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    *bytes = rest;
    Ok(value)
}

/// # Errors
/// The bytes are not a sequence of values.
pub fn decode_all<'a, T: Deserialize<'a>>(mut bytes: &'a [u8]) -> Result<Vec<T>, Error> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.push(take(&mut bytes)?);
    }
    Ok(values)
}
