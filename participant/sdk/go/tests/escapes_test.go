package tests

// Work that would escape its scope fails before it writes, and innocent work does not.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"gorm.io/gorm"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodpgx"
)

const (
	noContext = "inside a scope without the scope's context"
	enclosed  = "a scope began inside a local transaction"
)

func atDepth(depth int, work func() error) error {
	if depth == 0 {
		return work()
	}
	return atDepth(depth-1, work)
}

func TestStatementWithoutTheContextFailsItsScope(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		orm := internal.RegisterGORM(f.pool, f.engine, gorm.Config{})
		prepared := internal.Must(f.pool.Prepare(insertSQL("prepared")))
		defer prepared.Close()
		for _, write := range []func() error{
			func() error { return errorOf(f.pool.Exec(insertSQL("exec"))) },
			func() error { return errorOf(f.pool.Begin()) },
			func() error { return errorOf(prepared.Exec()) },
			func() error { return orm.Exec(insertSQL("gorm")).Error },
			func() error { return atDepth(300, func() error { return insert(f.Context(), f.pool, "deep") }) },
		} {
			f.expectMisuse(f.run(func(context.Context) error {
				f.expectMisuse(write(), noContext)
				return nil
			}), noContext)
		}
		f.expectRows()
	})
}

func TestPgxStatementWithoutTheContextFailsItsScope(t *testing.T) {
	f := newFixture(t, "pgx")
	pool := internal.Must(synodpgx.Register(f.Context(), internal.DSN(urls[f.engine]), "postgres"))
	defer pool.Close()
	earlier := internal.Must(pool.Acquire(f.Context()))
	defer earlier.Release()
	for _, db := range []synodpgx.Execer{pool, earlier} {
		f.expectMisuse(f.run(func(context.Context) error { return errorOf(db.Exec(f.Context(), insertSQL("lost"))) }), noContext)
	}
	f.expectSuccess(f.run(func(ctx context.Context) error {
		tx := internal.Must(pool.Begin(synod.Outside(ctx)))
		return errors.Join(errorOf(tx.Exec(f.Context(), insertSQL("outside"))), tx.Commit(f.Context()))
	}))
	f.expectRows("outside")
}

func TestStatementWithoutTheContextFailsOnlyItsOwnScope(t *testing.T) {
	f := newFixture(t, "pgx")
	const count = 9
	var haveBegun, haveRun, haveEnded sync.WaitGroup
	haveBegun.Add(count)
	haveRun.Add(count)
	for index := range count {
		haveEnded.Add(1)
		go func() {
			defer haveEnded.Done()
			isWrong := index%2 == 0
			err := f.run(func(context.Context) error {
				haveBegun.Done()
				haveBegun.Wait()
				if isWrong {
					f.pool.Exec(insertSQL("lost"))
				}
				haveRun.Done()
				haveRun.Wait()
				return nil
			})
			if isWrong {
				f.expectMisuse(err, noContext)
			} else {
				f.expectSuccess(err)
			}
		}()
	}
	haveEnded.Wait()
	f.expectRows()
}

func inGoroutine(work func() error) error {
	result := make(chan error)
	go func() { result <- work() }()
	return <-result
}

func TestNestedWorkIsGuardedInItsGoroutine(t *testing.T) {
	f := newFixture(t, "pgx")
	f.expectMisuse(f.run(func(ctx context.Context) error {
		return inGoroutine(func() error {
			return errorOf(f.client.Transact(ctx, func(context.Context) error { return errorOf(f.pool.Exec(insertSQL("lost"))) }))
		})
	}), noContext)
	f.expectMisuse(f.run(func(context.Context) error { return f.run(all()) }), "without that scope's context")
	f.expectRows()
}

func TestInnocentWorkNeedsNoContext(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		exec := func(id string) error { return errorOf(f.pool.Exec(insertSQL(id))) }
		step := synod.RegisterStep(f.client, synod.Step[string, any]{
			Name:     fmt.Sprint("innocent.", rand.Uint32()),
			Database: string(f.engine),
			Try:      func(_ context.Context, _ synod.StepInfo, id string) (any, error) { return nil, exec(id) },
			Cancel:   func(context.Context, synod.StepInfo, string) error { return nil },
		})
		f.expectSuccess(f.run(func(ctx context.Context) error {
			tx := internal.Must(f.pool.BeginTx(synod.Outside(ctx), nil))
			return errors.Join(
				errorOf(tx.Exec(insertSQL("outside"))),
				tx.Commit(),
				errorOf(step(ctx, "try")),
				synod.AfterCommit(ctx, func(context.Context) error { return exec("hook") }),
				inGoroutine(func() error { return exec("other request") }),
			)
		}))
		f.expectRows("outside", "try", "hook", "other request")
	})
}

func TestScopeCannotBeginInALocalTransaction(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		begin := func() error { return f.run(all()) }
		tx := internal.Must(f.pool.Begin())
		f.expectMisuse(begin(), enclosed)
		f.expectSuccess(errors.Join(inGoroutine(begin), tx.Rollback(), begin()))

		orm := internal.RegisterGORM(f.pool, f.engine, gorm.Config{})
		f.expectMisuse(orm.Transaction(func(*gorm.DB) error { return begin() }), enclosed)

		conn := internal.Must(f.pool.Conn(f.Context()))
		internal.Must(conn.ExecContext(f.Context(), "BEGIN"))
		f.expectMisuse(begin(), enclosed)
		internal.Must(conn.ExecContext(f.Context(), "ROLLBACK"))
		f.expectSuccess(errors.Join(begin(), conn.Close()))

		independent := internal.Must(f.pool.BeginTx(synod.Outside(f.Context()), nil))
		f.expectSuccess(errors.Join(begin(), independent.Commit()))

		ctx, cancel := context.WithCancel(f.Context())
		internal.Must(f.pool.BeginTx(ctx, nil))
		cancel()
		f.expectSuccess(begin())
	})
}

func TestScopeCannotBeginInATransactionOfPgx(t *testing.T) {
	f := newFixture(t, "pgx")
	pool := internal.Must(synodpgx.Register(f.Context(), internal.DSN(urls[f.engine]), "postgres"))
	defer pool.Close()
	tx := internal.Must(pool.Begin(f.Context()))
	f.expectMisuse(f.run(all()), enclosed)
	f.expectSuccess(errors.Join(tx.Rollback(f.Context()), f.run(all())))
}

func TestAdvisoryLockCannotBeReleasedBeforeTheCommit(t *testing.T) {
	f := newFixture(t, "pgx")
	f.expectMisuse(f.transact(func(ctx context.Context, db *sql.DB) error {
		return errors.Join(insert(ctx, db, "guarded"), errorOf(db.Exec("SELECT pg_advisory_unlock(1)")))
	}), "released an advisory lock")
	f.expectRows()
}
