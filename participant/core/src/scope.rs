//! One process's scope within a global transaction (steps 2 and 3): its outgoing calls, its local branches
//! and, unless it is the initiator, the incoming call.

use crate::branch::LocalVote;
use crate::call_context::CallContext;
use crate::transaction::{
    CallRejection, CallVotes, FailedCall, SharedBranchCalls, VoteIgnoreReason, VoteSet,
};
use alloc::vec;
use synod_proto::ids::{BranchId, CallId, ClusterId, ExecutionId, Gtid, UnixMillis};
use synod_proto::session::{AbortCause, AbortKind};

#[derive(Clone, Debug)]
pub struct TransactionScope {
    /// The calls made by this process, including branches on its own databases.
    pub votes: VoteSet,
    /// The incoming call; `None` at the initiator.
    incoming: Option<CallExecution>,
}

/// One execution of an incoming call.
#[derive(Clone, Debug)]
struct CallExecution {
    call: CallId,
    execution: ExecutionId,
    own: OwnBranchState,
    has_replied: bool,
}

/// State of the branch that takes the incoming call's id.
#[derive(Clone, Debug)]
enum OwnBranchState {
    None,
    Active,
    Voted(LocalVote),
    /// The work ran in a shared branch, which is prepared when the commit is requested.
    Shared(SharedBranchCalls),
}

impl TransactionScope {
    /// Creates the initiator's scope. For the seed, see [`VoteSet::new`].
    #[must_use]
    pub const fn for_initiator(
        cluster_id: Option<ClusterId>,
        gtid: Gtid,
        deadline: UnixMillis,
        seed: u64,
    ) -> Self {
        Self {
            votes: VoteSet::new(cluster_id, gtid, deadline, seed),
            incoming: None,
        }
    }

    /// Creates the scope for a new execution of an incoming call. `execution` must be freshly random.
    #[must_use]
    pub fn incoming(context: &CallContext, execution: ExecutionId, seed: u64) -> Self {
        let CallContext {
            cluster_id,
            gtid,
            call,
            deadline,
        } = *context;
        Self {
            votes: VoteSet::new(Some(cluster_id), gtid, deadline, seed),
            incoming: Some(CallExecution {
                call,
                execution,
                own: OwnBranchState::None,
                has_replied: false,
            }),
        }
    }

    /// Registers an outgoing call to another service.
    ///
    /// # Errors
    ///
    /// See [`CallRejection`]. An incoming call cannot make further calls after it has replied.
    pub fn call(&mut self) -> Result<CallId, CallRejection> {
        match &self.incoming {
            Some(incoming) if incoming.has_replied => Err(CallRejection::Closed),
            _ => self.votes.call(),
        }
    }

    /// Begins a branch on a local database. The first branch of an incoming call takes that call's id; every
    /// other branch counts as a separate call. `fresh` must return a freshly random id.
    pub fn branch(&mut self, fresh: impl FnOnce() -> ExecutionId) -> Result<BranchId, CallRejection> {
        let gtid = self.votes.gtid();
        if let Some(CallExecution {
            call,
            execution,
            own: own @ OwnBranchState::None,
            has_replied: false,
        }) = &mut self.incoming
        {
            *own = OwnBranchState::Active;
            return Ok(BranchId {
                gtid,
                call: *call,
                execution: *execution,
            });
        }
        Ok(BranchId {
            gtid,
            call: self.call()?,
            execution: fresh(),
        })
    }

    /// Records a local branch's vote.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the vote is unexpected.
    pub fn on_vote(&mut self, voted: LocalVote) -> Result<(), VoteIgnoreReason> {
        let call = voted.branch().call;
        if let Some(own) = self.own(call) {
            *own = OwnBranchState::Voted(voted);
            return Ok(());
        }
        self.votes.on_reply(call, CallVotes::from_vote(voted))
    }

