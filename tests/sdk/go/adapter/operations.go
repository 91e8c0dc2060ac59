package main

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/gin-gonic/gin"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgrpc"
)

type operation struct {
	Database, On                       string
	SQL, ORM, Native, Local, End, Keep string
	Hook, Topic, Key, Call, GRPC       string
	Step, Lock, Note, Fail, Hang       string
	Publish, Ops                       json.RawMessage
	Spawn, Foreign, Savepoint, Nest    []operation
	Sleep                              int
	Status, Count                      *int
	Ignore, Discard, Probe             bool
	Independent                        *string
	RollbackOnly                       bool `json:"rollback_only"`
}

func work(ctx context.Context, ops []operation, attempt int) error {
	for _, op := range ops {
		if err := perform(ctx, op, attempt); err != nil && !op.Ignore {
			return err
		}
	}
	return nil
}

func perform(ctx context.Context, op operation, attempt int) error {
	switch {
	case op.Independent != nil:
		return synod.IndependentBy(ctx, *op.Independent)
	case op.RollbackOnly:
		return synod.SetRollbackOnly(ctx)
	case op.Hook != "":
		return synod.AfterCommit(ctx, func(ctx context.Context) error {
			return cmp.Or(writeIfAsked(ctx, "", op.Hook), note(op.Hook, ""))
		})
	case op.On == "unregistered":
		return executeUnregistered(ctx, op.SQL)
	case op.Database != "" || op.Keep != "" || op.Local != "":
		return useDatabase(ctx, op)
	case op.Discard:
		callCtx, discard := synod.Discardable(ctx)
		op.Discard = false
		perform(callCtx, op, attempt)
		return discard()
	case op.Call != "":
		return call(ctx, op)
	case op.GRPC != "":
		options := append(synodgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
		conn := internal.Must(grpc.NewClient(op.GRPC, options...))
		defer conn.Close()
		return conn.Invoke(ctx, grpcMethod, wrapperspb.String(string(op.Ops)), new(emptypb.Empty))
	case op.Spawn != nil:
		return spawn(ctx, op.Spawn)
	case op.Foreign != nil:
		result := make(chan error)
		go func() {
			result <- transact(context.Background(), func(ctx context.Context) error { return work(ctx, op.Foreign, 0) })
		}()
		return <-result
	case op.Savepoint != nil:
		return inSavepoint(ctx, op, attempt)
	case op.Step != "":
		return errorOf(payment(ctx, op.Step))
	case op.Lock != "":
		return errorOf(synod.Lock(ctx, op.Lock))
	case op.Note != "":
		return note(op.Note, "")
	case op.Hang != "":
		if err := note(op.Hang, os.Getenv("LISTEN")); err != nil {
			return err
		}
		select {}
	case op.Probe:
		return probe()
	case op.Nest != nil:
		return transact(ctx, func(ctx context.Context) error { return work(ctx, op.Nest, 0) })
	case op.Sleep != 0:
		time.Sleep(time.Duration(op.Sleep) * time.Millisecond)
	case op.Fail == "permanent" || op.Fail != "" && attempt == 1:
		return errors.New("the work failed")
	}
	return nil
}

func useDatabase(ctx context.Context, op operation) (err error) {
	name := cmp.Or(op.Database, op.Keep, "a")
	h := databases[name].pool
	switch op.On {
	case "outside":
		ctx = synod.Outside(ctx)
	case "detached":
		ctx = context.Background()
	case "":
		if h, err = enlist(ctx, name); err != nil {
			return err
		}
	}
	switch {
	case op.Keep != "":
		// With the cancellation, the library would reject a late statement before Synod sees it.
		kept.Store(&keptScope{h, context.WithoutCancel(ctx)})
	case op.Native != "":
		return h.end(ctx, op.Native)
	case op.SQL != "":
		return h.execute(ctx, op.SQL)
	case op.ORM != "":
		return h.save(ctx, op.ORM)
	case op.Publish != nil:
		event := synod.Event{Topic: cmp.Or(op.Topic, "events"), Key: op.Key, Body: op.Publish}
		if op.Count == nil {
			return h.publish(ctx, event)
		}
		copies := make([]synod.Event, *op.Count)
		for index := range copies {
			copies[index] = event
		}
		return h.publishMany(ctx, copies)
	case op.Local != "":
		local, err := h.begin(ctx)
		if err != nil {
			return err
		}
		if err := local.execute(ctx, op.Local); err != nil || op.End == "open" {
			return err
		}
		return local.end(ctx, op.End)
	}
	return nil
}

func inSavepoint(ctx context.Context, op operation, attempt int) error {
	h, err := enlist(ctx, "a")
	if err != nil {
		return err
	}
	local, err := h.begin(ctx)
	if err != nil {
		return err
	}
	if err := work(context.WithValue(ctx, savepointKey{}, local), op.Savepoint, attempt); err != nil {
		return errors.Join(err, local.end(ctx, "rollback"))
	}
	return local.end(ctx, op.End)
}

// savepointKey carries the local transaction in which the statements on the database a must run.
type savepointKey struct{}

func enlist(ctx context.Context, name string) (handle, error) {
	if local, ok := ctx.Value(savepointKey{}).(handle); ok && name == "a" {
		return local, nil
	}
	return databases[name].enlist(ctx)
}

func executeUnregistered(ctx context.Context, query string) error {
	url := os.Getenv("DATABASE_A")
	driver := "pgx"
	if internal.EngineOf(url) == synod.MySQL {
		driver = "mysql"
	}
	pool := internal.Must(sql.Open(driver, internal.DSN(url)))
	defer pool.Close()
	return errorOf(pool.ExecContext(ctx, query))
}

func spawn(ctx context.Context, ops []operation) error {
	// gin requires a copy for a goroutine that outlives its handler.
	if c, ok := ctx.(*gin.Context); ok {
		ctx = c.Copy()
	}
	results := make(chan error, 2)
	go func() {
		results <- transact(ctx, func(ctx context.Context) error {
			results <- work(ctx, ops[:1], 0)
			return work(ctx, ops[1:], 0)
		})
	}()
	return <-results
}

func transact(ctx context.Context, work func(context.Context) error) error {
	return errorOf(current.Load().Transact(ctx, work))
}

func call(ctx context.Context, op operation) error {
	content := strings.NewReader(`{"ops":` + string(op.Ops) + "}")
	request := internal.Must(http.NewRequestWithContext(ctx, "POST", op.Call+"/join", content))
	request.Header.Set("Content-Type", "application/json")
	response, err := caller.Do(request)
	if err == nil && response.StatusCode >= 300 {
		return errors.New(string(internal.Must(io.ReadAll(response.Body))))
	}
	return err
}

// writeIfAsked inserts the input of a try or hook into the ledger, if its prefix says so.
func writeIfAsked(ctx context.Context, stepID, input string) error {
	insert := "INSERT INTO ledger VALUES ('" + input + "')"
	switch {
	case strings.HasPrefix(input, "write:"):
		return databases["a"].pool.execute(ctx, insert)
	case strings.HasPrefix(input, "barrier:"):
		request := synod.BarrierRequest{ID: stepID, Phase: synod.Try, Input: input, Database: "a"}
		return errorOf(synod.Barrier(ctx, current.Load(), request, func(ctx context.Context) (any, error) {
			return nil, useDatabase(ctx, operation{SQL: insert})
		}))
	}
	return nil
}

func probe() error {
	response, err := http.Post(os.Getenv("PEER")+"/probe", "text/plain", nil)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the peer is unavailable: %w", synod.ErrRetryable)
	}
	return nil
}

func note(event, text string) error {
	response, err := http.Post(os.Getenv("PEER")+"/note/"+event, "text/plain", strings.NewReader(text))
	if err != nil {
		return err
	}
	return response.Body.Close()
}
