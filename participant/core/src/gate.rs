//! Whether a process may act on a database's behalf outside that database (T33).
//!
//! A copy of a database has its original's pending messages and unfinished steps. A process on the copy must neither deliver
//! those messages nor cancel those steps, but a clone of a whole server looks exactly like the original after a failover. What
//! differs is the coordinator: staging has its own, which rejects the database. The original must keep delivering while its
//! coordinator is down, so only a process that is configured with other addresses waits for that response.

use alloc::string::String;

/// Stands for the set of coordinator addresses with which a process is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct AddressDigest(pub u64);

/// What a process knows about its right to a database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// No coordinator has responded, and nothing suggests a copy.
    #[default]
    Presumed,
    /// The database was last accepted through other addresses, and no coordinator has responded.
    Unconfirmed,
    Accepted,
    /// With the reason and the remedy.
    Rejected(String),
}

impl Standing {
    /// Handles the attachment of a database that is bound to a coordinator. `recorded` has the addresses of its last
    /// acceptance, if it knows them.
    pub fn on_attaching(&mut self, recorded: Option<AddressDigest>, configured: AddressDigest) {
        if *self == Self::Presumed && recorded != Some(configured) {
            *self = Self::Unconfirmed;
        }
    }

    /// Handles a response from a coordinator with another cluster id. After an acceptance, that only shows that an address is wrong.
    pub fn on_foreign_coordinator(&mut self, reason: String) {
        if *self != Self::Accepted {
            *self = Self::Rejected(reason);
        }
    }

    /// Returns whether the process may deliver the database's messages, and cancel its steps.
    #[must_use]
    pub fn may_act(&self) -> bool {
        matches!(self, Self::Presumed | Self::Accepted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRODUCTION: AddressDigest = AddressDigest(1);
    const STAGING: AddressDigest = AddressDigest(2);

    #[test] // Covers T33.
    fn only_known_addresses_act_before_a_response() {
        for (recorded, may_act) in [(Some(PRODUCTION), true), (Some(STAGING), false), (None, false)] {
            let mut standing = Standing::default();
            standing.on_attaching(recorded, PRODUCTION);
            assert_eq!(standing.may_act(), may_act, "{recorded:?}");
        }
    }

    #[test] // Covers T33.
    fn foreign_coordinator_stops_a_database_unless_its_own_has_accepted_it() {
        for (mut standing, may_act) in [
            (Standing::Presumed, false),
            (Standing::Unconfirmed, false),
            (Standing::Accepted, true),
        ] {
            standing.on_foreign_coordinator("staging".into());
            standing.on_attaching(Some(PRODUCTION), PRODUCTION);
            assert_eq!(standing.may_act(), may_act, "{standing:?}");
        }
    }
}
