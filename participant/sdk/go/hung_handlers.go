package synod

// Nothing can stop a goroutine that ignores its context. A handler that is still running shortly after its timeout is
// therefore hung: its scope is abandoned, its worker is replaced, and its message is not handled again in this process
// until it returns.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// How long after its timeout a handler counts as hung. The agent waits 1 s for its `end`.
	hangDelay = 250 * time.Millisecond
	// Each hung handler keeps a goroutine, and whatever that is blocked on. The protocol prescribes this limit.
	maxHungHandlers = 32
)

const stillRunning = "the handler of an earlier attempt is still running in this process"

var errHung = errors.New(stillRunning + ", past its timeout; give its blocking calls a timeout, or pass them its context")

// jobIdentity is a message's source and id, or the key of a confirm or cancel.
type jobIdentity struct{ source, id string }

func identitiesOf(job reply) (identities []jobIdentity) {
	if job.Step != nil {
		return []jobIdentity{{id: job.Step.Key}}
	}
	for _, message := range job.Messages {
		identities = append(identities, jobIdentity{message.Source, message.ID})
	}
	return identities
}

// runningHandlers has the handlers of one consumer or step that are running in this process.
type runningHandlers struct {
	mu        sync.Mutex
	scopes    map[jobIdentity]*scope
	hungCount int
}

// admit records a job as running until leave is called, or returns an error if a part of it is running already.
func (r *runningHandlers) admit(identities []jobIdentity, s *scope) (leave func(), err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, identity := range identities {
		if earlier := r.scopes[identity]; earlier != nil {
			return nil, refusalAfter(earlier)
		}
	}
	// The other messages of a hung batch must be able to run again alone.
	if len(identities) > 1 {
		return func() {}, nil
	}
	r.scopes[identities[0]] = s
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.scopes, identities[0])
	}, nil
}

// countHung changes the number of hung handlers, and returns it.
func (r *runningHandlers) countHung(change int) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hungCount += change
	return r.hungCount
}

func refusalAfter(earlier *scope) error {
	// Neither the loss of the earlier attempt's agent nor an outage of its database is the message's fault.
	if earlier.remaining() > 0 {
		return retryable(stillRunning)
	}
	if earlier.stall.Load() != nil {
		return retryable(stillRunning + ", because its pool provided no connection in time")
	}
	return errHung
}

// handleWatched runs a job's handler. If that hangs, it sends to hangs whether the worker may be replaced.
func (sub subscription) handleWatched(ctx context.Context, s *scope, job reply, hangs chan<- bool) error {
	leave, err := sub.running.admit(identitiesOf(job), s)
	if err != nil {
		return err
	}
	defer leave()

	abandoned := make(chan struct{})
	watchdog := time.AfterFunc(s.remaining()+hangDelay, func() {
		defer close(abandoned)
		mayReplace := sub.running.countHung(1) <= maxHungHandlers
		sub.logHang(s.client, mayReplace)
		hangs <- mayReplace
		s.abandon()
	})
	defer func() {
		if !watchdog.Stop() {
			// The scope must not be closed while it is being abandoned.
			<-abandoned
			sub.running.countHung(-1)
		}
	}()
	return sub.handle(ctx, job)
}

func (sub subscription) logHang(c *Client, mayReplace bool) {
	if mayReplace {
		c.config.Logger.Warn("a handler is still running after its timeout; replacing its worker", sub.kind, sub.name)
		return
	}
	message := fmt.Sprintf("a handler is still running after its timeout, and so are %d others, so its worker is not "+
		"replaced; give their blocking calls a timeout, and restart the process", maxHungHandlers)
	c.config.Logger.Error(message, sub.kind, sub.name)
}

// abandon ends the scope of a hung handler from another goroutine, and frees its connections for other scopes.
func (s *scope) abandon() {
	timeout := &appError{Message: "the handler is still running after its timeout", TimedOut: true}
	s.requesting.Lock()
	req := s.endRequest(errDeadline)
	req["error"] = cmp.Or(s.stall.Load(), timeout)
	// The agent takes a lost connection for a failure too.
	_, _ = s.channel.request(context.Background(), req, agentTimeout)
	s.channel.Close()
	s.requesting.Unlock()

	s.enlisting.Lock()
	defer s.enlisting.Unlock()
	for _, e := range s.branches {
		if branch, ok := e.branch.(AbandonableBranch); ok {
			branch.Abandon()
			e.pool.releaseSlot(s)
		} else {
			rollBack(errDeadline, e)
		}
	}
}
