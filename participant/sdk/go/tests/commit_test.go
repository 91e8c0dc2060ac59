package tests

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/tracelog"
	"gorm.io/gorm"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
	"synod.example/synod/synodsql"
)

func TestGTIDIsTheIDOfTheCommit(t *testing.T) {
	f := newFixture(t, "pgx")
	for _, read := range []func(context.Context) string{
		synod.GTID,
		func(ctx context.Context) string {
			return internal.Must(f.client.Transact(ctx, func(context.Context) error { return nil })).GTID
		},
	} {
		var seen string
		result := internal.Must(f.client.Transact(t.Context(), f.enlisted(func(ctx context.Context, _ *sql.DB) error {
			seen = read(ctx)
			return nil
		})))
		if seen != result.GTID || !internal.Must(f.client.Resolve(t.Context(), seen)) {
			t.Errorf("the work saw %s, but %s has committed", seen, result.GTID)
		}
	}
}

func TestSecondPoolOfADatabaseIsRejected(t *testing.T) {
	f := newFixture(t, "pgx")
	second := newFixture(t, "postgres").pool
	f.expectMisuse(f.transact(func(ctx context.Context, _ *sql.DB) error {
		return errorOf(synodsql.Enlist(ctx, second))
	}), "another connection")
}

func TestGORMModelStaysSavedIfTheReplyToItsCommitIsLost(t *testing.T) {
	type receipt struct {
		ID   uint
		Name string
	}
	withEachDriver(t, func(f fixture) {
		internal.Must(f.pool.Exec("CREATE TABLE IF NOT EXISTS receipts (id SERIAL PRIMARY KEY, name TEXT)"))
		root := internal.RegisterGORM(f.pool, f.engine, gorm.Config{})
		for _, outcome := range []synod.Outcome{synod.Committed, synod.InDoubt} {
			ctx, cancel := context.WithCancel(f.Context())
			defer cancel()
			client := f.proxiedClient(func(request, reply message) []message {
				if request["op"] == "end" {
					cancel()
					return nil
				}
				if request["op"] == "resolve" && outcome == synod.InDoubt {
					return errorReply(reply, "failed")
				}
				return []message{reply}
			})
			var saved receipt
			result, err := client.Transact(ctx, func(ctx context.Context) error {
				db := internal.Must(synodgorm.Enlist(ctx, root))
				return errors.Join(db.Create(&saved).Error, db.Create(&row{"work"}).Error)
			})
			f.expectOutcome(result, err, outcome)
			if saved.ID == 0 {
				f.Errorf("the model of a transaction that is %s looks unsaved", outcome)
			}
			f.expectRows("work")
		}
	})
}

// The cancellation may have ended the server's wait for a synchronous standby, which is no error.
func TestCancelledPrepareAbortsDespiteItsReceipt(t *testing.T) {
	f := newFixture(t, "pgx")
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	afterQuery := func(_ context.Context, _ tracelog.LogLevel, _ string, data map[string]any) {
		if query, _ := data["sql"].(string); strings.Contains(query, "PREPARE TRANSACTION") {
			cancel()
		}
	}
	pool := newPgxPool(t, func(config *pgxpool.Config) {
		config.ConnConfig.Tracer = &tracelog.TraceLog{Logger: tracelog.LoggerFunc(afterQuery), LogLevel: tracelog.LogLevelInfo}
	})
	result, err := f.client.Transact(ctx, enlistedIn(pool, func(ctx context.Context, tx pgx.Tx) error {
		return errorOf(tx.Exec(ctx, insertSQL("work")))
	}))
	f.expectError(err, context.Canceled, "")
	f.expectOutcome(result, err, synod.Aborted)
	f.expectRows()
}

func TestFailedWorkKeepsACleanMySQLConnection(t *testing.T) {
	f := newFixture(t, "mysql")
	session := func() (id int, settings string) {
		const query = "SELECT CONNECTION_ID(), CONCAT_WS(' ', @@autocommit, /*M! @@in_transaction, */ @@innodb_lock_wait_timeout)"
		f.expectSuccess(f.pool.QueryRow(query).Scan(&id, &settings))
		return id, settings
	}
	previousID, previousSettings := session()
	var failedAt time.Time
	f.expectError(f.transact(func(ctx context.Context, db *sql.DB) error {
		f.expectSuccess(insert(ctx, db, "undone"))
		failedAt = time.Now()
		return errFailed
	}), errFailed, "")
	// The SDK closes a connection whose rollback takes this long.
	mayHaveTimedOut := time.Since(failedAt) >= 500*time.Millisecond
	f.expectRows()
	id, settings := session()
	if settings != previousSettings {
		t.Errorf("the settings have changed from %s to %s", previousSettings, settings)
	}
	if id != previousID && !mayHaveTimedOut {
		t.Error("the failure has closed its connection")
	}
}
