package synodtest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"testing"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// TestMode makes all clients of the process work without an agent. Each scope is then a local transaction, a route that
// joins runs without a header, and a call needs only a 2xx response. Messages, confirms and cancels wait until the test asks
// for them. It is safe for concurrent use.
type TestMode struct{ agent *agent }

// EnableTestMode turns a [TestMode] on for the rest of the process, and is meant for TestMain. Parallel tests share it. It
// panics in a program that `go test` has not built.
func EnableTestMode() *TestMode {
	if !testing.Testing() {
		panic("synodtest: the test mode gives up atomicity across services, so only a test can turn it on")
	}
	mode := &TestMode{newAgent()}
	if outer, ok := standin.Current().(*agent); ok {
		outer.mu.Lock()
		defer outer.mu.Unlock()
		maps.Copy(mode.agent.redirections, outer.redirections)
	}
	standin.Set(mode.agent)
	return mode
}

// StartTestMode turns a [TestMode] on until the test ends. It begins with no messages, even inside another one. It
// affects the whole process, so it panics in a parallel test, as t.Setenv does.
func StartTestMode(t testing.TB) *TestMode {
	t.Helper()
	// Only for its check that the test is not parallel, and does not become so.
	t.Setenv("PATH", os.Getenv("PATH"))
	outer := standin.Current()
	t.Cleanup(func() { standin.Set(outer) })
	return EnableTestMode()
}

// Redirect makes the scopes of a registered pool savepoints in the test's open transaction on that pool, one scope at a
// time. tx is a pgx.Tx, an *sql.Tx or a wrapper of one, or the *gorm.DB that Begin returns. Redirect panics otherwise.
func (m *TestMode) Redirect(tx any) {
	m.checkOn()
	redirection := standin.Locate(tx)
	if redirection == nil {
		panic(fmt.Sprintf("synodtest: cannot redirect to a %T that is not an open transaction on a registered pool", tx))
	}
	m.agent.mu.Lock()
	defer m.agent.mu.Unlock()
	m.agent.redirections[redirection.Pool] = redirection
}

// Published returns the messages that a Publish function was given and that no rollback has undone, oldest first. With
// topics, it returns only theirs.
func (m *TestMode) Published(topics ...string) []synod.Message {
	return slices.DeleteFunc(m.agent.outbox.list(), func(message synod.Message) bool {
		return len(topics) > 0 && !slices.Contains(topics, message.Topic)
	})
}

// Consume runs the client's consumer of the message's topic once, and returns its error after the rollback. The message is
// one of [TestMode.Published], or the test's own, which needs only a Topic.
func (m *TestMode) Consume(ctx context.Context, client *synod.Client, message synod.Message) error {
	return m.ConsumeBatch(ctx, client, []synod.Message{message})
}

// ConsumeBatch is like [TestMode.Consume], and passes the messages to a consumer's HandleBatch in one call. They must have
// the same topic. After an error, it does not run them again one at a time, as the agent would.
func (m *TestMode) ConsumeBatch(ctx context.Context, client *synod.Client, messages []synod.Message) error {
	if len(messages) == 0 {
		return nil
	}
	topic := messages[0].Topic
	var deliveries []fields
	var bodies []byte
	for _, message := range messages {
		if message.Topic != topic {
			return fmt.Errorf("synodtest: a batch has one topic, but this one has %q and %q", topic, message.Topic)
		}
		deliveries = append(deliveries, deliveryOf(message))
		bodies = append(bodies, message.Body...)
	}
	return m.run(ctx, client, "topic", topic, fields{"messages": deliveries}, bodies)
}

// deliveryOf returns a message as the agent describes it in a job.
func deliveryOf(message synod.Message) fields {
	delivery := fields{
		"source":     cmp.Or(message.Source, messageSource),
		"id":         cmp.Or(message.ID, newID()),
		"topic":      message.Topic,
		"key":        message.Key,
		"body_bytes": len(message.Body),
		"headers":    message.Headers,
		"attempt":    max(message.Attempt, 1),
	}
	if !message.Time.IsZero() {
		delivery["time_ms"] = message.Time.UnixMilli()
	}
	return delivery
}

// FinishSteps runs the confirms and cancels that are due for the client's steps; a transaction's cancels in reverse order.
// It stops at a handler's error, and that step stays due.
func (m *TestMode) FinishSteps(ctx context.Context, client *synod.Client) error {
	m.checkOn()
	for _, step := range m.agent.dueStepsOf(client) {
		job := fields{
			"id":     step.id,
			"key":    step.id + "-" + string(step.phase),
			"phase":  step.phase,
			"input":  step.input,
			"output": step.output,
		}
		if err := m.run(ctx, client, "step", step.name, fields{"step": job}, nil); err != nil {
			return err
		}
		m.agent.finishStep(step)
	}
	return nil
}

// AbortNextCommit makes the next transaction that would commit abort with [synod.ErrRetryable], as after a conflict. It
// does not affect a route that joins a caller's transaction.
func (m *TestMode) AbortNextCommit() {
	m.checkOn()
	m.agent.addFault(fault{kind: "retry"})
}

// LeaveNextCommitInDoubt makes the next transaction that would commit end with [synod.ErrInDoubt]. Its real outcome, which
// [synod.Client.Resolve] then returns, is commits.
func (m *TestMode) LeaveNextCommitInDoubt(commits bool) {
	m.checkOn()
	m.agent.addFault(fault{kind: "in_doubt", commits: commits})
}

func (m *TestMode) run(ctx context.Context, client *synod.Client, kind, name string, job fields, bodies []byte) error {
	m.checkOn()
	encoded, err := json.Marshal(job)
	if err != nil {
		return err
	}
	return standin.RunJob(ctx, client, kind, name, slices.Concat(encoded, []byte("\n"), bodies))
}

func (m *TestMode) checkOn() {
	if standin.Current() != standin.StandIn(m.agent) {
		panic("synodtest: this test mode has stopped, or another one has started inside it; use the innermost one")
	}
}

// newID returns an id that is unique across runs too, since a test's database may outlive them.
func newID() string { return "test-" + strconv.FormatUint(rand.Uint64(), 16) }
