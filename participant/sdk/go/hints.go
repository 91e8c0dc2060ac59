package synod

// A hint tells the agent that a transaction has published, so that the relay need not wait for its next poll. Polling remains
// the fallback, so a hint may be dropped, and never delays a publish. See "Publishing" in participant/sdk/protocol.md.

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// After a reply, the topics of further publishes are collected for this long.
	hintInterval = 5 * time.Millisecond
	// After a failure, hints are dropped for this long.
	hintPause = time.Second
	// The protocol's limit for one request. Further topics wait for the relay's poll.
	maxHintTopics = 256
)

var (
	// The clients whose agents get the hints of a publish outside any scope.
	hintReceivers = clientSet{byAgent: map[string]*Client{}}
	// It gets those hints if the process has no client.
	defaultHintReceiver = sync.OnceValue(func() *Client { return newClient(Config{}) })
)

// clientSet has the latest client for each agent address, unless that client is closed.
type clientSet struct {
	mu      sync.RWMutex
	byAgent map[string]*Client
}

// hintQueue has the hints that a client has not sent yet.
type hintQueue struct {
	mu sync.Mutex
	// The topics by database, whose name is empty if it is unknown.
	topics map[string]map[string]struct{}
	// A goroutine is running [Client.drainHints]. An idle client has none.
	hasSender bool
}

// publishTarget is in the context of a publishing statement. A local transaction does not show which pool it is from, so the
// registered pool that sees the statement stores its database's name here.
type publishTarget struct{ name atomic.Pointer[string] }

type publishTargetKey struct{}

func noteDatabase(ctx context.Context, name *string) {
	if target, ok := ctx.Value(publishTargetKey{}).(*publishTarget); ok {
		target.name.Store(name)
	}
}

func (t *publishTarget) database() string {
	if name := t.name.Load(); name != nil {
		return *name
	}
	return ""
}

func sendHints(ctx context.Context, database string, events []Event) {
	if s := scopeOf(ctx); s != nil {
		s.client.queueHints(database, events)
		return
	}
	hintReceivers.mu.RLock()
	defer hintReceivers.mu.RUnlock()
	for _, client := range hintReceivers.byAgent {
		client.queueHints(database, events)
	}
	if len(hintReceivers.byAgent) == 0 {
		defaultHintReceiver().queueHints(database, events)
	}
}

func (c *Client) queueHints(database string, events []Event) {
	q := &c.hints
	now := time.Now()
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, event := range events {
		if event.DeliverAt.After(now) || len(q.topics[database]) == maxHintTopics {
			continue
		}
		if q.topics == nil {
			q.topics = map[string]map[string]struct{}{}
		}
		if q.topics[database] == nil {
			q.topics[database] = map[string]struct{}{}
		}
		q.topics[database][event.Topic] = struct{}{}
	}
	if q.topics != nil && !q.hasSender {
		q.hasSender = true
		go c.drainHints()
	}
}

// drainHints sends hints until the queue is empty.
func (c *Client) drainHints() {
	for topics := c.hints.take(); topics != nil; topics = c.hints.take() {
		if c.requestPublished(topics) == nil {
			time.Sleep(hintInterval)
		} else {
			time.Sleep(hintPause)
			c.hints.clear()
		}
	}
}

func (c *Client) requestPublished(topicsByDatabase map[string]map[string]struct{}) error {
	for database, topics := range topicsByDatabase {
		names := make([]string, 0, len(topics))
		for topic := range topics {
			names = append(names, topic)
		}
		if err := c.sendHint(withDatabase(database, request{"op": "published", "topics": names})); err != nil {
			return err
		}
	}
	return nil
}

// sendHint repeats a request on a new channel if the agent has closed the idle one. Only one goroutine calls it at a time.
func (c *Client) sendHint(req request) (err error) {
	ctx := context.Background()
	ch := c.takeHintChannel()
	if ch != nil {
		_, err = ch.request(ctx, req, agentTimeout)
	}
	if ch == nil || isLost(err) {
		if ch, err = c.connect(ctx); err != nil {
			return err
		}
		_, err = ch.request(ctx, req, agentTimeout)
	}
	if err != nil {
		ch.Close()
		return err
	}
	c.hintChannel <- ch
	return nil
}

func (c *Client) takeHintChannel() *channel {
	select {
	case ch := <-c.hintChannel:
		return ch
	default:
		return nil
	}
}

// take empties the queue. If it returns nil, the sender must exit.
func (q *hintQueue) take() map[string]map[string]struct{} {
	q.mu.Lock()
	defer q.mu.Unlock()
	topics := q.topics
	q.topics = nil
	q.hasSender = topics != nil
	return topics
}

func (q *hintQueue) clear() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.topics = nil
}

func (s *clientSet) add(c *Client) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.byAgent[c.config.Agent] = c
}

func (s *clientSet) remove(c *Client) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byAgent[c.config.Agent] == c {
		delete(s.byAgent, c.config.Agent)
	}
}
