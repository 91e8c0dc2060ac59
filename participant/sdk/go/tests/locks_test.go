package tests

// A lock precedes the snapshots that it protects.

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

func TestLockReportsWhetherABranchHasStatements(t *testing.T) {
	f := newRecordingFixture(t, "pgx")
	f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
		hasStatements := func() any {
			internal.Must(synod.Lock(ctx, "billing"))
			return f.latest("lock")["branches"].(message)["postgres"].(message)["has_statements"]
		}
		tx := internal.Must(db.Begin())
		f.expectJSON(hasStatements(), "false")
		f.expectSuccess(insert(ctx, tx, "first"))
		f.expectJSON(hasStatements(), "true")
		return tx.Commit()
	}))
}

func TestReadBesideTheWaitForALockNeverMissesThePreviousHoldersWrite(t *testing.T) {
	for _, isEnlisted := range []bool{false, true} {
		f, holder := newFixture(t, "mysql"), newFixture(t, "mysql")
		isHeld, isRequested := make(chan struct{}), make(chan struct{})
		previous := make(chan error)
		go func() {
			previous <- holder.transact(func(ctx context.Context, db *sql.DB) error {
				internal.Must(synod.Lock(ctx, f.Name()))
				close(isHeld)
				<-isRequested
				// A read that did not wait for the lock would run in this time.
				time.Sleep(300 * time.Millisecond)
				return insert(ctx, db, "invoice")
			})
		}()
		<-isHeld

		var invoices int
		_, err := f.client.Transact(t.Context(), func(ctx context.Context) error {
			if isEnlisted {
				internal.Must(synodsql.Enlist(ctx, f.pool))
			}
			locked := make(chan error)
			go func() { locked <- errorOf(synod.Lock(ctx, f.Name())) }()
			time.Sleep(100 * time.Millisecond)
			close(isRequested)
			db := internal.Must(synodsql.Enlist(ctx, f.pool))
			return errors.Join(db.QueryRow("SELECT count(*) FROM log").Scan(&invoices), <-locked)
		})
		f.expectSuccess(<-previous)
		if err != nil {
			// On a busy machine, the read can precede the request for the lock.
			f.expectError(err, synod.ErrAborted, "snapshot")
		} else {
			expectEqual(t, []int{invoices}, 1)
		}
	}
}
