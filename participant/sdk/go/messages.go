package synod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"

	"synod.example/synod/internal/standin"
)

const (
	// The agent replies to `next` and `await_commit` after 5 s at the latest.
	pollTimeout    = 10 * time.Second
	reconnectDelay = 250 * time.Millisecond
)

// Message is what a consumer receives.
type Message struct {
	Source string
	// ID is unique within the source. Use it as the idempotency key of effects outside the database.
	ID        string
	Topic     string
	Key, Body []byte
	Headers   map[string]string
	// Time is zero if the source gave none.
	Time    time.Time
	Attempt int
}

type delivery struct {
	Message
	TimeMS    *int64 `json:"time_ms"`
	BodyBytes uint32 `json:"body_bytes"`
}

func (d *delivery) message() Message {
	message := d.Message
	if d.TimeMS != nil {
		message.Time = time.UnixMilli(*d.TimeMS)
	}
	return message
}

// Consumer handles the messages of a topic. It has either Handle or HandleBatch.
type Consumer struct {
	Topic string
	// Handle must enlist its database, also to ignore a message. What it writes there takes effect exactly once, in order
	// per key. After an error, the message is retried, and in the end becomes a dead letter. See also [ErrPermanent].
	Handle func(ctx context.Context, message Message) error
	// HandleBatch is like Handle, but applies 1 to 256 messages in one local transaction. They have no duplicates, and are
	// in order per key. Success means that all of them are applied. If a batch of several fails or takes over 1 s, it is
	// rolled back, and each of its messages runs again as a batch of one. Only a message that fails alone spends an attempt.
	HandleBatch func(ctx context.Context, messages []Message) error
	// Transactional makes Handle the initiator of a global transaction, so that it can make calls, run steps and take locks,
	// and need not enlist a database. The message takes effect exactly once in all services. Timeout is that transaction's
	// deadline, and at most 300 s.
	Transactional bool
	// Database is the name of the database at the agent, if it has several.
	Database string
	// Concurrency is the number of handlers that run at once in this process. It defaults to 4. Their pool needs one
	// connection more.
	Concurrency int
	// Timeout is how long the handler may run before it fails. It defaults to 20 s.
	Timeout time.Duration
}

// Consume registers a consumer for [Client.StartWorkers]. It panics if the topic has one already, unless the consumer
// has exactly one handler, and if it is Transactional with HandleBatch.
func (c *Client) Consume(consumer Consumer) {
	if (consumer.Handle == nil) == (consumer.HandleBatch == nil) {
		panic(fmt.Sprintf("synod: the consumer of the topic %q needs either Handle or HandleBatch", consumer.Topic))
	}
	if consumer.Transactional && consumer.HandleBatch != nil {
		panic(fmt.Sprintf("synod: the consumer of the topic %q is Transactional, so it needs Handle instead of HandleBatch", consumer.Topic))
	}
	c.subscribe(subscription{
		kind:            "topic",
		name:            consumer.Topic,
		database:        consumer.Database,
		concurrency:     consumer.Concurrency,
		timeout:         consumer.Timeout,
		takesBatches:    consumer.HandleBatch != nil,
		isTransactional: consumer.Transactional,
		handle:          consumer.handle,
	})
}

func (consumer Consumer) handle(ctx context.Context, job reply) error {
	if consumer.HandleBatch == nil {
		return consumer.Handle(ctx, job.Messages[0].message())
	}
	messages := make([]Message, len(job.Messages))
	for index := range messages {
		messages[index] = job.Messages[index].message()
	}
	return consumer.HandleBatch(ctx, messages)
}

type subscription struct {
	kind, name, database string
	concurrency          int
	timeout              time.Duration
	takesBatches         bool
	isTransactional      bool
	handle               func(ctx context.Context, job reply) error
	running              *runningHandlers
}

func (c *Client) subscribe(sub subscription) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.hasWorkers {
		panic(fmt.Sprintf("synod: register the %s %q before StartWorkers", sub.kind, sub.name))
	}
	for _, known := range c.subscriptions {
		if known.kind == sub.kind && known.name == sub.name && known.database == sub.database {
			panic(fmt.Sprintf("synod: the %s %q has a handler already", sub.kind, sub.name))
		}
	}
	sub.running = &runningHandlers{scopes: map[jobIdentity]*scope{}}
	c.subscriptions = append(c.subscriptions, sub)
}

// StartWorkers runs the consumers, confirms and cancels that are registered, until ctx ends or stop is called. It returns
// when each worker has subscribed, or has failed to and keeps trying. stop waits for the running handlers, except those
// that are past their timeout. A waiting worker holds no database connection.
func (c *Client) StartWorkers(ctx context.Context) (stop func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hasWorkers = true
	if standin.IsOn() {
		// The test runs each job itself.
		return func() {}
	}
	ctx, cancel := context.WithCancel(withoutScope(ctx))
	var starting, running sync.WaitGroup
	for _, sub := range c.subscriptions {
		for number := range max(cmp.Or(sub.concurrency, 4), 1) {
			starting.Add(1)
			running.Add(1)
			go func() {
				defer running.Done()
				c.work(ctx, sub, number == 0, sync.OnceFunc(starting.Done))
			}()
		}
	}
	starting.Wait()
	return func() { cancel(); running.Wait() }
}

