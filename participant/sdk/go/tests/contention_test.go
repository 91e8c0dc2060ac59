package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5/pgxpool"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodpgx"
	"synod.example/synod/synodsql"
)

// Longer than the deadline of any test's transaction.
const neverMS = 600_000

func TestWaitForASlotEndsAtTheLockTimeout(t *testing.T) {
	f := newFixture(t, "pgx")
	f.holdOnlySlot()
	client := f.clientWithLockTimeout(100, func(request, _ message) {
		if request["op"] == "pool_wait" {
			t.Error("a transaction that holds nothing has reported its wait")
		}
	})
	f.expectError(errorOf(client.Transact(t.Context(), f.enlistAndIgnoreError)), synod.ErrRetryable, "lock_timeout_ms")
}

func TestWaitForAnExhaustedPoolEndsAtTheLockTimeout(t *testing.T) {
	f := newFixture(t, "pgx")
	config := internal.Must(pgxpool.ParseConfig(urls[synod.Postgres]))
	config.MaxConns = 2
	native := internal.Must(synodpgx.RegisterConfig(t.Context(), config, "postgres"))
	defer native.Close()
	for range 2 {
		defer internal.Must(f.pool.Conn(t.Context())).Close()
		defer internal.Must(native.Acquire(t.Context())).Release()
	}
	client := f.clientWithLockTimeout(1, func(_, _ message) {})
	enlistNative := func(ctx context.Context) error { return errorOf(synodpgx.Enlist(ctx, native)) }
	for _, work := range []func(context.Context) error{f.enlistAndIgnoreError, enlistNative} {
		_, err := client.Transact(t.Context(), work)
		f.expectError(err, synod.ErrRetryable, "exhaust the pool")
		if errors.Is(err, context.DeadlineExceeded) {
			t.Error("the error looks like the application's own deadline")
		}
	}
}

func TestWaiterReportsTheHoldersUntilItIsTheVictim(t *testing.T) {
	f := newFixture(t, "pgx")
	holder, _ := f.holdOnlySlot()
	var reportCount atomic.Int32
	client := f.clientWithLockTimeout(neverMS, func(request, reply message) {
		if request["op"] != "pool_wait" {
			return
		}
		if request["database"] != "postgres" || fmt.Sprint(request["holders"]) != "["+holder+"]" {
			t.Errorf("got %v; want the holder %s", request, holder)
		}
		if reportCount.Add(1) == 2 {
			reply["error"], reply["reason"], reply["message"] = "retry", "deadlock", "deadlock in the proxy"
		}
	})
	f.expectError(errorOf(client.Transact(t.Context(), f.lockAndEnlist)), synod.ErrRetryable, "deadlock in the proxy")
}

func TestOverloadedPoolRejectsANewTransactionAndServesItsWaiter(t *testing.T) {
	f := newFixture(t, "pgx")
	_, release := f.holdOnlySlot()
	reported := make(chan struct{})
	patient := f.clientWithLockTimeout(neverMS, func(request, reply message) {
		if request["op"] == "pool_wait" {
			reply["delay_ms"] = neverMS
			close(reported)
		}
	})
	var waiter sync.WaitGroup
	waiter.Go(func() { f.expectSuccess(errorOf(patient.Transact(t.Context(), f.lockAndEnlist))) })
	<-reported

	var isRetryOverloaded atomic.Bool
	impatient := f.clientWithLockTimeout(1, func(request, reply message) {
		if request["op"] == "retry" {
			isRetryOverloaded.Store(request["overloaded"] == true)
			delete(reply, "delay_ms")
		}
	})
	_, err := impatient.TransactWith(t.Context(), synod.Options{MaxAttempts: 2}, f.enlistAndIgnoreError)
	var own *synod.Error
	if !errors.As(err, &own) || own.Reason != "overload" || !isRetryOverloaded.Load() {
		t.Errorf("got %#v; `retry` had `overloaded`: %v", err, isRetryOverloaded.Load())
	}
	release()
	waiter.Wait()
}

func TestOnlyAKnownCauseOverridesAnEqualStatus(t *testing.T) {
	for reason, overrides := range map[string]bool{"": false, "sibling": true} {
		err := &synod.Error{Kind: synod.ErrAborted, Status: 500, Reason: reason}
		if _, _, ok := synodhttp.Override(err, 500); ok != overrides {
			t.Errorf("got %v for the reason %q", ok, reason)
		}
	}
}

// holdOnlySlot runs a transaction that keeps the pool's slot until release is called, or the test ends.
func (f fixture) holdOnlySlot() (gtid string, release func()) {
	ctx, cancel := context.WithCancel(f.Context())
	enlisted := make(chan string)
	go func() {
		defer close(enlisted)
		f.client.Transact(ctx, f.enlisted(func(ctx context.Context, _ *sql.DB) error {
			enlisted <- synod.GTID(ctx)
			<-ctx.Done()
			return ctx.Err()
		}))
	}()
	f.Cleanup(func() { <-enlisted })
	return <-enlisted, cancel
}

// clientWithLockTimeout also passes each request to inspect, which may change the reply.
func (f fixture) clientWithLockTimeout(timeoutMS int, inspect func(request, reply message)) *synod.Client {
	return f.proxiedClient(func(request, reply message) []message {
		if request["op"] == "begin" {
			reply["lock_timeout_ms"] = timeoutMS
		}
		inspect(request, reply)
		return []message{reply}
	})
}

func (f fixture) enlistAndIgnoreError(ctx context.Context) error {
	_, _ = synodsql.Enlist(ctx, f.pool)
	return nil
}

func (f fixture) lockAndEnlist(ctx context.Context) error {
	f.expectSuccess(errorOf(synod.Lock(ctx, f.Name())))
	return f.enlistAndIgnoreError(ctx)
}
