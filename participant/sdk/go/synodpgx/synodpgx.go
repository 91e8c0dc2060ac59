// Package synodpgx enlists the pools of pgx in a Synod transaction.
package synodpgx

import (
	"cmp"
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// Register replaces [pgxpool.New]. It returns a pool that can be enlisted, and that rejects statements whose context
// belongs to a scope. The pool's limit must be at least 2. database is at most one name: that of the database at the agent,
// if it has several.
func Register(ctx context.Context, connString string, database ...string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(connString)
	if err != nil {
		return nil, err
	}
	return RegisterConfig(ctx, config, database...)
}

// RegisterConfig is like [Register], and replaces [pgxpool.NewWithConfig]. The configured hooks and tracer still run.
func RegisterConfig(ctx context.Context, config *pgxpool.Config, database ...string) (*pgxpool.Pool, error) {
	if len(database) > 1 {
		return nil, fmt.Errorf("synodpgx: a pool has one database, but was given the names %q", database)
	}
	config = config.Copy()
	guard := &poolGuard{Tracer: multitracer.New()}
	if previous, ok := config.ConnConfig.Tracer.(*poolGuard); ok {
		// The configuration was copied from another registered pool.
		guard.Tracer = previous.Tracer
	} else if config.ConnConfig.Tracer != nil {
		guard.Tracer = multitracer.New(config.ConnConfig.Tracer)
	}
	config.ConnConfig.Tracer = guard
	guard.registration = &synod.Pool{
		Engine:   synod.Postgres,
		Database: cmp.Or(database...),
		MaxConns: func() int { return int(config.MaxConns) },
		Connect:  guard.connectBranch,
	}
	if err := guard.registration.CheckLimit(); err != nil {
		return nil, err
	}
	var err error
	guard.pool, err = pgxpool.NewWithConfig(synod.Outside(ctx), config)
	return guard.pool, err
}

// Pool is a registered [pgxpool.Pool]. It is an interface so that, in the test mode, it can also be a mock or the test's
// transaction.
type Pool interface {
	Execer
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// Enlist returns the transaction on a registered pool that is part of the context's scope. It suits sqlc's New and WithTx.
// Synod ends it, so its Commit and Rollback abort the scope. Afterwards it rejects statements. Like any pgx.Tx, it is not
// for concurrent use. Do not keep its Conn.
//
// Its Begin creates a savepoint. The scope aborts if such a local transaction is left open, or is rolled back after other
// code has used the outer transaction in the meantime.
func Enlist(ctx context.Context, pool Pool) (pgx.Tx, error) {
	if standin.IsMock(pool) {
		return asTx(pool), standin.EnlistMock(ctx)
	}
	guard := guardOf(pool)
	if guard == nil {
		return nil, synod.Reject(ctx, fmt.Sprintf("cannot enlist a %T that is not registered; open a pool with "+
			"synodpgx.Register, and pass that itself"+
			"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#not-registering-the-pool", pool))
	}
	enlisted, err := guard.registration.Enlist(ctx)
	if err != nil {
		return nil, err
	}
	if local, ok := enlisted.(*testBranch); ok {
		enlisted = local.branch
	}
	b := enlisted.(*branch)
	return &enlistedTx{Tx: *guard.closedTx.Load(), branch: b, guard: b.guard}, nil
}

// guardOf returns nil unless pool is registered, or is the transaction to which a test has redirected one that is.
func guardOf(pool Pool) *poolGuard {
	switch pool := pool.(type) {
	case *pgxpool.Pool:
		if guard, ok := pool.Config().ConnConfig.Tracer.(*poolGuard); ok && guard.pool == pool {
			return guard
		}
	case pgx.Tx:
		return guardOfTestTx(pool)
	}
	return nil
}

// Execer is a [pgx.Tx], a connection or a pool.
type Execer interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
}

// Publish publishes a message if tx commits. In a scope, tx must come from [Enlist], or be a local transaction in that.
func Publish(ctx context.Context, tx Execer, event synod.Event) error {
	return PublishMany(ctx, tx, []synod.Event{event})
}

// PublishMany is like [Publish] for several messages, and takes one statement. It publishes all of them or none, in their
// order.
func PublishMany(ctx context.Context, tx Execer, events []synod.Event) error {
	_, isEnlisted := tx.(*enlistedTx)
	isMock := standin.IsMock(tx)
	if synod.InScope(ctx) && !isEnlisted && !isMock {
		return synod.Reject(ctx, fmt.Sprintf("Publish was given a %T that is not enlisted, so the message would survive "+
			"an abort; pass the result of Enlist, or the context from synod.Outside if that is intended", tx))
	}
	return synod.PublishWith(ctx, synod.Postgres, events, func(ctx context.Context, query string, args []any) error {
		if isMock {
			return nil
		}
		_, err := tx.Exec(ctx, query, args...)
		return standin.Report(nil, query, err)
	})
}
