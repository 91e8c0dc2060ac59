package tests

// What only the test mode does. modes_test.go has what it shares with a real agent.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/DATA-DOG/go-sqlmock"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"golang.org/x/sync/errgroup"
	"gorm.io/gorm"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
	"synod.example/synod/synodtest"
)

// withEachLibrary runs check in the test mode, with and without a transaction of the test.
func withEachLibrary(t *testing.T, check func(*world)) {
	for _, library := range libraries {
		for _, level := range []level{testMode, testTransaction} {
			t.Run(fmt.Sprint(library.name, "/", level), func(t *testing.T) { check(newWorld(t, library, level)) })
		}
	}
}

func TestNextCommitCanAbortOrBeInDoubt(t *testing.T) {
	withEachLibrary(t, func(w *world) {
		w.mode.AbortNextCommit()
		w.expectError(w.run(fail), errFailed, "")
		w.expectError(w.run(all(w.write("aborted"), w.try("a"))), synod.ErrRetryable, "the test")
		w.expectPhases("cancel a")
		for _, commits := range []bool{true, false} {
			w.mode.LeaveNextCommitInDoubt(commits)
			result, err := w.client.Transact(w.Context(), w.write(fmt.Sprint(commits)))
			w.expectError(err, synod.ErrInDoubt, result.GTID)
			expectEqual(w.T, []bool{internal.Must(w.client.Resolve(w.Context(), result.GTID))}, commits)
		}
		w.expectEffects("true")
	})
}

func TestCalleeLeavesAFaultToItsInitiator(t *testing.T) {
	w := newWorld(t, libraries[0], testMode)
	for _, mode := range []synod.Mode{synod.Required, synod.Optional} {
		call := w.serve("http", mode, func(context.Context, string) error { return nil })
		w.mode.LeaveNextCommitInDoubt(true)
		w.expectError(w.run(func(ctx context.Context) error { return call(ctx, "bolt") }), synod.ErrInDoubt, "")
	}
}

// fatalRecorder keeps a helper from failing the test.
type fatalRecorder struct {
	testing.TB
	message string
}

func (r *fatalRecorder) Fatal(values ...any) {
	r.message = fmt.Sprint(values...)
	runtime.Goexit()
}

func TestRealAgentIsRejectedInTheTestMode(t *testing.T) {
	synodtest.StartTestMode(t)
	recorder, done := &fatalRecorder{TB: t}, make(chan struct{})
	go func() {
		defer close(done)
		synodtest.StartPostgres(recorder)
	}()
	<-done
	if !strings.Contains(recorder.message, "a test mode is on") {
		t.Errorf("got %q", recorder.message)
	}
}

func TestConcurrentScopesKeepTheirOwnEffects(t *testing.T) {
	withEachLibrary(t, func(w *world) {
		var group errgroup.Group
		group.Go(func() error { return w.run(w.write("kept")) })
		for number := range 3 {
			group.Go(func() error {
				w.expectError(w.run(all(w.write(fmt.Sprint(number)), fail)), errFailed, "")
				return nil
			})
		}
		w.expectSuccess(group.Wait())
		w.expectEffects("kept")
	})
}

func TestIgnoredErrorOnPostgresPreventsTheCommit(t *testing.T) {
	withEachLibrary(t, func(w *world) {
		if w.driver == sqlite || w.engine != synod.Postgres {
			return
		}
		err := w.run(all(w.write("twice"), func(ctx context.Context) error {
			w.write("twice")(ctx)
			return nil
		}))
		if err == nil {
			w.Error("the scope has committed")
		}
		w.expectEffects()
	})
}

