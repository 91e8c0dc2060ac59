//! Inputs that consist of several parts, and protobuf round trips.

use prost::Message;
use std::fmt::Debug;

/// Unlike a length prefix, a separator stays valid when the fuzzer inserts or removes bytes.
const SEPARATOR: &[u8] = b"\xf5|\xf5";

/// Keeps each execution short.
const MAX_PARTS: usize = 64;

pub(crate) fn split(mut input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while parts.len() < MAX_PARTS - 1
        && let Some(at) =
            (0..input.len()).find(|at| input[*at] == SEPARATOR[0] && input[*at..].starts_with(SEPARATOR))
    {
        parts.push(&input[..at]);
        input = &input[at + SEPARATOR.len()..];
    }
    parts.push(input);
    parts
}

pub(crate) fn join(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let parts: Vec<_> = parts.into_iter().map(|part| part.as_ref().to_vec()).collect();
    parts.join(SEPARATOR)
}

/// Asserts that a receiver decodes this value unchanged from the protobuf message `W`.
pub(crate) fn assert_round_trip<W, D>(value: &D)
where
    W: Message + Default + From<D>,
    D: TryFrom<W, Error: Debug> + Clone + PartialEq + Debug,
{
    let bytes = W::from(value.clone()).encode_to_vec();
    let wire = W::decode(&bytes[..]).expect("the encoding is valid protobuf");
    assert_eq!(&D::try_from(wire).expect("the encoding is valid"), value);
}

/// Decodes the protobuf message `W`, converts it, and asserts that the result round-trips.
pub(crate) fn decode<W, D>(bytes: &[u8]) -> Option<D>
where
    W: Message + Default + From<D>,
    D: TryFrom<W, Error: Debug> + Clone + PartialEq + Debug,
{
    let value = D::try_from(W::decode(bytes).ok()?).ok()?;
    assert_round_trip::<W, D>(&value);
    Some(value)
}
