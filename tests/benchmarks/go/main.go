// The Go service of `./tests/compare --messages`, with Synod or with River. ../src/messages/service.rs specifies its
// variables and commands.
package main

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A body starts with the message's number, in this many digits.
	numberDigits = 10
	// The limits of one publishing statement.
	maxStatementMessages = 1000
	maxStatementBytes    = 10_000_000
	// The publishers of `publish-each`, and the callers of `try`.
	clientCount = 16
	// One connection for each of 16 workers, and the one that Synod keeps free or with which River fetches jobs.
	poolSize = 17

	postgresUpdate = "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + $1 WHERE id = $2"
	mysqlUpdate    = "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + ? WHERE id = ?"
)

var (
	databaseURL = os.Getenv("DATABASE_URL")
	topic       = os.Getenv("TOPIC")
)

type message struct {
	Key  int    `json:"key"`
	Body string `json:"body"`
}

type queue interface {
	startWorkers(ctx context.Context, handler string, count int)
	// publish commits one transaction, which has a statement for each chunk.
	publish(ctx context.Context, chunks [][]message) error
}

func main() {
	ctx := context.Background()
	var q queue
	if os.Getenv("QUEUE") == "river" {
		q = openRiver(ctx)
	} else {
		q = openSynod(ctx)
	}
	if handler := os.Getenv("HANDLER"); handler != "" {
		q.startWorkers(ctx, handler, must(strconv.Atoi(os.Getenv("WORKERS"))))
	}
	fmt.Println("ready")
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var command string
		var count, keyCount, bodyBytes int
		must(fmt.Sscan(lines.Text(), &command, &count, &keyCount, &bodyBytes))
		messages := newMessages(count, keyCount, bodyBytes)
		startedAt := time.Now()
		run(ctx, q, command, messages)
		fmt.Printf("[%f, %f]\n", unixSeconds(startedAt), unixSeconds(time.Now()))
	}
}

func run(ctx context.Context, q queue, command string, messages []message) {
	switch command {
	case "publish":
		chunkSize := min(maxStatementMessages, maxStatementBytes/len(messages[0].Body))
		check(q.publish(ctx, slices.Collect(slices.Chunk(messages, chunkSize))))
	case "publish-each":
		runClients(messages, func(m message) error { return q.publish(ctx, [][]message{{m}}) })
	case "try":
		runClients(messages, func(m message) error { return q.(*synodQueue).tryBarrier(ctx, m) })
	case "step":
		check(q.(*synodQueue).commitStep(ctx))
	default:
		panic("unknown command " + command)
	}
}

// runClients passes each message to one of the concurrent clients.
func runClients(messages []message, send func(message) error) {
	var clients sync.WaitGroup
	var takenCount atomic.Int64
	for range clientCount {
		clients.Go(func() {
			for number := int(takenCount.Add(1)); number <= len(messages); number = int(takenCount.Add(1)) {
				check(send(messages[number-1]))
			}
		})
	}
	clients.Wait()
}

// newMessages numbers messages from 0. Consecutive ones have consecutive keys. The rest of a body is random letters, which
// the database's compression cannot shrink.
func newMessages(count, keyCount, bodyBytes int) []message {
	var filler strings.Builder
	for range bodyBytes - numberDigits {
		filler.WriteByte('a' + rand.N[byte](26))
	}
	messages := make([]message, count)
	for number := range messages {
		messages[number] = message{Key: number % keyCount, Body: fmt.Sprintf("%0*d", numberDigits, number) + filler.String()}
	}
	return messages
}

func numberOf[Body string | []byte](body Body) int {
	return must(strconv.Atoi(string(body[:numberDigits])))
}

// printArrival reports that a timed handler has started.
func printArrival() { fmt.Printf("%f\n", unixSeconds(time.Now())) }

func unixSeconds(at time.Time) float64 { return float64(at.UnixMicro()) / 1e6 }

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
