//! A call arrives under a global transaction (step 2): may work be done for it?

use core::fmt;
use serde::{Deserialize, Serialize};
use synod_proto::ids::{CallId, Gtid, Lineage, UnixMillis};
use synod_proto::limits::{CLOCK_SKEW_MS_MAX, DEADLINE_MS_MAX};

/// What a call says of the transaction that it is made under.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallContext {
    /// The coordinator under which the transaction runs.
    pub lineage: Lineage,
    pub gtid: Gtid,
    pub call: CallId,
    /// When the transaction's branches give up.
    pub deadline: UnixMillis,
}

/// Why no work is done for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ArrivalRefused {
    /// It runs under another coordinator.
    ForeignLineage {
        gtid: Gtid,
        found: Lineage,
        own: Lineage,
    },
    /// By this machine's clock, the transaction began further in the future than clocks may differ.
    FromFuture {
        gtid: Gtid,
        /// By how much, in milliseconds.
        ahead_ms: u64,
    },
    /// The transaction's deadline is more than [`DEADLINE_MS_MAX`] after its begin.
    DeadlineTooFar { gtid: Gtid },
    /// The transaction's branches have given up.
    DeadlinePassed { gtid: Gtid },
    /// The transaction has its outcome already: this work could never be part of it.
    Recorded { gtid: Gtid },
}

impl fmt::Display for ArrivalRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForeignLineage { gtid, found, own } => {
                write!(
                    f,
                    "{gtid} runs under coordinator {found}, and this service's database belongs to {own}: mend the service's \
                     addresses, or bind its database to the other coordinator with `synod-rebind`"
                )
            }
            Self::FromFuture { gtid, ahead_ms } => {
                write!(f, "{gtid} began {ahead_ms} ms in this service's future")
            }
            Self::DeadlineTooFar { gtid } => {
                write!(
                    f,
                    "the deadline of {gtid} is more than {DEADLINE_MS_MAX} ms after its begin"
                )
            }
            Self::DeadlinePassed { gtid } => write!(f, "the deadline of {gtid} has passed"),
            Self::Recorded { gtid } => write!(f, "{gtid} has its outcome already: this is late work"),
        }
    }
}

impl core::error::Error for ArrivalRefused {}

impl CallContext {
    /// Whether work may be done under this context. `wall` is this machine's wall clock. `is_settled`: see
    /// [`Session::is_settled`](crate::session::Session::is_settled).
    ///
    /// # Errors
    /// See [`ArrivalRefused`]; nothing may be done.
    pub fn check(&self, own: Lineage, wall: UnixMillis, is_settled: bool) -> Result<(), ArrivalRefused> {
        let Self {
            lineage: found,
            gtid,
            deadline,
            ..
        } = *self;
        let began_at = gtid.began_at();
        if found != own {
            return Err(ArrivalRefused::ForeignLineage { gtid, found, own });
        }
        if began_at > wall.plus(CLOCK_SKEW_MS_MAX) {
            let ahead_ms = began_at.0 - wall.0;
            return Err(ArrivalRefused::FromFuture { gtid, ahead_ms });
        }
        if deadline > began_at.plus(DEADLINE_MS_MAX) {
            return Err(ArrivalRefused::DeadlineTooFar { gtid });
        }
        if deadline <= wall {
            return Err(ArrivalRefused::DeadlinePassed { gtid });
        }
        if is_settled {
            return Err(ArrivalRefused::Recorded { gtid });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Lineage = Lineage([1; 16]);
    const NOW: UnixMillis = UnixMillis(1_000_000);

    fn context(began_at: u64, deadline: u64) -> CallContext {
        CallContext {
            lineage: OWN,
            gtid: Gtid::new(UnixMillis(began_at), [0; 10]),
            call: CallId(1),
            deadline: UnixMillis(deadline),
        }
    }

    /// T11, T14: each reason to refuse, exactly at its limit.
    #[test]
    fn work_is_refused_under_another_coordinator_from_the_future_and_after_the_deadline() {
        let skew = CLOCK_SKEW_MS_MAX;
        let check = |context: CallContext| context.check(OWN, NOW, false);
        assert_eq!(check(context(NOW.0, NOW.0 + 1)), Ok(()));
        assert_eq!(check(context(NOW.0 + skew, NOW.0 + skew + 1)), Ok(()));
        let late = context(NOW.0 - 5, NOW.0);
        assert_eq!(
            check(late),
            Err(ArrivalRefused::DeadlinePassed { gtid: late.gtid })
        );
        let early = context(NOW.0 + skew + 1, NOW.0 + skew + 2);
        assert_eq!(
            check(early),
            Err(ArrivalRefused::FromFuture {
                gtid: early.gtid,
                ahead_ms: skew + 1
            })
        );
        let far = context(NOW.0, NOW.0 + DEADLINE_MS_MAX + 1);
        assert_eq!(check(far), Err(ArrivalRefused::DeadlineTooFar { gtid: far.gtid }));
        let one = context(NOW.0, NOW.0 + 1);
        assert_eq!(
            one.check(OWN, NOW, true),
            Err(ArrivalRefused::Recorded { gtid: one.gtid })
        );
        let found = Lineage([2; 16]);
        let foreign = CallContext {
            lineage: found,
            ..one
        };
        let gtid = one.gtid;
        assert_eq!(
            check(foreign),
            Err(ArrivalRefused::ForeignLineage {
                gtid,
                found,
                own: OWN
            })
        );
    }
}
