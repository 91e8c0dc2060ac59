package synodpgx

import (
	"context"
	"database/sql"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"

	"synod.example/synod"
)

// enlistedTx is a branch, or a local transaction in it. They differ only in their guard.
type enlistedTx struct {
	// A closed one. It only keeps this package compiling when pgx adds a method.
	pgx.Tx
	branch *branch
	guard  *synod.Guard
}

func (tx *enlistedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	local, err := tx.guard.Begin(ctx)
	if err != nil {
		return nil, translate(err)
	}
	return &enlistedTx{Tx: tx.Tx, branch: tx.branch, guard: local}, nil
}

func (tx *enlistedTx) Commit(context.Context) error   { return translate(tx.guard.Commit()) }
func (tx *enlistedTx) Rollback(context.Context) error { return translate(tx.guard.Rollback()) }

func (tx *enlistedTx) Exec(ctx context.Context, query string, args ...any) (tag pgconn.CommandTag, err error) {
	err = tx.run(ctx, query, func(ctx context.Context) (err error) {
		tag, err = tx.branch.conn.Exec(ctx, query, args...)
		return err
	})
	return tag, err
}

func (tx *enlistedTx) Query(ctx context.Context, query string, args ...any) (rows pgx.Rows, err error) {
	err = tx.run(ctx, query, func(ctx context.Context) (err error) {
		rows, err = tx.branch.conn.Query(ctx, query, args...)
		return err
	})
	if rows == nil {
		// Callers may ignore the error, and get it from the rows.
		rows = rejectedRows{err: err}
	}
	return rows, err
}

func (tx *enlistedTx) QueryRow(ctx context.Context, query string, args ...any) (row pgx.Row) {
	err := tx.run(ctx, query, func(ctx context.Context) error {
		row = tx.branch.conn.QueryRow(ctx, query, args...)
		return nil
	})
	if err != nil {
		return rejectedRows{err: err}
	}
	return row
}

func (tx *enlistedTx) SendBatch(ctx context.Context, batch *pgx.Batch) (results pgx.BatchResults) {
	queries := make([]string, batch.Len())
	for index, queued := range batch.QueuedQueries {
		queries[index] = queued.SQL
	}
	err := tx.run(ctx, strings.Join(queries, "\n;"), func(ctx context.Context) error {
		results = tx.branch.conn.SendBatch(ctx, batch)
		return nil
	})
	if err != nil {
		return rejectedBatch{err: err}
	}
	return results
}

func (tx *enlistedTx) CopyFrom(
	ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource,
) (count int64, err error) {
	err = tx.run(ctx, "", func(ctx context.Context) (err error) {
		count, err = tx.branch.conn.CopyFrom(ctx, table, columns, rows)
		return err
	})
	return count, err
}

func (tx *enlistedTx) Prepare(ctx context.Context, name, query string) (prepared *pgconn.StatementDescription, err error) {
	err = tx.run(ctx, query, func(ctx context.Context) (err error) {
		prepared, err = tx.branch.conn.Prepare(ctx, name, query)
		return err
	})
	return prepared, err
}

func (tx *enlistedTx) Conn() *pgx.Conn {
	tx.branch.isConnTheTests.Store(false)
	return tx.branch.conn
}

func (tx *enlistedTx) LargeObjects() pgx.LargeObjects {
	b := tx.branch
	b.isConnTheTests.Store(false)
	err := b.run(context.Background(), b.guard, "", func(ctx context.Context) (err error) {
		if b.largeObjectTx == nil {
			b.largeObjectTx, err = b.conn.BeginTx(ctx, inertTx)
		}
		return err
	})
	if b.guard.Fail(err) != nil {
		return tx.Tx.LargeObjects()
	}
	return b.largeObjectTx.LargeObjects()
}

func (tx *enlistedTx) run(ctx context.Context, query string, send func(context.Context) error) error {
	return tx.branch.run(ctx, tx.guard, query, send)
}

// translate returns pgx's own error for a local transaction that has ended, which a deferred Rollback expects.
func translate(err error) error {
	if err == sql.ErrTxDone {
		return pgx.ErrTxClosed
	}
	return err
}

// rejectedRows is the result of a query that was not sent. The embedded interface is nil. It only keeps this package
// compiling when pgx adds a method.
type rejectedRows struct {
	pgx.Rows
	err error
}

func (r rejectedRows) Close()                                       {}
func (r rejectedRows) Err() error                                   { return r.err }
func (r rejectedRows) CommandTag() pgconn.CommandTag                { return pgconn.CommandTag{} }
func (r rejectedRows) FieldDescriptions() []pgconn.FieldDescription { return nil }
func (r rejectedRows) Next() bool                                   { return false }
func (r rejectedRows) Scan(...any) error                            { return r.err }
func (r rejectedRows) Values() ([]any, error)                       { return nil, r.err }
func (r rejectedRows) RawValues() [][]byte                          { return nil }
func (r rejectedRows) Conn() *pgx.Conn                              { return nil }
func (r rejectedRows) TypeMap() *pgtype.Map                         { return nil }

// rejectedBatch is like [rejectedRows], for a batch.
type rejectedBatch struct {
	pgx.BatchResults
	err error
}

func (b rejectedBatch) Exec() (pgconn.CommandTag, error) { return pgconn.CommandTag{}, b.err }
func (b rejectedBatch) Query() (pgx.Rows, error)         { return rejectedRows{err: b.err}, b.err }
func (b rejectedBatch) QueryRow() pgx.Row                { return rejectedRows{err: b.err} }
func (b rejectedBatch) Close() error                     { return b.err }
