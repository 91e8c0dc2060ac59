package synod

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"synod.example/synod/internal/standin"
)

const (
	// The agent replies to `next` and `await_commit` after 5 s at the latest.
	pollTimeout    = 10 * time.Second
	reconnectDelay = 250 * time.Millisecond
)

// Event is a message to publish. Publishing is one SQL statement, so it works in any local transaction.
type Event struct {
	Topic string
	// Messages with the same topic and key are delivered in the order of their commits.
	Key string
	// Body is sent as it is if it is a []byte or a string, and otherwise as JSON.
	Body    any
	Headers map[string]string
	// DeliverAt delays the message.
	DeliverAt time.Time
	// Schema is the PostgreSQL schema of Synod's tables, if it is not "synod".
	Schema string
}

// SQL returns the statement that publishes the event. In a transaction, it adds the trace context. In the test mode, it
// records the event, and returns a statement without an effect.
func (e Event) SQL(ctx context.Context, engine Engine) (query string, args []any, err error) {
	headers := map[string]string{}
	if s := scopeOf(ctx); s != nil {
		headers = s.client.traceHeaders(ctx)
	}
	var body []byte
	switch value := e.Body.(type) {
	case []byte:
		body = append([]byte{}, value...)
	case string:
		body = []byte(value)
	default:
		headers["content-type"] = "application/json"
		if body, err = json.Marshal(value); err != nil {
			return "", nil, err
		}
	}
	maps.Copy(headers, e.Headers)
	if standIn := standin.Current(); standIn != nil {
		return recordInTest(ctx, standIn, Message{Topic: e.Topic, Key: []byte(e.Key), Body: body, Headers: headers}), nil, nil
	}
	encoded, err := json.Marshal(headers)
	var key, due any
	if e.Key != "" {
		key = e.Key
	}
	if !e.DeliverAt.IsZero() {
		due = e.DeliverAt.UTC().Format("2006-01-02 15:04:05.999999")
	}
	query = "CALL synod_publish(?, ?, ?, ?, ?)"
	if engine == Postgres {
		query = `SELECT "` + strings.ReplaceAll(cmp.Or(e.Schema, "synod"), `"`, `""`) +
			`".publish($1::text, $2::bytea, $3::text, $4::text::jsonb, $5::text::timestamp AT TIME ZONE 'UTC')`
	}
	return query, []any{e.Topic, body, key, string(encoded), due}, err
}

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
	TimeMS *int64 `json:"time_ms"`
}

// Consumer handles the messages of a topic.
type Consumer struct {
	Topic string
	// Handle must enlist its database, also to ignore a message. What it writes there takes effect exactly once, in order
	// per key. After an error, the message is retried, and in the end becomes a dead letter. See also [ErrPermanent].
	Handle func(ctx context.Context, message Message) error
	// Database is the name of the database at the agent, if it has several.
	Database string
	// Concurrency is the number of handlers that run at once in this process. It defaults to 4. Their pool needs one
	// connection more.
	Concurrency int
	// Timeout is how long Handle may run before it fails. It defaults to 20 s.
	Timeout time.Duration
}

// Consume registers a consumer for [Client.StartWorkers]. It panics if the topic has one already.
func (c *Client) Consume(consumer Consumer) {
	c.subscribe(subscription{"topic", consumer.Topic, consumer.Database, consumer.Concurrency, consumer.Timeout,
		func(ctx context.Context, job reply) error {
			if ms := job.Delivery.TimeMS; ms != nil {
				job.Delivery.Time = time.UnixMilli(*ms)
			}
			return consumer.Handle(ctx, job.Delivery.Message)
		}})
}

type subscription struct {
	kind, name, database string
	concurrency          int
	timeout              time.Duration
	handle               func(ctx context.Context, job reply) error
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
	c.subscriptions = append(c.subscriptions, sub)
}

// StartWorkers runs the consumers, confirms and cancels that are registered, until ctx ends or stop is called. It returns
// when each worker has subscribed, or has failed to and keeps trying. stop waits for the running handlers. A waiting
// worker holds no database connection.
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
	for isReported := false; ; {
		ch, _, err := c.open(ctx, subscribe, pollTimeout)
		started()
		if err == nil {
			isReported = false
			err = c.handleJobs(ctx, ch, sub)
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

func (c *Client) handleJobs(ctx context.Context, ch *channel, sub subscription) error {
	defer ch.Close()
	for ctx.Err() == nil {
		job, err := ch.request(ctx, request{"op": "next"}, pollTimeout)
		if err != nil {
			return err
		} else if job.Delivery == nil && job.Step == nil {
			continue
		}
		if err := c.runJob(context.WithoutCancel(ctx), ch, sub, job); err != nil {
			c.config.Logger.WarnContext(ctx, "a handler failed", sub.kind, sub.name, "error", err)
		}
	}
	return nil
}

// runJob runs the handler of a message or step in a scope, and returns its failure.
func (c *Client) runJob(ctx context.Context, ch *channel, sub subscription, job reply) error {
	kind := consumerScope
	if job.Step != nil {
		kind = stepScope
	}
	s := c.newScope(ctx, kind, ch, job)
	handle := func(ctx context.Context) error { return sub.handle(ctx, job) }
	_, failure, _ := s.conclude(protect(func() error { return s.perform(handle) }))
	if failure == nil {
		return nil
	}
	hookPanic := protect(func() error { s.runAbortHooks(); return nil })
	return errors.Join(failure, hookPanic)
}

// protect turns a panic into an error, as net/http does, so that one message cannot stop the service.
func protect(handle func() error) error {
	result := make(chan error)
	// In a goroutine of its own, which runtime.Goexit may end.
	go func() {
		err := errPanic
		defer func() {
			if value := recover(); value != nil {
				err = errors.Join(fmt.Errorf("%w: %v", errPanic, value), errors.New(string(debug.Stack())))
			}
			result <- err
		}()
		err = handle()
	}()
	return <-result
}
