package tests

import (
	"context"
	"database/sql"
	"sync"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
)

func TestIndependentTransactionsFinishWhenTheirParentsHaveAllSlots(t *testing.T) {
	f := newFixture(t, "pgx")
	ids := []string{"a", "b", "c", "d"}
	var requests sync.WaitGroup
	for _, id := range ids {
		independent := f.enlisted(func(ctx context.Context, db *sql.DB) error { return insert(ctx, db, id) })
		requests.Go(func() {
			f.expectSuccess(f.transact(func(ctx context.Context, _ *sql.DB) error {
				return errorOf(f.client.Transact(synod.Outside(ctx), independent))
			}))
		})
	}
	requests.Wait()
	f.expectRows(ids...)
}

func TestIndependentTransactionsLeaveAConnectionForTheirOutsideWork(t *testing.T) {
	f := newFixture(t, "pgx")
	f.pool.SetMaxOpenConns(3)
	ids := []string{"a", "b", "c", "d"}
	f.expectSuccess(f.transact(func(ctx context.Context, _ *sql.DB) error {
		var children sync.WaitGroup
		for _, id := range ids {
			independent := f.enlisted(func(ctx context.Context, _ *sql.DB) error {
				return insert(synod.Outside(ctx), f.pool, id)
			})
			children.Go(func() { f.expectSuccess(errorOf(f.client.Transact(synod.Outside(ctx), independent))) })
		}
		children.Wait()
		return nil
	}))
	f.expectRows(ids...)
}

func TestConnectionWhoseRollbackWasRejectedIsNotReused(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		conn := internal.Must(f.pool.Conn(f.Context()))
		// No scope could begin in the goroutine of this transaction.
		f.expectSuccess(inGoroutine(func() error { return errorOf(conn.ExecContext(f.Context(), "BEGIN")) }))
		f.expectMisuse(f.run(func(ctx context.Context) error {
			return errorOf(conn.ExecContext(ctx, "ROLLBACK"))
		}), notEnlisted)
		conn.Close()
		if f.pool.Stats().Idle > 0 {
			f.Fatal("the connection is back in the pool with its transaction open")
		}
		f.expectRows()
	})
}
