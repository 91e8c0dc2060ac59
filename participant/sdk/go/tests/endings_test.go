package tests

// The endings that all languages share. participant/sdk/vectors/README.md describes them.

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
)

type ending struct {
	Name, Work, Error, Reason, Response string
	Status                              int
	Findings                            struct{ Step bool }
}

func withEachEnding(t *testing.T, list string, check func(fixture, ending)) {
	var lists map[string][]ending
	if err := json.Unmarshal(internal.Must(os.ReadFile("../../vectors/endings.json")), &lists); err != nil {
		t.Fatal(err)
	}
	for _, e := range lists[list] {
		t.Run(e.Name, func(t *testing.T) { check(fixture{T: t}, e) })
	}
}

// filter makes the reply to `end` that of the case, and keeps the error that the SDK has sent.
func (e ending) filter(sent *atomic.Value) replyFilter {
	status := http.StatusInternalServerError
	if e.Reason == "deadline" {
		status = http.StatusGatewayTimeout
	} else if e.Error == "retry" && !e.Findings.Step {
		status = http.StatusServiceUnavailable
	}
	return func(request, reply message) []message {
		if request["op"] != "end" || e.Error == "" {
			return []message{reply}
		}
		failure, _ := request["error"].(message)
		sent.Store(failure)
		return []message{{
			"seq": reply["seq"], "error": e.Error, "reason": e.Reason, "status": status, "message": "from the agent",
			"ran_step": e.Findings.Step,
		}}
	}
}

func TestInitiatorEndsAsTheVectorsSay(t *testing.T) {
	failures := map[string]error{
		"failed": errFailed, "transient": synod.ErrRetryable, "permanent": synod.ErrUsage, "in_doubt": synod.ErrInDoubt,
	}
	withEachEnding(t, "initiators", func(f fixture, e ending) {
		var sent atomic.Value
		attemptCount := 0
		client := f.proxiedClient(e.filter(&sent))
		_, err := client.TransactWith(f.Context(), synod.Options{MaxAttempts: 2}, func(context.Context) error {
			attemptCount++
			return failures[e.Work]
		})
		for work, flag := range map[string]string{"transient": "retryable", "permanent": "misuse", "in_doubt": "in_doubt"} {
			if (sent.Load().(message)[flag] == true) != (work == e.Work) {
				f.Errorf("sent %v", sent.Load())
			}
		}
		isAgents := strings.Contains(fmt.Sprint(err), "from the agent")
		if (attemptCount == 2) != (e.Error == "retry") || isAgents != (e.Error == "retry" || e.Reason != "") {
			f.Errorf("got %v after %d attempts", err, attemptCount)
		}
	})
}

func TestRouteEndsAsTheVectorsSay(t *testing.T) {
	withEachEnding(t, "routes", func(f fixture, e ending) {
		handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if e.Status == http.StatusOK && e.Work != "succeeded" {
				f.expectSuccess(synod.SetRollbackOnly(r.Context()))
			}
			w.WriteHeader(e.Status)
			io.WriteString(w, "own")
		})
		middleware := synodhttp.Middleware(f.proxiedClient(e.filter(new(atomic.Value))), synod.Routes{"/": synod.Optional})
		response := httptest.NewRecorder()
		middleware(handler).ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/", nil))
		if (response.Body.String() == "own") != (e.Response == "own") {
			f.Errorf("got %d: %s", response.Code, response.Body)
		}
	})
}
