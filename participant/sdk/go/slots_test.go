package synod

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

func gtidAt(ms int64) string { return fmt.Sprintf("00000000-%04x-7000-8000-000000000000", ms) }

func handlerAt(ms int64) *scope {
	return &scope{openedAt: time.UnixMilli(ms), deadline: time.UnixMilli(60_000), lockTimeout: 4 * time.Second}
}

func transactionAt(ms int64) *scope {
	return &scope{gtid: gtidAt(ms), deadline: time.UnixMilli(60_000), lockTimeout: 4 * time.Second}
}

func TestSlotsGoToTheOldestScopeFirst(t *testing.T) {
	var queue slotQueue
	now := time.UnixMilli(0)
	holder := queue.enqueue(transactionAt(9), 2, now)
	var waiters []*slotRequest
	for _, s := range []*scope{transactionAt(5), handlerAt(4), transactionAt(3), transactionAt(5), transactionAt(1)} {
		waiters = append(waiters, queue.enqueue(s, 2, now))
	}
	queue.withdraw(waiters[4], 2, now)
	for _, index := range []int{2, 1, 0, 3} {
		queue.release(holder.scope, 2, now)
		if holder = waiters[index]; !holder.isGranted() || len(queue.holders) != 1 {
			t.Fatalf("waiter %d is not the only holder", index)
		}
	}
}

func TestOnlyTransactionsThatWouldWaitTooLongAreRejected(t *testing.T) {
	var queue slotQueue
	expect := func(description string, s *scope, nowMS int64, isAdmitted bool) {
		waiter := queue.enqueue(s, 2, time.UnixMilli(nowMS))
		if (waiter != nil) != isAdmitted {
			t.Errorf("%s: admitted is not %v", description, isAdmitted)
		}
		if waiter != nil {
			queue.withdraw(waiter, 2, time.UnixMilli(nowMS))
		}
	}
	earlier := []*scope{transactionAt(2), transactionAt(3), transactionAt(4), transactionAt(5)}
	for _, s := range earlier {
		queue.enqueue(s, 2, time.UnixMilli(0))
	}
	urgent, child := transactionAt(9), transactionAt(9)
	urgent.deadline = time.UnixMilli(2000)
	child.origin.suspended = earlier[0]
	expect("a quarter of the lock timeout", transactionAt(9), 1000, true)
	expect("a near deadline", urgent, 1000, false)
	expect("more than a quarter", transactionAt(9), 1001, false)
	expect("the oldest", transactionAt(1), 1001, true)
	expect("a handler", handlerAt(9), 1001, true)
	expect("a holder's child", child, 1001, true)
	queue.release(earlier[0], 2, time.UnixMilli(5000))
	queue.release(earlier[1], 2, time.UnixMilli(5100))
	expect("a twentieth of the lock timeout in an old queue", transactionAt(9), 5200, true)
	expect("more than a twentieth", transactionAt(9), 5201, false)
}

func TestQueueIsStandingFromIts200thScopeUntilItIsEmpty(t *testing.T) {
	var queue slotQueue
	for _, startMS := range []int64{0, 2000} {
		var admitted []*slotRequest
		for number := range int64(240) {
			nowMS := startMS + 4*number
			if request := queue.enqueue(transactionAt(nowMS), 2, time.UnixMilli(nowMS)); request != nil {
				admitted = append(admitted, request)
			}
		}
		if waiterCount := len(admitted) - 1; waiterCount != 200 {
			t.Errorf("the queue has admitted %d waiters", waiterCount)
		}
		for _, request := range admitted {
			queue.withdraw(request, 2, time.UnixMilli(startMS+1000))
		}
	}
}

func TestBurstThatIsDrainingDoesNotBecomeAStandingQueue(t *testing.T) {
	var queue slotQueue
	var admitted []*slotRequest
	for range 150 {
		admitted = append(admitted, queue.enqueue(transactionAt(0), 2, time.UnixMilli(0)))
	}
	for nowMS := int64(10); nowMS < 1000; nowMS += 10 {
		now := time.UnixMilli(nowMS)
		for _, holder := range admitted[:2] {
			queue.release(holder.scope, 2, now)
		}
		request := queue.enqueue(transactionAt(nowMS), 2, now)
		if request == nil {
			t.Fatalf("a transaction was rejected after %d ms", nowMS)
		}
		admitted = append(admitted[2:], request)
	}
}

func TestOnlyTheYoungestTransactionsAreReportedAsHolders(t *testing.T) {
	var queue slotQueue
	var gtids []string
	for ms := range int64(70) {
		queue.enqueue(transactionAt(ms), 200, time.UnixMilli(0))
		queue.enqueue(handlerAt(ms), 200, time.UnixMilli(0))
		gtids = append(gtids, gtidAt(ms))
	}
	if holders := queue.youngestHolders(); !slices.Equal(holders, gtids[6:]) {
		t.Errorf("got %v", holders)
	}
}

func TestCalleesPassOlderInitiatorsToTheReservedSlot(t *testing.T) {
	var queue slotQueue
	now := time.UnixMilli(0)
	queue.reserveForCallees(now)
	first, second := queue.enqueue(transactionAt(1), 3, now), queue.enqueue(transactionAt(2), 3, now)
	callee := transactionAt(9)
	callee.kind = calleeScope
	if !first.isGranted() || !queue.enqueue(callee, 3, now).isGranted() {
		t.Fatal("an initiator and a callee do not hold the two slots")
	}
	if queue.release(callee, 3, time.UnixMilli(4999)); second.isGranted() {
		t.Error("initiators hold both slots during the reservation")
	}
	if queue.grantFreeSlots(3, time.UnixMilli(5000)); !second.isGranted() {
		t.Error("the reservation has not ended")
	}
}

func TestInitiatorsThatACalleeWillPassDoNotGetItRejected(t *testing.T) {
	var queue slotQueue
	queue.reserveForCallees(time.UnixMilli(0))
	for ms := range int64(3) {
		queue.enqueue(transactionAt(1+ms), 3, time.UnixMilli(0))
	}
	now := time.UnixMilli(2000)
	if queue.enqueue(transactionAt(8), 3, now) != nil {
		t.Error("an initiator was admitted")
	}
	callee := transactionAt(9)
	callee.kind = calleeScope
	if request := queue.enqueue(callee, 3, now); request == nil || !request.isGranted() {
		t.Error("the callee did not get the reserved slot")
	}
}
