package synodtest

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"time"

	"synod.example/synod"
)

// These are the defaults and limits of the real agent.
const (
	defaultDeadlineMS       = 30_000
	defaultHandlerTimeoutMS = 20_000
	lockTimeoutMS           = 5_000
	maxAttemptsAfterStep    = 3
)

// A serialization failure, a deadlock and a lock timeout in PostgreSQL, and the last two in MySQL.
var conflictCodes = []string{"40001", "40P01", "55P03", "1213", "1205"}

// With this, a route in the same process keeps its caller from committing, even if it responds with 2xx. Like a real vote,
// it is in base64, which gRPC decodes.
const abortVote = "YWJvcnQ"

// fields is a reply.
type fields map[string]any

// request has the fields of all requests that matter here.
type request struct {
	Seq                                     uint64
	Op, ID, GTID, Call, Target, Step, Input string
	Mode, Name, Output, Votes               string
	Phase                                   synod.Phase
	Engine                                  synod.Engine
	Status, Attempts                        int
	MaxAttempts                             int  `json:"max_attempts"`
	RanStep                                 bool `json:"ran_step"`
	DeadlineMS                              int  `json:"deadline_ms"`
	TimeoutMS                               int  `json:"timeout_ms"`
	Error                                   *reportedError
	Undone                                  struct{ Steps, Databases []string }
}

type reportedError struct {
	Message, Code                                    string
	Retryable, Overloaded, Permanent, Misuse, Unsent bool
	InDoubt                                          bool `json:"in_doubt"`
}

// obstacle is a call or a try that prevents the commit.
type obstacle struct {
	id, target string
	failure    fields
}

// session serves one scope, or one request outside any. Each Write is a request, whose reply can then be read at once.
type session struct {
	agent   *agent
	client  any
	replies bytes.Buffer

	isCallee bool

	opening       request
	gtid          string
	obstacles     []obstacle
	steps         []*triedStep
	messageIDs    []string
	fencingTokens map[string]uint64
	// A failed call has no votes, which would show whether its callee has run a step.
	mayHaveRunStep bool
	// That of the latest branch. A barrier has only one.
	endScript     []string
	barrierOutput string

	isDecided, commits bool
	// The reply to `end`, if the decision is reported as a failure.
	failure            fields
	hasEnded, isClosed bool
}

func (s *session) Write(line []byte) (int, error) {
	s.agent.mu.Lock()
	defer s.agent.mu.Unlock()
	if s.isClosed {
		return 0, net.ErrClosed
	}
	var req request
	if err := json.Unmarshal(line, &req); err != nil {
		return 0, err
	}
	reply := s.serve(req)
	reply["seq"] = req.Seq
	return len(line), json.NewEncoder(&s.replies).Encode(reply)
}

func (s *session) Read(buffer []byte) (int, error) { return s.replies.Read(buffer) }

func (s *session) SetDeadline(time.Time) error { return nil }

// Close aborts the scope, unless it has ended.
func (s *session) Close() error {
	s.agent.mu.Lock()
	defer s.agent.mu.Unlock()
	s.isClosed = true
	s.apply(false)
	return nil
}

func (s *session) serve(req request) fields {
	switch req.Op {
	case "begin":
		return s.onBegin(req)
	case "join":
		return failure(http.StatusBadRequest,
			"the request carries a real transaction, but this process is in Synod's test mode and cannot vote")
	case "subscribe":
		// From a worker that started before the test mode, and that tries again later.
		return failure(http.StatusServiceUnavailable, "in Synod's test mode, only the test runs handlers")
	case "branch":
		return s.onBranch(req)
	case "pool_wait":
		return fields{"delay_ms": lockTimeoutMS}
	case "call":
		return s.onCall(req)
	case "result":
		s.onResult(req)
	case "discard":
		s.removeObstacle(req.Call)
	case "try":
		return s.onTry(req)
	case "tried":
		s.onTried(req)
	case "lock":
		return s.onLock(req)
	case "barrier":
		return s.onBarrier(req)
	case "output":
		s.barrierOutput = req.Output
		return fields{"end": s.endScript}
	case "decide":
		s.decide(req)
		return outcome(s.commits && !s.isReadOnly())
	case "end":
		return s.onEnd(req)
	case "resolve":
		return s.onResolve(req)
	case "retry":
		return onRetry(req)
	}
	return fields{}
}

func (s *session) onBegin(req request) fields {
	s.opening = req
	s.gtid = newID()
	// A call carries no header here, so a route that begins during a call is taken for its callee.
	s.isCallee = req.Mode == "required" || req.Mode != "" && len(s.agent.runningCalls) > 0
	deadlineMS := cmp.Or(req.DeadlineMS, defaultDeadlineMS)
	timeoutMS := min(deadlineMS, cmp.Or(req.TimeoutMS, deadlineMS))
	return fields{"gtid": s.gtid, "timeout_ms": timeoutMS, "lock_timeout_ms": lockTimeoutMS}
}

