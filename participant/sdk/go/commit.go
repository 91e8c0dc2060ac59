package synod

// The end of a scope: its end scripts, the report to the agent, and the commit in one phase or two.

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"time"
)

const (
	// How long a cancelled caller waits for the agent's rollback. Closing the channel aborts too.
	cancelWait = 2 * time.Second
	// How long prepared branches keep their connections for phase 2, so that a failover cannot exhaust a pool.
	outcomeWait = 250 * time.Millisecond
	// How long phase 2 may take before it is left to the agent.
	phaseTwoWait = time.Second
)

// conclude takes the work's result, and ends the scope. It returns the agent's last reply, the failure for which the
// scope has rolled back without attempting to commit, and the error for the application.
func (s *scope) conclude(workErr error) (ending reply, failure, err error) {
	defer s.releaseChannel()
	failure = s.stopWork(workErr)
	// This waits for an enlistment in progress. No other can follow.
	s.enlisting.Lock()
	defer s.enlisting.Unlock()

	if failure == nil {
		failure = s.checkBranches()
	}
	var onePhase reply
	if failure == nil {
		onePhase, failure = s.askForOnePhase()
	}
	switch {
	case failure != nil:
		failure = rollBack(failure, s.branches...)
	case onePhase.ID != "":
		ending, err = s.commitInOnePhase(onePhase)
		return ending, nil, err
	default:
		failure = s.endBranches()
	}
	s.stopTimers()
	ending, err = s.end(failure)
	return ending, failure, err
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

// askForOnePhase returns a reply with an ID if the transaction commits in one phase.
func (s *scope) askForOnePhase() (reply, error) {
	s.identity.Lock()
	defer s.identity.Unlock()
	isCandidate := s.kind == initiatorScope && len(s.branches) == 1 && !s.isDisclosed
	// An agent that offers no scripts does not know the request.
	if !isCandidate || s.offers == nil {
		return reply{}, nil
	}
	r, err := s.exchange(s.ctx, request{"op": "one_phase", "branches": s.reports}, s.remaining()+agentTimeout)
	if err == nil && r.ID != "" {
		s.publicID = r.ID
	}
	return r, err
}

func (s *scope) commitInOnePhase(onePhase reply) (reply, error) {
	branch := s.branches[0]
	branch.scripts.End = onePhase.End
	failure := branch.end()
	s.stopTimers()
	receipt := branch.report.Receipt
	if receipt != "" && receipt != onePhase.ExpectedReceipt {
		failure = rollBack(errWrongReceipt, branch)
	}
	if failure == nil {
		s.releaseConnections()
		if receipt != "" {
			return reply{Visible: true}, nil
		}
	}

	// Even a script that has failed may have committed. Only the database knows.
	finish := request{"op": "finish", "error": s.describe(failure)}
	r, err := s.exchange(context.Background(), finish, s.remaining()+endGrace)
	err = s.resolveIfInDoubt(err)
	if reported, ok := err.(*Error); ok && reported.Kind != ErrInDoubt && failure != nil {
		return r, s.explain(failure, reported)
	}
	return r, err
}

// endBranches runs the end scripts. It waits for all of them, because the agent must not roll back during a prepare.
func (s *scope) endBranches() (err error) {
	if len(s.branches) == 0 {
		return nil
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
	if err != nil || !s.canRunPhaseTwo() {
		s.releaseConnections()
	}
	return err
}

func (s *scope) canRunPhaseTwo() bool {
	lacksReceipt := func(branch *enlistment) bool { return branch.report.Receipt == "" }
	return s.kind == initiatorScope && len(s.branches) > 0 && !slices.ContainsFunc(s.branches, lacksReceipt)
}

// end reports the result to the agent, and returns its reply with the error for the application. The application's context
// must not interrupt it, or the outcome would be unknown.
func (s *scope) end(failure error) (r reply, err error) {
	wait := s.remaining() + endGrace
	if errors.Is(failure, context.Canceled) || errors.Is(failure, context.DeadlineExceeded) {
		wait = cancelWait
	} else if failure != nil {
		wait = 2 * agentTimeout
	}
	req := request{"op": "end", "error": cmp.Or(s.enlistFailure.Load(), s.describe(failure))}
	if s.offers != nil {
		req["branches"] = s.reports
	}
	if failure == nil && s.canRunPhaseTwo() {
		r, err = s.endWithConnections(req, wait)
	} else {
		r, err = s.exchange(context.Background(), req, wait)
	}
	if r.RanStep != nil {
		s.ranStep.Store(*r.RanStep)
	}

	var reported *Error
	switch {
	case !errors.As(err, &reported):
		// A barrier succeeds despite a failure if a concurrent duplicate has done the work.
		return r, err
	case failure != nil:
		return r, s.explain(failure, reported)
	case s.kind == initiatorScope:
		return r, s.resolveIfInDoubt(reported)
	}
	return r, reported
}

// endWithConnections sends `end` while the prepared branches keep their connections, and then runs phase 2 on those.
func (s *scope) endWithConnections(req request, wait time.Duration) (reply, error) {
	req["holds_connections"] = true
	release := time.AfterFunc(outcomeWait, s.releaseConnections)
	r, err := s.exchange(context.Background(), req, wait)
	holdsConnections := release.Stop()
	if err != nil || r.Commit == nil {
		s.releaseConnections()
		return r, err
	}

	r.Visible = holdsConnections && s.runPhaseTwo(r.Commit)
	if !r.Visible {
		// The transaction has committed, so an error only leaves the visibility unknown.
		finished, err := s.exchange(context.Background(), request{"op": "finish"}, 2*agentTimeout)
		r.Visible = err == nil && finished.Visible
	}
	return r, nil
}

// runPhaseTwo commits and closes the branches, and reports whether all have succeeded in time.
func (s *scope) runPhaseTwo(scripts map[string][]string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), phaseTwoWait)
	defer cancel()
	results := make(chan bool, len(s.branches))
	for _, branch := range s.branches {
		go func() { results <- branch.commit(ctx, scripts[branch.scripts.Database]) }()
	}
	allCommitted := true
	for range s.branches {
		select {
		case committed := <-results:
			allCommitted = allCommitted && committed
		case <-ctx.Done():
			// A driver may ignore its context.
			return false
		}
	}
	return allCommitted
}

