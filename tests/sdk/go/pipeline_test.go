package tests

// With pgx, a branch's begin script is sent with its first statement.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodpgx"
)

type pgxWork func(ctx context.Context, tx pgx.Tx) error

func enlistedIn(pool *pgxpool.Pool, work pgxWork) func(context.Context) error {
	return func(ctx context.Context) error {
		tx, err := synodpgx.Enlist(ctx, pool)
		if err != nil {
			return err
		}
		return work(ctx, tx)
	}
}

func newPgxPool(t *testing.T, configure func(*pgxpool.Config)) *pgxpool.Pool {
	config := internal.Must(pgxpool.ParseConfig(internal.DSN(urls[synod.Postgres])))
	configure(config)
	pool := internal.Must(synodpgx.RegisterConfig(t.Context(), config, "postgres"))
	t.Cleanup(pool.Close)
	return pool
}

type observedConn struct {
	net.Conn
	onWrite func([]byte)
}

func (c observedConn) Write(data []byte) (int, error) {
	c.onWrite(data)
	return c.Conn.Write(data)
}

func TestPgxSendsTheBeginScriptWithTheFirstStatement(t *testing.T) {
	f := newFixture(t, "pgx")
	var wasPipelined atomic.Bool
	pool := newPgxPool(t, func(config *pgxpool.Config) {
		config.ConnConfig.StatementCacheCapacity = 2
		config.ConnConfig.DialFunc = func(_ context.Context, network, address string) (net.Conn, error) {
			conn, err := net.Dial(network, address)
			return observedConn{conn, func(data []byte) {
				if bytes.Contains(data, []byte("BEGIN")) && bytes.Contains(data, []byte("the argument")) {
					wasPipelined.Store(true)
				}
			}}, err
		}
	})
	for number := range 12 {
		f.expectSuccess(f.run(enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
			return errorOf(tx.Exec(ctx, fmt.Sprint("SELECT $1::text, ", number/3), "the argument"))
		})))
	}
	const count = "SELECT count(*) FROM pg_prepared_statements WHERE name ~ '^synod' OR statement !~ '::text, '"
	var preparedCount int
	f.expectSuccess(pool.QueryRow(t.Context(), count, pgx.QueryExecModeExec).Scan(&preparedCount))
	if !wasPipelined.Load() || preparedCount > 2 {
		t.Errorf("pipelined: %t, with %d prepared statements", wasPipelined.Load(), preparedCount)
	}
}

func TestPgxFirstStatementOfAnyKindSharesTheOutcome(t *testing.T) {
	const insert = "INSERT INTO log VALUES ($1) RETURNING id"
	f := newFixture(t, "pgx")
	pool := newPgxPool(t, func(config *pgxpool.Config) {
		config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error {
			return errorOf(conn.Prepare(ctx, "select user", insertSQL("name")))
		}
	})
	exec := func(query string, args ...any) pgxWork {
		return func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Exec(ctx, query, args...)) }
	}
	for id, work := range map[string]pgxWork{
		"plain":    exec(insertSQL("plain")),
		"parts":    exec("SELECT 1; " + insertSQL("parts")),
		"argument": exec(insert, "argument"),
		"named":    exec("INSERT INTO log VALUES (@id)", pgx.NamedArgs{"id": "named"}),
		"name":     exec("select user"),
		"copied":   copyRow,
		"batch":    sendBatch,
		"row":      func(ctx context.Context, tx pgx.Tx) error { return tx.QueryRow(ctx, insert, "row").Scan(new(string)) },
		"rows": func(ctx context.Context, tx pgx.Tx) error {
			rows, _ := tx.Query(ctx, insert, "rows")
			for rows.Next() {
			}
			return rows.Err()
		},
		"no rows": func(ctx context.Context, tx pgx.Tx) error {
			f.expectError(tx.QueryRow(ctx, insertSQL("no rows")).Scan(), pgx.ErrNoRows, "")
			return nil
		},
		"raw": func(ctx context.Context, tx pgx.Tx) error {
			return tx.Conn().PgConn().Exec(ctx, insertSQL("raw")).Close()
		},
		"local tx": func(ctx context.Context, tx pgx.Tx) error {
			return pgx.BeginFunc(ctx, tx, func(local pgx.Tx) error { return exec(insert, "local tx")(ctx, local) })
		},
		"late": func(ctx context.Context, tx pgx.Tx) error {
			time.Sleep(1100 * time.Millisecond)
			return exec(insert, "late")(ctx, tx)
		},
	} {
		for _, f.allowsOnePhase = range []bool{false, true} {
			f.expectSuccess(f.run(enlistedIn(pool, work)))
			f.expectRows(id)
		}
		f.expectError(f.run(enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
			f.expectSuccess(work(ctx, tx))
			return errFailed
		})), errFailed, "")
		f.expectRows()
	}
	f.expectSuccess(f.run(enlistedIn(pool, func(context.Context, pgx.Tx) error { return nil })))
}

