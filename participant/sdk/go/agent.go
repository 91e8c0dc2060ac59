package synod

// Connections to the agent. participant/sdk/protocol.md specifies what they carry.

import (
	"bufio"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"synod.example/synod/internal/standin"
)

const (
	protocolVersion = 6
	maxIdleChannels = 32
	// For connecting, and for a request that the agent answers from memory.
	agentTimeout = 5 * time.Second
	// After the deadline, the agent may still wait 15 s for an outcome.
	endGrace = 20 * time.Second
	// After the outcome, an initiator's agent may wait this long for the commits of all branches.
	visibilityWait = 10 * time.Second
	// The range of the backoff between requests to an agent that is unavailable.
	minBackoff = 20 * time.Millisecond
	maxBackoff = time.Second
)

type request map[string]any

// reply has the fields of every reply.
type reply struct {
	branchScripts
	Seq                                          uint64
	Error, Message, Reason                       string
	Status                                       int
	Nonce, Proof, GTID, Call, ID, Token, Outcome string
	Key, Ticket                                  string
	Rejected                                     []string
	TimeoutMS                                    int64  `json:"timeout_ms"`
	LockTimeoutMS                                int64  `json:"lock_timeout_ms"`
	RanStep                                      *bool  `json:"ran_step"`
	DelayMS                                      *int64 `json:"delay_ms"`
	Visible                                      bool
	Branches                                     map[string]*branchScripts
	Headers                                      map[string]string
	Output                                       *string
	Messages                                     []delivery
	Step                                         *stepJob
}

// read reads a reply's line, and then the bodies of its messages.
func (r *reply) read(input *bufio.Reader) error {
	line, err := input.ReadBytes('\n')
	if err != nil {
		return err
	}
	if err := json.Unmarshal(line, r); err != nil {
		return err
	}
	for index := range r.Messages {
		message := &r.Messages[index]
		message.Body = make([]byte, message.BodyBytes)
		if _, err := io.ReadFull(input, message.Body); err != nil {
			return err
		}
	}
	return nil
}

// scopeChannel serves the requests of a scope. It is a [channel], or a [lazyChannel].
type scopeChannel interface {
	request(ctx context.Context, req request, wait time.Duration) (reply, error)
	Close() error
}

type channel struct {
	standin.Conn
	lines *bufio.Reader
	// The test mode serves it, for one scope or request.
	isStandIn bool
	// The number of the latest request.
	seq uint64
}

// request returns the reply even if it is an error. If no reply arrives, or one to another request does, it closes the
// channel.
func (ch *channel) request(ctx context.Context, req request, wait time.Duration) (r reply, err error) {
	ch.seq++
	req["seq"] = ch.seq
	line, err := json.Marshal(req)
	if err != nil {
		return r, err
	}
	if ctx.Done() != nil {
		stop := context.AfterFunc(ctx, func() { ch.Close() })
		defer func() {
			if !stop() {
				err = context.Cause(ctx)
			}
		}()
	}
	ch.SetDeadline(time.Now().Add(wait))
	// If the write fails, so does the read, unless an agent that has shut down has sent its reply in advance.
	ch.Write(append(line, '\n'))
	err = r.read(ch.lines)
	if err == nil && r.Seq != ch.seq {
		err = fmt.Errorf("request %d got the reply to request %d", ch.seq, r.Seq)
	}
	if err != nil {
		ch.Close()
		// A later request must not read what is left in the buffer.
		ch.lines.Reset(ch.Conn)
		return reply{}, lost(err)
	}
	return r, r.err()
}

// err returns the error that the reply reports, if any.
func (r *reply) err() error {
	if r.Error == "" {
		return nil
	}
	failure := &Error{Kind: ErrAborted, Status: r.Status, Message: r.Message, Reason: r.Reason}
	switch {
	case r.Reason == "overlap":
		failure.Kind = ErrOverlap
	case r.Error == "retry":
		failure.Kind = ErrRetryable
	case r.Error == "in_doubt":
		failure.Kind = ErrInDoubt
	}
	return failure
}

// open sends a request that is safe to repeat, and returns its channel for the rest of the scope.
func (c *Client) open(ctx context.Context, req request, wait time.Duration) (*channel, reply, error) {
	for {
		ch, isNew, err := c.takeChannel(ctx)
		if err != nil {
			return nil, reply{}, err
		}
		r, err := ch.request(ctx, req, wait)
		if err == nil {
			if r.LockTimeoutMS > 0 && !ch.isStandIn {
				c.lockTimeoutMS.Store(r.LockTimeoutMS)
			}
			return ch, r, nil
		}
		ch.Close()
		if isLost(err) {
			c.failureCount.Add(1)
			c.closeIdleChannels()
		}
		if isNew || !isLost(err) {
			return nil, r, err
		}
	}
}

