package synod

// A savepoint covers one database, but the application expects its rollback to undo the whole block. So the scope logs the
// calls, tries, hooks and writes that follow a savepoint. A rollback drops the hooks among them. The agent gets the rest, and
// fails the scope if any of it would commit. See "Savepoints" in participant/sdk/protocol.md.

import (
	"slices"
	"sync"
)

// effectKind is the field of `undone` that lists an effect. Hooks are not reported.
type effectKind string

const (
	callEffect  effectKind = "calls"
	stepEffect  effectKind = "steps"
	writeEffect effectKind = "databases"
	hookEffect  effectKind = "hooks"
)

type effect struct {
	kind effectKind
	// The id of a call or a try, or the agent's name for a database.
	name string
	// Set for a write.
	branch    *enlistment
	goroutine goroutineID
	// A savepoint around it was rolled back.
	isAbandoned bool
	// It is a write, which a rollback in its own database has undone.
	isReverted bool
}

// savepoint is a position in a [savepointLog].
type savepoint struct {
	branch *enlistment
	// Empty unless the application has created it with SQL.
	name      string
	goroutine goroutineID
	// The numbers of the effects and the goroutines that the log knew before it.
	effectCount, goroutineCount int
}

// knownGoroutine is a goroutine that has used the scope.
type knownGoroutine struct {
	parent goroutineID
	// The number of goroutines that were known before it.
	rank int
}

// savepointLog has the savepoints of one scope, in all of its databases and goroutines.
type savepointLog struct {
	mu         sync.Mutex
	open       []*savepoint
	effects    []*effect
	goroutines map[goroutineID]knownGoroutine
}

var errHookOfOtherGoroutine = misuse("a local transaction was rolled back after a goroutine that it may have started had " +
	"called AfterCommit, so Synod cannot tell whether to drop that hook; call AfterCommit in the local transaction's " +
	"own goroutine, or outside its duration")

func (l *savepointLog) begin(branch *enlistment, name string) *savepoint {
	goroutine := l.noteGoroutine()
	l.mu.Lock()
	defer l.mu.Unlock()
	created := &savepoint{branch, name, goroutine, len(l.effects), len(l.goroutines)}
	l.open = append(l.open, created)
	return created
}

// release ends a savepoint, and the later ones that the application has created with SQL in the same branch.
func (l *savepointLog) release(released *savepoint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	index := slices.Index(l.open, released)
	if index < 0 {
		return
	}
	later := slices.DeleteFunc(slices.Clone(l.open[index+1:]), func(other *savepoint) bool {
		return other.branch == released.branch && other.name != "" && other.goroutine == released.goroutine
	})
	l.open = append(l.open[:index], later...)
}

// rollBack abandons a savepoint's effects. An error must fail the scope.
func (l *savepointLog) rollBack(target *savepoint) (err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.effects[target.effectCount:] {
		switch {
		case e.branch == target.branch:
			e.isReverted = true
		case e.goroutine == target.goroutine:
			e.isAbandoned = true
		case l.mayHaveStarted(target, e.goroutine):
			e.isAbandoned = true
			if e.kind == hookEffect {
				err = errHookOfOtherGoroutine
			}
		}
	}
	return err
}

// mayHaveStarted reports whether a savepoint's block may have started a goroutine. Go shows only a goroutine's own parent,
// and not its age. So a goroutine counts unless it, or an ancestor, is known to be older than the savepoint.
func (l *savepointLog) mayHaveStarted(target *savepoint, goroutine goroutineID) bool {
	if goroutine == target.goroutine {
		return true
	}
	if goroutine == l.goroutines[target.goroutine].parent {
		return false
	}
	known, ok := l.goroutines[goroutine]
	return !ok || known.rank >= target.goroutineCount && l.mayHaveStarted(target, known.parent)
}

// onSQL takes a statement of the application that has created, released or rolled back a savepoint.
func (l *savepointLog) onSQL(branch *enlistment, command, name string) error {
	if command == "savepoint" {
		l.begin(branch, name)
		return nil
	}
	switch target := l.find(branch, name); {
	case target == nil:
	case command == "release":
		l.release(target)
	default:
		return l.rollBack(target)
	}
	return nil
}

func (l *savepointLog) find(branch *enlistment, name string) (latest *savepoint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, candidate := range l.open {
		if candidate.branch == branch && candidate.name == name {
			latest = candidate
		}
	}
	return latest
}

// isAnyOpen reports whether a savepoint is open in a branch other than this one, which may be nil.
func (l *savepointLog) isAnyOpen(except *enlistment) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.open, func(other *savepoint) bool { return other.branch != except })
}

// noteGoroutine records that the calling goroutine uses the scope, and returns its id.
func (l *savepointLog) noteGoroutine() goroutineID {
	current, parent := currentGoroutineAndParent()
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, isKnown := l.goroutines[current]; !isKnown && current != 0 {
		if l.goroutines == nil {
			l.goroutines = map[goroutineID]knownGoroutine{}
		}
		l.goroutines[current] = knownGoroutine{parent: parent, rank: len(l.goroutines)}
	}
	return current
}

// record adds an effect of the calling goroutine to the log of its scope, if a savepoint could abandon it.
func (s *scope) record(e *effect) *effect {
	l := &s.savepoints
	if l.isAnyOpen(e.branch) {
		e.goroutine = l.noteGoroutine()
		l.mu.Lock()
		defer l.mu.Unlock()
		l.effects = append(l.effects, e)
	} else if scopeOnStack() != s {
		l.noteGoroutine()
	}
	return e
}

func (l *savepointLog) isAbandoned(e *effect) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return e.isAbandoned
}

// undone returns the field `undone` of the request `end`.
func (l *savepointLog) undone() map[effectKind][]string {
	l.mu.Lock()
	defer l.mu.Unlock()
	names := map[effectKind][]string{}
	for _, e := range l.effects {
		isLeftBehind := e.isAbandoned && !e.isReverted && e.kind != hookEffect
		if isLeftBehind && !slices.Contains(names[e.kind], e.name) {
			names[e.kind] = append(names[e.kind], e.name)
		}
	}
	return names
}
