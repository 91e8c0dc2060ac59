// Package synodpgx enlists pgx connections in a Synod transaction.
package synodpgx

import (
	"context"
	"errors"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod"
)

// Enlist returns the local transaction on this pool that is part of the context's transaction or handler. database is the
// name of the database at the agent, if it has several.
//
// The result suits sqlc's New and WithTx. Synod ends it, so its Commit and Rollback abort the transaction; those of a
// nested Begin work. Afterwards it rejects statements. It is not for concurrent use. Do not keep its Conn.
func Enlist(ctx context.Context, pool *pgxpool.Pool, database ...string) (pgx.Tx, error) {
	b, err := synod.Enlist(ctx, pool, database, func(ctx context.Context, guard synod.Guard) (*branch, error) {
		conn, err := pool.Acquire(ctx)
		return &branch{guard: guard, conn: conn}, err
	})
	if err != nil {
		return nil, err
	}
	return &guardedTx{b.root, b}, nil
}

// Publish publishes a message if tx commits. That may also be a local transaction.
func Publish(ctx context.Context, tx pgx.Tx, event synod.Event) error {
	query, args, err := event.SQL(ctx, synod.Postgres)
	if err == nil {
		_, err = tx.Exec(ctx, query, args...)
	}
	return err
}

type branch struct {
	guard synod.Guard
	// Keeps a goroutine that outlives the transaction from sending a statement during or after its end.
	mu   sync.Mutex
	conn *pgxpool.Conn
	root pgx.Tx
	end  string
}

func (b *branch) Begin(ctx context.Context, scripts synod.Scripts) (err error) {
	if scripts.Engine != synod.Postgres {
		return b.guard.Reject("pgx needs PostgreSQL, but the agent's database is " + string(scripts.Engine))
	}
	b.end = strings.Join(scripts.End, ";")
	b.root, err = b.conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "BEGIN;" + strings.Join(scripts.Begin, ";"), CommitQuery: b.end})
	return err
}

func (b *branch) End(ctx context.Context, script []string) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := b.checkInTransaction(); err != nil {
		return err
	} else if strings.Join(script, ";") == b.end {
		return b.root.Commit(ctx)
	}
	// A barrier has replaced the script. A commit with a cancelled context sends nothing, but closes pgx's own Tx.
	_, err := b.conn.Exec(ctx, strings.Join(script, ";"))
	ctx, cancel := context.WithCancel(ctx)
	cancel()
	b.root.Commit(ctx)
	return err
}

func (b *branch) Close(ctx context.Context, failed bool) (wasLost bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	// The pool destroys a connection unless the server has reported it idle.
	defer b.conn.Release()
	wasLost = b.conn.Conn().IsClosed()
	if failed && b.root != nil {
		b.root.Rollback(ctx)
	}
	return wasLost
}

// Outside the transaction, a statement would commit on its own.
func (b *branch) checkInTransaction() error {
	if b.conn.Conn().PgConn().TxStatus() == 'I' {
		return b.guard.Reject("the work ended its local transaction with COMMIT or ROLLBACK; use a savepoint")
	}
	return nil
}

func admit[T any](ctx context.Context, b *branch, statement func(context.Context) (T, error)) (none T, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if ctx, err = b.guard.Admit(ctx); err != nil {
		return none, err
	} else if err := b.checkInTransaction(); err != nil {
		return none, err
	}
	return statement(ctx)
}

type guardedTx struct {
	pgx.Tx
	branch *branch
}

func (tx *guardedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	nested, err := admit(ctx, tx.branch, tx.Tx.Begin)
	if err != nil {
		return nil, err
	}
	return &guardedTx{nested, tx.branch}, nil
}

func (tx *guardedTx) Commit(ctx context.Context) error   { return tx.end(ctx, tx.Tx.Commit) }
func (tx *guardedTx) Rollback(ctx context.Context) error { return tx.end(ctx, tx.Tx.Rollback) }

// end ignores the cancellation of ctx. pgx would send nothing then, and a nested transaction would keep its writes.
func (tx *guardedTx) end(ctx context.Context, end func(context.Context) error) error {
	if tx.Tx == tx.branch.root {
		return tx.branch.guard.Reject("Synod commits or rolls back an enlisted transaction; return nil or an error instead")
	}
	_, err := admit(context.WithoutCancel(ctx), tx.branch, func(ctx context.Context) (any, error) { return nil, end(ctx) })
	if err != nil && !errors.Is(err, pgx.ErrTxClosed) {
		return tx.branch.guard.Fail(err)
	}
	return err
}

func (tx *guardedTx) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	return admit(ctx, tx.branch, func(ctx context.Context) (pgconn.CommandTag, error) { return tx.Tx.Exec(ctx, sql, args...) })
}

func (tx *guardedTx) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	rows, err := admit(ctx, tx.branch, func(ctx context.Context) (pgx.Rows, error) { return tx.Tx.Query(ctx, sql, args...) })
	if rows == nil {
		// Callers may ignore the error, and get it from the rows.
		rows, _ = pgx.FailedBatchResults(&pgx.Batch{}, err).Query()
	}
	return rows, err
}

func (tx *guardedTx) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	row, err := admit(ctx, tx.branch, func(ctx context.Context) (pgx.Row, error) { return tx.Tx.QueryRow(ctx, sql, args...), nil })
	if err != nil {
		return pgx.FailedBatchResults(&pgx.Batch{}, err).QueryRow()
	}
	return row
}

func (tx *guardedTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	results, err := admit(ctx, tx.branch, func(ctx context.Context) (pgx.BatchResults, error) {
		return tx.Tx.SendBatch(ctx, batch), nil
	})
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return results
}

func (tx *guardedTx) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	return admit(ctx, tx.branch, func(ctx context.Context) (int64, error) { return tx.Tx.CopyFrom(ctx, table, columns, rows) })
}

func (tx *guardedTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	return admit(ctx, tx.branch, func(ctx context.Context) (*pgconn.StatementDescription, error) {
		return tx.Tx.Prepare(ctx, name, sql)
	})
}
