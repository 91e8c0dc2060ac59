package synod

// A scope must not begin inside a local transaction, since it would stay committed after that transaction's rollback. A
// context does not show one, so the registered pools report which goroutine has begun each.

import (
	"context"
	"slices"
	"sync"
)

// localTransaction is an open transaction on a registered pool.
type localTransaction struct {
	owner func() goroutineID
	// Closed when the library rolls it back in the background, for which the application does not wait.
	cancelled <-chan struct{}
}

var openLocalTransactions = struct {
	mu  sync.Mutex
	set map[*localTransaction]struct{}
}{set: map[*localTransaction]struct{}{}}

var errInLocalTransaction = misuse("a scope began inside a local transaction, whose rollback could not undo it; begin the " +
	"scope first and use the handle that Enlist returns, or begin the local transaction with synod.Outside if it is independent" +
	"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#beginning-inside-a-local-transaction")

// TrackLocalTransaction reports that the calling goroutine has begun a transaction on the pool with ctx. Until ctx is done or
// end is called, which may happen several times, no scope can begin in that goroutine.
func (p *Pool) TrackLocalTransaction(ctx context.Context) (end func()) {
	if b := bindingOf(ctx); b.isOutside && b.suspended == nil {
		return func() {}
	}
	tx := &localTransaction{owner: currentGoroutineLater(), cancelled: ctx.Done()}
	open := &openLocalTransactions
	open.mu.Lock()
	defer open.mu.Unlock()
	open.set[tx] = struct{}{}
	return func() {
		open.mu.Lock()
		defer open.mu.Unlock()
		delete(open.set, tx)
	}
}

func checkNoLocalTransaction() error {
	open := activeLocalTransactions()
	if len(open) == 0 {
		return nil
	}
	current := currentGoroutine()
	if current != 0 && slices.ContainsFunc(open, func(tx *localTransaction) bool { return tx.owner() == current }) {
		return errInLocalTransaction
	}
	return nil
}

func activeLocalTransactions() (active []*localTransaction) {
	open := &openLocalTransactions
	open.mu.Lock()
	defer open.mu.Unlock()
	for tx := range open.set {
		select {
		case <-tx.cancelled:
		default:
			active = append(active, tx)
		}
	}
	return active
}
