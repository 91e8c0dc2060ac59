package synod

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
)

// These classify an [Error], for [errors.Is]. An expired deadline also matches [context.DeadlineExceeded].
var (
	// ErrAborted means that nothing which was part of the transaction, call or request takes effect.
	ErrAborted = errors.New("synod: aborted")
	// ErrRetryable means that it has no effect because of a conflict or an outage, so a new transaction may succeed.
	// The application or an integration can wrap it, to mark an error of its own as temporary. Such an error of a
	// consumer costs its message no attempt.
	ErrRetryable = fmt.Errorf("%w by a conflict or an outage", ErrAborted)
	// ErrUsage means that the application did something that could break atomicity.
	ErrUsage = fmt.Errorf("%w by a misuse", ErrAborted)
	// ErrOverlap means that the transaction used one database in two branches, which cannot see each other's writes. This
	// is a bug in the program, so neither a retry nor a discard helps. The error names both routes and the remedies, and
	// replaces the work's own error without wrapping it. See also [IndependentBy].
	ErrOverlap = fmt.Errorf("%w by a second branch in one database", ErrAborted)
	// ErrInDoubt means that the transaction may have committed. Call [Client.Resolve] before repeating the work.
	// From a [Barrier], it means that the standby has not confirmed the commit. Repeat the request in that case.
	ErrInDoubt = errors.New("synod: in doubt")
)

// ErrPermanent makes a message a dead letter at once, if the error of a consumer, confirm or cancel wraps it.
var ErrPermanent = errors.New("permanent failure")

// Error is a failure that Synod reports.
type Error struct {
	// Kind is ErrAborted, ErrRetryable, ErrUsage, ErrOverlap or ErrInDoubt.
	Kind    error
	Message string
	// Status is the HTTP status with which to report it.
	Status int
	// Reason is empty unless Synod knows the cause:
	//   - "deadlock": the transaction was aborted to resolve a deadlock. Its kind is ErrRetryable.
	//   - "overload": a pool's queue was too long to join. Its kind is ErrRetryable.
	//   - "sibling": another branch of the same transaction holds a lock that this one needs.
	//   - "deadline" or "overlap".
	//   - From a barrier: "cancelled", "confirmed", "not_tried", "mismatch" or "expired".
	Reason string
	// GTID names a transaction that is in doubt. It is empty for a barrier.
	GTID string

	cause error
	// No reply arrived, so the agent may or may not have processed the request.
	isLost bool
}

func (e *Error) Error() string {
	// The agent's message may repeat another Error, which the SDK has reported to it.
	return "synod: " + strings.TrimPrefix(e.Message, "synod: ")
}

// Unwrap returns the application's own error, if that was the cause.
func (e *Error) Unwrap() error { return e.cause }

// Is matches the error's kind.
func (e *Error) Is(target error) bool {
	return errors.Is(e.Kind, target) || e.Reason == "deadline" && target == context.DeadlineExceeded
}

// HTTPStatus returns the status for a failed request: 503 if it may be repeated, and 500 for an unknown error or once a
// step may have run.
func HTTPStatus(err error) int {
	if errors.Is(err, ErrInDoubt) && !isUnconfirmedBarrier(err) {
		// It may be joined with a retryable error, but must not be repeated.
		return http.StatusInternalServerError
	}
	var own *Error
	if errors.As(err, &own) {
		return own.Status
	}
	return http.StatusInternalServerError
}

// afterStep changes the status of an error that follows a step, so that no proxy runs the step again.
func afterStep(err error) error {
	var own *Error
	status := HTTPStatus(err)
	if status < http.StatusBadGateway || status > http.StatusGatewayTimeout || !errors.As(err, &own) {
		return err
	}
	return &Error{Kind: own.Kind, Message: own.Message, Status: http.StatusInternalServerError, Reason: own.Reason, cause: err}
}

// abortedByDoubt replaces the [ErrInDoubt] of another transaction. That error is not wrapped, because the caller would take
// it for the outcome of its own transaction.
func abortedByDoubt(cause error) *Error {
	message := "aborted, because an independent transaction is in doubt: " + cause.Error()
	return &Error{Kind: ErrAborted, Status: http.StatusInternalServerError, Message: message}
}

func misuse(message string) *Error {
	return &Error{Kind: ErrUsage, Status: http.StatusInternalServerError, Message: message}
}

func retryable(message string) *Error {
	return &Error{Kind: ErrRetryable, Status: http.StatusServiceUnavailable, Message: message}
}

func overloaded(message string) *Error {
	err := retryable(message)
	err.Reason = "overload"
	return err
}

func lost(cause any) *Error {
	err := retryable(fmt.Sprint("no reply from the agent: ", cause))
	err.isLost = true
	return err
}

