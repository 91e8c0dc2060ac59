//! Shares a database's [`Standing`] between the session, which learns it, and the relays and cancellers, which obey it (T33).

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};
pub(crate) use synod_participant_core::gate::{AddressDigest, Standing};
use tokio::sync::watch;

/// All handles of an open database have the same gate. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Gate(watch::Sender<Standing>);

impl Gate {
    pub(crate) fn update(&self, change: impl FnOnce(&mut Standing)) {
        self.0.send_if_modified(|standing| {
            let previous = standing.clone();
            change(standing);
            *standing != previous
        });
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Standing> {
        self.0.subscribe()
    }

    pub(crate) async fn wait_until_open(&self) {
        _ = self.subscribe().wait_for(Standing::may_act).await;
    }

    pub(crate) async fn wait_until_closed(&self) {
        _ = self.subscribe().wait_for(|standing| !standing.may_act()).await;
    }
}

/// Returns a positive 63-bit number, which depends neither on the order of the addresses nor on their scheme. Databases store it.
pub(crate) fn digest_of(addresses: &[String]) -> AddressDigest {
    let hosts = addresses
        .iter()
        .filter_map(|address| address.rsplit("://").next());
    let hash = Sha256::digest(Vec::from_iter(BTreeSet::from_iter(hosts)).join(","));
    let number = u64::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"));
    AddressDigest((number >> 1).max(1))
}
