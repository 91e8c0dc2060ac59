//! The JSON form of the values that steps and barriers store or compare.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::value::RawValue;
use serde_json::{Error, Result};
use sha2::{Digest as _, Sha256};

use super::StepId;

/// Maximum depth of the arrays and objects in a step's input or output. It is also the most that `serde_json` decodes.
const MAX_DEPTH: usize = 128;

/// Encodes a value, and verifies that decoding restores it. When it is needed, it would be too late to fail.
pub(super) fn encode<D: DeserializeOwned>(
    value: &impl Serialize,
    is_restored: impl FnOnce(D) -> bool,
) -> Result<String> {
    let json = serde_json::to_string(value)?;
    match is_restored(serde_json::from_str(&json)?) {
        true => Ok(json),
        false => Err(Error::custom(
            "it would come back changed; avoid skipped fields, NaN, infinity, ambiguous untagged enums, and `Some` \
             of a value that is written as null",
        )),
    }
}

/// Returns the SHA-256 digest of a step's input. Unequal inputs have different digests, and the order in which a map is
/// serialized does not matter.
pub(super) fn digest<I: Serialize + DeserializeOwned + PartialEq>(id: StepId, input: &I) -> Result<Bytes> {
    digest_json(id, &encode(input, |decoded: I| decoded == *input)?)
}

/// Like [`digest`], for an input that is encoded already.
pub(super) fn digest_json(id: StepId, json: &str) -> Result<Bytes> {
    check_depth(json)?;
    // The id is a salt: the table does not show which steps had the same input.
    let mut hasher = Sha256::new_with_prefix(format!("{id} "));
    hash_sorted(&mut hasher, json)?;
    Ok(hasher.finalize().to_vec().into())
}

/// Fails if valid JSON is nested too deeply. Hashing it recurses, and so do the parsers of the SDKs.
pub(super) fn check_depth(json: &str) -> Result<()> {
    match exceeds_max_depth(json) {
        true => Err(Error::custom(format!(
            "it is nested more than {MAX_DEPTH} levels deep"
        ))),
        false => Ok(()),
    }
}

fn exceeds_max_depth(json: &str) -> bool {
    let (mut bytes, mut depth, mut is_in_string) = (json.bytes(), 0_usize, false);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b'[' | b'{' if !is_in_string && depth == MAX_DEPTH => return true,
            b'[' | b'{' if !is_in_string => depth += 1,
            b']' | b'}' if !is_in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    false
}

/// Hashes JSON with sorted keys. `serde_json::Value` would round large integers, and an application's features can make
/// it keep the order of keys.
fn hash_sorted(hasher: &mut Sha256, json: &str) -> Result<()> {
    if json.starts_with('{') {
        hasher.update("{");
        for (key, value) in serde_json::from_str::<BTreeMap<String, &RawValue>>(json)? {
            hasher.update(serde_json::to_string(&key)?);
            hash_sorted(hasher, value.get())?;
        }
    } else if json.starts_with('[') {
        hasher.update("[");
        for element in serde_json::from_str::<Vec<&RawValue>>(json)? {
            hash_sorted(hasher, element.get())?;
        }
    } else {
        hasher.update(json);
    }
    hasher.update(";");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn digest_of<I: Serialize + DeserializeOwned + PartialEq>(input: &I) -> Result<Bytes> {
        digest(
            "01234567-89ab-7000-8000-000000000000/1/1/1".parse().unwrap(),
            input,
        )
    }

    /// J9: barriers store digests, so other processes and later versions must compute the same ones.
    #[test]
    #[allow(clippy::disallowed_types, reason = "its random order is under test")]
    fn digest_is_stable() {
        let map = || std::collections::HashMap::<_, _>::from_iter((0..20).map(|key| (key, [0.1, 1e21])));
        assert_eq!(digest_of(&[map()]).unwrap(), digest_of(&[map()]).unwrap());

        let input = BTreeMap::from([(10, vec![Some(11.9)]), (2, vec![None, Some(1e21)])]);
        let text = r#"01234567-89ab-7000-8000-000000000000/0000000000000001/0000000000000001/1 {"10"[11.9;;"2"[null;1e+21;;;"#;
        assert_eq!(digest_of(&input).unwrap(), Sha256::digest(text).to_vec());
    }

    #[test]
    fn input_beyond_the_depth_limit_is_rejected_however_deep_it_is() {
        let id = "01234567-89ab-7000-8000-000000000000/1/1/1".parse().unwrap();
        let nested = |depth: usize| format!(r#"{}"[\"[\\"{}"#, "[".repeat(depth), "]".repeat(depth));
        digest_json(id, &nested(MAX_DEPTH)).unwrap();
        for depth in [MAX_DEPTH + 1, 500_000] {
            let error = digest_json(id, &nested(depth)).unwrap_err();
            assert_eq!(error.to_string(), "it is nested more than 128 levels deep");
        }
    }

    #[test]
    fn unequal_inputs_have_different_digests_or_are_rejected() {
        let digests = [
            digest_of(&u128::MAX),
            digest_of(&(u128::MAX - 1)),
            digest_of(&11.9),
            digest_of(&11.899_999_999_999_999),
            digest_of(&[1, 23]),
            digest_of(&[23, 1]),
            digest_of(&[12, 3]),
            digest_of(&([1], 23)),
            digest_of(&[[1, 23]]),
            digest_of(&None::<()>),
        ]
        .map(Result::unwrap);
        assert_eq!(BTreeSet::from_iter(&digests).len(), digests.len());
        digest_of(&Some(())).unwrap_err();
        digest_of(&Some(f64::NAN)).unwrap_err();
    }
}
