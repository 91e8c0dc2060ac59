package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

func TestUnenlistedStatementFailsItsScope(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		f.pool.SetMaxOpenConns(0)
		prepared := internal.Must(f.pool.Prepare(insertSQL("prepared")))
		conn := internal.Must(f.pool.Conn(f.Context()))
		defer conn.Close()
		earlier := internal.Must(f.pool.BeginTx(synod.Outside(f.Context()), nil))
		event := synod.Event{Topic: "events"}
		for _, statement := range []func(context.Context) error{
			func(ctx context.Context) error { return insert(ctx, f.pool, "pool") },
			func(ctx context.Context) error { return insert(ctx, conn, "conn") },
			func(ctx context.Context) error { return insert(ctx, earlier, "earlier") },
			func(ctx context.Context) error { return errorOf(prepared.ExecContext(ctx)) },
			func(ctx context.Context) error { return errorOf(f.pool.BeginTx(ctx, nil)) },
			func(ctx context.Context) error { return f.pool.QueryRowContext(ctx, "SELECT 1").Err() },
			func(ctx context.Context) error { return synodsql.Publish(ctx, f.pool, f.engine, event) },
			func(ctx context.Context) error { return synodsql.Publish(ctx, f.unregistered, f.engine, event) },
		} {
			var late context.Context
			f.expectMisuse(f.transact(func(ctx context.Context, db *sql.DB) error {
				late = context.WithoutCancel(ctx)
				f.expectSuccess(insert(ctx, db, "enlisted"))
				f.expectMisuse(statement(ctx), notEnlisted)
				return nil
			}), notEnlisted)
			f.expectMisuse(statement(late), "Outside")
		}
		f.expectSuccess(earlier.Commit())
		f.expectRows()
	})
}

func TestUnsupportedPoolIsNamed(t *testing.T) {
	f := newFixture(t, "pgx")
	enlist := func(pool *sql.DB) error {
		return f.run(func(ctx context.Context) error { return errorOf(synodsql.Enlist(ctx, pool)) })
	}
	f.expectMisuse(enlist(f.unregistered), "(with a *stdlib.Driver) that is not a registered pool")
	f.pool.SetMaxOpenConns(1)
	f.expectMisuse(enlist(f.pool), "at least 2")
	if _, err := synodsql.Register("mysql", "/"); !strings.Contains(fmt.Sprint(err), "*mysql.MySQLDriver") {
		t.Error(err)
	}
}

func TestPoolOfAnotherEngineIsRejected(t *testing.T) {
	f := newFixture(t, "mysql")
	misnamed := internal.Register("pgx", urls[synod.Postgres], "mysql", 2)
	defer misnamed.Close()
	enlist := func(ctx context.Context) error { return errorOf(synodsql.Enlist(ctx, misnamed)) }
	f.expectMisuse(f.run(enlist), "the agent's database is mysql")
}

// Cancels at ever later moments, until that is too late.
func TestCancellationGivesTheExactOutcome(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		work := f.enlisted(func(ctx context.Context, db *sql.DB) error { return insert(ctx, db, "work") })
		for delay, commits := 100*time.Microsecond, 0; commits < 3; delay += delay / 8 {
			ctx, cancel := context.WithTimeout(f.Context(), delay)
			result, err := f.client.Transact(ctx, work)
			cancel()
			if err == nil {
				commits++
				f.expectOutcome(result, err, synod.Committed)
				f.expectRows("work")
			} else {
				f.expectOutcome(result, err, synod.Aborted)
				f.expectRows()
			}
		}
	})
}

func TestPanicAbortsAndContinues(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		defer f.expectRows()
		defer func() {
			if recover() != errFailed {
				f.Error("the panic must continue")
			}
		}()
		f.transact(func(ctx context.Context, db *sql.DB) error {
			f.expectSuccess(insert(ctx, db, "work"))
			panic(errFailed)
		})
	})
}

func TestHandleWorksOnlyInItsOwnScope(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		var prepared *sql.Stmt
		var leaked sync.WaitGroup
		f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
			prepared = internal.Must(db.Prepare(insertSQL("late")))
			leaked.Go(func() {
				<-ctx.Done()
				f.expectMisuse(db.QueryRow("SELECT 1").Err(), "had ended")
			})
			return nil
		}))
		leaked.Wait()
		f.expectMisuse(errorOf(prepared.Exec()), "had ended")

		f.expectMisuse(f.transact(func(ctx context.Context, db *sql.DB) error {
			return insert(synod.Outside(ctx), db, "outside")
		}), "use the pool itself")
		f.expectMisuse(f.transact(func(_ context.Context, db *sql.DB) error {
			return inGoroutine(func() error {
				return f.run(func(other context.Context) error { return insert(other, db, "other") })
			})
		}), "another scope")
		f.expectRows()
	})
}

func TestStrayRollbackAborts(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		strays := []string{"/* a; b */ rollback", "-- a\nROLLBACK"}
		if f.engine == synod.Postgres {
			strays = append(strays, "SELECT 1; ROLLBACK", "/* a /* nested */ b */ ROLLBACK")
		}
		for _, stray := range strays {
			err := f.transact(func(_ context.Context, db *sql.DB) error {
				prepared := internal.Must(db.Prepare(insertSQL("stray")))
				db.Exec(stray)
				prepared.Exec()
				return nil
			})
			if err == nil {
				f.Error(stray, "committed")
			}
		}
		f.expectSuccess(f.transact(func(_ context.Context, db *sql.DB) error {
			return db.QueryRow("/* a */ SELECT CASE 1 WHEN 1 THEN 'paid; end' /* b */ END").Scan(new(string))
		}))
		f.expectRows()
	})
}

