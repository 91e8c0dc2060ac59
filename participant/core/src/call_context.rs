//! Admission checks for an incoming call under a global transaction (the work phase).

use crate::access::Access;
use alloc::vec::Vec;
use core::fmt;
use synod_proto::ids::{CallId, ClusterId, Gtid, UnixMillis};
use synod_proto::limits::{MAX_CLOCK_SKEW_MS, MAX_DEADLINE_MS};

/// The transaction context that a call carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallContext {
    /// Cluster id of the transaction's coordinator.
    pub cluster_id: ClusterId,
    pub gtid: Gtid,
    pub call: CallId,
    /// Time after which the transaction's unprepared branches roll back.
    pub deadline: UnixMillis,
    pub upstream: UpstreamState,
}

/// What a callee must know about the work that precedes its call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpstreamState {
    /// The transaction's branches that the caller knows of, except read-only ones.
    pub accesses: Vec<Access>,
    /// Whether the call comes from a read-only route, directly or not.
    pub is_read_only: bool,
}

/// Error returned by [`CallContext::check`] when a call must not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ContextRejection {
    /// The transaction belongs to a different coordinator.
    ForeignClusterId {
        gtid: Gtid,
        found: ClusterId,
        own: ClusterId,
    },
    /// The transaction's begin time is ahead of the local clock by more than the allowed skew.
    FromFuture {
        gtid: Gtid,
        /// Offset from the local clock, in milliseconds.
        ahead_ms: u64,
    },
    /// The deadline is more than [`MAX_DEADLINE_MS`] after the transaction's begin time.
    DeadlineTooFar { gtid: Gtid },
    /// The transaction's deadline has passed.
    DeadlinePassed { gtid: Gtid },
    /// The transaction is already decided, so this call cannot become part of it.
    AlreadyDecided { gtid: Gtid },
}

impl fmt::Display for ContextRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ForeignClusterId { gtid, found, own } => {
                write!(
                    f,
                    "{gtid} belongs to coordinator {found}, but this service's database is bound to \
                     {own}; check the service's coordinator addresses, or rebind its database with \
                     `synod database rebind`"
                )
            }
            Self::FromFuture { gtid, ahead_ms } => {
                write!(
                    f,
                    "the begin time of {gtid} is {ahead_ms} ms ahead of this service's clock"
                )
            }
            Self::DeadlineTooFar { gtid } => {
                write!(
                    f,
                    "the deadline of {gtid} is more than {MAX_DEADLINE_MS} ms after its begin time"
                )
            }
            Self::DeadlinePassed { gtid } => write!(f, "the deadline of {gtid} has passed"),
            Self::AlreadyDecided { gtid } => {
                write!(f, "{gtid} is already decided; the call arrived too late")
            }
        }
    }
}

impl core::error::Error for ContextRejection {}

impl CallContext {
    /// Checks whether a call may run under this context. `wall` is the local wall-clock time. For
    /// `is_decided`, see [`Session::is_decided`](crate::session::Session::is_decided).
    ///
    /// # Errors
    ///
    /// Returns [`ContextRejection`] if the call must not run.
    pub fn check(&self, own: ClusterId, wall: UnixMillis, is_decided: bool) -> Result<(), ContextRejection> {
        let Self {
            cluster_id: found,
            gtid,
            deadline,
            ..
        } = *self;
        let began_at = gtid.began_at();
        if found != own {
            return Err(ContextRejection::ForeignClusterId { gtid, found, own });
        }
        if began_at > wall.plus(MAX_CLOCK_SKEW_MS) {
            let ahead_ms = began_at.0 - wall.0;
            return Err(ContextRejection::FromFuture { gtid, ahead_ms });
        }
        if deadline > began_at.plus(MAX_DEADLINE_MS) {
            return Err(ContextRejection::DeadlineTooFar { gtid });
        }
        if deadline <= wall {
            return Err(ContextRejection::DeadlinePassed { gtid });
        }
        if is_decided {
            return Err(ContextRejection::AlreadyDecided { gtid });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: ClusterId = ClusterId([1; 16]);
    const NOW: UnixMillis = UnixMillis(1_000_000);

    fn context(began_at: u64, deadline: u64) -> CallContext {
        CallContext {
            cluster_id: OWN,
            gtid: Gtid::new(UnixMillis(began_at), [0; 10]),
            call: CallId(1),
            deadline: UnixMillis(deadline),
            upstream: UpstreamState::default(),
        }
    }

    /// T11, T14: tests each rejection at its exact boundary.
    #[test]
    fn foreign_future_and_expired_calls_are_rejected() {
        let skew = MAX_CLOCK_SKEW_MS;
        let check = |context: CallContext| context.check(OWN, NOW, false);
        assert_eq!(check(context(NOW.0, NOW.0 + 1)), Ok(()));
        assert_eq!(check(context(NOW.0 + skew, NOW.0 + skew + 1)), Ok(()));
        let late = context(NOW.0 - 5, NOW.0);
        assert_eq!(
            check(late.clone()),
            Err(ContextRejection::DeadlinePassed { gtid: late.gtid })
        );
        let early = context(NOW.0 + skew + 1, NOW.0 + skew + 2);
        assert_eq!(
            check(early.clone()),
            Err(ContextRejection::FromFuture {
                gtid: early.gtid,
                ahead_ms: skew + 1
            })
        );
        let far = context(NOW.0, NOW.0 + MAX_DEADLINE_MS + 1);
        assert_eq!(
            check(far.clone()),
            Err(ContextRejection::DeadlineTooFar { gtid: far.gtid })
        );
        let one = context(NOW.0, NOW.0 + 1);
        assert_eq!(
            one.check(OWN, NOW, true),
            Err(ContextRejection::AlreadyDecided { gtid: one.gtid })
        );
        let found = ClusterId([2; 16]);
        let foreign = CallContext {
            cluster_id: found,
            ..one
        };
        let gtid = one.gtid;
        assert_eq!(
            check(foreign),
            Err(ContextRejection::ForeignClusterId {
                gtid,
                found,
                own: OWN
            })
        );
    }
}
