package synodpgx

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// branch implements [synod.Branch].
type branch struct {
	pool            *poolGuard
	guard           *synod.Guard
	borrowed        *pgxpool.Conn
	conn            *pgx.Conn
	hasSentEnd      bool
	hasScriptFailed bool
	isAbandoned     bool
	// Nil unless the work has asked for large objects, which pgx offers only on a Tx of its own.
	largeObjectTx pgx.Tx
	// Set while only a test's transaction can send statements on conn directly, so that those are not enlisted. The work
	// clears it when it asks for the connection or for large objects.
	isConnTheTests atomic.Bool
}

// These make pgx create and close a Tx with empty queries, which leave the connection's transaction as it is.
var inertTx = pgx.TxOptions{BeginQuery: ";", CommitQuery: ";"}

func (g *poolGuard) connectBranch(ctx context.Context, guard *synod.Guard) (synod.Branch, error) {
	if redirection := standin.RedirectionOf(g.pool); redirection != nil {
		return g.connectToTest(ctx, guard, redirection)
	}
	borrowed, err := g.pool.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	if err := g.ensureClosedTx(ctx, borrowed.Conn()); err != nil {
		borrowed.Release()
		return nil, err
	}
	b := &branch{pool: g, guard: guard, borrowed: borrowed, conn: borrowed.Conn()}
	g.branches.Store(b.conn, b)
	return b, nil
}

func (g *poolGuard) ensureClosedTx(ctx context.Context, conn *pgx.Conn) error {
	if g.closedTx.Load() != nil {
		return nil
	}
	tx, err := conn.BeginTx(ctx, inertTx)
	if err != nil {
		return err
	}
	err = tx.Commit(ctx)
	g.closedTx.Store(&tx)
	return err
}

func (b *branch) Begin(ctx context.Context, scripts synod.Scripts) error {
	_, err := b.runScript(ctx, "BEGIN;"+strings.Join(scripts.Begin, ";"))
	return b.checkScript(err)
}

func (b *branch) Exec(ctx context.Context, statement string) error {
	if err := b.checkReady(); err != nil {
		return err
	}
	_, err := b.conn.Exec(b.admitted(ctx), statement)
	return err
}

func (b *branch) End(ctx context.Context, script []string, receiptQuery string) (string, error) {
	if err := b.checkReady(); err != nil {
		return "", err
	}
	b.hasSentEnd = true
	last, err := b.runScript(ctx, strings.Join(script, ";")+";"+receiptQuery)
	if err != nil || receiptQuery == "" {
		return "", err
	}
	if len(last.Rows) == 0 {
		return "", errors.New("synodpgx: the end script returned no receipt; check any proxy")
	}
	return string(last.Rows[0][0]), nil
}

// Abandon implements [synod.AbandonableBranch]. Of a connection, only the socket is safe for concurrent use.
func (b *branch) Abandon() {
	b.isAbandoned = true
	b.borrowed.Hijack().PgConn().Conn().Close()
}

func (b *branch) Close(ctx context.Context, failure error) (wasLost bool) {
	// The pool destroys a connection unless the server has reported it idle.
	defer b.borrowed.Release()
	defer b.pool.branches.Delete(b.conn)
	if b.isAbandoned {
		b.conn.Close(ctx)
		return false
	}
	wasLost = b.conn.IsClosed() && isConnectionError(failure)
	if failure != nil && b.conn.PgConn().TxStatus() != 'I' {
		_, err := b.runScript(ctx, "ROLLBACK")
		b.checkScript(err)
	}
	if b.largeObjectTx != nil {
		b.largeObjectTx.Commit(b.admitted(ctx))
	}
	if b.hasScriptFailed || b.hasSentEnd && failure != nil {
		b.conn.Close(ctx)
	}
	return wasLost
}

// runScript returns the result of a script's last statement, which the methods of a pgx.Conn discard.
func (b *branch) runScript(ctx context.Context, script string) (last pgconn.Result, err error) {
	ctx = b.pool.Tracer.TraceQueryStart(ctx, b.conn, pgx.TraceQueryStartData{SQL: script})
	results, err := b.conn.PgConn().Exec(ctx, script).ReadAll()
	if len(results) > 0 {
		last = *results[len(results)-1]
	}
	b.pool.Tracer.TraceQueryEnd(ctx, b.conn, pgx.TraceQueryEndData{CommandTag: last.CommandTag, Err: err})
	return last, standin.Report(b.conn, script, err)
}

// checkScript returns a script's result. After an error, it keeps the connection out of the pool.
func (b *branch) checkScript(err error) error {
	if err != nil {
		b.hasScriptFailed = true
	}
	return err
}

// run sends one of the application's statements. guard is that of the branch, or of a local transaction.
func (b *branch) run(ctx context.Context, guard *synod.Guard, sql string, send func(context.Context) error) error {
	return translate(guard.Run(ctx, sql, func(ctx context.Context) error {
		if err := b.checkReady(); err != nil {
			return err
		}
		return send(b.admitted(ctx))
	}))
}

func (b *branch) checkReady() error {
	switch conn := b.conn.PgConn(); {
	case conn.IsBusy():
		return b.guard.Reject("the results of a query or batch are still open; close them before continuing")
	case conn.TxStatus() == 'I':
		// A further statement would commit on its own.
		return b.guard.Reject("the work ended its branch with COMMIT or ROLLBACK; use Begin for a local transaction")
	}
	return nil
}

func (b *branch) admitted(ctx context.Context) context.Context {
	return context.WithValue(ctx, admittedKey{}, b.conn)
}

// isConnectionError reports whether err is what pgx returns when it loses a connection, or finds it closed.
func isConnectionError(err error) bool {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return false
	}
	// pgconn.ErrConnClosed, which pgx 5.13 returns for a lost reply. Older versions lack that variable.
	var own interface {
		error
		SafeToRetry() bool
	}
	isClosed := errors.As(err, &own) && own.Error() == "conn closed"
	return isClosed || errors.Is(err, io.ErrUnexpectedEOF) || pgconn.SafeToRetry(err)
}
