//! Tests of identifier ordering, formatting and parsing.

use crate::strategies::{cluster_id, gtid, resource};
use proptest::prelude::*;
use synod_proto::ids::{
    CallId, ClusterId, ClusterName, ExecutionId, Gtid, Incarnation, ResourceId, UnixMillis,
};

/// The largest timestamp that fits the 48 bits of a UUIDv7 (RFC 9562, section 5.7), in the year 10889.
const MAX_MILLIS: u64 = (1 << 48) - 1;

proptest! {
    /// The watermark compares gtids by begin time (T9, T14), so they must sort alike in memory, on the wire
    /// and on disk.
    #[test]
    fn gtids_sort_by_time(a in 0..=MAX_MILLIS, b in 0..=MAX_MILLIS, x in any::<[u8; 10]>(), y in any::<[u8; 10]>()) {
        let (first, second) = (Gtid::new(UnixMillis(a), x), Gtid::new(UnixMillis(b), y));
        prop_assert_eq!((first.began_at(), second.began_at()), (UnixMillis(a), UnixMillis(b)));
        if a != b {
            prop_assert_eq!(first.cmp(&second), a.cmp(&b));
        }
        prop_assert_eq!(first.cmp(&second), first.to_bytes().cmp(&second.to_bytes()));
        prop_assert_eq!(first.cmp(&second), first.to_string().cmp(&second.to_string()));
    }

    #[test]
    fn gtids_round_trip(gtid in gtid()) {
        prop_assert_eq!(gtid.to_string().parse(), Ok(gtid));
        prop_assert_eq!(Gtid::from_bytes(gtid.to_bytes()), Ok(gtid));
    }

    /// A20: ids are canonicalized on input, so every spelling of a UUID is the same id.
    #[test]
    fn gtids_have_one_value_for_every_spelling(gtid in gtid()) {
        let text = gtid.to_string();
        for spelling in [text.to_uppercase(), text.replace('-', ""), format!("{{{text}}}"), format!("urn:uuid:{text}")] {
            prop_assert_eq!(spelling.parse::<Gtid>(), Ok(gtid), "{}", spelling);
        }
    }

    /// Only the version and variant bits of the 16 bytes are validated.
    #[test]
    fn only_version_and_variant_are_checked(bytes in any::<[u8; 16]>()) {
        let is_version_7 = bytes[6] >> 4 == 7 && bytes[8] >> 6 == 0b10;
        match Gtid::from_bytes(bytes) {
            Ok(gtid) => prop_assert!(is_version_7 && gtid.to_bytes() == bytes),
            Err(_) => prop_assert!(!is_version_7),
        }
    }

    #[test]
    fn uuids_round_trip(cluster_id in cluster_id(), resource in resource()) {
        prop_assert_eq!(cluster_id.to_string().parse::<ClusterId>(), Ok(cluster_id));
        prop_assert_eq!(resource.to_string().parse::<ResourceId>(), Ok(resource));
        let incarnation = Incarnation(cluster_id.0);
        prop_assert_eq!(incarnation.to_string().parse::<Incarnation>(), Ok(incarnation));
    }

    #[test]
    fn parsers_never_panic(text in ".{0,80}") {
        let _ = text.parse::<Gtid>();
        let _ = text.parse::<ClusterId>();
        if let Ok(cluster) = text.parse::<ClusterName>() {
            prop_assert_eq!(cluster.as_str(), text);
        }
    }
}

fn error_of<T: std::str::FromStr<Err = E>, E: std::fmt::Display>(text: &str) -> Option<String> {
    text.parse::<T>().err().map(|error| error.to_string())
}

#[test]
fn a_gtid_is_shown_as_a_uuid_of_version_7() {
    // The example from RFC 9562, appendix A.6.
    let random = [0x0c, 0xc3, 0x18, 0xc4, 0xdc, 0x0c, 0x0c, 0x07, 0x39, 0x8f];
    let gtid = Gtid::new(UnixMillis(1_645_557_742_000), random);
    assert_eq!(gtid.to_string(), "017f22e2-79b0-7cc3-98c4-dc0c0c07398f");
    assert_eq!(format!("{gtid:?}"), "Gtid(017f22e2-79b0-7cc3-98c4-dc0c0c07398f)");
    let branch = gtid.branch(CallId(0xa), ExecutionId(u64::MAX));
    assert_eq!(
        branch.to_string(),
        "017f22e2-79b0-7cc3-98c4-dc0c0c07398f/000000000000000a/ffffffffffffffff"
    );
}

#[test]
fn parse_errors_quote_and_truncate_the_input() {
    assert_eq!(
        error_of::<Gtid, _>("919108f7-52d1-4320-9bac-f847db4148a8").as_deref(),
        Some("`919108f7-52d1-4320-9bac-f847db4148a8` is not a gtid (UUID version 7)")
    );
    assert_eq!(
        error_of::<ClusterId, _>("").as_deref(),
        Some("`` is not a cluster id (UUID)")
    );
    let long = "ß".repeat(1000);
    assert_eq!(
        error_of::<Gtid, _>(&long),
        Some(format!("`{}` is not a gtid (UUID version 7)", "ß".repeat(64)))
    );
}

#[test]
fn cluster_names() {
    for name in ["a", "synod-dev", "x1", &"c".repeat(40)] {
        assert_eq!(
            name.parse::<ClusterName>()
                .map(|cluster| cluster.to_string())
                .as_deref(),
            Ok(name)
        );
    }
    for name in ["", "1a", "-a", "A", "a_b", "a b", "ä", &"c".repeat(41)] {
        assert!(name.parse::<ClusterName>().is_err(), "{name}");
    }
}

#[test]
fn instants_saturate() {
    assert_eq!(UnixMillis(5).plus(u64::MAX), UnixMillis(u64::MAX));
    assert_eq!(UnixMillis(5).minus(6), UnixMillis(0));
}

#[test] // Covers T17.
fn gtid_carries_the_sequence_and_the_tag_of_its_initiator() {
    let instance: synod_proto::ids::InstanceId = "00000000-0000-0000-0000-0000a1b2c3d4".parse().unwrap();
    let gtid = Gtid::for_initiator(UnixMillis(1_645_557_742_000), instance.tag(), 0xf123, u32::MAX);
    assert_eq!(gtid.to_string(), "017f22e2-79b0-7123-bfff-ffffa1b2c3d4");
    assert_eq!(gtid.initiator(), instance.tag());
}