func TestFailedHandlersReturnTheirErrors(t *testing.T) {
	w := newWorld(t, libraries[0], testMode)
	w.client = synod.New(synod.Config{})
	w.client.Consume(synod.Consumer{Topic: "failing", Handle: func(ctx context.Context, _ synod.Message) error {
		return all(w.write("undone"), fail)(ctx)
	}})
	w.client.Consume(synod.Consumer{Topic: "idle", Handle: func(context.Context, synod.Message) error { return nil }})
	results := []error{errFailed, nil}
	w.registerHandlers()
	step := synod.RegisterStep(w.client, synod.Step[int, int]{
		Name: "failing",
		Try:  func(context.Context, synod.StepInfo, int) (int, error) { return 0, errFailed },
		Cancel: func(context.Context, synod.StepInfo, int) (result error) {
			result, results = results[0], results[1:]
			return result
		},
	})

	consume := func(topic string) error { return w.mode.Consume(t.Context(), w.client, synod.Message{Topic: topic}) }
	w.expectError(consume("failing"), errFailed, "")
	w.expectMisuse(consume("idle"), "without enlisting")
	w.expectMisuse(consume("unknown"), "no handler")
	w.expectError(w.run(func(ctx context.Context) error { return errorOf(step(ctx, 0)) }), errFailed, "")
	w.expectError(w.mode.FinishSteps(t.Context(), w.client), errFailed, "")
	w.expectPhases()
	expectEqual(t, results)
	w.expectEffects()
}

func TestSQLiteInMemoryNeedsOnlyOneConnection(t *testing.T) {
	synodtest.StartTestMode(t)
	f := newSQLiteFixture(t, ":memory:")
	f.pool.SetMaxOpenConns(1)
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error { return insert(ctx, db, "kept") }))
	_, err := f.client.TransactWith(t.Context(), synod.Options{Deadline: 50 * time.Millisecond},
		f.enlisted(func(ctx context.Context, db *sql.DB) error {
			err := insert(ctx, db, "undone")
			<-ctx.Done()
			return err
		}))
	f.expectError(err, context.DeadlineExceeded, "")
	expectEqual(t, sqlHandle{db: f.pool}.rows(), "kept")
}

func TestSQLiteIsRejectedOutsideTheTestMode(t *testing.T) {
	if _, err := synodsql.Register(sqlite, ":memory:"); !strings.Contains(fmt.Sprint(err), "test mode") {
		t.Errorf("got %v", err)
	}
}

func TestRedirectionEndsWithTheTestsTransaction(t *testing.T) {
	for _, library := range libraries {
		t.Run(library.name, func(t *testing.T) {
			w := newWorld(t, library, testMode)
			rollBack := w.store.redirect(w.mode)
			rollBack()
			if err := w.run(w.write("late")); !strings.Contains(fmt.Sprint(err), "cannot use the test's transaction") {
				t.Errorf("got %v", err)
			}
			expectEqual(t, sqlHandle{db: w.pool}.rows())
		})
	}
}

func TestApplicationsOwnTransactionCannotBeEnlisted(t *testing.T) {
	withEachLibrary(t, func(w *world) {
		w.expectSuccess(w.store.pool().transaction(w.Context(), func(tx handle) error {
			// The type of an *sql.Tx does not fit Enlist.
			switch tx := tx.(type) {
			case pgxHandle:
				// No scope could begin in the goroutine of this transaction.
				w.expectMisuse(inGoroutine(func() error {
					return w.run(func(ctx context.Context) error { return errorOf(synodpgx.Enlist(ctx, tx.db)) })
				}), "not registered")
			case gormHandle:
				w.expectMisuse(w.run(func(ctx context.Context) error { return errorOf(synodgorm.Enlist(ctx, tx.db)) }), "local transaction")
			}
			return nil
		}))
		w.expectSuccess(w.run(w.write("later")))
		w.expectEffects("later")
	})
}