// releaseConnections closes the branches whose end script has succeeded, unless they are closed already.
func (s *scope) releaseConnections() {
	ctx, cancel := context.WithTimeout(context.Background(), rollbackWait)
	defer cancel()
	for _, branch := range s.branches {
		if branch.hasEnded {
			branch.close(ctx, nil)
		}
	}
}

// resolveIfInDoubt takes the error of a request that may have committed, and returns nil if the transaction has.
func (s *scope) resolveIfInDoubt(err error) error {
	if !isLost(err) && !hasKind(err, ErrInDoubt) {
		return err
	}
	if committed, err := s.client.Resolve(context.Background(), s.publicID); committed || err != nil {
		return err
	}
	return retryable(s.publicID + " aborted, because its commit got no response")
}

// explain returns the application's own failure, wrapped in the agent's error if that adds information.
func (s *scope) explain(failure error, reported *Error) error {
	if errors.Is(failure, ErrInDoubt) {
		// The failure is not wrapped, because the caller would take the other transaction's outcome for this one's.
		message := "aborted, because an independent transaction is in doubt: " + failure.Error()
		return &Error{Kind: ErrAborted, Status: http.StatusInternalServerError, Message: message}
	}
	isFinal := errors.Is(failure, ErrUsage) || errors.Is(failure, ErrPermanent)
	mayRetry := reported.Kind == ErrRetryable && !isFinal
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

// exchange sends a request after the work has returned.
func (s *scope) exchange(ctx context.Context, req request, wait time.Duration) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	r, err := s.channel.request(ctx, req, wait)
	if err != nil && r.Error == "" {
		s.channel.Close()
		s.hasLostChannel = true
	}
	return r, err
}

func (s *scope) releaseChannel() {
	belongsToWorker := s.kind == consumerScope || s.kind == stepScope
	if !belongsToWorker && !s.hasLostChannel {
		s.client.release(s.channel)
	}
}
