// The adapter, which ../../README.md specifies. INTEGRATION is a database library, and optionally a space and a router.
package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgrpc"
	"synod.example/synod/synodhttp"
)

const grpcMethod = "/bank.v1.Bank/Move"

type keptScope struct {
	handle handle
	ctx    context.Context
}

type body struct {
	Ops                []operation
	SQL, ID, On, GTID  string
	DeadlineMS         int  `json:"deadline_ms"`
	MaxAttempts        int  `json:"max_attempts"`
	CancelAfterMS      int  `json:"cancel_after_ms"`
	SkipVisibilityWait bool `json:"skip_visibility_wait"`
	Phase              synod.Phase
	Input, Output      int
}

var (
	databases map[string]database
	caller    = &http.Client{Transport: synodhttp.Transport(nil)}
	// Replaced to return to the first agent.
	current   atomic.Pointer[synod.Client]
	kept      atomic.Pointer[keptScope]
	interrupt atomic.Pointer[context.CancelFunc]
	payment   func(context.Context, string) (any, error)
)

func main() {
	library, router, _ := strings.Cut(os.Getenv("INTEGRATION"), " ")
	if slices.Contains(os.Args, "--versions") {
		printVersions(library, router)
		return
	}
	databases = map[string]database{"a": open(library, "a"), "b": open(library, "b")}
	client := synod.New(synod.Config{})
	current.Store(client)
	payment = synod.RegisterStep(client, synod.Step[string, any]{
		Name: "payment", Database: "a", Timeout: 22 * time.Second,
		Try: func(ctx context.Context, step synod.StepInfo, input string) (any, error) {
			return nil, cmp.Or(writeIfAsked(ctx, step.ID, input), note("try", input))
		},
		Confirm: func(_ context.Context, _ synod.StepInfo, input string, _ any) error { return note("confirm", input) },
		Cancel:  func(_ context.Context, _ synod.StepInfo, input string) error { return note("cancel", input) },
	})
	client.Consume(synod.Consumer{Topic: "events", Database: "a", Timeout: 21 * time.Second, Handle: handleMessage})
	client.Consume(synod.Consumer{Topic: "batches", Database: "a", Timeout: 21 * time.Second, HandleBatch: handleBatch})
	client.Consume(synod.Consumer{Topic: "transactions", Database: "a", Timeout: 21 * time.Second, Transactional: true, Handle: handleMessage})
	client.Consume(synod.Consumer{Topic: "hanging", Database: "a", Timeout: time.Second, Concurrency: 1, Handle: handleMessage})
	client.StartWorkers(context.Background())

	server := grpc.NewServer(synodgrpc.ServerOptions(client, synod.Routes{grpcMethod: synod.Required})...)
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "bank.v1.Bank", Methods: []grpc.MethodDesc{{MethodName: "Move", Handler: move}}}, nil)
	go server.Serve(internal.Must(net.Listen("tcp", os.Getenv("GRPC_LISTEN"))))

	log.Fatal(http.ListenAndServe(os.Getenv("LISTEN"), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		routers[router](current.Load()).ServeHTTP(w, r)
	})))
}

func handleMessage(ctx context.Context, message synod.Message) error {
	return work(ctx, decode[[]operation](bytes.NewReader(message.Body)), message.Attempt)
}

func handleBatch(ctx context.Context, messages []synod.Message) error {
	if _, err := databases["a"].enlist(ctx); err != nil {
		return err
	}
	for _, message := range messages {
		if err := handleMessage(ctx, message); err != nil {
			return err
		}
	}
	return nil
}

// join returns the status with which to respond, or 0 for no response.
func join(ctx context.Context, r *http.Request) (status int, err error) {
	if r.Header.Get(synod.ContextHeader) != "" {
		panic("the handler sees the context")
	}
	ops := decode[body](r.Body).Ops
	status = http.StatusOK
	for _, op := range ops {
		if op.Status != nil {
			status = *op.Status
		}
	}
	return status, work(ctx, ops, 0)
}