// onBranch returns the scripts of an ordinary local transaction, with which any integration works.
func (s *session) onBranch(req request) fields {
	if req.Engine == synod.MySQL {
		s.endScript = []string{"COMMIT"}
		// The first statement of a rollback script is one that may fail.
		return fields{"engine": req.Engine, "begin": []string{"BEGIN"}, "end": s.endScript, "rollback": []string{"DO 0", "ROLLBACK"}}
	}
	// The query fails if the work has ignored an error, after which COMMIT would only roll back.
	s.endScript = []string{"SELECT 1", "COMMIT"}
	return fields{"engine": req.Engine, "begin": []string{"SELECT 1"}, "end": s.endScript}
}

func (s *session) onCall(req request) fields {
	id := newID()
	s.agent.runningCalls[id] = true
	unfinished := failure(http.StatusConflict, "the call "+req.Target+" has not finished")
	s.obstacles = append(s.obstacles, obstacle{id: id, target: req.Target, failure: unfinished})
	return fields{"call": id}
}

func (s *session) onResult(req request) {
	call, wasOpen := s.removeObstacle(req.Call)
	isSuccess := req.Error == nil && req.Status >= 200 && req.Status < 300
	if !wasOpen || isSuccess && req.Votes != abortVote {
		return
	}
	cause := req.Error
	if cause == nil && isSuccess {
		cause = &reportedError{Message: "its route voted to abort"}
	} else if cause == nil {
		isOutage := req.Status == http.StatusBadGateway || req.Status == http.StatusServiceUnavailable
		cause = &reportedError{Message: fmt.Sprint("status ", req.Status), Retryable: isOutage}
	}
	s.mayHaveRunStep = s.mayHaveRunStep || !cause.Unsent
	call.failure = failureFor(cause, http.StatusConflict, "the call "+call.target+" failed")
	s.obstacles = append(s.obstacles, call)
}

func (s *session) removeObstacle(id string) (removed obstacle, found bool) {
	delete(s.agent.runningCalls, id)
	index := slices.IndexFunc(s.obstacles, func(other obstacle) bool { return other.id == id })
	if index < 0 {
		return removed, false
	}
	removed = s.obstacles[index]
	s.obstacles = slices.Delete(s.obstacles, index, index+1)
	return removed, true
}

func (s *session) onTry(req request) fields {
	id := newID()
	if s.isReadOnly() {
		rejection := failure(http.StatusInternalServerError, "only a transaction that may write can run a step")
		s.obstacles = append(s.obstacles, obstacle{id: id, target: req.Step, failure: rejection})
		return rejection
	}
	s.steps = append(s.steps, &triedStep{client: s.client, name: req.Step, id: id, input: req.Input})
	s.mayHaveRunStep = true
	unfinished := failure(http.StatusConflict, "the try of "+req.Step+" has not finished")
	s.obstacles = append(s.obstacles, obstacle{id: id, target: req.Step, failure: unfinished})
	return fields{"id": id, "key": id + "-try"}
}

func (s *session) onTried(req request) {
	try, _ := s.removeObstacle(req.ID)
	if req.Error != nil {
		try.failure = failureFor(req.Error, http.StatusConflict, "the try of "+try.target+" failed")
		s.obstacles = append(s.obstacles, try)
	}
	for _, step := range s.steps {
		if step.id == req.ID {
			step.output = req.Output
		}
	}
}

func (s *session) isReadOnly() bool { return s.opening.Mode == "read_only" }

func (s *session) onLock(req request) fields {
	if s.isCallee || s.isReadOnly() {
		return failure(http.StatusInternalServerError, "only the initiator of a transaction that may write can take a lock")
	}
	if s.fencingTokens[req.Name] == 0 {
		s.agent.fencingToken++
		s.fencingTokens[req.Name] = s.agent.fencingToken
	}
	return fields{"token": strconv.FormatUint(s.fencingTokens[req.Name], 10)}
}

func (s *session) onBarrier(req request) fields {
	record, exists := s.agent.barriers[req.ID]
	reason := barrierRejection(record, req)
	switch {
	case reason != "":
		rejection := failure(http.StatusConflict, fmt.Sprintf("the barrier rejected the %s: %s", req.Phase, reason))
		rejection["reason"] = reason
		return rejection
	case !exists && req.Phase == synod.Cancel:
		s.agent.barriers[req.ID] = barrierRecord{phase: req.Phase}
		return fields{"output": "null"}
	case exists && req.Phase == synod.Try:
		return fields{"output": record.output}
	case record.phase == req.Phase:
		return fields{"output": "null"}
	}
	s.opening = req
	s.barrierOutput = "null"
	return fields{"timeout_ms": cmp.Or(req.TimeoutMS, defaultHandlerTimeoutMS), "lock_timeout_ms": lockTimeoutMS}
}

