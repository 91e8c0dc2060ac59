package tests

import (
	"context"
	"database/sql"
	"errors"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodsql"
)

// expectOutcome checks the results of Transact, which must agree with each other.
func (f fixture) expectOutcome(result synod.Result, err error, want synod.Outcome) {
	f.Helper()
	agreesOnCommit := (err == nil) == (want == synod.Committed)
	agreesOnDoubt := errors.Is(err, synod.ErrInDoubt) == (want == synod.InDoubt)
	if result.Outcome != want || !agreesOnCommit || !agreesOnDoubt {
		f.Errorf("got %+v and %v; want %s", result, err, want)
	}
}

// expectCommitDespite calls interrupt when the agent has committed, and delivers that reply only after ctx has ended.
func (f fixture) expectCommitDespite(ctx context.Context, interrupt func()) {
	client := f.proxiedClient(onReplyTo("end", func(reply message) []message {
		interrupt()
		<-ctx.Done()
		return []message{reply}
	}))
	result, err := client.Transact(ctx, f.enlisted(insertWork))
	f.expectOutcome(result, err, synod.Committed)
	f.expectRows("work")
}

func TestCancellationDoesNotHideTheCommit(t *testing.T) {
	newFixture(t, "pgx").expectCommitDespite(context.WithCancel(t.Context()))
}

// expiringContext has a deadline that passes when its parent is cancelled, so that no test races with a timer.
type expiringContext struct{ context.Context }

func (expiringContext) Deadline() (time.Time, bool) { return time.Now().Add(time.Minute), true }
func (expiringContext) Value(any) any               { return nil }

func (c expiringContext) Err() error {
	if c.Context.Err() != nil {
		return context.DeadlineExceeded
	}
	return nil
}

func TestDeadlineDoesNotHideTheCommit(t *testing.T) {
	ctx, expire := context.WithCancel(t.Context())
	newFixture(t, "pgx").expectCommitDespite(expiringContext{ctx}, expire)
}

func TestFailedErrgroupDoesNotHideTheCommit(t *testing.T) {
	f := newFixture(t, "pgx")
	group, ctx := errgroup.WithContext(t.Context())
	group.Go(func() error {
		f.expectCommitDespite(ctx, func() { group.Go(func() error { return errFailed }) })
		return nil
	})
	f.expectError(group.Wait(), errFailed, "")
}

// An errgroup cancels its context with the first error, which may be that of another transaction.
func TestCauseOfACancellationIsNotTheOutcome(t *testing.T) {
	f := newFixture(t, "pgx")
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	result, err := f.client.Transact(ctx, f.enlisted(func(ctx context.Context, db *sql.DB) error {
		defer cancel(&synod.Error{Kind: synod.ErrInDoubt, GTID: "another transaction"})
		return insertWork(ctx, db)
	}))
	f.expectOutcome(result, err, synod.Aborted)

	// This transaction is cancelled before it begins.
	result, err = f.client.Transact(ctx, f.enlisted(insertWork))
	f.expectOutcome(result, err, synod.Aborted)
	f.expectRows()
}

func TestAbortHooksRunInAFailedConsumer(t *testing.T) {
	f := newFixture(t, "pgx")
	const topic = "abort.hooks"
	events := make(chan string, 10)
	handle := func(ctx context.Context, message synod.Message) error {
		synod.AfterAbort(ctx, func() {
			events <- "hook"
			panic("a hook must not stop the worker")
		})
		err := f.enlisted(insertWork)(ctx)
		events <- "handler"
		if message.Attempt == 1 {
			return errFailed
		}
		return err
	}
	f.client.Consume(synod.Consumer{Topic: topic, Database: string(f.engine), Concurrency: 1, Handle: handle})
	stop := f.client.StartWorkers(t.Context())
	tx := internal.Must(f.pool.BeginTx(t.Context(), nil))
	f.expectSuccess(synodsql.Publish(t.Context(), tx, f.engine, synod.Event{Topic: topic}))
	f.expectSuccess(tx.Commit())
	for _, want := range []string{"handler", "hook", "handler"} {
		if got := <-events; got != want {
			t.Fatalf("got the %s; want the %s", got, want)
		}
	}
	stop()
	if len(events) != 0 {
		t.Error("a hook ran after the commit")
	}
	f.expectRows("work")
}

func TestResultDescribesTheLastAttempt(t *testing.T) {
	f := newFixture(t, "pgx")
	for outcome, lastError := range map[synod.Outcome]error{synod.Committed: nil, synod.Aborted: errFailed} {
		var gtids []string
		result, err := f.client.TransactWith(t.Context(), synod.Options{MaxAttempts: 2}, func(ctx context.Context) error {
			nested, _ := f.client.Transact(ctx, f.enlisted(insertWork))
			if nested.Outcome != synod.Pending {
				t.Errorf("a nested transaction is %s", nested.Outcome)
			}
			if gtids = append(gtids, nested.GTID); len(gtids) == 1 {
				return synod.ErrRetryable
			}
			return lastError
		})
		f.expectOutcome(result, err, outcome)
		if len(gtids) != 2 || result.GTID != gtids[1] {
			t.Errorf("got %s after the attempts %v", result.GTID, gtids)
		}
		if outcome == synod.Committed {
			f.expectRows("work")
		} else {
			f.expectRows()
		}
	}
}