func TestGORMTestCanRunInItsOwnTransactionCallback(t *testing.T) {
	w := newWorld(t, library{driver: "pgx", open: openGORMStore}, testMode)
	w.store.pool().transaction(t.Context(), func(tx handle) error {
		db := tx.(gormHandle).db
		w.mode.Redirect(db)
		w.expectSuccess(w.run(func(ctx context.Context) error {
			session := internal.Must(synodgorm.Enlist(ctx, db.WithContext(ctx)))
			// A helper may enlist again inside a local transaction of the scope.
			return session.Transaction(func(*gorm.DB) error { return errorOf(synodgorm.Enlist(ctx, db)) })
		}))
		return errFailed
	})
}

func TestRealTransactionIsRefused(t *testing.T) {
	w := newWorld(t, libraries[0], testMode)
	server := synodhttp.Middleware(w.client, synod.Routes{"POST /": synod.Optional})(http.NotFoundHandler())
	request, response := httptest.NewRequest(http.MethodPost, "/", nil), httptest.NewRecorder()
	request.Header.Set(synod.ContextHeader, "AAAA")
	server.ServeHTTP(response, request)
	if response.Code != http.StatusBadRequest || !strings.Contains(response.Body.String(), "test mode") {
		t.Errorf("got %d with %s", response.Code, response.Body)
	}
}

func TestOnlyATestCanTurnTheTestModeOn(t *testing.T) {
	output, err := exec.Command("go", "run", "./testdata/production").CombinedOutput()
	if err == nil || !strings.Contains(string(output), "only a test can turn it on") {
		t.Errorf("got %v with %s", err, output)
	}
}

func TestSQLMockIsPassedThrough(t *testing.T) {
	w := newWorld(t, libraries[0], testMode)
	pool, mock, _ := sqlmock.New()
	library := internal.RegisterGORM(pool, synod.Postgres, gorm.Config{})
	for _, store := range []store{&sqlStore{pool, sqlHandle{pool, synod.Postgres}}, &gormStore{library}} {
		for _, result := range []error{nil, errFailed} {
			mock.ExpectBegin()
			mock.ExpectExec("INSERT").WillReturnResult(sqlmock.NewResult(0, 1))
			mock.ExpectCommit()
			err := w.run(func(ctx context.Context) error {
				return errors.Join(w.writeLocally(ctx, internal.Must(store.enlist(ctx)), fmt.Sprint(result), nil), result)
			})
			if !errors.Is(err, result) {
				t.Errorf("got %v, expected %v", err, result)
			}
		}
	}
	w.expectSuccess(mock.ExpectationsWereMet())
	expectEqual(t, bodiesOf(w.mode.Published()), "<nil>", "<nil>")
	w.expectMisuse(w.run(func(ctx context.Context) error {
		return errorOf(synodsql.Enlist(ctx, w.unregistered))
	}), "not a registered pool")
}

// mockPgxPool records statements.
type mockPgxPool struct{ statements []string }

func (m *mockPgxPool) Exec(_ context.Context, sql string, _ ...any) (pgconn.CommandTag, error) {
	m.statements = append(m.statements, sql)
	return pgconn.CommandTag{}, nil
}

func (*mockPgxPool) Query(context.Context, string, ...any) (pgx.Rows, error) { return nil, errFailed }
func (*mockPgxPool) QueryRow(context.Context, string, ...any) pgx.Row        { return nil }

func TestPgxMockIsPassedThroughOnlyInTheTestMode(t *testing.T) {
	f, mock := newFixture(t, "pgx"), &mockPgxPool{}
	work := func(ctx context.Context) error {
		tx, err := synodpgx.Enlist(ctx, mock)
		if err != nil {
			return err
		}
		return errors.Join(pgxHandle{tx}.insert(ctx, "a"), synodpgx.Publish(ctx, tx, synod.Event{Topic: "a", Body: "a"}))
	}
	f.expectMisuse(f.run(work), "not registered")
	mode := synodtest.StartTestMode(t)
	f.expectSuccess(f.run(work))
	expectEqual(t, mock.statements, insertSQL("a"))
	expectEqual(t, bodiesOf(mode.Published("a")), "a")
}
