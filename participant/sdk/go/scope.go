package synod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// A rollback waits for a running statement. After this long, the agent terminates the connection instead.
const rollbackWait = 500 * time.Millisecond

// How long a cancelled caller waits for the agent's rollback. Closing the channel aborts too.
const cancelWait = 2 * time.Second

// Engine names a kind of database server.
type Engine string

// The engines that the agent supports.
const (
	Postgres Engine = "postgres"
	MySQL    Engine = "mysql" // Also MariaDB.
)

// Scripts holds the SQL around a [Branch]'s work, as participant/sdk/protocol.md specifies it.
type Scripts struct {
	Engine     Engine
	Begin, End []string
}

// Branch is a local transaction on a connection from the application's pool. Only a driver's integration needs it.
type Branch interface {
	Begin(ctx context.Context, scripts Scripts) error
	// End runs the end script, which a barrier may have replaced.
	End(ctx context.Context, script []string) error
	// Close returns the connection to its pool without an open transaction, or destroys it. It reports whether the
	// connection was found broken.
	Close(ctx context.Context, failed bool) (wasLost bool)
}

// Guard ties the statements of a [Branch] to its transaction.
type Guard struct{ scope *scope }

// Admit must precede each statement. It returns an error if the transaction has failed or ended, and otherwise a
// context that also ends with the transaction.
func (g Guard) Admit(ctx context.Context) (context.Context, error) {
	if err := g.scope.checkOpen(); err != nil || ctx.Done() == g.scope.ctx.Done() {
		return ctx, err
	}
	ctx, cancel := context.WithCancel(ctx)
	context.AfterFunc(g.scope.ctx, cancel)
	return ctx, nil
}

// Fail aborts the transaction, and returns err.
func (g Guard) Fail(err error) error {
	g.scope.cancel(err)
	return err
}

// Reject aborts the transaction with an [ErrUsage], and returns that.
func (g Guard) Reject(problem string) error { return g.Fail(misuse(problem)) }

// Enlist returns the branch of the context's transaction or handler for this pool, and calls connect if there is none
// yet. database is at most one name: that of the database at the agent, if it has several.
func Enlist[B Branch](
	ctx context.Context, pool any, database []string, connect func(context.Context, Guard) (B, error),
) (none B, err error) {
	s := scopeOf(ctx)
	if s == nil {
		return none, errNoScope
	}
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	if ctx, err = (Guard{s}).Admit(ctx); err != nil {
		return none, err
	}
	name := cmp.Or(database...)
	for _, known := range s.branches {
		if known.pool == pool && known.database == name {
			return known.Branch.(B), nil
		}
	}
	branch, err := connect(ctx, Guard{s})
	if err != nil {
		return none, err
	}
	scripts, err := s.request(ctx, withDatabase(name, request{"op": "branch"}))
	if err == nil {
		err = branch.Begin(ctx, scripts.Scripts)
	}
	if err != nil {
		err = closeBranches(err, enlistment{Branch: branch})
		s.cancel(err)
		return none, err
	}
	s.branches = append(s.branches, enlistment{branch, pool, name, scripts.End})
	return branch, nil
}

type enlistment struct {
	Branch
	pool     any
	database string
	end      []string
}

// scope is one attempt of a transaction, one incoming call, or one run of a handler.
type scope struct {
	client *Client
	// Empty in a handler.
	gtid string
	// A callee's `end` only votes. A worker keeps its channel. Consumers and barriers need a branch.
	isCallee, isWorker, needsBranch bool
	deadline                        time.Time
	// The cause of its cancellation is the first failure.
	ctx               context.Context
	cancel            context.CancelCauseFunc
	stopTimer         context.CancelFunc
	isEnding, ranStep atomic.Bool

	requesting sync.Mutex
	channel    *channel

	enlisting sync.Mutex
	branches  []enlistment
}

type scopeKey struct{}

var errNoScope = misuse("the context has no transaction; use that of Transact, Join, a consumer or a barrier")

func scopeOf(ctx context.Context) *scope {
	s, _ := ctx.Value(scopeKey{}).(*scope)
	return s
}

func transactionOf(ctx context.Context) (*scope, error) {
	switch s := scopeOf(ctx); {
	case s == nil:
		return nil, errNoScope
	case s.gtid == "":
		return nil, misuse("a handler is not part of a global transaction; publish a message")
	default:
		return s, s.checkOpen()
	}
}

func (c *Client) newScope(ctx context.Context, ch *channel, opening reply) *scope {
	s := &scope{client: c, channel: ch, gtid: opening.GTID}
	s.deadline = time.Now().Add(time.Duration(opening.TimeoutMS) * time.Millisecond)
	ctx, s.stopTimer = context.WithDeadlineCause(context.WithValue(ctx, scopeKey{}, s), s.deadline, errDeadline)
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	return s
}

