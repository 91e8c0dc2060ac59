package standin

import (
	"context"
	"errors"
	"fmt"
	"sync"
)

// Redirection is a test's open transaction, in which the scopes of its pool become savepoints.
type Redirection struct {
	// Pool is the registered pool, Tx the driver's transaction on it, and Conn that transaction's connection.
	Pool, Tx, Conn any
	// Wrapper belongs to the integration of a library that wraps Tx, if the test has passed that library's handle.
	Wrapper any

	// Holds a value while a scope uses the connection.
	turn chan struct{}
}

// NewRedirection returns a redirection that no scope is using.
func NewRedirection(pool, tx, conn any) *Redirection {
	return &Redirection{Pool: pool, Tx: tx, Conn: conn, turn: make(chan struct{}, 1)}
}

// Locators has a function from each integration. It returns nil unless tx is a transaction on one of its registered pools.
var Locators []func(tx any) *Redirection

// Locate returns the redirection to a transaction of any integration, or nil.
func Locate(tx any) *Redirection {
	for _, locate := range Locators {
		if redirection := locate(tx); redirection != nil {
			return redirection
		}
	}
	return nil
}

// RedirectionOf returns the test's transaction on a registered pool, or nil without one or outside the test mode.
func RedirectionOf(pool any) *Redirection {
	if standIn := Current(); standIn != nil {
		return standIn.Redirection(pool)
	}
	return nil
}

// Acquire waits until no other scope uses the connection. The caller has it until it calls release.
func (r *Redirection) Acquire(ctx context.Context) (release func(), err error) {
	select {
	case r.turn <- struct{}{}:
		return sync.OnceFunc(func() { <-r.turn }), nil
	case <-ctx.Done():
		return nil, fmt.Errorf("another scope is still using the test's transaction: %w", context.Cause(ctx))
	}
}

// Savepoint is a scope's part of a test's transaction. It runs its statements with the function that it is.
type Savepoint func(ctx context.Context, statement string) error

// Begin creates the savepoint.
func (exec Savepoint) Begin() error { return exec(context.Background(), "SAVEPOINT synod_test") }

// Commit keeps the scope's writes in the test's transaction.
func (exec Savepoint) Commit() error {
	return exec(context.Background(), "RELEASE SAVEPOINT synod_test")
}

// Rollback undoes the scope's writes.
func (exec Savepoint) Rollback() error {
	return errors.Join(exec(context.Background(), "ROLLBACK TO SAVEPOINT synod_test"), exec.Commit())
}