// openWithBackoff repeats [Client.open] until giveUpAt, while the agent is unreachable or reports a temporary failure.
func (c *Client) openWithBackoff(
	ctx context.Context, newRequest func() request, wait time.Duration, giveUpAt time.Time,
) (*channel, reply, error) {
	for backoff := minBackoff; ; backoff = min(2*backoff, maxBackoff) {
		ch, r, err := c.open(ctx, newRequest(), wait)
		isTemporary := hasKind(err, ErrRetryable) || hasKind(err, ErrInDoubt)
		delay := mathrand.N(backoff)
		if !isTemporary || time.Until(giveUpAt) < delay {
			return ch, r, err
		}
		if !sleep(ctx, delay) {
			return nil, r, errors.Join(err, context.Cause(ctx))
		}
	}
}

func (c *Client) takeChannel(ctx context.Context) (ch *channel, isNew bool, err error) {
	if standIn := standin.Current(); standIn != nil {
		return c.connectTo(standIn), true, nil
	}
	select {
	case ch = <-c.idle:
		return ch, false, nil
	default:
		ch, err = c.connect(ctx)
		return ch, true, err
	}
}

func (c *Client) release(ch *channel) {
	if ch.isStandIn {
		ch.Close()
		return
	}
	select {
	case c.idle <- ch:
	default:
		ch.Close()
	}
}

func (c *Client) connect(ctx context.Context) (*channel, error) {
	addresses, err := parseAddresses(c.config.Agent, c.agentSetting)
	if err != nil {
		return nil, err
	}
	var problems []string
	first := c.failureCount.Load()
	for offset := range uint64(len(addresses)) {
		ch, err := c.dial(ctx, addresses[(first+offset)%uint64(len(addresses))])
		if ctx.Err() != nil && err != nil {
			return nil, context.Cause(ctx)
		} else if !isLost(err) {
			c.failureCount.Store(first + offset)
			return ch, err
		}
		problems = append(problems, err.(*Error).Message)
	}
	return nil, retryable(strings.Join(problems, "; ") + "; check SYNOD_AGENT" +
		"; see https://synod.example/blob/main/coordinator/docs/develop/running.md#connecting-to-the-agent")
}

func (c *Client) dial(ctx context.Context, address agentAddress) (*channel, error) {
	var conn net.Conn
	var err error
	dialer := &net.Dialer{Timeout: agentTimeout}
	switch {
	case address.scheme != "tls":
		conn, err = dialer.DialContext(ctx, address.scheme, address.target)
	case c.config.TLS != nil || readVariable("SYNOD_TLS_DIR") != "":
		conn, err = c.dialTLS(ctx, dialer, address.target)
	default:
		return nil, misuse("a tls:// address needs SYNOD_TLS_DIR or Config.TLS")
	}
	if err != nil {
		return nil, lost(err)
	}
	ch := &channel{Conn: conn, lines: bufio.NewReader(conn)}
	if err := ch.handshake(ctx, address.token); err != nil {
		ch.Close()
		return nil, err
	}
	return ch, nil
}

func (c *Client) dialTLS(ctx context.Context, dialer *net.Dialer, address string) (net.Conn, error) {
	config := c.config.TLS
	if config == nil {
		directory := readVariable("SYNOD_TLS_DIR")
		certificate, err := tls.LoadX509KeyPair(filepath.Join(directory, "tls.crt"), filepath.Join(directory, "tls.key"))
		if err != nil {
			return nil, err
		}
		bundle, err := os.ReadFile(filepath.Join(directory, "ca.crt"))
		if err != nil {
			return nil, err
		}
		config = &tls.Config{Certificates: []tls.Certificate{certificate}, RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(bundle)
	}
	return (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, "tcp", address)
}

func (ch *channel) handshake(ctx context.Context, token string) error {
	var random [16]byte
	if _, err := rand.Read(random[:]); err != nil {
		return err
	}
	nonce := hex.EncodeToString(random[:])
	hello, err := ch.request(ctx, request{"op": "hello", "version": protocolVersion, "nonce": nonce}, agentTimeout)
	if err != nil || token == "" {
		return err
	}
	r, err := ch.request(ctx, request{"op": "authenticate", "proof": proof(token, "sdk", nonce, hello.Nonce)}, agentTimeout)
	if err == nil && !hmac.Equal([]byte(r.Proof), []byte(proof(token, "agent", nonce, hello.Nonce))) {
		return misuse("the process at the agent's address does not know the token")
	}
	return err
}

func proof(token, side, sdkNonce, agentNonce string) string {
	mac := hmac.New(sha256.New, []byte(token))
	fmt.Fprintf(mac, "%s:%s:%s", side, sdkNonce, agentNonce)
	return hex.EncodeToString(mac.Sum(nil))
}