func TestPgxLargeObjectsEndWithTheirScope(t *testing.T) {
	f, pool := newPgxFixture(t)
	for _, failure := range []error{errFailed, nil} {
		var objects pgx.LargeObjects
		f.expectError(f.run(enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
			objects = tx.LargeObjects()
			// The second time, this would fail if the first had committed.
			f.expectSuccess(errorOf(objects.Create(ctx, 4711)))
			return failure
		})), failure, "")
		f.expectError(objects.Unlink(t.Context(), 4711), pgx.ErrTxClosed, "")
	}
}

func TestPgxFailedBeginScriptFailsTheScopeEvenIfItIsIgnored(t *testing.T) {
	f := newFixture(t, "pgx")
	var conn *pgx.Conn
	pool := newPgxPool(t, func(config *pgxpool.Config) {
		// Such a session counts as a read-only server.
		config.ConnConfig.RuntimeParams["default_transaction_read_only"] = "on"
		config.AfterConnect = func(_ context.Context, opened *pgx.Conn) error {
			conn = opened
			return nil
		}
	})
	f.expectError(f.run(enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
		tx.Exec(ctx, insertSQL("first"))
		tx.Exec(ctx, insertSQL("second"))
		return nil
	})), synod.ErrRetryable, "writable primary")
	<-conn.PgConn().CleanupDone()
	f.expectRows()
}

func TestPgxRawConnectionOfAFailedScopeCannotWrite(t *testing.T) {
	f, pool := newPgxFixture(t)
	f.expectError(f.run(enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
		synod.Fail(ctx, errFailed)
		return tx.Conn().PgConn().Exec(t.Context(), insertSQL("raw")).Close()
	})), errFailed, "")
	f.expectRows()
}

func TestPgxSlowFirstStatementIsNotAnOutage(t *testing.T) {
	f, pool := newPgxFixture(t)
	work := enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Exec(ctx, "SELECT pg_sleep(60)")) })
	_, err := f.client.TransactWith(t.Context(), synod.Options{Deadline: 6 * time.Second}, work)
	if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, synod.ErrRetryable) {
		t.Error(err)
	}
}

func TestPgxFirstStatementIsPreparedAgain(t *testing.T) {
	f, pool := newPgxFixture(t)
	internal.Must(f.pool.Exec("CREATE TABLE growing (a INT)"))
	read := enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
		return errorOf(tx.Exec(ctx, "SELECT * FROM growing WHERE a = $1", 1))
	})
	f.expectSuccess(f.run(read))
	f.expectSuccess(pool.AcquireFunc(t.Context(), func(conn *pgxpool.Conn) error { return conn.Conn().DeallocateAll(t.Context()) }))
	f.expectSuccess(f.run(read))

	// As in pgx's own cache, a statement whose columns have changed fails once.
	internal.Must(f.pool.Exec("ALTER TABLE growing ADD b INT"))
	f.run(read)
	f.expectSuccess(f.run(read))
}
