package synodtest

import (
	"database/sql/driver"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"synod.example/synod"
)

const messageSource = "test"

var (
	publishStatement  = regexp.MustCompile(`^SELECT 1 /\* synod messages (\S+) \*/$`)
	beginStatement    = regexp.MustCompile(`(?i)^(begin|start\s+transaction)\b`)
	commitStatement   = regexp.MustCompile(`(?i)^commit\b`)
	savepointCreation = regexp.MustCompile(`(?i)^savepoint\s+(\S+)$`)
	savepointRollback = regexp.MustCompile(`(?i)^rollback\s+to\s+(?:savepoint\s+)?(\S+)$`)
	rollbackStatement = regexp.MustCompile(`(?i)^rollback(\s+(work|transaction))?$`)
)

// outbox holds the messages of a test mode. It follows the statements of each connection, to learn which are rolled back.
type outbox struct {
	mu       sync.Mutex
	messages []synod.Message
	// For each connection, the savepoints and messages since its transaction began, oldest first.
	undoLogs map[any][]undoEntry
}

// undoEntry has one of its two fields.
type undoEntry struct{ savepoint, messageID string }

// add returns the messages' ids, and the statement that stands for them.
func (o *outbox) add(messages []synod.Message) (ids []string, statement string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, message := range messages {
		message.Source = messageSource
		message.ID = newID()
		message.Time = time.Now().Truncate(time.Millisecond)
		message.Attempt = 1
		o.messages = append(o.messages, message)
		ids = append(ids, message.ID)
	}
	return ids, "SELECT 1 /* synod messages " + strings.Join(ids, ",") + " */"
}

func (o *outbox) list() []synod.Message {
	o.mu.Lock()
	defer o.mu.Unlock()
	return slices.Clone(o.messages)
}

func (o *outbox) remove(ids []string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.undo(entriesOf(ids)...)
}

func entriesOf(messageIDs []string) (entries []undoEntry) {
	for _, id := range messageIDs {
		entries = append(entries, undoEntry{messageID: id})
	}
	return entries
}

// onScript takes the result of one or more statements. conn is nil if it is unknown.
func (o *outbox) onScript(conn any, script string, result error) {
	// database/sql then sends the statement in another way.
	if result == driver.ErrSkip {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, statement := range strings.Split(script, ";") {
		o.onStatement(conn, strings.TrimSpace(statement), result != nil)
	}
}

func (o *outbox) onStatement(conn any, statement string, hasFailed bool) {
	log := o.undoLogs[conn]
	published := publishStatement.FindStringSubmatch(statement)
	created := savepointCreation.FindStringSubmatch(statement)
	restored := savepointRollback.FindStringSubmatch(statement)
	switch {
	case published != nil && hasFailed:
		o.undo(entriesOf(strings.Split(published[1], ","))...)
	case rollbackStatement.MatchString(statement), commitStatement.MatchString(statement) && hasFailed:
		o.undo(log...)
		delete(o.undoLogs, conn)
	case conn == nil, hasFailed:
	case beginStatement.MatchString(statement), commitStatement.MatchString(statement):
		delete(o.undoLogs, conn)
	case published != nil:
		o.undoLogs[conn] = append(log, entriesOf(strings.Split(published[1], ","))...)
	case created != nil:
		o.undoLogs[conn] = append(log, undoEntry{savepoint: created[1]})
	case restored != nil:
		keptCount := len(log)
		for keptCount > 0 && log[keptCount-1].savepoint != restored[1] {
			keptCount--
		}
		o.undo(log[keptCount:]...)
		o.undoLogs[conn] = log[:keptCount]
	}
}

func (o *outbox) undo(entries ...undoEntry) {
	o.messages = slices.DeleteFunc(o.messages, func(message synod.Message) bool {
		return slices.Contains(entries, undoEntry{messageID: message.ID})
	})
}
