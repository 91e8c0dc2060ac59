package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodsql"
)

const changeRoute = "POST /change"

// service is one instance of east or west.
type service struct {
	client  *synod.Client
	options synod.Options
	db      *sql.DB
	// The addresses of the other service's instances.
	peers     []string
	updateSQL string
	sleepSQL  string
	run       atomic.Pointer[runContext]
}

// runContext is shared by all transactions of a run. A client that closed its connection to cancel a transaction would not
// learn the outcome.
type runContext struct {
	ctx    context.Context
	cancel context.CancelFunc
}

func serve(arguments []string) {
	flags := flag.NewFlagSet("serve", flag.ExitOnError)
	listen := flags.String("listen", "", "this instance's address")
	peers := flags.String("peers", "", "the addresses of the other service, separated by commas")
	url := flags.String("database", "", "the URL of the database")
	poolSize := flags.Int("pool-size", 0, "the number of connections")
	maxAttempts := flags.Int("max-attempts", 1, "how often a transaction may run")
	check(flags.Parse(arguments))

	s := &service{
		client:    synod.New(synod.Config{Logger: slog.New(retryRecorder{slog.DiscardHandler})}),
		options:   synod.Options{MaxAttempts: *maxAttempts},
		peers:     strings.Split(*peers, ","),
		updateSQL: "UPDATE accounts SET balance = balance + $1, change_count = change_count + 1 WHERE id = $2",
		sleepSQL:  "SELECT pg_sleep($1)",
	}
	if internal.EngineOf(*url) == synod.MySQL {
		*url += "?interpolateParams=true&multiStatements=true"
		s.updateSQL = strings.NewReplacer("$1", "?", "$2", "?").Replace(s.updateSQL)
		s.sleepSQL = "SELECT SLEEP(?)"
	}
	s.db = internal.Register("pgx", *url, "bank", *poolSize)
	s.beginRun()

	routes := http.NewServeMux()
	routes.HandleFunc("POST /transact", s.handleTransaction)
	routes.HandleFunc(changeRoute, s.handleChange)
	routes.HandleFunc("POST /cancel", func(http.ResponseWriter, *http.Request) { s.beginRun() })
	listener := internal.Must(net.Listen("tcp", *listen))
	fmt.Println("listening")
	middleware := synodhttp.Middleware(s.client, synod.Routes{changeRoute: synod.Required})
	check(http.Serve(listener, middleware(routes)))
}

// beginRun cancels the transactions of the previous run.
func (s *service) beginRun() {
	ctx, cancel := context.WithCancel(context.Background())
	if previous := s.run.Swap(&runContext{ctx, cancel}); previous != nil {
		previous.cancel()
	}
}

func (s *service) handleTransaction(w http.ResponseWriter, r *http.Request) {
	var changes []change
	check(json.NewDecoder(r.Body).Decode(&changes))
	var result reply
	ctx := context.WithValue(s.run.Load().ctx, replyKey{}, &result)
	_, err := s.client.TransactWith(ctx, s.options, func(ctx context.Context) error {
		result.AttemptCount++
		for index, c := range changes {
			if index == len(changes)-1 && result.LastChangeBeganAt.IsZero() {
				result.LastChangeBeganAt = time.Now()
			}
			if err := s.apply(ctx, c); err != nil {
				return err
			}
		}
		result.LastChangeEndedAt = time.Now()
		return nil
	})

	switch {
	case err == nil:
		result.Outcome = committed
	case errors.Is(err, synod.ErrInDoubt):
		result.Outcome = inDoubt
	case ctx.Err() != nil:
		result.Outcome = cancelled
	default:
		result.Outcome = failed
	}
	if err != nil {
		result.Errors = append(result.Errors, err.Error())
	}
	check(json.NewEncoder(w).Encode(result))
}

func (s *service) handleChange(w http.ResponseWriter, r *http.Request) {
	var c change
	err := json.NewDecoder(r.Body).Decode(&c)
	if err == nil {
		err = synod.IndependentBy(r.Context(), strconv.Itoa(c.Account))
	}
	if err == nil {
		err = s.update(r.Context(), c)
	}
	if err != nil {
		synod.Fail(r.Context(), err)
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.WriteHeader(http.StatusOK)
}

func (s *service) apply(ctx context.Context, c change) error {
	if !c.IsRemote {
		return s.update(ctx, c)
	}
	_, err := post(ctx, s.peers[rand.N(len(s.peers))], "/change", c)
	return err
}

func (s *service) update(ctx context.Context, c change) error {
	tx, err := synodsql.Enlist(ctx, s.db)
	if err != nil {
		return err
	}
	_, err = tx.ExecContext(ctx, s.updateSQL, c.Amount, c.Account)
	if err == nil && c.Hold > 0 {
		_, err = tx.ExecContext(ctx, s.sleepSQL, c.Hold.Seconds())
	}
	return err
}

// retryRecorder adds the errors of retried attempts to the context's reply. The SDK reports them only to its logger.
type retryRecorder struct{ slog.Handler }

type replyKey struct{}

func (retryRecorder) Enabled(ctx context.Context, _ slog.Level) bool {
	return ctx.Value(replyKey{}) != nil
}

func (retryRecorder) Handle(ctx context.Context, record slog.Record) error {
	result := ctx.Value(replyKey{}).(*reply)
	for attribute := range record.Attrs {
		if record.Message == "retrying a transaction" && attribute.Key == "error" {
			result.Errors = append(result.Errors, attribute.Value.String())
		}
	}
	return nil
}
