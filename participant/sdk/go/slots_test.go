package synod

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"testing"
	"time"
)

// queueStep is a step of participant/sdk/vectors/queue.json, whose README describes the fields.
type queueStep struct {
	Request, Release, Count, Parent, Rejected int64
	Kind                                      string
	Reserve                                   bool
	Holders, Reported                         []int64
	AtMS                                      int64 `json:"at_ms"`
	EveryMS                                   int64 `json:"every_ms"`
	LimitMS                                   int64 `json:"limit_ms"`
}

func TestQueueFollowsTheSharedVectors(t *testing.T) {
	var scenarios []struct {
		Name           string
		MaxConnections int `json:"max_connections"`
		Steps          []queueStep
	}
	text, err := os.ReadFile("../vectors/queue.json")
	if err := cmp.Or(err, json.Unmarshal(text, &scenarios)); err != nil {
		t.Fatal(err)
	}
	for _, scenario := range scenarios {
		t.Run(scenario.Name, func(t *testing.T) {
			run := queueRun{limit: scenario.MaxConnections, requests: map[int64]*slotRequest{}}
			for _, step := range scenario.Steps {
				run.check(t, step)
			}
		})
	}
}

type queueRun struct {
	queue    slotQueue
	limit    int
	nowMS    int64
	requests map[int64]*slotRequest
}

func (r *queueRun) check(t *testing.T, step queueStep) {
	r.nowMS = cmp.Or(step.AtMS, r.nowMS)
	var rejectedCount int64
	for offset := range cmp.Or(step.Count, 1) {
		now := time.UnixMilli(r.nowMS)
		if step.Reserve {
			r.queue.reserveForCallees(now)
		} else if step.Release != 0 {
			if request := r.requests[step.Release+offset]; request != nil {
				r.queue.withdraw(request, r.limit, now)
			}
		} else if request := r.queue.enqueue(r.newScope(step, step.Request+offset), r.limit, now); request != nil {
			r.requests[step.Request+offset] = request
		} else {
			rejectedCount++
		}
		r.nowMS += step.EveryMS
	}
	var holders []int64
	for holder := range r.queue.holders {
		holders = append(holders, holder.openedAt.UnixMilli())
	}
	slices.Sort(holders)
	if rejectedCount != step.Rejected || step.Holders != nil && !slices.Equal(holders, step.Holders) {
		t.Fatalf("after %+v, %d are rejected, and the holders are %v", step, rejectedCount, holders)
	}
	if reported := r.queue.youngestHolders(); step.Reported != nil {
		if reported[0] != gtidAt(step.Reported[0]) || reported[len(reported)-1] != gtidAt(step.Reported[1]) {
			t.Errorf("reported %v", reported)
		}
	}
}

func (r *queueRun) newScope(step queueStep, number int64) *scope {
	s := &scope{
		kind:        map[string]scopeKind{"callee": calleeScope, "handler": consumerScope}[step.Kind],
		openedAt:    time.UnixMilli(number),
		deadline:    time.UnixMilli(60_000),
		lockTimeout: time.Duration(cmp.Or(step.LimitMS, 4000)) * time.Millisecond,
	}
	if s.kind != consumerScope {
		s.gtid = gtidAt(number)
	}
	if parent := r.requests[step.Parent]; parent != nil {
		s.origin.suspended = parent.scope
	}
	return s
}

func gtidAt(ms int64) string { return fmt.Sprintf("00000000-%04x-7000-8000-000000000000", ms) }
