package synod

import (
	"context"
	"fmt"
)

// enlistment is a [Branch] with the state that Synod keeps about it.
type enlistment struct {
	scope      *scope
	pool       *Pool
	branch     Branch
	scripts    branchScripts
	report     branchReport
	hasSentEnd bool

	// A lock on the connection and the fields below. It is a channel, so that waiting for it can be cancelled.
	busy chan struct{}
	// The local transactions whose savepoints exist, oldest first. The last one is always open.
	savepoints []*Guard
	// The result of the application's latest statement.
	lastError  error
	hasWritten bool
	isClosed   bool
}

func (e *enlistment) lock()   { e.busy <- struct{}{} }
func (e *enlistment) unlock() { <-e.busy }

// use runs action with exclusive use of the connection, if the scope is open and ctx does not belong elsewhere.
func (e *enlistment) use(ctx context.Context, action func(context.Context) error) error {
	s := e.scope
	if err := s.enter(); err != nil {
		Fail(ctx, err)
		return err
	}
	defer s.leave()
	if bindingOf(ctx).isOutside {
		return s.fail(misuse("an enlisted handle was used in a step or with synod.Outside; use the pool itself there"))
	}
	if other := scopeOf(ctx); other != nil && other != s {
		return s.fail(Reject(ctx, "an enlisted handle was used in another scope; call Enlist in each scope"))
	}

	noteDatabase(ctx, &e.scripts.Database)
	ctx = cancelWith(ctx, s.ctx)
	select {
	case e.busy <- struct{}{}:
		defer e.unlock()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	// The scope may have failed or ended during the wait.
	if err := s.checkOpen(); err != nil {
		return err
	}
	return action(ctx)
}

var errEarlyUnlock = misuse("the work released an advisory lock before its writes have committed, so the next holder " +
	"would miss them; lock the row with SELECT ... FOR UPDATE, or use pg_advisory_xact_lock")

// runStatement sends one of the application's statements with execute. The caller has the connection.
func (e *enlistment) runStatement(ctx context.Context, query string, execute func(context.Context) error) error {
	s := e.scope
	commands, hasOthers := parseSavepoints(query)
	if hasOthers {
		if err := e.recordStatement(query); err != nil {
			return s.fail(err)
		}
	}
	err := execute(ctx)
	e.lastError = err
	if err != nil {
		s.statementError.Store(&err)
		return err
	}
	for _, command := range commands {
		if err := s.savepoints.onSQL(e, command.keyword, command.name); err != nil {
			return s.fail(err)
		}
	}
	return nil
}

func (e *enlistment) recordStatement(query string) error {
	s := e.scope
	e.noteStatement()
	if s.isReadOnly {
		return nil
	}
	if e.hasWritten && unlockCall.MatchString(query) {
		return errEarlyUnlock
	}
	isInOtherSavepoint := s.savepoints.isAnyOpen(e)
	if (isInOtherSavepoint || !e.hasWritten) && mayWrite(query) {
		e.hasWritten = true
		if isInOtherSavepoint {
			s.record(&effect{kind: writeEffect, name: e.scripts.Database, branch: e})
		}
	}
	return nil
}

// execSavepoint runs a statement on a savepoint. If that fails, the state of the branch is unknown, so the scope aborts.
func (e *enlistment) execSavepoint(ctx context.Context, statement string) error {
	err := e.branch.Exec(ctx, statement)
	if err != nil && e.lastError != nil {
		// The previous error is the cause. On MySQL, for example, a deadlock removes all savepoints.
		err = fmt.Errorf("%w; then %s failed: %v", e.lastError, statement, err)
	}
	e.lastError = nil
	return e.scope.fail(err)
}

func (e *enlistment) hasSavepoints() bool {
	e.lock()
	defer e.unlock()
	return len(e.savepoints) > 0
}

// end runs the end script, and closes the branch.
func (e *enlistment) end() error {
	receipt, err := e.runEndScript()
	if err != nil {
		return rollBack(err, e)
	}
	e.report.Receipt = receipt
	ctx, cancel := context.WithTimeout(context.Background(), rollbackWait)
	defer cancel()
	e.close(ctx, nil)
	return nil
}

func (e *enlistment) runEndScript() (receipt string, err error) {
	e.lock()
	defer e.unlock()
	// The script may commit. Not every driver checks its context, and after a pause, the context's timer fires late.
	if err := context.Cause(e.scope.ctx); err != nil {
		return "", err
	}
	if e.scope.remaining() == 0 {
		return "", errDeadline
	}
	e.hasSentEnd = true
	receipt, err = e.branch.End(e.scope.ctx, e.scripts.End, e.scripts.Receipt)
	if err != nil || e.scope.ctx.Err() == nil {
		return receipt, err
	}
	// If the driver cancels PostgreSQL's wait for a synchronous standby, the script succeeds without being durable.
	if isTransaction := e.scope.gtid != ""; isTransaction {
		return "", context.Cause(e.scope.ctx)
	}
	// Without a receipt, the agent checks a handler's commit and the standbys itself.
	return "", nil
}

func (e *enlistment) close(ctx context.Context, failure error) (wasLost bool) {
	e.lock()
	defer e.unlock()
	if e.isClosed {
		return false
	}
	e.isClosed = true
	defer e.pool.releaseSlot(e.scope)
	return e.branch.Close(ctx, failure)
}

// rollBack closes the branches because of a failure. It returns that, marked as retryable if a lost connection caused it.
func rollBack(failure error, branches ...*enlistment) error {
	// Not the scope's context: a driver sends no rollback with a cancelled one.
	ctx, cancel := context.WithTimeout(context.Background(), rollbackWait)
	defer cancel()
	results := make(chan bool, len(branches))
	for _, branch := range branches {
		go func() { results <- branch.close(ctx, failure) }()
	}
	isOutage := false
	for range branches {
		select {
		case wasLost := <-results:
			isOutage = isOutage || wasLost
		case <-ctx.Done():
		}
	}
	if isOutage {
		return fmt.Errorf("%w (%w)", failure, ErrRetryable)
	}
	return failure
}
