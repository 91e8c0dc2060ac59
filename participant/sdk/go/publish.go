package synod

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strings"
	"time"
	"unicode/utf8"

	"synod.example/synod/internal/standin"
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

// encodedEvent has the arguments of the SQL routine publish. As JSON, it is an element of the argument of publish_many.
type encodedEvent struct {
	Topic     string            `json:"topic"`
	Body      []byte            `json:"body"`
	Key       string            `json:"key,omitempty"`
	Headers   map[string]string `json:"headers,omitempty"`
	DeliverAt string            `json:"deliver_at,omitempty"`
}

// PublishWith publishes events in one statement, which execute must run with the context that it is given. It then notifies
// the agent in the background, so that the relay need not wait for its next poll. Without events, it does nothing. Only the
// integration of a database library needs it.
func PublishWith(
	ctx context.Context, engine Engine, events []Event, execute func(ctx context.Context, query string, args []any) error,
) error {
	if len(events) == 0 {
		return nil
	}
	query, args, err := publishSQL(ctx, engine, events)
	if err != nil {
		return err
	}
	var target publishTarget
	if err := execute(context.WithValue(ctx, publishTargetKey{}, &target), query, args); err != nil {
		return err
	}
	if !standin.IsOn() {
		sendHints(ctx, target.database(), events)
	}
	return nil
}

// SQL returns the statement that publishes the event, for example to queue it in a batch of statements. In a transaction, it
// adds the trace context. In the test mode, it records the event, and returns a statement without an effect. Unlike with
// [PublishWith], the relay finds the message only at its next poll.
func (e Event) SQL(ctx context.Context, engine Engine) (query string, args []any, err error) {
	return publishSQL(ctx, engine, []Event{e})
}

// publishSQL returns the statement for at least one event.
func publishSQL(ctx context.Context, engine Engine, events []Event) (query string, args []any, err error) {
	var traceHeaders map[string]string
	if s := scopeOf(ctx); s != nil {
		traceHeaders = s.client.traceHeaders(ctx)
	}
	schema := events[0].schema()
	encoded := make([]encodedEvent, len(events))
	for index, event := range events {
		if event.schema() != schema {
			return "", nil, fmt.Errorf("synod: one statement cannot publish in the schemas %q and %q; "+
				"publish each schema's events separately", schema, event.schema())
		}
		// The JSON encoder would replace the invalid bytes, and so change the key.
		if len(events) > 1 && !(utf8.ValidString(event.Topic) && utf8.ValidString(event.Key)) {
			return "", nil, fmt.Errorf("synod: the topic %q or the key %q is not valid UTF-8; "+
				"encode binary values, for example in hexadecimal", event.Topic, event.Key)
		}
		if encoded[index], err = event.encode(traceHeaders); err != nil {
			return "", nil, err
		}
	}
	if standIn := standin.Current(); standIn != nil {
		return recordInTest(ctx, standIn, encoded), nil, nil
	}
	if len(encoded) == 1 {
		return encoded[0].publishSQL(engine, schema)
	}
	query = "CALL synod_publish_many(?)"
	if engine == Postgres {
		query = "SELECT " + quoteIdentifier(schema) + ".publish_many($1::text::jsonb)"
	}
	list, err := json.Marshal(encoded)
	return query, []any{string(list)}, err
}

func (e encodedEvent) publishSQL(engine Engine, schema string) (query string, args []any, err error) {
	query = "CALL synod_publish(?, ?, ?, ?, ?)"
	if engine == Postgres {
		query = "SELECT " + quoteIdentifier(schema) +
			".publish($1::text, $2::bytea, $3::text, $4::text::jsonb, $5::text::timestamp AT TIME ZONE 'UTC')"
	}
	headers, err := json.Marshal(e.Headers)
	return query, []any{e.Topic, e.Body, nullIfEmpty(e.Key), string(headers), nullIfEmpty(e.DeliverAt)}, err
}

func (e Event) encode(traceHeaders map[string]string) (encoded encodedEvent, err error) {
	encoded = encodedEvent{Topic: e.Topic, Key: e.Key, Headers: map[string]string{}}
	maps.Copy(encoded.Headers, traceHeaders)
	switch body := e.Body.(type) {
	case []byte:
		encoded.Body = body
	case string:
		encoded.Body = []byte(body)
	default:
		encoded.Headers["content-type"] = "application/json"
		encoded.Body, err = json.Marshal(body)
	}
	if encoded.Body == nil {
		// A nil slice would be sent as NULL.
		encoded.Body = []byte{}
	}
	maps.Copy(encoded.Headers, e.Headers)
	if !e.DeliverAt.IsZero() {
		encoded.DeliverAt = e.DeliverAt.UTC().Format("2006-01-02 15:04:05.000000")
	}
	return encoded, err
}

func (e Event) schema() string { return cmp.Or(e.Schema, "synod") }

func quoteIdentifier(name string) string { return `"` + strings.ReplaceAll(name, `"`, `""`) + `"` }

func nullIfEmpty(text string) any {
	if text == "" {
		return nil
	}
	return text
}
