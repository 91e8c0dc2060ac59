package synod

// Keeps personal data out of what the agent gets, and internal text out of public responses.

import (
	"cmp"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"log/slog"
	"net/http"
	"reflect"
	"regexp"
	"strings"
	"sync/atomic"
)

// The logger of the latest [Client]. The code that responds with an error often has no client.
var latestLogger atomic.Pointer[slog.Logger]

// PublicMessage returns the text with which to report an error to a request that carries no transaction, whose client may be
// a stranger. That is only a reference, which it logs together with the error. An error with the status 400 describes
// only the request itself, such as a missing header, and keeps its message.
func PublicMessage(err error) string {
	var own *Error
	if errors.As(err, &own) && own.Status == http.StatusBadRequest {
		return own.Message
	}
	var random [8]byte
	// Without a source of randomness, the log still has the error.
	_, _ = rand.Read(random[:])
	reference := hex.EncodeToString(random[:])
	cmp.Or(latestLogger.Load(), slog.Default()).Warn("a request failed", "reference", reference, "error", err)
	return "the request failed; reference " + reference
}

// The texts of the errors of pgx, go-sql-driver/mysql and lib/pq, which remain after wrapping one with %v. PostgreSQL
// translates the severity.
var databaseErrorText = regexp.MustCompile(`(?s)\p{Lu}{4,}: .*\(SQLSTATE (\w{5})\)|\bError (\d{4})(?: \(\w{5}\))?: |\bpq: `)

// summarize returns an error's text with the code of a database's error in place of its message, which may quote parameters.
func (s *scope) summarize(err error, code string) string {
	own, quotesDatabase := s.ownMessage(err)
	if !quotesDatabase {
		return own
	}
	if match := databaseErrorText.FindStringSubmatch(err.Error()); match != nil {
		code = cmp.Or(code, match[1], match[2])
	}
	return strings.TrimSpace(own + "database error " + code)
}

// ownMessage returns an error's text up to where it quotes a database's.
func (s *scope) ownMessage(err error) (own string, quotesDatabase bool) {
	text := err.Error()
	end := len(text)
	if match := databaseErrorText.FindStringIndex(text); match != nil {
		end = match[0]
	}
	for _, cause := range s.databaseErrorsIn(err) {
		if start := strings.Index(text, cause.Error()); start >= 0 {
			end = min(end, start)
		} else if !databaseErrorText.MatchString(cause.Error()) {
			// An unknown driver's own wrapper may have reworded the text.
			end = 0
		}
	}
	return firstLine(text[:end]), end < len(text)
}

// databaseErrorsIn returns the innermost errors of a tree that have a database's code. These are a driver's own.
func (s *scope) databaseErrorsIn(err error) (found []error) {
	var parts []error
	switch wrapper := err.(type) {
	case nil:
		return nil
	case interface{ Unwrap() error }:
		parts = []error{wrapper.Unwrap()}
	case interface{ Unwrap() []error }:
		parts = wrapper.Unwrap()
	}
	for _, part := range parts {
		found = append(found, s.databaseErrorsIn(part)...)
	}
	if len(found) == 0 && s.classify(err).Code != "" {
		return []error{err}
	}
	return found
}

// firstLine omits the other lines, which may hold SQL parameters.
func firstLine(text string) string {
	summary, _, _ := strings.Cut(text, "\n")
	return summary[:min(len(summary), maxSummaryBytes)]
}

// namesIn returns the table and the constraint in an error of pgx or lib/pq, whose packages this module does not import.
func namesIn(err error) (table, constraint string) {
	var postgres interface{ SQLState() string }
	if !errors.As(err, &postgres) {
		return "", ""
	}
	fields := reflect.Indirect(reflect.ValueOf(postgres))
	if fields.Kind() != reflect.Struct {
		return "", ""
	}
	text := func(name string) string {
		if field := fields.FieldByName(name); field.Kind() == reflect.String {
			return field.String()
		}
		return ""
	}
	return cmp.Or(text("TableName"), text("Table")), cmp.Or(text("ConstraintName"), text("Constraint"))
}
