package tests

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"

	"synod.example/synod"
)

// reserveWithHook adds a hook that writes "ITEM seen" if it can read the reservation, and otherwise "ITEM missed".
func (f fixture) reserveWithHook(ctx context.Context, item string) error {
	return errors.Join(f.reserve(ctx, item), synod.AfterCommit(ctx, func(ctx context.Context) error {
		if f.pool.QueryRowContext(ctx, "SELECT id FROM log WHERE id = '"+item+"'").Scan(new(string)) != nil {
			return insert(ctx, f.pool, item+" missed")
		}
		return insert(ctx, f.pool, item+" seen")
	}))
}

func TestHooksRunOnlyAfterTheirOwnCommit(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		reserve := f.serve("http", synod.Optional, f.reserveWithHook)
		for _, action := range []itemFunc{reserve, f.reserveWithHook} {
			f.expectError(f.run(func(ctx context.Context) error {
				f.expectSuccess(action(ctx, "aborted"))
				return errFailed
			}), errFailed, "")
		}
		f.expectSuccess(reserve(f.Context(), "alone"))
		f.expectSuccess(f.run(func(ctx context.Context) error {
			callCtx, discard := synod.Discardable(ctx)
			return errors.Join(reserve(callCtx, "discarded"), discard(), reserve(ctx, "kept"))
		}))
		f.expectSuccess(f.client.WaitForHooks(f.Context()))
		f.expectRows("alone", "alone seen", "kept", "kept seen")
	})
}

func TestCalleeWithoutAWriteRunsItsHooks(t *testing.T) {
	f := newFixture(t, "pgx")
	handle := func(ctx context.Context, item string) error {
		return synod.AfterCommit(ctx, func(ctx context.Context) error { return insert(ctx, f.pool, item) })
	}
	f.expectSuccess(f.runEach(f.serve("grpc", synod.Required, handle), f.serve("http", synod.ReadOnly, handle)))
	f.expectSuccess(f.client.WaitForHooks(t.Context()))
	f.expectRows("0", "1")
}

func TestHooksSurviveALostAgentAndAPanic(t *testing.T) {
	f := newFixture(t, "pgx")
	var waitCount, reportCount atomic.Int32
	f.client = f.proxiedClient(func(request, reply message) []message {
		if request["op"] == "hook_failed" {
			reportCount.Add(1)
		} else if request["op"] == "await_commit" && waitCount.Add(1) <= 2 {
			return nil
		}
		return []message{reply}
	})
	f.expectSuccess(f.runEach(f.serve("http", synod.Required, func(ctx context.Context, item string) error {
		return errors.Join(synod.AfterCommit(ctx, func(context.Context) error { panic(errFailed) }), f.reserveWithHook(ctx, item))
	})))
	f.expectSuccess(f.client.WaitForHooks(t.Context()))
	f.expectRows("0", "0 seen")
	if count := reportCount.Load(); count != 1 {
		t.Errorf("the failure was reported %d times", count)
	}
}

func TestExpiredHooksAreReportedAndDoNotRun(t *testing.T) {
	f := newFixture(t, "pgx")
	var reportCount atomic.Int32
	f.client = f.proxiedClient(func(request, reply message) []message {
		switch request["op"] {
		case "end":
			reply["timeout_ms"] = 50
		case "await_commit":
			delete(reply, "outcome")
		case "hook_failed":
			reportCount.Add(1)
		}
		return []message{reply}
	})
	f.expectSuccess(f.runEach(f.serve("http", synod.Required, f.reserveWithHook)))
	f.expectSuccess(f.client.WaitForHooks(t.Context()))
	f.expectRows("0")
	if count := reportCount.Load(); count != 1 {
		t.Errorf("the expiry was reported %d times", count)
	}
}

func TestCallFailsAtTheLimitOfWaitingHooks(t *testing.T) {
	f := newFixture(t, "pgx")
	mayFinish := make(chan error)
	block := f.serve("http", synod.Required, func(ctx context.Context, _ string) error {
		return synod.AfterCommit(ctx, func(context.Context) error { return <-mayFinish })
	})
	for range 256 / 32 {
		f.expectSuccess(f.runEach(slices.Repeat([]itemFunc{block}, 32)...))
	}
	reserve := f.serve("http", synod.Required, f.reserveWithHook)
	f.expectError(f.runEach(reserve), synod.ErrRetryable, "256 calls are waiting")
	f.expectRows()

	close(mayFinish)
	f.expectSuccess(f.client.WaitForHooks(t.Context()))
	f.expectSuccess(f.runEach(reserve))
	f.expectSuccess(f.client.WaitForHooks(t.Context()))
	f.expectRows("0", "0 seen")
}
