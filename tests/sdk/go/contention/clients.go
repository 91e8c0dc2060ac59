package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"synod-tests/internal"
)

const (
	// The services have recovered from the start of the first window in which this share of the new requests commits
	// within the normal latency.
	recoveryWindow = 2 * time.Second
	recoveredShare = 0.95
	normalLatency  = time.Second
	// The resolution of the recovery time, and its value if the services do not recover.
	recoveryStep  = 250 * time.Millisecond
	recoveryLimit = 30 * time.Second

	// The time that each of two transactions gives the other to lock its first row.
	deadlockHold = 100 * time.Millisecond
	// On a busy machine, one transaction may still finish before the other begins.
	maxDeadlockTrials = 10

	// A cancellation closes connections, which the next run must open again. Healthy transactions end within this time.
	cancelGrace = 500 * time.Millisecond
)

// clients sends the transactions of one run.
type clients struct {
	instances [sideCount][]string
	pattern   pattern
	running   sync.WaitGroup

	mu       sync.Mutex
	requests []*request
}

// request is a transaction that has been sent. Its reply is empty while it is in flight.
type request struct {
	reply
	changeCount int
	sentAt      time.Time
	endedAt     time.Time
}

func (r *request) latency() time.Duration { return r.endedAt.Sub(r.sentAt) }

func runClients(arguments []string) {
	flags := flag.NewFlagSet("clients", flag.ExitOnError)
	eastInstances := flags.String("east", "", "the addresses of east, separated by commas")
	westInstances := flags.String("west", "", "the addresses of west, separated by commas")
	arrivals := flags.String("arrivals", "", "closed-loop, overload, burst or deadlock")
	patternName := flags.String("pattern", "", "the kind of transactions")
	duration := flags.Duration("duration", 0, "of the closed loop or the overload")
	inFlight := flags.Int("in-flight", 0, "the number of clients in the closed loop or the burst")
	overloadRate := flags.Float64("overload-rate", 0, "arrivals per second during the overload")
	normalRate := flags.Float64("normal-rate", 0, "arrivals per second after the overload or the burst")
	shouldCancel := flags.Bool("cancel", false, "cancel the transactions that are stalled at the end")
	check(flags.Parse(arguments))

	c := &clients{pattern: patterns[*patternName]}
	c.instances[east] = strings.Split(*eastInstances, ",")
	c.instances[west] = strings.Split(*westInstances, ",")

	var result summary
	measured := interval{time.Now(), time.Now().Add(*duration)}
	switch *arrivals {
	case "closed-loop":
		c.runClosedLoop(*inFlight, measured.end)
	case "overload":
		c.runOpenLoop(*overloadRate, measured.start, measured.end)
		result.DelaySeconds = c.awaitRecovery(*normalRate).Seconds()
		// The queues are still filling at first.
		measured.start = measured.start.Add(*duration / 4)
	case "burst":
		for client := range *inFlight {
			c.running.Go(func() { c.send(client, c.pattern(client)) })
		}
		result.DelaySeconds = c.awaitRecovery(*normalRate).Seconds()
		measured.end = time.Now()
	case "deadlock":
		result.DelaySeconds = c.runDeadlock().Seconds()
		measured.end = time.Now()
	default:
		log.Fatalf("unknown arrivals %q", *arrivals)
	}
	if *shouldCancel {
		c.cancelStalled()
	}
	c.running.Wait()
	result.count(c.requests, measured)
	check(json.NewEncoder(os.Stdout).Encode(result))
}

// runClosedLoop has each client send its next transaction as soon as its previous one has ended.
func (c *clients) runClosedLoop(clientCount int, end time.Time) {
	for client := range clientCount {
		c.running.Go(func() {
			for time.Now().Before(end) {
				c.send(client, c.pattern(client))
			}
		})
	}
	time.Sleep(time.Until(end))
}

// runOpenLoop sends transactions at a fixed rate, however many are in flight. Its result is the next due time.
func (c *clients) runOpenLoop(perSecond float64, due, end time.Time) time.Time {
	for client := 0; due.Before(end); client++ {
		time.Sleep(time.Until(due))
		c.running.Go(func() { c.send(client, c.pattern(client)) })
		due = due.Add(time.Duration(float64(time.Second) / perSecond))
	}
	time.Sleep(time.Until(end))
	return due
}

// awaitRecovery sends transactions at the normal rate until they commit normally, and returns how long they did not.
func (c *clients) awaitRecovery(perSecond float64) time.Duration {
	start := time.Now()
	due := start
	for delay := time.Duration(0); delay < recoveryLimit; delay += recoveryStep {
		window := interval{start.Add(delay), start.Add(delay + recoveryWindow)}
		due = c.runOpenLoop(perSecond, due, window.end.Add(normalLatency))
		if c.normalShare(window) >= recoveredShare {
			return delay
		}
	}
	return recoveryLimit
}

// normalShare returns the share of a window's requests that have committed within the normal latency.
func (c *clients) normalShare(window interval) float64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	var sentCount, normalCount float64
	for _, r := range c.requests {
		if !window.contains(r.sentAt) {
			continue
		}
		sentCount++
		if r.Outcome == committed && r.latency() <= normalLatency {
			normalCount++
		}
	}
	return normalCount / sentCount
}

// runDeadlock sends two transfers between the same accounts in opposite directions. It returns the time from the call that
// closes the cycle until either transfer's call has succeeded.
func (c *clients) runDeadlock() time.Duration {
	for range maxDeadlockTrials {
		var replies [sideCount]reply
		for initiator := range sideCount {
			txn := transfer(initiator, hotAccount, hotAccount)
			txn.changes[0].Hold = deadlockHold
			c.running.Go(func() { replies[initiator] = c.send(0, txn) })
		}
		c.running.Wait()

		var calledAt, continuedAt []time.Time
		hasAborted := false
		for _, r := range replies {
			calledAt = append(calledAt, r.LastChangeBeganAt)
			if r.Outcome == committed {
				continuedAt = append(continuedAt, r.LastChangeEndedAt)
			}
			hasAborted = hasAborted || len(r.Errors) > 0
		}
		if hasAborted && len(continuedAt) > 0 {
			return slices.MinFunc(continuedAt, time.Time.Compare).Sub(slices.MaxFunc(calledAt, time.Time.Compare))
		}
	}
	panic("the transfers did not deadlock, or neither of them committed")
}

// cancelStalled cancels the transactions that do not end within a grace period.
func (c *clients) cancelStalled() {
	ended := make(chan struct{})
	go func() {
		c.running.Wait()
		close(ended)
	}()
	select {
	case <-ended:
	case <-time.After(cancelGrace):
		for _, address := range slices.Concat(c.instances[:]...) {
			internal.Must(post(context.Background(), address, "/cancel", nil))
		}
	}
}

// send runs a transaction on the client's instance of its initiator, and records it.
func (c *clients) send(client int, txn transaction) reply {
	sent := &request{changeCount: len(txn.changes), sentAt: time.Now()}
	c.mu.Lock()
	c.requests = append(c.requests, sent)
	c.mu.Unlock()

	var result reply
	instances := c.instances[txn.initiator]
	body, err := post(context.Background(), instances[client%len(instances)], "/transact", txn.changes)
	if err == nil {
		check(json.Unmarshal(body, &result))
	} else {
		result = reply{Outcome: inDoubt, Errors: []string{err.Error()}}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	sent.reply = result
	sent.endedAt = time.Now()
	return result
}
