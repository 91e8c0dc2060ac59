package tests

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodpgx"
)

// newPgxFixture also returns a pool of 2, whose hook runs a statement on each new connection.
func newPgxFixture(t *testing.T) (fixture, *pgxpool.Pool) {
	config := internal.Must(pgxpool.ParseConfig(urls[synod.Postgres] + "?pool_max_conns=2"))
	config.AfterConnect = func(ctx context.Context, conn *pgx.Conn) error { return errorOf(conn.Exec(ctx, "SELECT 1")) }
	pool := internal.Must(synodpgx.RegisterConfig(t.Context(), config, "postgres"))
	t.Cleanup(pool.Close)
	return newFixture(t, "pgx"), pool
}

func copyRow(ctx context.Context, tx pgx.Tx) error {
	return errorOf(tx.CopyFrom(ctx, pgx.Identifier{"log"}, []string{"id"}, pgx.CopyFromRows([][]any{{"copied"}})))
}

func sendBatch(ctx context.Context, tx pgx.Tx) error {
	batch := &pgx.Batch{}
	batch.Queue(insertSQL("batch"))
	return tx.SendBatch(ctx, batch).Close()
}

func TestPgxRejectsUnenlistedStatementsWithoutWaiting(t *testing.T) {
	f, pool := newPgxFixture(t)
	for _, statement := range []func(context.Context, pgx.Tx) error{
		func(ctx context.Context, _ pgx.Tx) error { return errorOf(pool.Exec(ctx, insertSQL("pool"))) },
		func(ctx context.Context, _ pgx.Tx) error { return errorOf(pool.Begin(ctx)) },
		func(ctx context.Context, tx pgx.Tx) error { return errorOf(tx.Exec(ctx, insertSQL("earlier"))) },
		func(ctx context.Context, tx pgx.Tx) error { return tx.QueryRow(ctx, insertSQL("query")).Scan() },
		func(ctx context.Context, tx pgx.Tx) error { return synodpgx.Publish(ctx, tx, synod.Event{}) },
		copyRow,
		sendBatch,
	} {
		// This transaction and the branch exhaust the pool.
		earlier := internal.Must(pool.Begin(t.Context()))
		f.expectMisuse(f.run(func(ctx context.Context) error {
			internal.Must(synodpgx.Enlist(ctx, pool))
			f.expectMisuse(statement(ctx, earlier), "Enlist")
			return nil
		}), "Outside")
		f.expectSuccess(earlier.Commit(t.Context()))
	}
	f.expectRows()
}

func TestPgxSavepointIsFoundInABatch(t *testing.T) {
	f, pool := newPgxFixture(t)
	f.expectError(f.run(func(ctx context.Context) error {
		tx, batch := internal.Must(synodpgx.Enlist(ctx, pool)), &pgx.Batch{}
		batch.Queue("SAVEPOINT a -- before the order")
		batch.Queue(insertSQL("order"))
		f.expectSuccess(tx.SendBatch(ctx, batch).Close())
		internal.Must(f.registerIdleStep()(ctx, ""))
		return errorOf(tx.Exec(ctx, "ROLLBACK TO SAVEPOINT a"))
	}), synod.ErrAborted, "savepoint")
}

func TestPgxUnsupportedPoolIsNamed(t *testing.T) {
	f, pool := newPgxFixture(t)
	copied := internal.Must(pgxpool.NewWithConfig(t.Context(), pool.Config()))
	defer copied.Close()
	f.expectMisuse(f.run(func(ctx context.Context) error { return errorOf(synodpgx.Enlist(ctx, copied)) }), "not registered")
	f.expectMisuse(errorOf(synodpgx.Register(t.Context(), urls[synod.Postgres]+"?pool_max_conns=1")), "at least 2")
}

func TestPgxHandleEndsWithItsScope(t *testing.T) {
	f, pool := newPgxFixture(t)
	var tx pgx.Tx
	f.expectSuccess(f.run(func(ctx context.Context) error {
		tx = internal.Must(synodpgx.Enlist(ctx, pool))
		inner, cancel := context.WithCancel(ctx)
		defer cancel()
		pgx.BeginFunc(inner, tx, func(local pgx.Tx) error {
			internal.Must(local.Exec(inner, insertSQL("expired")))
			cancel()
			return inner.Err()
		})
		internal.Must(tx.Conn().Exec(ctx, insertSQL("conn")))
		return pgx.BeginFunc(ctx, tx, func(local pgx.Tx) error {
			return errors.Join(copyRow(ctx, local), sendBatch(ctx, local))
		})
	}))
	objects := tx.LargeObjects()
	f.expectError(errorOf(objects.Create(t.Context(), 0)), pgx.ErrTxClosed, "")
	f.expectMisuse(sendBatch(t.Context(), tx), "had ended")
	rows, _ := tx.Query(t.Context(), "SELECT 1")
	f.expectMisuse(errorOf(pgx.CollectRows(rows, pgx.RowTo[int])), "had ended")
	f.expectRows("conn", "copied", "batch")
}

func TestPgxMisuseFailsTheScope(t *testing.T) {
	f, pool := newPgxFixture(t)
	for text, misuse := range map[string]func(context.Context, pgx.Tx){
		"still open": func(ctx context.Context, tx pgx.Tx) { tx.Query(ctx, "SELECT generate_series(1, 2)") },
		"would also undo": func(ctx context.Context, tx pgx.Tx) {
			defer internal.Must(tx.Begin(ctx)).Rollback(ctx)
			tx.Exec(ctx, insertSQL("other"))
		},
		"ended its branch": func(ctx context.Context, tx pgx.Tx) {
			tx.Conn().Exec(ctx, "ROLLBACK")
			tx.Conn().Exec(ctx, insertSQL("stray"))
		},
	} {
		f.expectMisuse(f.run(func(ctx context.Context) error {
			misuse(ctx, internal.Must(synodpgx.Enlist(ctx, pool)))
			return nil
		}), text)
	}
	f.expectRows()
}

func TestPgxOutsideDoesNotCommitAfterWaitingForItsOwnBranch(t *testing.T) {
	f, pool := newPgxFixture(t)
	options := synod.Options{Deadline: 500 * time.Millisecond}
	_, err := f.client.TransactWith(t.Context(), options, func(ctx context.Context) error {
		tx, err := synodpgx.Enlist(ctx, pool)
		if err != nil {
			return err
		}
		tx.Exec(ctx, insertSQL("locked"))
		return errorOf(pool.Exec(synod.Outside(ctx), insertSQL("locked")))
	})
	f.expectError(err, context.DeadlineExceeded, "")
	f.expectRows()
}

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
		f.expectSuccess(f.run(enlistedIn(pool, work)))
		f.expectRows(id)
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
	internal.Must(f.pool.Exec("SELECT lo_unlink(oid) FROM pg_largeobject_metadata"))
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
	f.expectError(f.run(func(ctx context.Context) error {
		synodpgx.Enlist(ctx, pool)
		return nil
	}), synod.ErrRetryable, "writable primary")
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
