package synod

// The end of a scope: its end scripts, the report to the agent, and its outcome.

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"time"
)

// How long a cancelled caller waits for the agent's rollback. Closing the channel aborts too.
const cancelWait = 2 * time.Second

// conclude takes the work's result, and ends the scope. It returns the agent's last reply, and the error for the application.
func (s *scope) conclude(workErr error) (ending reply, err error) {
	defer s.releaseChannel()
	return s.report(s.closeBranches(workErr))
}

// closeBranches takes the work's result, and runs the end scripts or rolls back. It returns the scope's failure, if any.
func (s *scope) closeBranches(workErr error) (failure error) {
	defer s.stopTimers()
	failure = s.stopWork(workErr)
	// This waits for an enlistment in progress. No other can follow.
	s.enlisting.Lock()
	defer s.enlisting.Unlock()

	if failure == nil {
		failure = s.checkBranches()
	}
	if failure == nil {
		failure = s.reserveHookSlot()
	}
	if failure != nil {
		return rollBack(failure, s.branches...)
	}
	return s.endBranches()
}

// report takes the result of [scope.closeBranches], sends `end`, and records the outcome.
func (s *scope) report(failure error) (ending reply, err error) {
	ending, err = s.end(failure)
	s.outcome = s.outcomeAfter(ending, failure, err)
	return ending, err
}

func (s *scope) checkBranches() error {
	needsBranch := s.kind == consumerScope || s.kind == barrierScope
	if needsBranch && len(s.branches) == 0 {
		return misuse("the handler returned without enlisting its database; " +
			"enlist it even if there is nothing to write, because that records that the handler has run")
	}
	if slices.ContainsFunc(s.branches, (*enlistment).hasSavepoints) {
		return misuse("the work left a local transaction open on an enlisted handle; commit it or roll it back")
	}
	return nil
}

// endBranches runs the end scripts. It waits for all of them, because the agent must not roll back during a prepare.
func (s *scope) endBranches() (err error) {
	if len(s.branches) == 0 {
		return nil
	}
	if s.standInConn() != nil {
		if hasRolledBack, err := s.rollBackUnlessCommitted(); hasRolledBack {
			return err
		}
	}
	others := s.branches[1:]
	results := make(chan error, len(others))
	for _, branch := range others {
		go func() { results <- branch.end() }()
	}
	err = s.branches[0].end()
	for range others {
		err = cmp.Or(err, <-results)
	}
	return err
}

// end reports the result to the agent, and returns its reply with the error for the application. The application's context
// must not interrupt it, or the outcome would be unknown.
func (s *scope) end(failure error) (r reply, err error) {
	wait := s.remaining() + endGrace + visibilityWait
	if errors.Is(failure, context.Canceled) || errors.Is(failure, context.DeadlineExceeded) {
		wait = cancelWait
	} else if failure != nil {
		wait = 2 * agentTimeout
	}
	r, err = s.sendEnd(s.endRequest(failure), wait)
	if r.RanStep != nil {
		s.ranStep.Store(*r.RanStep)
	}

	var reported *Error
	switch {
	case !errors.As(err, &reported):
		// A barrier succeeds despite a failure if a concurrent duplicate has done the work.
		return r, err
	case reported.Kind == ErrInDoubt && s.gtid == "":
		// A handler has committed, and the standby has not confirmed it. There is no gtid to resolve.
		return r, reported
	case reported.isLost && s.kind == barrierScope && s.hasSentCommit():
		message := "the handler may have committed: " + reported.Message
		return r, &Error{Kind: ErrInDoubt, Status: http.StatusServiceUnavailable, Message: message}
	case failure != nil:
		return r, s.explain(failure, reported)
	case s.kind == initiatorScope:
		return r, s.resolveIfInDoubt(reported)
	}
	return r, reported
}

func (s *scope) endRequest(failure error) request {
	req := request{"op": "end", "error": cmp.Or(s.enlistFailure.Load(), s.describe(failure))}
	if s.offers != nil {
		req["branches"] = s.reports
	}
	if undone := s.savepoints.undone(); len(undone) > 0 && s.gtid != "" {
		req["undone"] = undone
	}
	if s.holdsHookSlot && failure == nil {
		req["hooks"] = true
	}
	return req
}

// outcomeAfter takes the scope's failure and the results of [scope.end], and returns what they prove about the scope's own writes.
func (s *scope) outcomeAfter(ending reply, failure, err error) Outcome {
	if s.gtid == "" {
		return s.handlerOutcome(ending, failure)
	}
	switch {
	case failure != nil:
		return Aborted
	case hasKind(err, ErrInDoubt):
		return InDoubt
	case err != nil:
		return Aborted
	case s.kind == calleeScope:
		return Pending
	}
	return Committed
}

// handlerOutcome is for a consumer or barrier, whose end script commits. A script that has failed may have done so too.
func (s *scope) handlerOutcome(ending reply, failure error) Outcome {
	switch {
	case !s.hasSentCommit():
		return Aborted
	case ending.Error == "in_doubt":
		return InDoubt
	case failure == nil:
		return Committed
	case ending.Error != "":
		return Aborted
	}
	return InDoubt
}

// hasSentCommit reports whether the end script of a consumer or barrier has started.
func (s *scope) hasSentCommit() bool {
	return len(s.branches) > 0 && s.branches[0].hasSentEnd
}

// resolveIfInDoubt takes the error of a request that may have committed, and returns nil if the transaction has.
func (s *scope) resolveIfInDoubt(err error) error {
	if !isLost(err) && !hasKind(err, ErrInDoubt) {
		return err
	}
	if committed, err := s.client.Resolve(context.Background(), s.gtid); committed || err != nil {
		return err
	}
	return retryable(s.gtid + " aborted, because its commit got no response")
}

// explain returns the application's own failure, wrapped in the agent's error if that adds information.
func (s *scope) explain(failure error, reported *Error) error {
	// An overlap does not wrap the failure, where a check for a business refusal would find it.
	if reported.Kind == ErrOverlap {
		return reported
	}
	if first := context.Cause(s.ctx); reported.isLost && hasKind(first, ErrOverlap) {
		return first
	}
	if errors.Is(failure, ErrInDoubt) {
		return abortedByDoubt(failure)
	}
	mayRetry := reported.Kind == ErrRetryable
	if reported.isLost {
		if hasKind(failure, ErrRetryable) {
			return failure
		}
		mayRetry = s.describe(failure).Retryable
	}
	if !mayRetry && reported.Reason == "" {
		return failure
	}
	reported.cause = failure
	return reported
}

func (s *scope) sendEnd(req request, wait time.Duration) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	r, err := s.channel.request(context.Background(), req, wait)
	s.isChannelReusable = err == nil || r.Error != ""
	return r, err
}

func (s *scope) releaseChannel() {
	if !s.isChannelReusable {
		s.channel.Close()
	} else if ch := s.openedChannel(); ch != nil && !s.isJob {
		s.client.release(ch)
	}
}