// decide fixes the outcome of a scope whose work has succeeded. Its local transactions then commit or roll back.
func (s *session) decide(req request) {
	if s.isDecided {
		return
	}
	s.isDecided = true
	switch faults := s.agent.faults; {
	case len(s.obstacles) > 0:
		s.failure = s.obstacles[0].failure
	// Only a real agent learns whether a call has written.
	case len(req.Undone.Steps) > 0 || len(req.Undone.Databases) > 0:
		s.failure = failure(http.StatusInternalServerError, "a savepoint was rolled back, but it contained a step or a write to "+
			"another database, which would commit; move that work out of the savepoint, or let the error abort the transaction")
	case s.gtid != "" && !s.isCallee && !s.isReadOnly() && len(faults) > 0:
		s.agent.faults = faults[1:]
		s.commits = faults[0].commits
		s.failure = failure(http.StatusServiceUnavailable, "the test has made this commit fail")
		s.failure["error"] = faults[0].kind
		s.agent.unresolvable[s.gtid] = faults[0].kind == "in_doubt"
	default:
		s.commits = true
	}
}

func (s *session) onEnd(req request) fields {
	switch {
	case req.Error == nil:
		s.decide(req)
	case req.Error.Misuse || req.Error.Permanent || req.Error.InDoubt:
		s.failure = failure(http.StatusInternalServerError, "the work failed: "+req.Error.Message)
	case len(s.obstacles) > 0 && s.obstacles[0].failure["error"] == "retry":
		s.failure = s.obstacles[0].failure
	default:
		s.failure = failureFor(req.Error, http.StatusInternalServerError, "the work failed")
		if req.Error.Overloaded {
			s.failure["reason"] = "overload"
		}
	}
	s.apply(s.commits && req.Error == nil)

	reply := s.failure
	if reply == nil {
		reply = fields{"visible": true, "output": cmp.Or(s.barrierOutput, "null")}
	}
	if s.mayHaveRunStep && reply["status"] == http.StatusServiceUnavailable {
		reply["status"] = http.StatusInternalServerError
	}
	if req.Error != nil && s.opening.Mode != "" {
		reply["headers"] = fields{synod.VotesHeader: abortVote}
	}
	reply["ran_step"] = s.mayHaveRunStep
	return reply
}

// apply records the outcome. Only the first call has an effect.
func (s *session) apply(hasCommitted bool) {
	if s.hasEnded {
		return
	}
	s.hasEnded = true
	a := s.agent
	for _, unfinished := range s.obstacles {
		delete(a.runningCalls, unfinished.id)
	}
	if !hasCommitted {
		a.outbox.remove(s.messageIDs)
		slices.Reverse(s.steps)
		for _, step := range s.steps {
			step.phase = synod.Cancel
		}
		a.dueSteps = append(a.dueSteps, s.steps...)
		return
	}
	for _, step := range s.steps {
		if step.output != "" {
			step.phase = synod.Confirm
			a.dueSteps = append(a.dueSteps, step)
		}
	}
	if s.gtid != "" {
		a.committed[s.gtid] = true
	}
	if s.opening.Op == "barrier" {
		record := a.barriers[s.opening.ID]
		if s.opening.Phase == synod.Try {
			record = barrierRecord{input: s.opening.Input, output: s.barrierOutput}
		}
		record.phase = s.opening.Phase
		a.barriers[s.opening.ID] = record
	}
}

func (s *session) onResolve(req request) fields {
	if s.agent.unresolvable[req.GTID] {
		delete(s.agent.unresolvable, req.GTID)
		return failure(http.StatusInternalServerError, "the test has withheld the outcome")
	}
	return outcome(s.agent.committed[req.GTID])
}

func onRetry(req request) fields {
	if req.Attempts >= req.MaxAttempts || req.RanStep && req.Attempts >= maxAttemptsAfterStep {
		return fields{}
	}
	return fields{"delay_ms": 0}
}

// barrierRejection returns the reason, or "" if the request is legal. record is the zero value if there is none.
func barrierRejection(record barrierRecord, req request) string {
	switch {
	case record.phase == "" && req.Phase == synod.Confirm:
		return "not_tried"
	case record.phase == synod.Cancel && req.Phase != synod.Cancel:
		return "cancelled"
	case record.phase == synod.Confirm && req.Phase == synod.Cancel:
		return "confirmed"
	case record.phase != "" && req.Phase == synod.Try && record.input != req.Input:
		return "mismatch"
	}
	return ""
}

func outcome(hasCommitted bool) fields {
	if hasCommitted {
		return fields{"outcome": "committed"}
	}
	return fields{"outcome": "aborted"}
}

func failure(status int, message string) fields {
	return fields{"error": "failed", "status": status, "message": message}
}

func failureFor(cause *reportedError, status int, context string) fields {
	reply := failure(status, context+": "+cause.Message)
	if cause.Retryable || slices.Contains(conflictCodes, cause.Code) {
		reply["error"] = "retry"
		reply["status"] = http.StatusServiceUnavailable
	}
	return reply
}
