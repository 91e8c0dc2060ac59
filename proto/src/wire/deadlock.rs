//! Conversions for the messages of the deadlock detector.

use super::{MalformedMessage, database, gtid, present, read_list, resource};
use crate::deadlock::{Cycle, CycleWait, MAX_CYCLE_WAITS, Wait, WaitKind, WaitReport};
use crate::ids::{CallId, ExecutionId};
use crate::v1;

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
        Ok(Self {
            database: database("CycleWait.resource", &wire.resource, wire.resource_name)?,
            wait: present("CycleWait.wait", wire.wait)?.try_into()?,
        })
    }
}

impl From<Cycle> for v1::Cycle {
    fn from(cycle: Cycle) -> Self {
        let encode = |one: CycleWait| v1::CycleWait {
            resource: one.database.id.into(),
            resource_name: one.database.name.to_string(),
            wait: Some(one.wait.into()),
        };
        Self {
            waits: cycle.0.into_iter().map(encode).collect(),
        }
    }
}

impl TryFrom<v1::Cycle> for Cycle {
    type Error = MalformedMessage;

    fn try_from(wire: v1::Cycle) -> Result<Self, MalformedMessage> {
        read_list("Cycle.waits", "waits", wire.waits, MAX_CYCLE_WAITS).map(Self)
    }
}
