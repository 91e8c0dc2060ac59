package tests

// A savepoint's rollback drops its hooks and reports its other work.

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"

	"gorm.io/gorm"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodsql"
	"synod.example/synod/synodtest"
)

// recordingFixture remembers the latest request of each kind that its client has sent.
type recordingFixture struct {
	fixture
	requests *sync.Map
}

func newRecordingFixture(t *testing.T, driver string) recordingFixture {
	f := recordingFixture{newFixture(t, driver), new(sync.Map)}
	f.client = f.proxiedClient(func(request, reply message) []message {
		f.requests.Store(request["op"], request)
		return []message{reply}
	})
	return f
}

func (f recordingFixture) latest(op string) message {
	request, _ := f.requests.Load(op)
	return request.(message)
}

func (f recordingFixture) expectJSON(value any, expected string) {
	f.Helper()
	if found := string(internal.Must(json.Marshal(value))); found != expected {
		f.Errorf("got %s; want %s", found, expected)
	}
}

// callAndDiscard makes a call that cannot prevent the commit, and returns its id.
func (f recordingFixture) callAndDiscard(ctx context.Context) string {
	callCtx, discard := synod.Discardable(ctx)
	refuse := func(context.Context, map[string]string) (synod.Response, error) {
		return synod.Response{Status: http.StatusConflict}, nil
	}
	f.expectSuccess(errors.Join(synod.Call(callCtx, "POST", "POST http://inventory", refuse), discard()))
	return f.latest("discard")["call"].(string)
}

func (f fixture) registerIdleStep() func(context.Context, string) (any, error) {
	return synod.RegisterStep(f.client, synod.Step[string, any]{
		Name:     fmt.Sprint("idle.", rand.Uint32()),
		Database: string(f.engine),
		Try:      func(context.Context, synod.StepInfo, string) (any, error) { return nil, nil },
		Cancel:   func(context.Context, synod.StepInfo, string) error { return nil },
	})
}

func TestRollbackDropsHooksAndReportsCalls(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	orm := internal.RegisterGORM(f.pool, f.engine, gorm.Config{})
	var ran, undone []string
	hook := func(ctx context.Context, name string) error {
		return synod.AfterCommit(ctx, func(context.Context) error {
			ran = append(ran, name)
			return nil
		})
	}
	f.expectSuccess(f.run(func(ctx context.Context) error {
		db := internal.Must(synodgorm.Enlist(ctx, orm))
		fail := func(*gorm.DB) error {
			undone = append(undone, f.callAndDiscard(ctx))
			return errors.Join(hook(ctx, "undone"), errFailed)
		}
		f.expectSuccess(hook(ctx, "before"))
		f.expectError(db.Transaction(fail), errFailed, "")
		// GORM creates a nested savepoint with SQL.
		return db.Transaction(func(tx *gorm.DB) error {
			f.callAndDiscard(ctx)
			f.expectSuccess(hook(ctx, "released"))
			f.expectError(tx.Transaction(fail), errFailed, "")
			return hook(ctx, "after")
		})
	}))
	expectEqual(t, ran, "before", "released", "after")
	f.expectJSON(f.latest("end")["undone"], fmt.Sprintf(`{"calls":[%q,%q]}`, undone[0], undone[1]))
}

func TestRollbackReportsOnlyItsOwnGoroutinesWork(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	var nested string
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
		turn := make(chan struct{})
		go func() {
			f.callAndDiscard(ctx)
			turn <- struct{}{}
			<-turn
			f.callAndDiscard(ctx)
			turn <- struct{}{}
		}()
		<-turn
		tx := internal.Must(db.Begin())
		turn <- struct{}{}
		<-turn
		inGoroutine(func() error {
			nested = f.callAndDiscard(ctx)
			return nil
		})
		return tx.Rollback()
	}))
	f.expectJSON(f.latest("end")["undone"], fmt.Sprintf(`{"calls":[%q]}`, nested))
}

func TestRollbackReportsTheCallOfAGoroutinesGoroutine(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	var nested string
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
		tx := internal.Must(db.Begin())
		inGoroutine(func() error {
			return inGoroutine(func() error {
				nested = f.callAndDiscard(ctx)
				return nil
			})
		})
		return tx.Rollback()
	}))
	f.expectJSON(f.latest("end")["undone"], fmt.Sprintf(`{"calls":[%q]}`, nested))
}

func TestRollbackDoesNotReportTheCallsOfAParentOrASibling(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
		var tx *sql.Tx
		inGoroutine(func() (err error) {
			tx, err = db.Begin()
			return err
		})
		f.callAndDiscard(ctx)
		inGoroutine(func() error {
			f.callAndDiscard(ctx)
			return nil
		})
		return tx.Rollback()
	}))
	f.expectJSON(f.latest("end")["undone"], "null")
}

func tryAndRollBack(step func(context.Context, string) (any, error)) sqlWork {
	return func(ctx context.Context, db *sql.DB) error {
		tx := internal.Must(db.Begin())
		return errors.Join(errorOf(step(ctx, "")), tx.Rollback())
	}
}

func TestRollbackReportsAStep(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	f.transact(tryAndRollBack(f.registerIdleStep()))
	f.expectJSON(f.latest("end")["undone"], fmt.Sprintf(`{"steps":[%q]}`, f.latest("tried")["id"]))
}

func TestTestModeRejectsAStepThatWasRolledBack(t *testing.T) {
	synodtest.StartTestMode(t)
	f := newFixture(t, "pgx")
	f.expectError(f.transact(tryAndRollBack(f.registerIdleStep())), synod.ErrAborted, "a savepoint was rolled back")
}

func TestRollbackReportsTheWritesThatAnotherDatabaseKeeps(t *testing.T) {
	f, other := newRecordingFixture(t, "pgx"), newFixture(t, "mysql")
	expectUndone := func(query string, rollsBackToo bool, expected string) {
		t.Helper()
		f.transact(func(ctx context.Context, db *sql.DB) error {
			otherTx := internal.Must(internal.Must(synodsql.Enlist(ctx, other.pool)).Begin())
			tx := internal.Must(db.Begin())
			f.expectSuccess(errors.Join(errorOf(otherTx.Exec(query)), tx.Rollback()))
			if rollsBackToo {
				return otherTx.Rollback()
			}
			return otherTx.Commit()
		})
		f.expectJSON(f.latest("end")["undone"], expected)
	}
	expectUndone(insertSQL("kept"), false, `{"databases":["mysql"]}`)
	expectUndone(insertSQL("undone"), true, "null")
	expectUndone("SELECT count(*) FROM log", false, "null")
	expectUndone("SELECT md5('a')", false, "null")
}

func TestSavepointIsFoundAmongOtherStatementsAndComments(t *testing.T) {
	f, other := newRecordingFixture(t, "pgx"), newFixture(t, "mysql")
	err := f.transact(func(ctx context.Context, db *sql.DB) error {
		internal.Must(db.ExecContext(ctx, "-- name: Begin :exec\nSAVEPOINT a"))
		internal.Must(internal.Must(synodsql.Enlist(ctx, other.pool)).ExecContext(ctx, insertSQL("kept")))
		return errorOf(db.ExecContext(ctx, "ROLLBACK TO SAVEPOINT a; RELEASE SAVEPOINT a"))
	})
	f.expectError(err, synod.ErrAborted, "savepoint")
}
