package synodtest

// The state of the test mode's agent, which answers the requests of participant/sdk/protocol.md from memory.

import (
	"slices"
	"sync"

	"synod.example/synod"
	"synod.example/synod/internal/standin"
)

// agent implements [standin.StandIn].
type agent struct {
	outbox outbox

	// It also protects the fields of all sessions.
	mu sync.Mutex
	// By registered pool.
	redirections map[any]*standin.Redirection
	dueSteps     []*triedStep
	// By the step's id.
	barriers map[string]barrierRecord
	// The gtids of the transactions that have committed.
	committed map[string]bool
	// The transactions whose next `resolve` fails, so that the application sees them in doubt.
	unresolvable map[string]bool
	// The ids of the calls of open scopes that have no response yet.
	runningCalls map[string]bool
	// What the test has ordered for the coming commits.
	faults       []fault
	fencingToken uint64
}

type triedStep struct {
	client          any
	name, id, input string
	// Empty for a step without a confirm.
	output string
	// The phase that is due, once the transaction has ended.
	phase synod.Phase
}

type barrierRecord struct {
	phase         synod.Phase
	input, output string
}

type fault struct {
	// The field `error` of the reply.
	kind    string
	commits bool
}

func newAgent() *agent {
	return &agent{
		outbox:       outbox{undoLogs: map[any][]undoEntry{}},
		redirections: map[any]*standin.Redirection{},
		barriers:     map[string]barrierRecord{},
		committed:    map[string]bool{},
		unresolvable: map[string]bool{},
		runningCalls: map[string]bool{},
	}
}

func (a *agent) Connect(client any) standin.Conn {
	return &session{agent: a, client: client, fencingTokens: map[string]uint64{}}
}

func (a *agent) Record(messages any, scope standin.Conn) string {
	ids, statement := a.outbox.add(messages.([]synod.Message))
	if s, ok := scope.(*session); ok {
		s.agent.mu.Lock()
		defer s.agent.mu.Unlock()
		s.messageIDs = append(s.messageIDs, ids...)
	}
	return statement
}

func (a *agent) OnStatement(conn any, statement string, result error) {
	a.outbox.onScript(conn, statement, result)
}

func (a *agent) Redirection(pool any) *standin.Redirection {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.redirections[pool]
}

func (a *agent) addFault(next fault) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.faults = append(a.faults, next)
}

func (a *agent) dueStepsOf(client any) []*triedStep {
	a.mu.Lock()
	defer a.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(a.dueSteps), func(step *triedStep) bool { return step.client != client })
}

func (a *agent) finishStep(finished *triedStep) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.dueSteps = slices.DeleteFunc(a.dueSteps, func(step *triedStep) bool { return step == finished })
}
