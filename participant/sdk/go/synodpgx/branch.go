package synodpgx

import (
	"context"
	"errors"
	"io"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod.example/synod"
)

// branch implements [synod.Branch].
type branch struct {
	pool  *poolGuard
	guard *synod.Guard
	conn  *pgxpool.Conn
	tx    pgx.Tx
	// The script that the Commit of tx sends.
	commitQuery     string
	hasScriptFailed bool
}

func (g *poolGuard) connectBranch(ctx context.Context, guard *synod.Guard) (synod.Branch, error) {
	conn, err := g.pool.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	b := &branch{pool: g, guard: guard, conn: conn}
	g.branches.Store(conn.Conn(), b)
	return b, nil
}

func (b *branch) Begin(ctx context.Context, begin, end []string) (err error) {
	b.commitQuery = strings.Join(end, ";")
	options := pgx.TxOptions{BeginQuery: "BEGIN;" + strings.Join(begin, ";"), CommitQuery: b.commitQuery}
	b.tx, err = b.conn.BeginTx(b.admitted(ctx), options)
	b.hasScriptFailed = err != nil
	return err
}

func (b *branch) Exec(ctx context.Context, statement string) error {
	if err := b.checkReady(); err != nil {
		return err
	}
	_, err := b.conn.Exec(b.admitted(ctx), statement)
	return err
}

func (b *branch) End(ctx context.Context, script []string) (err error) {
	if err := b.checkReady(); err != nil {
		return err
	}
	defer func() { b.hasScriptFailed = err != nil }()
	ctx = b.admitted(ctx)
	query := strings.Join(script, ";")
	if query == b.commitQuery {
		return b.tx.Commit(ctx)
	}
	// A barrier has replaced the script. A commit with a cancelled context sends nothing, but closes pgx's own Tx.
	_, err = b.conn.Exec(ctx, query)
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	b.tx.Commit(ctx)
	return err
}

func (b *branch) Close(ctx context.Context, failure error) (wasLost bool) {
	// The pool destroys a connection unless the server has reported it idle.
	defer b.conn.Release()
	defer b.pool.branches.Delete(b.conn.Conn())
	if failure == nil {
		return false
	}
	wasLost = b.conn.Conn().IsClosed() && isConnectionError(failure)
	if b.tx != nil {
		b.tx.Rollback(b.admitted(ctx))
	}
	if b.hasScriptFailed {
		b.conn.Conn().Close(ctx)
	}
	return wasLost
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
	switch conn := b.conn.Conn().PgConn(); {
	case conn.IsBusy():
		return b.guard.Reject("the results of a query or batch are still open; close them before continuing")
	case conn.TxStatus() == 'I':
		// A further statement would commit on its own.
		return b.guard.Reject("the work ended its branch with COMMIT or ROLLBACK; use Begin for a local transaction")
	}
	return nil
}

func (b *branch) admitted(ctx context.Context) context.Context {
	return context.WithValue(ctx, admittedKey{}, b.conn.Conn())
}

// isConnectionError reports whether err is what pgx returns when it loses a connection, or finds it closed.
func isConnectionError(err error) bool {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return false
	}
	return errors.Is(err, io.ErrUnexpectedEOF) || pgconn.SafeToRetry(err)
}