// As protoc-gen-go-grpc would write it. A StringValue has the encoding of the request's first field.
func move(_ any, ctx context.Context, read func(any) error, intercept grpc.UnaryServerInterceptor) (any, error) {
	request := new(wrapperspb.StringValue)
	if err := read(request); err != nil {
		return nil, err
	}
	return intercept(ctx, request, &grpc.UnaryServerInfo{FullMethod: grpcMethod}, func(ctx context.Context, _ any) (any, error) {
		return new(emptypb.Empty), work(ctx, decode[[]operation](strings.NewReader(request.Value)), 0)
	})
}

func respond(ctx context.Context, w http.ResponseWriter, r *http.Request) {
	response := map[string]any{}
	err := route(ctx, r.URL.Path, decode[body](r.Body), response)
	if err == nil {
		response["outcome"] = cmp.Or[any](response["outcome"], "committed")
	} else {
		response["outcome"] = cmp.Or[any](response["outcome"], "aborted")
		response["message"] = err.Error()
		response["status"] = synod.HTTPStatus(err)
	}
	var own *synod.Error
	if ok := errors.As(err, &own); errors.Is(err, synod.ErrInDoubt) {
		response["outcome"], response["gtid"] = "in_doubt", own.GTID
	} else if errors.Is(err, synod.ErrRetryable) {
		response["outcome"] = "retry"
		if ok {
			response["reason"] = own.Reason
		}
	} else if ok && own.Reason != "" && own.Reason != "sibling" {
		response["outcome"] = own.Reason
	}
	json.NewEncoder(w).Encode(response)
}

func route(ctx context.Context, path string, b body, response map[string]any) (err error) {
	pool := databases["a"].pool
	switch path {
	case "/initiate":
		result, err := initiate(ctx, b)
		response["outcome"] = result.Outcome.String()
		if result.Outcome == synod.Committed {
			response["visible"], response["gtid"] = result.Visible, result.GTID
		}
		return err
	case "/enclosed":
		local, err := pool.begin(ctx)
		if err != nil {
			return err
		}
		defer local.end(ctx, "rollback")
		if err := local.execute(ctx, b.SQL); err != nil {
			return err
		}
		return route(ctx, "/initiate", b, response)
	case "/interrupt":
		(*interrupt.Load())()
	case "/resolve":
		committed, err := current.Load().Resolve(ctx, b.GTID)
		if !committed {
			response["outcome"] = "aborted"
		}
		return err
	case "/unmarked/join":
		return pool.execute(ctx, b.Ops[0].SQL)
	case "/barrier":
		request := synod.BarrierRequest{ID: b.ID, Phase: b.Phase, Input: b.Input, Database: "a", Timeout: 23 * time.Second}
		response["output"], err = synod.Barrier(ctx, current.Load(), request, func(ctx context.Context) (int, error) {
			return b.Output, work(ctx, b.Ops, 0)
		})
	case "/late":
		if b.On != "" {
			return pool.execute(kept.Load().ctx, b.SQL)
		}
		return kept.Load().handle.execute(ctx, b.SQL)
	case "/local":
		return pool.execute(ctx, b.SQL)
	case "/reset":
		current.Store(synod.New(synod.Config{}))
	}
	return err
}

func initiate(ctx context.Context, b body) (synod.Result, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	interrupt.Store(&cancel)
	if b.CancelAfterMS != 0 {
		time.AfterFunc(time.Duration(b.CancelAfterMS)*time.Millisecond, cancel)
	}
	options := synod.Options{
		Deadline:           time.Duration(b.DeadlineMS) * time.Millisecond,
		MaxAttempts:        b.MaxAttempts,
		SkipVisibilityWait: b.SkipVisibilityWait,
	}
	return current.Load().TransactWith(ctx, options, func(ctx context.Context) error { return work(ctx, b.Ops, 0) })
}

func decode[T any](reader io.Reader) (value T) {
	if err := json.NewDecoder(reader).Decode(&value); err != nil {
		panic(err)
	}
	return value
}
