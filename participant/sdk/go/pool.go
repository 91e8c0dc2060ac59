package synod

import (
	"context"
	"time"
)

// Engine names a kind of database server.
type Engine string

// The engines that the agent supports.
const (
	Postgres Engine = "postgres"
	MySQL    Engine = "mysql" // Also MariaDB.
)

// Pool is a registered connection pool. Only the integration of a database library needs it. The integration creates one
// for each of the application's pools, and calls [Pool.Admit] before each statement that is not enlisted. The fields must
// not change after the first use.
type Pool struct {
	Engine Engine
	// Database is the name of the database at the agent, if it has several.
	Database string
	// MaxConns returns the pool's current limit, or 0 if it has none.
	MaxConns func() int
	// Connect takes a connection from the pool. The branch must run each of the application's statements through guard.
	// ctx limits only this call, so the branch must not keep it.
	Connect func(ctx context.Context, guard *Guard) (Branch, error)
	// Classify recognizes the driver's errors with [errors.As] or [errors.Is], and returns the zero value for others. It is
	// optional: Synod itself knows network errors, driver.ErrBadConn, and errors with a method `SQLState() string`.
	Classify func(err error) ErrorClass

	slots slotQueue
}

// ErrorClass is what the agent needs to decide whether a database's error is temporary.
type ErrorClass struct {
	// Code is PostgreSQL's SQLSTATE, or MySQL's error number.
	Code             string
	IsConnectionLost bool
}

// Branch is a local transaction on a connection from the application's pool. Synod never calls its methods concurrently
// with each other, or with a function that was passed to its [Guard]. participant/sdk/protocol.md specifies the scripts.
type Branch interface {
	// Begin starts the local transaction and runs the begin script.
	Begin(ctx context.Context, scripts Scripts) error
	// Exec runs a statement that creates, releases or rolls back a savepoint.
	Exec(ctx context.Context, statement string) error
	// End runs the end script. If receiptQuery is not empty and can be sent in one string with the script, End returns
	// its value as a decimal number. Otherwise it does not send the query, and returns "".
	End(ctx context.Context, script []string, receiptQuery string) (receipt string, err error)
	// Close returns the connection to its pool without an open transaction, or destroys it. It reports whether the loss
	// of this connection has caused the failure, if there is one. It must destroy the connection if a failure follows End,
	// or if any script has failed, since it may lead to a former primary.
	Close(ctx context.Context, failure error) (wasLost bool)
}

// AbandonableBranch is a [Branch] whose connection the application can use without its [Guard], for example through open
// rows. If a handler is still running after its timeout, Synod calls Close on any other branch while that handler runs.
type AbandonableBranch interface {
	Branch
	// Abandon makes the pool replace the connection. It is called once, concurrently with anything that the handler does.
	// Close follows if the handler ever returns.
	Abandon()
}

var errNotEnlisted = misuse("a statement ran on a registered pool inside a scope, where it would commit on its own; " +
	"use the handle that Enlist returns, or the context from synod.Outside if it is meant to commit alone" +
	"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#using-the-pool-without-enlisting-it")

var errNoContext = misuse("a statement ran on a registered pool inside a scope without the scope's context, so it would " +
	"commit on its own; use the handle that Enlist returns, or the context from synod.Outside if it is meant to commit alone" +
	"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#losing-the-context")

// Admit checks a statement that is not enlisted. If ctx belongs to a scope, it aborts that and returns an error. So it does
// if the calling goroutine is running a scope's work, unless ctx is from [Outside]. Otherwise it returns the context with
// which to run the statement.
func (p *Pool) Admit(ctx context.Context) (context.Context, error) {
	if stackMarks.count.Load() > 0 && !InScope(ctx) && !bindingOf(ctx).isOutside {
		if s := scopeOnStack(); s != nil {
			return ctx, s.fail(errNoContext)
		}
	}
	return p.AdmitInTransaction(ctx)
}

// AdmitInTransaction is [Pool.Admit] for a statement in a local transaction whose beginning was admitted. It looks only at
// ctx, because the statements of a transaction often have none.
func (p *Pool) AdmitInTransaction(ctx context.Context) (context.Context, error) {
	if s := scopeOf(ctx); s != nil {
		if s.hasEnded() {
			return ctx, errEnded
		}
		return ctx, s.fail(errNotEnlisted)
	}
	noteDatabase(ctx, &p.Database)
	if !p.MayWaitForScope(ctx) {
		return ctx, nil
	}
	suspended := bindingOf(ctx).suspended
	suspended.usePool(p)
	return cancelWith(ctx, suspended.expiry), nil
}

