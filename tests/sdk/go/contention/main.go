// The services and the clients of `./tests/compare --contention`; see tests/benchmarks/src/contention.
//
// There are two services, east and west. Each has a table of accounts on a server of its own. A client sends a list of
// changes to one service, which applies them in one transaction, and calls the other service for each remote change.
package main

import (
	"log"
	"os"
	"time"
)

// change adds an amount to an account. The amounts of a transaction sum to zero.
type change struct {
	IsRemote bool
	Account  int
	Amount   int
	// How long a further statement sleeps while the row is locked.
	Hold time.Duration
}

type outcome string

const (
	committed outcome = "committed"
	failed    outcome = "failed"
	inDoubt   outcome = "in doubt"
	// The clients have ended their run before the transaction could commit.
	cancelled outcome = "cancelled"
)

// reply is a service's response to a client.
type reply struct {
	Outcome outcome
	// How often the work has begun.
	AttemptCount int
	// The error of each attempt that has aborted.
	Errors []string
	// When an attempt first reached the last change, and when an attempt last completed that change.
	LastChangeBeganAt time.Time
	LastChangeEndedAt time.Time
}

func main() {
	subcommands := map[string]func(arguments []string){"serve": serve, "clients": runClients}
	if len(os.Args) < 2 || subcommands[os.Args[1]] == nil {
		log.Fatal("usage: contention serve|clients [FLAG]...")
	}
	subcommands[os.Args[1]](os.Args[2:])
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