// hasKind reports whether err itself, and not an error that it wraps, is an [Error] of this kind.
func hasKind(err, kind error) bool {
	own, ok := err.(*Error)
	return ok && own.Kind == kind
}

// isUnconfirmedBarrier reports whether err itself is a barrier's [ErrInDoubt], whose request is safe to repeat.
func isUnconfirmedBarrier(err error) bool { return hasKind(err, ErrInDoubt) && err.(*Error).GTID == "" }

func isLost(err error) bool {
	own, ok := err.(*Error)
	return ok && own.isLost
}

var (
	errDeadline = &Error{Kind: ErrAborted, Status: http.StatusGatewayTimeout, Reason: "deadline",
		Message: "the deadline expired before the work finished"}
	errRollbackOnly = &Error{Kind: ErrAborted, Status: http.StatusInternalServerError,
		Message: "the work has set the transaction to rollback-only"}
	errEnded = misuse("a context or an enlisted handle was used after its scope had ended; " +
		"wait for the scope's goroutines, or give independent work context.WithoutCancel(synod.Outside(ctx))" +
		"; see https://synod.example/blob/main/coordinator/docs/develop/go/mistakes.md#not-waiting-for-a-goroutine")
	errStillRunning = misuse("the work returned while a nested Transact or a statement was still running; " +
		"wait for the goroutines that it starts")
	errNoScope = misuse("the context has no transaction; use that of Transact, a route that joins, a consumer or a barrier")
	errPanic   = errors.New("the work panicked")
)

// appError is an error as the agent takes it. The agent classifies a database's codes.
type appError struct {
	Message    string `json:"message"`
	Code       string `json:"code,omitempty"`
	Table      string `json:"table,omitempty"`
	Constraint string `json:"constraint,omitempty"`
	OwnMessage string `json:"own_message,omitempty"`
	Retryable  bool   `json:"retryable,omitempty"`
	Permanent  bool   `json:"permanent,omitempty"`
	Misuse     bool   `json:"misuse,omitempty"`
	InDoubt    bool   `json:"in_doubt,omitempty"`
	TimedOut   bool   `json:"timed_out,omitempty"`
	Overloaded bool   `json:"overloaded,omitempty"`
	Unsent     bool   `json:"unsent,omitempty"`
	// Set if a branch could not begin: the time that it had.
	EnlistTimeoutMS int64 `json:"enlist_timeout_ms,omitempty"`
}

const maxSummaryBytes = 500

// describe classifies an error by the types in its tree, which includes the parts of an [errors.Join].
func (s *scope) describe(err error) *appError {
	if err == nil {
		return nil
	}
	if quoted := s.statementError.Load(); quoted != nil && s.classify(*quoted).Code != "" {
		if strings.Contains(err.Error(), (*quoted).Error()) {
			err = errors.Join(err, *quoted)
		}
	}
	class := s.classify(err)
	described := &appError{Message: s.summarize(err, class.Code), Permanent: errors.Is(err, ErrPermanent)}
	described.TimedOut = errors.Is(err, errHung)
	described.Misuse = errors.Is(err, ErrUsage) || errors.Is(err, ErrOverlap)
	described.InDoubt = errors.Is(err, ErrInDoubt)
	// These rule out a retry, whichever errors accompany them.
	if described.Permanent || described.Misuse || described.InDoubt {
		return described
	}
	isInterrupted := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
	isOutage := class.IsConnectionLost && class.Code == "" && !isInterrupted
	if described.Code = class.Code; described.Code != "" {
		// The agent needs the database's message to classify the error, and hides it because of the code.
		described.Message = firstLine(err.Error())
		described.OwnMessage, _ = s.ownMessage(err)
	}
	described.Table, described.Constraint = namesIn(err)
	var network *net.OpError
	described.Unsent = errors.As(err, &network) && network.Op == "dial"
	described.Retryable = isOutage || errors.Is(err, ErrRetryable)
	var own *Error
	described.Overloaded = errors.As(err, &own) && own.Reason == "overload"
	return described
}

// classify asks the pools that the scope has used, and then checks the types that need no driver's package.
func (s *scope) classify(err error) ErrorClass {
	for _, pool := range s.usedPools() {
		if pool.Classify == nil {
			continue
		}
		if class := pool.Classify(err); class != (ErrorClass{}) {
			return class
		}
	}
	var postgres interface{ SQLState() string }
	if errors.As(err, &postgres) {
		return ErrorClass{Code: postgres.SQLState()}
	}
	var network *net.OpError
	isNetworkFailure := errors.As(err, &network) && !network.Timeout()
	return ErrorClass{IsConnectionLost: isNetworkFailure || errors.Is(err, driver.ErrBadConn)}
}
