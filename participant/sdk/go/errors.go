package synod

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"net"
	"net/http"
	"reflect"
	"strings"
)

// These classify an [Error], for [errors.Is]. An expired deadline also matches [context.DeadlineExceeded].
var (
	// ErrAborted means that the transaction, call or request has no effect.
	ErrAborted = errors.New("synod: aborted")
	// ErrRetryable means that it has no effect because of a conflict or an outage, so a new transaction may succeed.
	ErrRetryable = fmt.Errorf("%w by a conflict or an outage", ErrAborted)
	// ErrUsage means that the application did something that could break atomicity.
	ErrUsage = fmt.Errorf("%w by a misuse", ErrAborted)
	// ErrInDoubt means that the transaction may have committed. Call [Client.Resolve] before repeating the work.
	ErrInDoubt = errors.New("synod: in doubt")
)

// ErrPermanent makes a message a dead letter at once, if the error of a consumer, confirm or cancel wraps it.
var ErrPermanent = errors.New("permanent failure")

// Error is a failure that Synod reports.
type Error struct {
	// Kind is ErrAborted, ErrRetryable, ErrUsage or ErrInDoubt.
	Kind    error
	Message string
	// Status is the HTTP status with which to report it.
	Status int
	// Reason is empty, "deadline", "sibling" (another call of the same transaction holds the lock), or a barrier's
	// "cancelled", "confirmed", "not_tried", "mismatch" or "expired".
	Reason string
	// GTID names a transaction that is in doubt.
	GTID string

	cause error
	// No reply arrived, so the agent may or may not have processed the request.
	isLost bool
}

func (e *Error) Error() string { return "synod: " + e.Message }

// Unwrap returns the application's own error, if that was the cause.
func (e *Error) Unwrap() error { return e.cause }

// Is matches the error's kind.
func (e *Error) Is(target error) bool {
	return errors.Is(e.Kind, target) || e.Reason == "deadline" && target == context.DeadlineExceeded
}

// HTTPStatus returns the status for a failed request: 503 if it may be repeated, and 500 for an unknown error.
func HTTPStatus(err error) int {
	if own, ok := errors.AsType[*Error](err); ok {
		return own.Status
	}
	return http.StatusInternalServerError
}

func misuse(message string) *Error {
	return &Error{Kind: ErrUsage, Status: http.StatusInternalServerError, Message: message}
}

func retryable(message string) *Error {
	return &Error{Kind: ErrRetryable, Status: http.StatusServiceUnavailable, Message: message}
}

func lost(cause any) *Error {
	err := retryable(fmt.Sprint("no reply from the agent: ", cause))
	err.isLost = true
	return err
}

func isLost(err error) bool {
	own, ok := err.(*Error)
	return ok && own.isLost
}

var (
	errDeadline = &Error{Kind: ErrAborted, Status: http.StatusGatewayTimeout, Reason: "deadline",
		Message: "the deadline expired before the work finished"}
	errEnded = misuse("the transaction has ended; wait for its goroutines, or start independent work with Detach")
	errPanic = errors.New("the work panicked")
)

// appError is an error as the agent takes it. The agent classifies a database's codes.
type appError struct {
	Message   string `json:"message"`
	Code      string `json:"code,omitzero"`
	Retryable bool   `json:"retryable,omitzero"`
	Permanent bool   `json:"permanent,omitzero"`
}

func describe(err error) *appError {
	if err == nil {
		return nil
	}
	// The other lines may hold SQL parameters, which operators must not see.
	summary, _, _ := strings.Cut(err.Error(), "\n")
	described := &appError{Message: summary[:min(len(summary), 500)], Permanent: errors.Is(err, ErrPermanent)}
	var postgres interface{ SQLState() string }
	if own, ok := errors.AsType[*Error](err); ok {
		described.Retryable = own.Kind == ErrRetryable
	} else if errors.As(err, &postgres) {
		described.Code = postgres.SQLState()
	} else if mysql := find(err, isMySQLError); mysql != nil {
		described.Code = fmt.Sprint(reflect.ValueOf(mysql).Elem().FieldByName("Number"))
	} else if !errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded) {
		network, ok := errors.AsType[*net.OpError](err)
		described.Retryable = ok && !network.Timeout() || find(err, isBrokenConnection) != nil
	}
	return described
}

// The errors of go-sql-driver/mysql have no method that returns their number. Their text could also be a callee's.
func isMySQLError(err error) bool { return fmt.Sprintf("%T", err) == "*mysql.MySQLError" }

// outage marks an error as that of a broken connection.
type outage struct{ error }

func (e outage) Unwrap() error { return e.error }

// The last two are of go-sql-driver/mysql and pgx.
func isBrokenConnection(err error) bool {
	_, isOutage := err.(outage)
	return isOutage || err == driver.ErrBadConn || err.Error() == "invalid connection" || err.Error() == "conn closed"
}

// find returns the first error in the tree of err that matches, or nil.
func find(err error, matches func(error) bool) error {
	if err == nil || matches(err) {
		return err
	}
	if joined, ok := err.(interface{ Unwrap() []error }); ok {
		for _, part := range joined.Unwrap() {
			if found := find(part, matches); found != nil {
				return found
			}
		}
	}
	return find(errors.Unwrap(err), matches)
}
