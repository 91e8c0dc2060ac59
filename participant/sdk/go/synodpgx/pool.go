package synodpgx

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// The agent releases a scope's locks this long after its deadline, so a longer wait for a cancellation is of no use.
const cancellationWait = time.Second

// poolGuard rejects the statements on a registered pool that belong to a scope and are not enlisted.
//
// It is a tracer, because no other hook runs before the wait for a connection, or sees the statements on a connection that
// was acquired earlier. A tracer cannot return an error, but pgx sends nothing if the context that it returns is done.
type poolGuard struct {
	// The application's tracer.
	*multitracer.Tracer
	pool         *pgxpool.Pool
	registration *synod.Pool
	// Maps each enlisted *pgx.Conn to its *branch.
	branches sync.Map
	// Maps each other *pgx.Conn that has an open transaction to the function that stops tracking it.
	localTransactions sync.Map
	// A Tx that rejects everything. It is set before the first branch exists.
	closedTx atomic.Pointer[pgx.Tx]
}

func (g *poolGuard) TraceAcquireStart(
	ctx context.Context, pool *pgxpool.Pool, data pgxpool.TraceAcquireStartData,
) context.Context {
	return rejectOnError(g.registration.Admit(g.Tracer.TraceAcquireStart(ctx, pool, data)))
}

func (g *poolGuard) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	if standin.IsOn() {
		ctx = context.WithValue(ctx, statementKey{}, data.SQL)
	}
	return g.admit(g.Tracer.TraceQueryStart(ctx, conn, data), conn, data.SQL)
}

func (g *poolGuard) TraceBatchStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	return g.admit(g.Tracer.TraceBatchStart(ctx, conn, data), conn, "")
}

func (g *poolGuard) TraceCopyFromStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceCopyFromStartData) context.Context {
	return g.admit(g.Tracer.TraceCopyFromStart(ctx, conn, data), conn, "")
}

func (g *poolGuard) TraceQueryEnd(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryEndData) {
	g.awaitCancellation(ctx, conn)
	g.trackTransaction(ctx, conn)
	if standin.IsOn() {
		reportStatement(ctx, conn, data)
	}
	g.Tracer.TraceQueryEnd(ctx, conn, data)
}

func (g *poolGuard) TraceBatchEnd(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchEndData) {
	g.awaitCancellation(ctx, conn)
	g.Tracer.TraceBatchEnd(ctx, conn, data)
}

func (g *poolGuard) TraceCopyFromEnd(ctx context.Context, conn *pgx.Conn, data pgx.TraceCopyFromEndData) {
	g.awaitCancellation(ctx, conn)
	g.Tracer.TraceCopyFromEnd(ctx, conn, data)
}

func (g *poolGuard) TraceRelease(pool *pgxpool.Pool, data pgxpool.TraceReleaseData) {
	g.stopTracking(data.Conn)
	g.Tracer.TraceRelease(pool, data)
}

// trackTransaction reports the beginning and the end of a transaction that is not a branch. It follows a statement.
func (g *poolGuard) trackTransaction(ctx context.Context, conn *pgx.Conn) {
	if conn.IsClosed() || conn.PgConn().TxStatus() == 'I' {
		g.stopTracking(conn)
		return
	}
	_, isTracked := g.localTransactions.Load(conn)
	if _, isEnlisted := g.branches.Load(conn); !isTracked && !isEnlisted {
		// Unlike database/sql, pgx does not end a transaction with its context.
		g.localTransactions.Store(conn, g.registration.TrackLocalTransaction(context.WithoutCancel(ctx)))
	}
}

func (g *poolGuard) stopTracking(conn *pgx.Conn) {
	if end, ok := g.localTransactions.LoadAndDelete(conn); ok {
		end.(func())()
	}
}

func (g *poolGuard) admit(ctx context.Context, conn *pgx.Conn, sql string) context.Context {
	if ctx.Value(admittedKey{}) == conn {
		return ctx
	}
	enlisted, ok := g.branches.Load(conn)
	if !ok || enlisted.(*branch).isConnTheTests.Load() {
		if conn.PgConn().TxStatus() != 'I' {
			return rejectOnError(g.registration.AdmitInTransaction(ctx))
		}
		return rejectOnError(g.registration.Admit(ctx))
	}
	// The statement comes from the Conn or the LargeObjects of an enlisted transaction.
	b := enlisted.(*branch)
	err := b.run(ctx, b.guard, sql, func(admitted context.Context) error {
		ctx = admitted
		return nil
	})
	return rejectOnError(ctx, err)
}

// awaitCancellation waits until the server has cancelled an interrupted statement, which pgx requests in the background.
// Otherwise a statement that waits for its own scope's locks would commit after the scope's rollback.
func (g *poolGuard) awaitCancellation(ctx context.Context, conn *pgx.Conn) {
	if !g.registration.MayWaitForScope(ctx) || !conn.IsClosed() {
		return
	}
	select {
	case <-conn.PgConn().CleanupDone():
	case <-time.After(cancellationWait):
	}
}

// admittedKey marks the context of a statement that a branch sends. The value is the branch's connection.
type admittedKey struct{}

// rejectOnError returns ctx, or a context that makes pgx return err.
func rejectOnError(ctx context.Context, err error) context.Context {
	if err == nil {
		return ctx
	}
	ctx, cancel := context.WithCancelCause(ctx)
	cancel(err)
	return rejectedContext{ctx, err}
}

type rejectedContext struct {
	context.Context
	err error
}

func (c rejectedContext) Err() error { return c.err }
