package synod

// What the test mode of package synodtest needs from a scope.

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"synod.example/synod/internal/standin"
)

// The agent's default for a consumer.
const standInHandlerTimeout = 20 * time.Second

func init() {
	standin.RunJob = func(ctx context.Context, client any, kind, name string, job []byte) error {
		return client.(*Client).runTestJob(ctx, kind, name, job)
	}
	standin.EnlistMock = func(ctx context.Context) error {
		_, err := mockPool.Enlist(ctx)
		return err
	}
	standin.HasMock = func(ctx context.Context) bool {
		s := scopeOf(ctx)
		return s != nil && slices.Contains(s.usedPools(), mockPool)
	}
}

func (c *Client) connectTo(standIn standin.StandIn) *channel {
	conn := standIn.Connect(c)
	return &channel{Conn: conn, lines: bufio.NewReader(conn), isStandIn: true}
}

// standInConn returns the scope's connection to the test mode, or nil.
func (s *scope) standInConn() standin.Conn {
	if ch, isOpen := s.channel.(*channel); isOpen && ch.isStandIn {
		return ch.Conn
	}
	return nil
}

// rollBackUnlessCommitted asks the test mode for the outcome, which an end script must know there, since it commits.
func (s *scope) rollBackUnlessCommitted() (hasRolledBack bool, err error) {
	s.requesting.Lock()
	r, err := s.channel.request(context.Background(), request{"op": "decide", "undone": s.savepoints.undone()}, agentTimeout)
	s.requesting.Unlock()
	if err == nil && r.Outcome == "committed" {
		return false, nil
	}
	// The reply to `end` has the reason.
	rollBack(errors.New("the test mode has aborted the scope"), s.branches...)
	return true, err
}

func recordInTest(ctx context.Context, standIn standin.StandIn, events []encodedEvent) (query string) {
	messages := make([]Message, len(events))
	for index, event := range events {
		messages[index] = Message{Topic: event.Topic, Key: []byte(event.Key), Body: bytes.Clone(event.Body), Headers: event.Headers}
	}
	if s := scopeOf(ctx); s != nil {
		return standIn.Record(messages, s.standInConn())
	}
	return standIn.Record(messages, nil)
}

func (c *Client) runTestJob(ctx context.Context, kind, name string, encoded []byte) error {
	c.mu.Lock()
	subscriptions := c.subscriptions
	c.mu.Unlock()
	index := slices.IndexFunc(subscriptions, func(sub subscription) bool { return sub.kind == kind && sub.name == name })
	if index < 0 {
		return misuse(fmt.Sprintf("the client has no handler for the %s %q; register one first", kind, name))
	}
	sub := subscriptions[index]
	job := reply{TimeoutMS: cmp.Or(sub.timeout, standInHandlerTimeout).Milliseconds()}
	if err := job.read(bufio.NewReader(bytes.NewReader(encoded))); err != nil {
		return err
	}
	if len(job.Messages) > 1 && !sub.takesBatches {
		return misuse(fmt.Sprintf("the consumer of the topic %q has no HandleBatch; pass it one message at a time", name))
	}
	ch := c.connectTo(standin.Current())
	defer ch.Close()
	if sub.isTransactional {
		opening, err := ch.request(ctx, request{"op": "begin", "deadline_ms": job.TimeoutMS}, agentTimeout)
		if err != nil {
			return err
		}
		job.GTID = opening.GTID
		job.LockTimeoutMS = opening.LockTimeoutMS
	}
	return protect(func() error {
		s := c.newJobScope(withoutScope(ctx), ch, sub, job)
		succeeded, err := s.runJob(func(ctx context.Context) error { return sub.handle(ctx, job) })
		if succeeded != nil {
			_, err = succeeded.report(nil)
		}
		return err
	})
}

// mockPool stands for all mocks, whose statements Synod neither guards nor rolls back.
var mockPool = &Pool{
	Engine:   Postgres,
	Database: "a mock",
	MaxConns: func() int { return 0 },
	Connect:  func(context.Context, *Guard) (Branch, error) { return mockBranch{}, nil },
}

type mockBranch struct{}

func (mockBranch) Begin(context.Context, Scripts) error                  { return nil }
func (mockBranch) Exec(context.Context, string) error                    { return nil }
func (mockBranch) End(context.Context, []string, string) (string, error) { return "", nil }
func (mockBranch) Close(context.Context, error) bool                     { return false }