func (s *scope) checkOpen() error {
	if s.isEnding.Load() {
		return errEnded
	}
	return context.Cause(s.ctx)
}

// request sends a request in the open scope. If ctx interrupts it, the scope cannot commit.
func (s *scope) request(ctx context.Context, req request) (reply, error) {
	s.requesting.Lock()
	defer s.requesting.Unlock()
	if err := cmp.Or(s.checkOpen(), context.Cause(ctx)); err != nil {
		return reply{}, err
	}
	r, err := s.channel.request(ctx, req, time.Until(s.deadline)+agentTimeout)
	if err != nil && r.Error == "" {
		s.cancel(err)
	}
	return r, err
}

// run runs the application's work and ends the scope, also after a panic. It returns the reply to `end`.
func (s *scope) run(work func(context.Context) error) (ending reply, err error) {
	err = errPanic
	defer func() { ending, err = s.end(s.finishBranches(err)) }()
	return ending, work(s.ctx)
}

// finishBranches runs each branch's `end` script, or rolls all back and returns why.
func (s *scope) finishBranches(err error) error {
	defer s.stopTimer()
	// The work's error is often only the consequence of an earlier failure.
	if cause := context.Cause(s.ctx); err == nil || cause == errDeadline && errors.Is(err, context.DeadlineExceeded) {
		err = cause
	} else if cause != nil && !errors.Is(err, cause) {
		err = fmt.Errorf("%w: %w", cause, err)
	}
	s.isEnding.Store(true)
	if err != nil {
		s.cancel(err)
	}
	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	if err != nil {
		return closeBranches(err, s.branches...)
	} else if s.needsBranch && s.branches == nil {
		return misuse("a handler must enlist its database, which records it, even if it writes nothing")
	}
	failures := make([]error, len(s.branches))
	finish := func(index int) {
		branch := s.branches[index]
		if err := branch.End(s.ctx, branch.end); err != nil {
			failures[index] = closeBranches(err, branch)
		} else {
			branch.Close(s.ctx, false)
		}
	}
	var others sync.WaitGroup
	for index := 1; index < len(s.branches); index++ {
		others.Go(func() { finish(index) })
	}
	if s.branches != nil {
		finish(0)
	}
	// The agent must not roll back before every prepare has ended.
	others.Wait()
	return cmp.Or(failures...)
}

// closeBranches rolls back because of err, and returns that.
func closeBranches(err error, branches ...enlistment) error {
	// Not the scope's context: a driver sends no rollback with a cancelled one.
	ctx, cancel := context.WithTimeout(context.Background(), rollbackWait)
	defer cancel()
	var closing sync.WaitGroup
	var wasLost atomic.Bool
	for _, branch := range branches {
		closing.Go(func() { wasLost.CompareAndSwap(false, branch.Close(ctx, true)) })
	}
	go func() { closing.Wait(); cancel() }()
	<-ctx.Done()
	// pgx reports a broken connection with this error, but so does a decoder for truncated input.
	if wasLost.Load() && errors.Is(err, io.ErrUnexpectedEOF) {
		return outage{err}
	}
	return err
}

// end reports the result to the agent. It keeps the application's own error, unless the agent knows more about it.
func (s *scope) end(failure error) (reply, error) {
	wait := max(time.Until(s.deadline), 0) + endGrace
	if errors.Is(failure, context.Canceled) || errors.Is(failure, context.DeadlineExceeded) {
		wait = cancelWait
	} else if failure != nil {
		wait = 2 * agentTimeout
	}
	s.requesting.Lock()
	r, err := s.channel.request(context.Background(), request{"op": "end", "error": describe(failure)}, wait)
	s.requesting.Unlock()
	if !s.isWorker && !isLost(err) {
		s.client.release(s.channel)
	}
	own, _ := err.(*Error)
	switch {
	case own == nil:
		// A barrier succeeds despite a failure if a concurrent duplicate has done the work.
		return r, nil
	case failure != nil && (own.isLost && !describe(failure).Retryable || own.Kind != ErrRetryable && own.Reason == ""):
		return r, failure
	case failure != nil:
		own.cause = failure
	case s.gtid != "" && !s.isCallee && (own.isLost || own.Kind == ErrInDoubt):
		if committed, err := s.client.Resolve(context.Background(), s.gtid); committed || err != nil {
			return r, err
		}
		return r, retryable(s.gtid + " aborted, because its commit got no response")
	}
	return r, own
}

func withDatabase(name string, req request) request {
	if name != "" {
		req["database"] = name
	}
	return req
}
