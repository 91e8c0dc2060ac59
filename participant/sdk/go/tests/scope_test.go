package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

func TestErrorsAreRecognizedByType(t *testing.T) {
	deadlock := &mysql.MySQLError{Number: 1213}
	inDoubt := &synod.Error{Kind: synod.ErrInDoubt, GTID: "another transaction"}
	f := newFixture(t, "mysql")
	for _, test := range []struct {
		failure  error
		attempts int
	}{
		{deadlock, 2},
		{errors.Join(errFailed, fmt.Errorf("wrapped: %w", deadlock)), 2},
		{errors.Join(&synod.Error{Kind: synod.ErrAborted}, deadlock), 2},
		{errors.Join(errFailed, mysql.ErrInvalidConn), 2},
		{errors.Join(errFailed, &pgconn.PgError{Code: "40001"}), 2},
		{errors.Join(errFailed, synod.ErrRetryable), 2},
		{errors.New(deadlock.Error()), 1},
		{errors.New("invalid connection"), 1},
		{errors.New("conn closed"), 1},
		{io.ErrUnexpectedEOF, 1},
		{errors.Join(deadlock, synod.ErrPermanent), 1},
		{errors.Join(synod.ErrRetryable, synod.ErrUsage), 1},
		{errors.Join(synod.ErrRetryable, inDoubt), 1},
	} {
		attempts := 0
		work := f.enlisted(func(context.Context, *sql.DB) error {
			attempts++
			return test.failure
		})
		_, err := f.client.TransactWith(t.Context(), synod.Options{MaxAttempts: 2}, work)
		if attempts != test.attempts || err == nil || errors.Is(err, synod.ErrInDoubt) {
			t.Errorf("%q gave %q after %d attempts", test.failure, err, attempts)
		}
	}
}

func TestRunningNestedWorkPreventsTheCommit(t *testing.T) {
	f := newFixture(t, "pgx")
	debited := make(chan error)
	transfer := f.enlisted(func(ctx context.Context, db *sql.DB) error {
		debited <- insert(ctx, db, "debit")
		<-ctx.Done()
		return errorOf(db.Exec(insertSQL("credit")))
	})
	var nested sync.WaitGroup
	f.expectMisuse(f.run(func(ctx context.Context) error {
		nested.Go(func() { f.expectMisuse(errorOf(f.client.Transact(ctx, transfer)), "had ended") })
		return <-debited
	}), "still running")
	nested.Wait()
	f.expectRows()
}

func TestBarrierInATryGetsTheLastConnection(t *testing.T) {
	f := newFixture(t, "pgx")
	try := synod.RegisterStep(f.client, synod.Step[string, any]{
		Name:     "guarded",
		Database: "postgres",
		Try: func(ctx context.Context, step synod.StepInfo, id string) (any, error) {
			request := synod.BarrierRequest{ID: step.ID, Phase: synod.Try, Database: "postgres"}
			return synod.Barrier(ctx, f.client, request, func(ctx context.Context) (any, error) {
				return nil, insert(ctx, internal.Must(synodsql.Enlist(ctx, f.pool)), id)
			})
		},
		Cancel: func(context.Context, synod.StepInfo, string) error { return nil },
	})
	var ids []string
	var requests sync.WaitGroup
	for number := range 50 {
		id := fmt.Sprint(number)
		ids = append(ids, id)
		work := f.enlisted(func(ctx context.Context, _ *sql.DB) error { return errorOf(try(ctx, id)) })
		requests.Go(func() {
			f.expectSuccess(errorOf(f.client.TransactWith(t.Context(), synod.Options{Deadline: 2 * time.Minute}, work)))
		})
	}
	requests.Wait()
	f.expectRows(ids...)
}

func TestConsumerCannotWriteOnThePool(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		topic := "careless." + f.driver
		retried := make(chan error, 10)
		handle := func(ctx context.Context, message synod.Message) error {
			err := insert(ctx, internal.Must(synodsql.Enlist(ctx, f.pool)), "enlisted")
			if message.Attempt == 1 {
				f.expectMisuse(insert(ctx, f.pool, "pool"), notEnlisted)
			} else {
				retried <- err
			}
			return nil
		}
		f.client.Consume(synod.Consumer{Topic: topic, Database: string(f.engine), Handle: handle})
		stop := f.client.StartWorkers(t.Context())
		tx := internal.Must(f.pool.BeginTx(t.Context(), nil))
		f.expectSuccess(synodsql.Publish(t.Context(), tx, f.engine, synod.Event{Topic: topic}))
		f.expectSuccess(tx.Commit())
		f.expectSuccess(<-retried)
		stop()
		f.expectRows("enlisted")
	})
}