func (c *Client) work(ctx context.Context, sub subscription, reportsOutages bool, started func()) {
	subscribe := withTimeout(sub.timeout, withDatabase(sub.database, request{"op": "subscribe", sub.kind: sub.name}))
	if sub.takesBatches {
		subscribe["batch"] = true
	}
	if sub.isTransactional {
		subscribe["transactional"] = true
	}
	for isReported := false; ; {
		ch, _, err := c.open(ctx, subscribe, pollTimeout)
		started()
		if err == nil {
			isReported = false
			err = c.superviseWorker(ctx, ch, sub)
		}
		if err == errHung && ctx.Err() == nil {
			continue
		}
		if reportsOutages && !isReported && ctx.Err() == nil {
			c.config.Logger.WarnContext(ctx, "a worker is disconnected", sub.kind, sub.name, "error", err)
		}
		isReported = true
		if !sleep(ctx, reconnectDelay) {
			return
		}
	}
}

// superviseWorker runs [Client.serveWorker] in another goroutine, which it leaves behind with errHung if a handler hangs.
func (c *Client) superviseWorker(ctx context.Context, ch *channel, sub subscription) error {
	ended := make(chan error, 1)
	// The channel is closed after a hang, so there is at most one.
	hangs := make(chan bool, 1)
	go func() { ended <- c.serveWorker(ctx, ch, sub, hangs) }()
	select {
	case err := <-ended:
		return err
	case mayReplace := <-hangs:
		if !mayReplace {
			select {
			case <-ended:
			case <-ctx.Done():
			}
		}
		return errHung
	}
}

// serveWorker handles jobs until ctx ends or the channel fails. It continues after a handler has called runtime.Goexit.
func (c *Client) serveWorker(ctx context.Context, ch *channel, sub subscription, hangs chan<- bool) error {
	defer ch.Close()
	for {
		err := protect(func() error { return c.handleJobs(ctx, ch, sub, hangs) })
		if !errors.Is(err, errPanic) {
			return err
		}
		c.config.Logger.WarnContext(ctx, "a handler failed", sub.kind, sub.name, "error", err)
		if err != errPanic {
			// The panic came from a driver's script, so the scope is still open. The disconnect fails it.
			return err
		}
	}
}

func (c *Client) handleJobs(ctx context.Context, ch *channel, sub subscription, hangs chan<- bool) error {
	handlerCtx := context.WithoutCancel(ctx)
	// The scope of a job that has succeeded. Its `end` also asks for the next job.
	var succeeded *scope
	for ctx.Err() == nil {
		job, err := nextJob(ctx, ch, succeeded)
		succeeded = nil
		if err != nil {
			return err
		} else if len(job.Messages) == 0 && job.Step == nil {
			continue
		}
		s := c.newJobScope(handlerCtx, ch, sub, job)
		succeeded, err = s.runJob(func(ctx context.Context) error { return sub.handleWatched(ctx, s, job, hangs) })
		if err != nil {
			c.config.Logger.WarnContext(ctx, "a handler failed", sub.kind, sub.name, "error", err)
		}
	}
	if succeeded != nil {
		succeeded.report(nil)
	}
	return nil
}

// nextJob waits for a job, and returns an empty reply if there is none yet. It also ends the previous scope, unless that is nil.
func nextJob(ctx context.Context, ch *channel, previous *scope) (reply, error) {
	if previous == nil {
		return ch.request(ctx, request{"op": "next"}, pollTimeout)
	}
	req := previous.endRequest(nil)
	req["next"] = true
	job, err := ch.request(ctx, req, previous.remaining()+endGrace+pollTimeout)
	if job.Error != "" {
		// The error concerns the previous job, which the agent repeats if necessary.
		return reply{}, nil
	}
	return job, err
}

func (c *Client) newJobScope(ctx context.Context, ch *channel, sub subscription, job reply) *scope {
	kind := consumerScope
	if job.Step != nil {
		kind = stepScope
	} else if sub.isTransactional {
		kind = initiatorScope
	}
	s := c.newScope(ctx, kind, ch, job)
	s.isJob = true
	return s
}

// runJob runs the handler of messages or of a step. It returns the scope if the caller must still send its `end`, which
// can then ask for the next job. That is so after a success, unless the handler is transactional.
func (s *scope) runJob(handle func(context.Context) error) (succeeded *scope, failure error) {
	if s.kind == initiatorScope {
		return nil, s.runTransactionalJob(handle)
	}
	failure = errPanic
	// This also runs after a panic or runtime.Goexit. With [protect], each job would have to grow a new goroutine's stack.
	defer func() {
		if failure = s.closeBranches(cmp.Or(panicError(recover()), failure)); failure == nil {
			succeeded = s
			return
		}
		s.report(failure)
		hookPanic := protect(func() error { s.runAbortHooks(); return nil })
		failure = errors.Join(failure, hookPanic)
	}()
	return nil, s.perform(handle)
}

// runTransactionalJob commits or aborts the transaction of a handler, and takes its panic for an error.
func (s *scope) runTransactionalJob(handle func(context.Context) error) error {
	_, err := s.run(func(ctx context.Context) (err error) {
		defer func() { err = cmp.Or(panicError(recover()), err) }()
		return handle(ctx)
	})
	return err
}

// protect turns a panic into an error, as net/http does, so that one message cannot stop the service.
func protect(handle func() error) error {
	result := make(chan error)
	// In a goroutine of its own, which runtime.Goexit may end.
	go func() {
		err := errPanic
		defer func() { result <- cmp.Or(panicError(recover()), err) }()
		err = handle()
	}()
	return <-result
}

// panicError takes the result of recover, and returns nil if there was no panic.
func panicError(value any) error {
	if value == nil {
		return nil
	}
	return errors.Join(fmt.Errorf("%w: %v", errPanic, value), errors.New(string(debug.Stack())))
}
