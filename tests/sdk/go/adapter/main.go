// The adapter, with net/http and grpc-go. ../../README.md specifies it.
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
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"synod"
	"synod-tests/internal"
	"synod/synodgrpc"
)

const grpcMethod = "/bank.v1.Bank/Move"

type operation struct {
	SQL, ORM, Native, Keep, Hook, Database, Key, Call, GRPC, Step, Lock, Note, Fail string
	Publish, Ops                                                                    json.RawMessage
	Sleep, Status                                                                   int
	Ignore, Discard                                                                 bool
}

type body struct {
	Ops           []operation
	SQL, ID       string
	DeadlineMS    int `json:"deadline_ms"`
	MaxAttempts   int `json:"max_attempts"`
	CancelAfterMS int `json:"cancel_after_ms"`
	Phase         synod.Phase
	Input, Output int
}

var (
	databases = map[string]database{"a": open(os.Getenv("INTEGRATION"), "a"), "b": open(os.Getenv("INTEGRATION"), "b")}
	caller    = &http.Client{Transport: synod.Transport(nil)}
	// Replaced to return to the first agent.
	current atomic.Pointer[synod.Client]
	kept    atomic.Pointer[handle]
	payment func(context.Context, string) (any, error)
)

func main() {
	client := synod.New(synod.Config{})
	current.Store(client)
	payment = synod.RegisterStep(client, synod.Step[string, any]{
		Name: "payment", Database: "a",
		Try:     func(_ context.Context, _ synod.StepInfo, input string) (any, error) { return nil, note("try", input) },
		Confirm: func(_ context.Context, _ synod.StepInfo, input string, _ any) error { return note("confirm", input) },
		Cancel:  func(_ context.Context, _ synod.StepInfo, input string) error { return note("cancel", input) },
	})
	client.Consume(synod.Consumer{Topic: "events", Database: "a", Handle: func(ctx context.Context, message synod.Message) error {
		return work(ctx, decode[[]operation](bytes.NewReader(message.Body)), message.Attempt)
	}})
	client.StartWorkers(context.Background())

	server := grpc.NewServer(synodgrpc.ServerOptions(client, grpcMethod)...)
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "bank.v1.Bank", Methods: []grpc.MethodDesc{{MethodName: "Move", Handler: move}}}, nil)
	go server.Serve(internal.Must(net.Listen("tcp", os.Getenv("GRPC_LISTEN"))))

	http.HandleFunc("/join", func(w http.ResponseWriter, r *http.Request) {
		current.Load().Join(http.HandlerFunc(join)).ServeHTTP(w, r)
	})
	http.HandleFunc("/", respond)
	log.Fatal(http.ListenAndServe(os.Getenv("LISTEN"), nil))
}

func join(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get(synod.ContextHeader) != "" {
		panic("the handler sees the context")
	}
	ops := decode[body](r.Body).Ops
	if err := work(r.Context(), ops, 0); err != nil {
		synod.Fail(r.Context(), err)
		http.Error(w, err.Error(), http.StatusInternalServerError)
	}
	for _, op := range ops {
		if op.Status != 0 {
			w.WriteHeader(op.Status)
		}
	}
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

func respond(w http.ResponseWriter, r *http.Request) {
	output, err := route(r.Context(), r.URL.Path, decode[body](r.Body))
	response := map[string]any{"outcome": "committed", "output": output}
	if err != nil {
		response["outcome"], response["message"] = "aborted", err.Error()
	}
	if own, ok := errors.AsType[*synod.Error](err); errors.Is(err, synod.ErrInDoubt) {
		response["outcome"] = "in_doubt"
	} else if errors.Is(err, synod.ErrRetryable) {
		response["outcome"] = "retry"
	} else if ok && own.Reason != "" && own.Reason != "sibling" {
		response["outcome"] = own.Reason
	}
	json.NewEncoder(w).Encode(response)
}

func route(ctx context.Context, path string, b body) (output int, err error) {
	switch path {
	case "/barrier":
		request := synod.BarrierRequest{ID: b.ID, Phase: b.Phase, Input: b.Input, Database: "a"}
		return synod.Barrier(ctx, current.Load(), request, func(ctx context.Context) (int, error) { return b.Output, work(ctx, b.Ops, 0) })
	case "/late":
		return 0, kept.Load().execute(ctx, b.SQL)
	case "/local":
		return 0, databases["a"].local(ctx, b.SQL)
	case "/reset":
		current.Store(synod.New(synod.Config{}))
		return 0, nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if b.CancelAfterMS != 0 {
		time.AfterFunc(time.Duration(b.CancelAfterMS)*time.Millisecond, cancel)
	}
	options := synod.Options{Deadline: time.Duration(b.DeadlineMS) * time.Millisecond, MaxAttempts: b.MaxAttempts}
	err = current.Load().TransactWith(ctx, options, func(ctx context.Context) error { return work(ctx, b.Ops, 0) })
	// None of these libraries has after-commit hooks.
	for _, op := range b.Ops {
		if op.Hook != "" && err == nil {
			err = note(op.Hook, "")
		}
	}
	return 0, err
}

func work(ctx context.Context, ops []operation, attempt int) error {
	for _, op := range ops {
		if err := perform(ctx, op, attempt); err != nil && !op.Ignore {
			return err
		}
	}
	return nil
}

func perform(ctx context.Context, op operation, attempt int) (err error) {
	var h handle
	if name := cmp.Or(op.Database, op.Keep); name != "" {
		if h, err = databases[name].enlist(ctx); err != nil {
			return err
		}
	}
	switch {
	case op.Keep != "":
		kept.Store(&h)
	case op.Native == "commit":
		return h.commit()
	case op.Native != "":
		return h.rollback()
	case op.SQL != "":
		return h.execute(ctx, op.SQL)
	case op.ORM != "":
		return h.save(ctx, op.ORM)
	case op.Publish != nil:
		return h.publish(ctx, synod.Event{Topic: "events", Key: op.Key, Body: op.Publish})
	case op.Call != "":
		return call(ctx, op)
	case op.GRPC != "":
		options := append(synodgrpc.DialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))
		conn := internal.Must(grpc.NewClient(op.GRPC, options...))
		defer conn.Close()
		err = conn.Invoke(ctx, grpcMethod, wrapperspb.String(string(op.Ops)), new(emptypb.Empty))
		if failed, ok := errors.AsType[*synod.CallError](err); ok && op.Discard {
			return synod.Discard(ctx, failed.ID)
		}
	case op.Step != "":
		_, err = payment(ctx, op.Step)
	case op.Lock != "":
		_, err = synod.Lock(ctx, op.Lock)
	case op.Note != "":
		return note(op.Note, "")
	case op.Sleep != 0:
		time.Sleep(time.Duration(op.Sleep) * time.Millisecond)
	case op.Fail == "permanent" || op.Fail != "" && attempt == 1:
		return errors.New("the work failed")
	}
	return err
}

func call(ctx context.Context, op operation) error {
	request := internal.Must(http.NewRequestWithContext(ctx, "POST", op.Call+"/join", strings.NewReader(`{"ops":`+string(op.Ops)+"}")))
	request.Header.Set("Content-Type", "application/json")
	response, err := caller.Do(request)
	if err != nil {
		return err
	} else if op.Discard {
		return synod.Discard(ctx, response.Header.Get(synod.CallHeader))
	} else if response.StatusCode >= 300 {
		return errors.New(string(internal.Must(io.ReadAll(response.Body))))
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

func decode[T any](reader io.Reader) (value T) {
	if err := json.NewDecoder(reader).Decode(&value); err != nil {
		panic(err)
	}
	return value
}
