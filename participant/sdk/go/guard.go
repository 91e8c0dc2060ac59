package synod

import (
	"context"
	"database/sql"
	"fmt"
	"regexp"
	"slices"
)

// Guard ties the statements of a [Branch] to its scope, and runs them one at a time. The guard that a [Pool] passes to its
// Connect stands for the whole branch. One from [Guard.Begin] stands for a local transaction within it.
type Guard struct {
	enlistment *enlistment

	// The other fields describe a local transaction. The enlistment's lock protects the flags.
	parent    *Guard
	savepoint string
	position  *savepoint
	isDone    bool
	// Other code has run a statement since the savepoint, which a rollback would undo too.
	isInterleaved bool
}

var (
	errInterleaved = misuse("the rollback of a local transaction would also undo statements that other code ran on the " +
		"enlisted handle while it was open; run those in the local transaction, or before or after it")
	errOwnEnd = misuse("the work called Commit or Rollback on an enlisted handle, which only Synod ends; " +
		"return nil or an error instead, or use Begin for a local transaction")
	errOwnBegin = misuse("the work began a transaction with SQL on an enlisted handle, where Synod cannot track it; " +
		"use Begin for a local transaction")

	// With other words after it, BEGIN starts a compound statement.
	beginTransaction    = regexp.MustCompile(`(?i)^\s*(begin\s*($|;|work|transaction|isolation|read)|start\s+transaction)`)
	chainTransaction    = regexp.MustCompile(`(?i)^\s*(rollback|abort)\s+(work\s+|transaction\s+)?and\s+chain`)
	rollbackToSavepoint = regexp.MustCompile(`(?i)\brollback\s+(work\s+|transaction\s+)?to\b`)
)

// Run calls execute, which sends the application's statement, with a context that also ends with the scope. It returns an
// error instead if the scope has failed or ended, and [sql.ErrTxDone] if the local transaction has. query is the
// statement's SQL, or empty if it has none.
func (g *Guard) Run(ctx context.Context, query string, execute func(ctx context.Context) error) error {
	return g.use(ctx, func(ctx context.Context) error {
		if beginTransaction.MatchString(query) || chainTransaction.MatchString(query) {
			return g.Fail(errOwnBegin)
		}
		isAmongOthers := g.markOthersInterleaved()
		if (g.isInterleaved || isAmongOthers && g.parent == nil) && rollbackToSavepoint.MatchString(query) {
			return g.Fail(errInterleaved)
		}
		return g.enlistment.runStatement(ctx, query, execute)
	})
}

// Cleanup calls free with exclusive use of the connection, for example to close a prepared statement. Unlike [Guard.Run],
// it also works after a failure. It does nothing once the branch is closed.
func (g *Guard) Cleanup(free func() error) error {
	g.enlistment.lock()
	defer g.enlistment.unlock()
	if g.enlistment.isClosed {
		return nil
	}
	return free()
}

// Begin starts a local transaction, as a savepoint. The scope aborts if that is still open when the work returns.
func (g *Guard) Begin(ctx context.Context) (*Guard, error) {
	e := g.enlistment
	var local *Guard
	err := g.use(ctx, func(ctx context.Context) error {
		name := fmt.Sprint("synod_local_", len(e.savepoints))
		if err := e.execSavepoint(ctx, "SAVEPOINT "+name); err != nil {
			return err
		}
		g.markOthersInterleaved()
		local = &Guard{enlistment: e, parent: g, savepoint: name, position: e.scope.savepoints.begin(e, "")}
		e.savepoints = append(e.savepoints, local)
		return nil
	})
	return local, err
}

// Commit ends a local transaction, whose writes then share the scope's outcome. On the whole branch, it aborts the scope.
func (g *Guard) Commit() error {
	if g.parent == nil {
		return g.Fail(errOwnEnd)
	}
	return g.use(g.enlistment.scope.ctx, g.release)
}

// Rollback undoes a local transaction. It aborts the scope instead if that would undo other code's statements, or if g
// stands for the whole branch. It takes no context, because a rollback must also run after a cancellation.
//
// It drops the hooks of [AfterCommit] that its goroutine has added since Begin. A step, a write to another database, or a call
// that has written and is not discarded, cannot be undone, and so prevents the commit.
func (g *Guard) Rollback() error {
	if g.parent == nil {
		return g.Fail(errOwnEnd)
	}
	e := g.enlistment
	return g.use(e.scope.ctx, func(ctx context.Context) error {
		if g.isInterleaved {
			return g.Fail(errInterleaved)
		}
		if err := e.execSavepoint(ctx, "ROLLBACK TO SAVEPOINT "+g.savepoint); err != nil {
			return err
		}
		if err := e.scope.savepoints.rollBack(g.position); err != nil {
			return g.Fail(err)
		}
		for _, nested := range e.savepoints[slices.Index(e.savepoints, g):] {
			nested.isDone = true
			e.scope.savepoints.release(nested.position)
		}
		return g.release(ctx)
	})
}

// Fail aborts the scope, unless err is nil. It returns err.
func (g *Guard) Fail(err error) error { return g.enlistment.scope.fail(err) }

// Reject is [Reject] for the guard's scope.
func (g *Guard) Reject(problem string) error { return g.Fail(misuse(problem)) }

func (g *Guard) use(ctx context.Context, action func(context.Context) error) error {
	return g.enlistment.use(ctx, func(ctx context.Context) error {
		if g.isDone {
			return sql.ErrTxDone
		}
		return action(ctx)
	})
}

// release ends the local transaction. Releasing a savepoint also releases all later ones, so a savepoint remains until no
// later one is open.
func (g *Guard) release(ctx context.Context) error {
	e := g.enlistment
	g.isDone = true
	e.scope.savepoints.release(g.position)
	keptCount := len(e.savepoints)
	for keptCount > 0 && e.savepoints[keptCount-1].isDone {
		keptCount--
	}
	if keptCount == len(e.savepoints) {
		return nil
	}
	oldest := e.savepoints[keptCount]
	e.savepoints = e.savepoints[:keptCount]
	return e.execSavepoint(ctx, "RELEASE SAVEPOINT "+oldest.savepoint)
}

// markOthersInterleaved records a statement of g in the local transactions that do not contain g, and reports whether
// there are any. Reads count too, since a SELECT can lock rows or call a function that writes.
func (g *Guard) markOthersInterleaved() (found bool) {
	for _, local := range g.enlistment.savepoints {
		if !local.contains(g) {
			local.isInterleaved = true
			found = true
		}
	}
	return found
}

func (g *Guard) contains(other *Guard) bool {
	return other != nil && (other == g || g.contains(other.parent))
}
