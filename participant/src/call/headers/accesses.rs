//! The encoding of a transaction's [accesses](synod_participant_core::access), which both headers carry.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bytes::Bytes;
use synod_participant_core::access::{Access, AccessKind, KeyDigest, MAX_ROUTE_BYTES};
use synod_proto::ids::{InstanceId, ResourceId};
use synod_proto::limits::MAX_BRANCHES;
use synod_proto::text::truncate_to;
use synod_proto::v1;

/// The space for the names of routes in one header. They only explain an error, so they must not be what exceeds a
/// proxy's limit.
const MAX_TOTAL_ROUTE_BYTES: usize = 640;

/// The number of names that one database's accesses keep. Each name starts a group, which repeats the database's id.
const MAX_ROUTES_PER_DATABASE: usize = 4;

pub(super) fn encode(mut accesses: Vec<Access>) -> Vec<v1::DatabaseAccesses> {
    abbreviate_surplus_names(&mut accesses);
    limit_route_names(&mut accesses);
    let encode_group = |group: &[Access]| {
        let (kind, instance) = match group[0].kind {
            AccessKind::Write => (v1::AccessKind::Write, Bytes::new()),
            AccessKind::Shared(instance) => (v1::AccessKind::Shared, instance.into()),
            AccessKind::Read => (v1::AccessKind::Read, Bytes::new()),
            AccessKind::Internal => (v1::AccessKind::Internal, Bytes::new()),
        };
        v1::DatabaseAccesses {
            resource: group[0].resource.into(),
            kind: kind.into(),
            instance,
            route: group[0].route.clone(),
            keys: group
                .iter()
                .map(|access| access.key.map_or(0, |key| key.0.get()))
                .collect(),
        }
    };
    accesses.chunk_by(differ_only_in_key).map(encode_group).collect()
}

pub(super) fn decode(groups: Vec<v1::DatabaseAccesses>) -> Result<Vec<Access>, String> {
    let count: usize = groups.iter().map(|group| group.keys.len()).sum();
    if count > MAX_BRANCHES {
        return Err(format!(
            "it lists {count} accesses; the maximum is {MAX_BRANCHES}"
        ));
    }
    let mut accesses = Vec::new();
    for group in groups {
        let resource = ResourceId(uuid("resource", &group.resource)?);
        let kind = match group.kind() {
            v1::AccessKind::Unspecified | v1::AccessKind::Write => AccessKind::Write,
            v1::AccessKind::Shared => AccessKind::Shared(InstanceId(uuid("instance", &group.instance)?)),
            v1::AccessKind::Read => AccessKind::Read,
            v1::AccessKind::Internal => AccessKind::Internal,
        };
        let route = truncate_to(group.route, MAX_ROUTE_BYTES);
        accesses.extend(group.keys.into_iter().map(|key| Access {
            resource,
            kind,
            route: route.clone(),
            key: NonZeroU64::new(key).map(KeyDigest),
        }));
    }
    limit_route_names(&mut accesses);
    Ok(accesses)
}

/// Replaces a database's names with their common prefix if there are too many. That happens in a large cart whose routes
/// are named by their paths, such as `POST /reserve/bolt`.
fn abbreviate_surplus_names(accesses: &mut [Access]) {
    let mut names_by_database = BTreeMap::<ResourceId, BTreeSet<String>>::new();
    for access in &*accesses {
        let names = names_by_database.entry(access.resource).or_default();
        names.insert(access.route.clone());
    }
    for access in accesses {
        let names = &names_by_database[&access.resource];
        if names.len() > MAX_ROUTES_PER_DATABASE {
            let names = names.iter().map(|name| name.trim_end_matches('…'));
            access.route = match names.reduce(common_prefix) {
                None | Some("") => String::new(),
                Some(prefix) => format!("{prefix}…"),
            };
        }
    }
}

fn common_prefix<'a>(one: &'a str, other: &'a str) -> &'a str {
    let equal_pairs = one
        .chars()
        .zip(other.chars())
        .take_while(|(one, other)| one == other);
    &one[..equal_pairs.map(|(character, _)| character.len_utf8()).sum()]
}

fn limit_route_names(accesses: &mut [Access]) {
    let mut byte_count = 0;
    for group in accesses.chunk_by_mut(differ_only_in_key) {
        byte_count += group[0].route.len();
        if byte_count > MAX_TOTAL_ROUTE_BYTES {
            group.iter_mut().for_each(|access| access.route.clear());
        }
    }
}

fn differ_only_in_key(one: &Access, other: &Access) -> bool {
    (one.resource, one.kind, &one.route) == (other.resource, other.kind, &other.route)
}

pub(super) fn uuid(field: &str, bytes: &[u8]) -> Result<[u8; 16], String> {
    let actual = bytes.len();
    bytes
        .try_into()
        .map_err(|_| format!("`{field}` has {actual} bytes instead of 16"))
}