    /// Records that this call ran in a shared branch, opened by it or by an earlier call.
    ///
    /// # Errors
    ///
    /// Returns [`VoteIgnoreReason`] and leaves the state unchanged if the call is unexpected.
    pub fn on_shared_branch(
        &mut self,
        branch: BranchId,
        calls: SharedBranchCalls,
    ) -> Result<(), VoteIgnoreReason> {
        if let Some(own) = self.own(branch.call) {
            *own = OwnBranchState::Shared(calls);
            return Ok(());
        }
        let reply = CallVotes {
            execution: branch.execution,
            shared: vec![calls],
            ..CallVotes::default()
        };
        self.votes.on_reply(branch.call, reply)
    }

    fn own(&mut self, call: CallId) -> Option<&mut OwnBranchState> {
        let incoming = self.incoming.as_mut().filter(|incoming| incoming.call == call)?;
        Some(&mut incoming.own)
    }

    /// Returns the first failed nested call of an incoming call; preparing further branches is then
    /// pointless. Always `None` at the initiator, where the application can still discard the failed call.
    #[must_use]
    pub fn nested_failure(&self) -> Option<FailedCall> {
        self.incoming.as_ref().and_then(|_| self.votes.failure())
    }

    /// Builds the reply to the incoming call from its own branch's vote and the results of its nested calls.
    /// If its own branch has not voted yet, it counts as failed.
    pub fn take_votes(&mut self) -> Option<CallVotes> {
        let incoming = self.incoming.as_mut()?;
        incoming.has_replied = true;
        let own = match &incoming.own {
            OwnBranchState::Voted(voted) => Some(voted.clone()),
            OwnBranchState::None | OwnBranchState::Active | OwnBranchState::Shared(_) => None,
        };
        let mut reply = self.votes.reply(incoming.execution, own);
        match incoming.own {
            OwnBranchState::Shared(calls) => reply.add_shared(calls),
            OwnBranchState::Active => reply.failed.push(FailedCall {
                call: incoming.call,
                cause: AbortCause::new(
                    AbortKind::RollbackOnly,
                    "the branch had not voted when the handler returned",
                ),
            }),
            OwnBranchState::None | OwnBranchState::Voted(_) => {}
        }
        Some(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::branch::{CallerStatus, may_prepare};
    use crate::store::PrepareResult;
    use synod_proto::ids::ResourceId;

    /// T2, T4: exactly one branch takes the incoming call's id, and counts as failed without a vote. No call
    /// is allowed after the reply.
    #[test]
    fn first_branch_takes_the_call_id_and_must_vote() {
        let context = CallContext {
            cluster_id: ClusterId([1; 16]),
            gtid: Gtid::new(UnixMillis(1_000), [0; 10]),
            call: CallId(1),
            deadline: UnixMillis(2_000),
        };
        let mut scope = TransactionScope::incoming(&context, ExecutionId(5), 7);
        let own = scope.branch(|| ExecutionId(9)).unwrap();
        assert_eq!((own.call, own.execution), (CallId(1), ExecutionId(5)));
        let other = scope.branch(|| ExecutionId(9)).unwrap();
        assert_eq!(other.execution, ExecutionId(9));
        let resource = ResourceId([0; 16]);
        scope
            .on_vote(LocalVote::to_abort(other, resource, "no".into()))
            .unwrap();
        assert_eq!(scope.nested_failure().map(|failed| failed.call), Some(other.call));
        let mut unvoted = scope.clone();
        assert_eq!(unvoted.take_votes().map(|reply| reply.failed.len()), Some(2));
        let preparing = may_prepare(
            (own, resource),
            CallerStatus::Waiting,
            context.deadline,
            UnixMillis(1_000),
        );
        let voted = preparing.unwrap().complete(PrepareResult::Durable { proof: 0 });
        scope.on_vote(voted).unwrap();
        let reply = scope.take_votes().expect("the scope has an incoming call");
        assert_eq!(
            (reply.execution, reply.branches.len(), reply.failed.len()),
            (ExecutionId(5), 1, 1)
        );
        assert_eq!(scope.call(), Err(CallRejection::Closed));
        assert_eq!(scope.branch(|| ExecutionId(9)), Err(CallRejection::Closed));
    }
}
