package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"testing"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

func TestLoginThatAProxyClosesIsRetryable(t *testing.T) {
	f := newFixture(t, "pgx")
	pool := unreachablePool(t, func() {})
	_, err := f.client.TransactWith(t.Context(), synod.Options{MaxAttempts: 1}, func(ctx context.Context) error {
		return errorOf(synodsql.Enlist(ctx, pool))
	})
	f.expectError(err, synod.ErrRetryable, "EOF")
}

func TestDriverThatBlocksPastTheTimeoutCostsAMessageNoAttempt(t *testing.T) {
	f := newFixture(t, "pgx")
	released := make(chan struct{})
	pool := unreachablePool(t, func() { <-released })
	f.client.Consume(synod.Consumer{
		Topic: "blocked", Database: "postgres", Concurrency: 1, Timeout: 5 * time.Second,
		Handle: func(ctx context.Context, _ synod.Message) error { return errorOf(synodsql.Enlist(ctx, pool)) },
	})
	stop := f.client.StartWorkers(t.Context())
	defer stop()
	defer close(released)

	internal.Must(f.unregistered.Exec("SELECT synod.publish('blocked', 'body')"))
	const failure = "SELECT failed_count FROM synod.synod_outbox WHERE topic = 'blocked' AND reason ~ 'timed out|in time'"
	failedCount := -1
	for errors.Is(f.unregistered.QueryRow(failure).Scan(&failedCount), sql.ErrNoRows) {
		time.Sleep(100 * time.Millisecond)
	}
	if failedCount != 0 {
		t.Errorf("the message has spent %d attempts", failedCount)
	}
}

// unreachablePool returns a pool whose logins fail once wait has returned.
func unreachablePool(t *testing.T, wait func()) *sql.DB {
	dialect := synodsql.Dialect{Engine: synod.Postgres}
	pool := internal.Must(synodsql.RegisterConnector(unreachableConnector(wait), dialect, "postgres"))
	t.Cleanup(func() { pool.Close() })
	return pool
}

type unreachableConnector func()

func (wait unreachableConnector) Connect(context.Context) (driver.Conn, error) {
	wait()
	return nil, io.EOF
}

func (unreachableConnector) Driver() driver.Driver { return nil }
