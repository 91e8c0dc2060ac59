// Package synod makes a service take part in atomic transactions across the databases of several services, with TCC and
// saga steps, and messages that are applied exactly once. The protocol runs in `synod agent`.
//
// A scope is one attempt of a transaction, one incoming call, or one run of a consumer or barrier. Its context carries it.
// The application registers each connection pool at startup, with the package synodpgx, synodsql or synodmysql. In a scope,
// it enlists the pool and uses the resulting handle. A statement on the pool itself then fails, unless its context comes
// from [Outside]. So does one without the scope's context in the scope's own goroutine.
//
// The integrations use only this package's public API, which has three parts for them:
//   - for a database library: [Pool], [Branch], [Guard] and [PublishWith]
//   - for a server framework: [Client.Serve], [NotJoined], [PublicMessage], [WithCarrier] and [RequestContextKey]
//   - for an HTTP or RPC client: [Call]
package synod

import (
	"cmp"
	"context"
	"crypto/tls"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"
)

// Config configures a [Client]. All fields are optional.
type Config struct {
	// Agent is a comma-separated list of unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT. It defaults to the
	// variable SYNOD_AGENT, and then to unix:///run/synod/agent.sock.
	Agent string
	// TLS holds the client certificate and the CA for a tls:// address. It defaults to the files in SYNOD_TLS_DIR,
	// which are read for each connection, and may therefore be renewed.
	TLS *tls.Config
	// Logger gets retries, and the errors of workers and hooks. It defaults to [slog.Default].
	Logger *slog.Logger
	// InjectTrace adds the W3C trace context to headers, for example with OpenTelemetry's propagator.
	InjectTrace func(ctx context.Context, headers map[string]string)
}

// Client is a service's connection to its agent. One per process is enough, and it is safe for concurrent use.
type Client struct {
	config Config
	// Where the agent's addresses came from.
	agentSetting string
	idle         chan *channel
	// Selects the address to try first.
	failureCount atomic.Uint64
	// The latest lock timeout that an agent has reported, or 0.
	lockTimeoutMS atomic.Int64
	hookSlots     hookSlots
	hints         hintQueue
	// Holds the idle channel for hints, so that they neither take nor close the channels of scopes.
	hintChannel chan *channel

	mu            sync.Mutex
	subscriptions []subscription
	hasWorkers    bool
}

// New returns a client, which connects when it is used.
func New(config Config) *Client {
	c := newClient(config)
	hintReceivers.add(c)
	latestLogger.Store(c.config.Logger)
	return c
}

func newClient(config Config) *Client {
	agentSetting := "Config.Agent"
	if config.Agent == "" {
		config.Agent, agentSetting = cmp.Or(readVariable("SYNOD_AGENT"), defaultAgent), "SYNOD_AGENT"
	}
	config.Logger = cmp.Or(config.Logger, slog.Default())
	return &Client{
		config:       config,
		agentSetting: agentSetting,
		idle:         make(chan *channel, maxIdleChannels),
		hintChannel:  make(chan *channel, 1),
	}
}

// Close closes the idle connections to the agent.
func (c *Client) Close() {
	hintReceivers.remove(c)
	c.closeIdleChannels()
	if ch := c.takeHintChannel(); ch != nil {
		ch.Close()
	}
}

func (c *Client) closeIdleChannels() {
	for {
		select {
		case ch := <-c.idle:
			ch.Close()
		default:
			return
		}
	}
}

// Logger returns the logger of the client's [Config].
func (c *Client) Logger() *slog.Logger { return c.config.Logger }

func (c *Client) traceHeaders(ctx context.Context) map[string]string {
	headers := map[string]string{}
	if c.config.InjectTrace != nil {
		c.config.InjectTrace(ctx, headers)
	}
	return headers
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(duration):
		return true
	}
}
