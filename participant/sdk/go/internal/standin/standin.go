// Package standin is the seam through which package synodtest replaces the agent. Nothing else fills it.
package standin

import (
	"context"
	"fmt"
	"io"
	"regexp"
	"sync/atomic"
	"time"
)

// StandIn is a test mode, as the rest of the SDK sees it.
type StandIn interface {
	// Connect returns a connection that serves one scope of this *synod.Client, or one request outside any.
	Connect(client any) Conn
	// Record records a []synod.Message, and returns the statement to run in its place. scope is nil outside a scope.
	Record(messages any, scope Conn) string
	// OnStatement takes the result of a statement on a database connection, and undoes the messages that it rolls back.
	OnStatement(conn any, statement string, result error)
	// Redirection returns the test's transaction on a registered pool, or nil.
	Redirection(pool any) *Redirection
}

// Conn carries the agent's protocol.
type Conn interface {
	io.ReadWriteCloser
	SetDeadline(time.Time) error
}

var current atomic.Pointer[StandIn]

// Current returns the test mode that is on, or nil.
func Current() StandIn {
	if standIn := current.Load(); standIn != nil {
		return *standIn
	}
	return nil
}

// Set turns a test mode on, or none if standIn is nil.
func Set(standIn StandIn) { current.Store(&standIn) }

// IsOn reports whether a test mode is on.
func IsOn() bool { return Current() != nil }

// Report calls [StandIn.OnStatement] if a test mode is on. It returns result.
func Report(conn any, statement string, result error) error {
	if standIn := Current(); standIn != nil {
		standIn.OnStatement(conn, statement, result)
	}
	return result
}

// Package synod sets these, because they need its scopes.
var (
	// RunJob runs the handler of a *synod.Client for a topic or a step. job is the agent's reply to `next`.
	RunJob func(ctx context.Context, client any, kind, name string, job []byte) error
	// EnlistMock makes a mock count as a branch of the context's scope.
	EnlistMock func(ctx context.Context) error
	// HasMock reports whether EnlistMock has been called in the context's scope.
	HasMock func(ctx context.Context) bool
)

var mockName = regexp.MustCompile(`(?i)mock|fake|stub`)

// IsMock reports whether a test mode is on, and the value's type is named like a mock, or is in a package that is.
func IsMock(value any) bool {
	return IsOn() && mockName.MatchString(fmt.Sprintf("%T", value))
}