// MayWaitForScope reports whether ctx is [Outside] a scope that is still open. A statement may then wait for that scope's
// locks until it is cancelled. The integration must keep it from committing when the scope's rollback releases them.
func (p *Pool) MayWaitForScope(ctx context.Context) bool {
	suspended := bindingOf(ctx).suspended
	return suspended != nil && !suspended.hasEnded()
}

// CheckLimit returns an error if the pool is too small. [Pool.Enlist] checks that too, since a limit can change.
func (p *Pool) CheckLimit() error {
	if p.MaxConns() == 1 {
		return misuse("the pool is limited to 1 connection, which is reserved for steps and synod.Outside; allow at least 2")
	}
	return nil
}

// Enlist returns the branch of the context's scope on this pool, and begins it if there is none. An error aborts the scope.
func (p *Pool) Enlist(ctx context.Context) (Branch, error) {
	s := scopeOf(ctx)
	if s == nil {
		return nil, errNoScope
	}
	if err := checkOwner(ctx); err != nil {
		return nil, err
	}
	if err := s.enter(); err != nil {
		return nil, err
	}
	defer s.leave()
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	// The scope may have failed or ended during the wait.
	if err := s.checkOpen(); err != nil {
		return nil, err
	}
	for _, known := range s.branches {
		if known.pool == p {
			return known.branch, nil
		}
	}
	s.usePool(p)
	// The pool's own hooks may run statements on a new connection, which Admit must not reject.
	var enlisted *enlistment
	err := runMarked(nil, func() (err error) {
		enlisted, err = p.beginBranch(withoutScope(cancelWith(ctx, s.ctx)), s)
		return err
	})
	if err != nil {
		return nil, s.fail(err)
	}
	s.branches = append(s.branches, enlisted)
	return enlisted.branch, nil
}

// BeforeEnd runs hook after the work of the context's scope has succeeded, while its branches still accept statements. An
// integration can flush or check its library's state there. An error aborts the scope. Without a scope, hook never runs.
func BeforeEnd(ctx context.Context, hook func() error) {
	if s := scopeOf(ctx); s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.beforeEnd = append(s.beforeEnd, hook)
	}
}

// AfterAbort runs hook if the context's scope is known to have aborted when it ends. An integration can restore its library's
// objects there. Hooks run in reverse order, before any retry. They do not run if the outcome is in doubt, or in a callee
// that has voted to commit.
func AfterAbort(ctx context.Context, hook func()) {
	if s := scopeOf(ctx); s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.afterAbort = append(s.afterAbort, hook)
	}
}

func (p *Pool) beginBranch(ctx context.Context, s *scope) (*enlistment, error) {
	if err := p.CheckLimit(); err != nil {
		return nil, err
	}
	e := &enlistment{scope: s, pool: p, busy: make(chan struct{}, 1)}
	// A branch that the agent will reject must not wait for a connection, since its callers may hold them all.
	if e.isRejected() {
		if err := e.takeScripts(ctx); err != nil {
			return nil, err
		}
	}
	if s.isJob {
		stop := s.recordStall()
		defer stop()
	}
	// A barrier in a try is work for which the last connection is reserved: the branches are waiting for it.
	mayTakeLast := s.kind == barrierScope && s.origin.isOutside
	queuedAt := time.Now()
	if !mayTakeLast {
		if err := p.acquireSlot(ctx, s); err != nil {
			return nil, err
		}
	}
	timeout := time.Until(s.deadline)
	if err := p.connectAndBegin(ctx, e, time.Since(queuedAt)); err != nil {
		s.failToEnlist(ctx, err, timeout)
		return nil, err
	}
	return e, nil
}

func (p *Pool) connectAndBegin(ctx context.Context, e *enlistment, slotWait time.Duration) error {
	s := e.scope
	var err error
	if e.branch, err = p.checkOut(ctx, e, slotWait); err != nil {
		p.releaseSlot(s)
		return err
	}
	if err := e.takeScripts(ctx); err != nil {
		return rollBack(err, e)
	}
	if err := e.branch.Begin(ctx, e.scripts.Scripts); err != nil {
		return rollBack(err, e)
	}
	return nil
}
