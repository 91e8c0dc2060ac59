//! Conversions for the messages of the deadlock detector.

use super::locks::{lease, name};
use super::{MalformedMessage, database, gtid, present, read_list, resource};
use crate::deadlock::{
    ClaimReport, Cycle, CycleWait, MAX_CYCLE_WAITS, Wait, WaitKind, WaitReport, WaitTarget,
};
use crate::ids::{CallId, ClaimId, ExecutionId, ResourceId};
use crate::v1;
use bytes::Bytes;

impl From<WaitReport> for v1::Progress {
    fn from(report: WaitReport) -> Self {
        Self {
            gtid: report.branch.gtid.into(),
            wait_report: Some(v1::WaitReport {
                call: report.branch.call.0,
                execution: report.branch.execution.0,
                resource: report.resource.into(),
                wait: report.wait.map(Into::into),
            }),
            ..Self::default()
        }
    }
}

impl TryFrom<v1::Progress> for WaitReport {
    type Error = MalformedMessage;

    fn try_from(progress: v1::Progress) -> Result<Self, MalformedMessage> {
        let waiter = gtid("Progress.gtid", &progress.gtid)?;
        let wire = present("Progress.wait_report", progress.wait_report)?;
        Ok(Self {
            branch: waiter.branch(CallId(wire.call), ExecutionId(wire.execution)),
            resource: resource("WaitReport.resource", &wire.resource)?,
            wait: wire.wait.map(TryInto::try_into).transpose()?,
        })
    }
}

impl From<ClaimReport> for v1::Progress {
    fn from(report: ClaimReport) -> Self {
        Self {
            gtid: report.gtid.into(),
            claim_report: Some(v1::ClaimReport {
                lease: Bytes::copy_from_slice(&report.lease.0),
                claim: report.claim.0,
            }),
            ..Self::default()
        }
    }
}

impl TryFrom<v1::Progress> for ClaimReport {
    type Error = MalformedMessage;

    fn try_from(progress: v1::Progress) -> Result<Self, MalformedMessage> {
        let wire = present("Progress.claim_report", progress.claim_report)?;
        Ok(Self {
            gtid: gtid("Progress.gtid", &progress.gtid)?,
            lease: lease("ClaimReport.lease", &wire.lease)?,
            claim: ClaimId(wire.claim),
        })
    }
}

impl From<Wait> for v1::Wait {
    fn from(wait: Wait) -> Self {
        Self {
            blocker: wait.blocker.into(),
            for_connection: wait.kind == WaitKind::Connection,
        }
    }
}

impl TryFrom<v1::Wait> for Wait {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Wait) -> Result<Self, MalformedMessage> {
        Ok(Self {
            kind: match wire.for_connection {
                true => WaitKind::Connection,
                false => WaitKind::Lock,
            },
            blocker: gtid("Wait.blocker", &wire.blocker)?,
        })
    }
}

impl TryFrom<v1::CycleWait> for CycleWait {
    type Error = MalformedMessage;

    fn try_from(wire: v1::CycleWait) -> Result<Self, MalformedMessage> {
        let Wait { kind, blocker } = present("CycleWait.wait", wire.wait)?.try_into()?;
        let target = match wire.lock.is_empty() {
            true => WaitTarget::Database(
                database("CycleWait.resource", &wire.resource, wire.resource_name)?,
                kind,
            ),
            false => WaitTarget::FencedLock(name("CycleWait.lock", wire.lock)?),
        };
        Ok(Self { target, blocker })
    }
}

impl From<CycleWait> for v1::CycleWait {
    fn from(CycleWait { target, blocker }: CycleWait) -> Self {
        let (database, kind, lock) = match target {
            WaitTarget::Database(database, kind) => (database, kind, String::new()),
            WaitTarget::FencedLock(name) => (ResourceId([0; 16]).into(), WaitKind::Lock, name.to_string()),
        };
        Self {
            resource: database.id.into(),
            resource_name: database.name.to_string(),
            wait: Some(Wait { kind, blocker }.into()),
            lock,
        }
    }
}

impl From<Cycle> for v1::Cycle {
    fn from(cycle: Cycle) -> Self {
        Self {
            waits: cycle.0.into_iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Cycle> for Cycle {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Cycle) -> Result<Self, MalformedMessage> {
        read_list("Cycle.waits", "waits", wire.waits, MAX_CYCLE_WAITS).map(Self)
    }
}