func TestSQLCannotBeginATransaction(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		for _, statement := range []string{"BEGIN", " start transaction;", "ROLLBACK AND CHAIN"} {
			f.expectMisuse(f.transact(func(ctx context.Context, db *sql.DB) error {
				db.Exec(statement)
				return insert(ctx, db, "half")
			}), "use Begin")
			f.expectRows()
		}
	})
}

func TestHandleServesCodeThatWasWrittenForAPool(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		const query = "SELECT 'a' UNION SELECT 'b'"
		work := func(ctx context.Context, db *sql.DB) error {
			var writers sync.WaitGroup
			defer writers.Wait()
			for rows := internal.Must(db.Query(query)); rows.Next(); {
				var id string
				f.expectSuccess(rows.Scan(&id))
				internal.Must(db.Exec(insertSQL(id)))
				writers.Go(func() {
					tx := internal.Must(db.Begin())
					defer tx.Rollback()
					f.expectSuccess(errors.Join(insert(ctx, tx, id+id), tx.Commit()))
				})
			}
			// Rows that are left open must not keep the connection.
			internal.Must(db.Query(query))
			internal.Must(internal.Must(db.Prepare(query)).Query())
			return nil
		}
		err := f.transact(func(ctx context.Context, db *sql.DB) error { return errors.Join(work(ctx, db), errFailed) })
		f.expectError(err, errFailed, "")
		f.expectRows()
		f.expectSuccess(f.transact(work))
		f.expectRows("a", "aa", "b", "bb")
	})
}

func TestLocalTransactionIsASavepoint(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
			// The first ends before the second, whose savepoint must survive that.
			first := internal.Must(db.Begin())
			f.expectSuccess(insert(ctx, first, "first"))
			second := internal.Must(db.Begin())
			f.expectSuccess(errors.Join(insert(ctx, second, "second"), first.Commit()))
			if insert(ctx, second, "first") == nil {
				f.Error("a duplicate was inserted")
			}
			f.expectSuccess(second.Rollback())

			for _, id := range []string{"a", "b"} {
				f.expectSuccess(insert(ctx, db, id))
				inner, cancel := context.WithCancel(ctx)
				f.expectSuccess(insert(ctx, internal.Must(db.BeginTx(inner, nil)), "cancelled"))
				cancel()
			}
			return nil
		}))
		f.expectRows("first", "a", "b")

		for text, work := range map[string]sqlWork{
			"left a local transaction open": func(ctx context.Context, db *sql.DB) error {
				return insert(ctx, internal.Must(db.Begin()), "open")
			},
			"would also undo": func(ctx context.Context, db *sql.DB) error {
				defer internal.Must(db.Begin()).Rollback()
				return insert(ctx, db, "other")
			},
			"isolation level": func(ctx context.Context, db *sql.DB) error {
				return errorOf(db.BeginTx(ctx, &sql.TxOptions{Isolation: sql.LevelSerializable}))
			},
		} {
			f.expectMisuse(f.transact(work), text)
		}
		f.expectRows()
	})
}

func TestErrorAfterTheFirstResultSetIsReported(t *testing.T) {
	f := newFixture(t, "mysql")
	internal.Must(f.pool.Exec("DROP PROCEDURE IF EXISTS half"))
	internal.Must(f.pool.Exec("CREATE PROCEDURE half() BEGIN " + insertSQL("half") + "; SELECT 1; SIGNAL SQLSTATE '45000'; END"))
	err := f.transact(func(_ context.Context, db *sql.DB) error { return errorOf(db.Query("CALL half()")) })
	f.expectError(err, &mysql.MySQLError{Number: 1644}, "")
	f.expectRows()
}

func TestCopyWithLibPQ(t *testing.T) {
	f := newFixture(t, "postgres")
	load := func(db *sql.DB, id string) error {
		tx := internal.Must(db.Begin())
		rows := internal.Must(tx.Prepare("COPY log FROM STDIN"))
		return errors.Join(errorOf(rows.Exec(id)), errorOf(rows.Exec()), rows.Close(), tx.Commit())
	}
	f.expectSuccess(load(f.pool, "pool"))
	f.expectSuccess(f.transact(func(_ context.Context, db *sql.DB) error { return load(db, "enlisted") }))
	f.expectRows("pool", "enlisted")
}

func TestOutsideDoesNotCommitAfterWaitingForItsOwnBranch(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		work := f.enlisted(func(ctx context.Context, db *sql.DB) error {
			if err := insert(ctx, db, "locked"); err != nil {
				return err
			}
			return insert(context.WithoutCancel(synod.Outside(ctx)), f.pool, "locked")
		})
		_, err := f.client.TransactWith(f.Context(), synod.Options{Deadline: 500 * time.Millisecond}, work)
		f.expectError(err, context.DeadlineExceeded, "")
		f.expectRows()
	})
}

func TestOutsideLeavesTheApplicationsOwnTransactionAlone(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		f.expectSuccess(f.run(func(ctx context.Context) error {
			ctx = synod.Outside(ctx)
			conn := internal.Must(f.pool.Conn(ctx))
			defer conn.Close()
			for _, statement := range []string{"BEGIN", insertSQL("raw"), "ROLLBACK"} {
				internal.Must(conn.ExecContext(ctx, statement))
			}
			tx := internal.Must(f.pool.BeginTx(ctx, nil))
			return errors.Join(insert(ctx, tx, "tx"), tx.Rollback())
		}))
		f.expectRows()
	})
}
