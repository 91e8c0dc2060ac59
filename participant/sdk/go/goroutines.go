package synod

// A statement such as sql.DB.Exec has no context, so only its goroutine shows whether a scope's work has sent it. Go has no
// goroutine-local storage. Instead, the work runs below a few extra calls, which spell a number in binary on the call stack.

import (
	"bytes"
	"reflect"
	"runtime"
	"runtime/debug"
	"strconv"
	"sync"
	"sync/atomic"
)

// stackMarks maps the numbers on the call stacks to their scopes. Numbers are reused, so that they stay short.
var stackMarks struct {
	// The number of marks in use. While it is 0, no statement reads its stack.
	count atomic.Int64

	mu     sync.RWMutex
	scopes []*scope
	free   []uint
}

// runMarked runs work so that [scopeOnStack] returns s during it. If s is nil, that hides an enclosing scope.
func runMarked(s *scope, work func() error) error {
	if s == nil {
		return markStart(0, work)
	}
	number := takeMark(s)
	defer releaseMark(number)
	return markStart(number, work)
}

func takeMark(s *scope) uint {
	m := &stackMarks
	m.count.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.free) == 0 {
		m.scopes = append(m.scopes, s)
		return uint(len(m.scopes))
	}
	number := m.free[len(m.free)-1]
	m.free = m.free[:len(m.free)-1]
	m.scopes[number-1] = s
	return number
}

func releaseMark(number uint) {
	m := &stackMarks
	m.count.Add(-1)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.scopes[number-1] = nil
	m.free = append(m.free, number)
}

//go:noinline
func markStart(number uint, work func() error) error { return markDigits(number, work) }

//go:noinline
func markZero(rest uint, work func() error) error { return markDigits(rest, work) }

//go:noinline
func markOne(rest uint, work func() error) error { return markDigits(rest, work) }

// markDigits adds a call for each binary digit. The highest one ends up nearest to the work.
//
//go:noinline
func markDigits(number uint, work func() error) error {
	switch {
	case number == 0:
		return work()
	case number%2 == 0:
		return markZero(number/2, work)
	}
	return markOne(number/2, work)
}

var (
	markStartEntry = reflect.ValueOf(markStart).Pointer()
	markZeroEntry  = reflect.ValueOf(markZero).Pointer()
	markOneEntry   = reflect.ValueOf(markOne).Pointer()
)

// scopeOnStack returns the scope whose work the calling goroutine is running, if any.
func scopeOnStack() *scope {
	if stackMarks.count.Load() == 0 {
		return nil
	}
	var number uint
	var callers [64]uintptr
	for skip := 0; ; skip += len(callers) {
		count := runtime.Callers(skip, callers[:])
		for _, returnAddress := range callers[:count] {
			function := runtime.FuncForPC(returnAddress - 1)
			if function == nil {
				continue
			}
			switch function.Entry() {
			case markZeroEntry:
				number = 2 * number
			case markOneEntry:
				number = 2*number + 1
			case markStartEntry:
				return markedScope(number)
			}
		}
		if count < len(callers) {
			return nil
		}
	}
}

func markedScope(number uint) *scope {
	if number == 0 {
		return nil
	}
	stackMarks.mu.RLock()
	defer stackMarks.mu.RUnlock()
	return stackMarks.scopes[number-1]
}

// goroutineID is the number in a goroutine's stack trace. Reading it takes several microseconds. It is 0 if it is unknown.
type goroutineID uint64

func currentGoroutine() goroutineID {
	var header [32]byte
	return numberAfter(header[:runtime.Stack(header[:], false)], "goroutine ")
}

// currentGoroutineLater returns a function that returns the id of the calling goroutine. A trace's cost grows with the depth of
// the stack. So a new goroutine, whose stack is empty, reads its parent's id while the caller waits for its database.
func currentGoroutineLater() func() goroutineID {
	var id goroutineID
	var reading sync.WaitGroup
	reading.Add(1)
	go func() {
		defer reading.Done()
		_, id = currentGoroutineAndParent()
	}()
	return func() goroutineID {
		reading.Wait()
		return id
	}
}

// currentGoroutineAndParent also returns the goroutine that has started the calling one.
func currentGoroutineAndParent() (current, parent goroutineID) {
	trace := debug.Stack()
	_, origin, _ := bytes.Cut(trace, []byte("\ncreated by "))
	return numberAfter(trace, "goroutine "), numberAfter(origin, " in goroutine ")
}

func numberAfter(text []byte, prefix string) goroutineID {
	_, rest, _ := bytes.Cut(text, []byte(prefix))
	digits := rest[:len(rest)-len(bytes.TrimLeft(rest, "0123456789"))]
	number, _ := strconv.ParseUint(string(digits), 10, 64)
	return goroutineID(number)
}
