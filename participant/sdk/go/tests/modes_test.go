package tests

// One list of cases runs against a real agent and in the test mode, so that the two cannot drift.

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodhttp"
	"synod.example/synod/synodtest"
)

var modeCases = map[string]func(*world){
	"a scope commits or rolls back": func(w *world) {
		w.expectSuccess(w.run(w.write("kept")))
		w.expectError(w.run(all(w.write("undone"), fail)), errFailed, "")
		w.expectEffects("kept")
	},

	"many messages share their transaction's outcome": func(w *world) {
		writeMany := func(ids ...string) func(context.Context) error {
			return func(ctx context.Context) error {
				return w.writeMany(ctx, internal.Must(w.store.enlist(ctx)), ids...)
			}
		}
		w.expectSuccess(w.run(all(writeMany("b", "a", "c"), writeMany())))
		w.expectError(w.run(all(writeMany("undone", "too"), fail)), errFailed, "")
		w.expectError(w.store.pool().transaction(w.Context(), func(tx handle) error {
			return errors.Join(w.writeMany(w.Context(), tx, "local", "also"), errFailed)
		}), errFailed, "")
		w.expectMisuse(w.run(func(ctx context.Context) error {
			w.store.pool().publishMany(ctx, []synod.Event{w.event("not"), w.event("enlisted")})
			return nil
		}), "synod.Outside")
		w.expectEffects("b", "a", "c")
	},

	"a transactional handler is an initiator": func(w *world) {
		event := synod.Event{Topic: w.topic + ".transactional", Body: "handled"}
		w.expectSuccess(w.store.pool().transaction(w.Context(), func(tx handle) error { return tx.publish(w.Context(), event) }))
		if w.mode != nil {
			w.expectSuccess(w.mode.Consume(w.Context(), w.client, w.mode.Published(event.Topic)[0]))
		}
		w.expectPhases("confirm handled")
		w.expectEffects("handled")
	},

	"a panic rolls back": func(w *world) {
		func() {
			defer func() { recover() }()
			w.run(all(w.write("undone"), func(context.Context) error { panic("a bug") }))
		}()
		w.expectEffects()
	},

	"a statement that is not enlisted aborts": func(w *world) {
		w.expectMisuse(w.run(func(ctx context.Context) error {
			w.store.pool().insert(ctx, "unenlisted")
			return nil
		}), notEnlisted)
		w.expectEffects()
	},

	"a statement that is not enlisted aborts after Enlist too": func(w *world) {
		w.expectMisuse(w.run(all(w.write("undone"), func(ctx context.Context) error {
			w.store.pool().insert(ctx, "unenlisted")
			return nil
		})), notEnlisted)
		w.expectEffects()
	},

	"a callee's vote to abort prevents the commit": func(w *world) {
		for _, framework := range []string{"http", "grpc"} {
			call := w.serve(framework, synod.Required, func(ctx context.Context, _ string) error {
				return synod.SetRollbackOnly(ctx)
			})
			w.expectError(w.run(all(w.write("undone"), func(ctx context.Context) error {
				call(ctx, "bolt")
				return nil
			})), synod.ErrAborted, "")
		}
		w.expectEffects()
	},

	"a message that is not enlisted aborts": func(w *world) {
		w.expectMisuse(w.run(func(ctx context.Context) error {
			w.store.pool().publish(ctx, w.event("unenlisted"))
			return nil
		}), "synod.Outside")
		w.expectEffects()
	},

	"a handle fails after its scope": func(w *world) {
		var late handle
		w.expectSuccess(w.run(func(ctx context.Context) (err error) {
			late, err = w.store.enlist(ctx)
			return err
		}))
		w.expectMisuse(late.insert(w.Context(), "late"), "after its scope")
		w.expectMisuse(late.publish(w.Context(), w.event("late")), "after its scope")
		w.expectEffects()
	},

	"a local transaction in a scope is a savepoint": func(w *world) {
		w.expectSuccess(w.run(func(ctx context.Context) error {
			db := internal.Must(w.store.enlist(ctx))
			w.expectSuccess(w.writeLocally(ctx, db, "kept", nil))
			w.expectError(w.writeLocally(ctx, db, "undone", errFailed), errFailed, "")
			return nil
		}))
		w.expectEffects("kept")
	},

	"a local transaction outside scopes publishes if it commits": func(w *world) {
		w.expectSuccess(w.writeLocally(w.Context(), w.store.pool(), "kept", nil))
		w.expectError(w.writeLocally(w.Context(), w.store.pool(), "undone", errFailed), errFailed, "")
		w.expectEffects("kept")
	},

	"a failed nested transaction aborts the outer one": func(w *world) {
		w.expectError(w.run(all(w.write("undone"), func(ctx context.Context) error {
			w.client.Transact(ctx, fail)
			return nil
		})), errFailed, "")
		w.expectEffects()
	},

	"only a stub's 2xx response votes": func(w *world) {
		w.expectSuccess(w.run(all(w.write("kept"), w.callStub(http.StatusCreated))))
		w.expectError(w.run(all(w.write("refused"), w.callStub(http.StatusConflict))), synod.ErrAborted, "409")
		w.expectError(w.run(all(w.write("failed"), w.callStub(http.StatusServiceUnavailable))), synod.ErrRetryable, "503")
		w.expectEffects("kept")
	},

	"a discarded call does not prevent the commit": func(w *world) {
		w.expectSuccess(w.run(all(w.write("kept"), func(ctx context.Context) error {
			ctx, discard := synod.Discardable(ctx)
			return errors.Join(w.callStub(http.StatusConflict)(ctx), discard())
		})))
		w.expectEffects("kept")
	},

	"a route commits only with 2xx": func(w *world) {
		for _, status := range []int{http.StatusCreated, http.StatusSeeOther, http.StatusConflict} {
			if got := w.callRoute(status, w.write(fmt.Sprint(status))); got != status {
				w.Errorf("got the status %d, expected %d", got, status)
			}
		}
		w.expectEffects("201")
	},

	"a route cannot take a lock": func(w *world) {
		lock := func(ctx context.Context) error { return errorOf(synod.Lock(ctx, "a lock")) }
		w.expectSuccess(w.run(lock))
		if status := w.callRoute(http.StatusOK, all(w.write("undone"), lock)); status != http.StatusInternalServerError {
			w.Errorf("got the status %d", status)
		}
		w.expectEffects()
	},

	"only a retryable error is retried": func(w *world) {
		attempts := 0
		_, err := w.client.TransactWith(w.Context(), synod.Options{MaxAttempts: 5}, func(ctx context.Context) error {
			attempts++
			w.expectSuccess(w.write("undone")(ctx))
			if attempts == 1 {
				return synod.ErrRetryable
			}
			return errFailed
		})
		w.expectError(err, errFailed, "")
		expectEqual(w.T, []int{attempts}, 2)
		w.expectEffects()
	},

	"a hook runs only after a commit": func(w *world) {
		var ran []string
		hook := func(name string) func(context.Context) error {
			return func(ctx context.Context) error {
				return synod.AfterCommit(ctx, func(context.Context) error {
					ran = append(ran, name)
					return nil
				})
			}
		}
		w.expectSuccess(w.run(hook("committed")))
		w.expectError(w.run(all(hook("aborted"), fail)), errFailed, "")
		expectEqual(w.T, ran, "committed")
	},

	"steps are confirmed, or cancelled in reverse order": func(w *world) {
		w.expectSuccess(w.run(w.try("a")))
		w.expectPhases("confirm a")
		w.expectError(w.run(all(w.try("b"), w.try("c"), fail)), errFailed, "")
		w.expectPhases("cancel c", "cancel b")
	},

	"a barrier runs each phase once, and in a legal order": func(w *world) {
		gtid := internal.Must(w.client.Transact(w.Context(), all())).GTID
		request := func(number string, phase synod.Phase) (string, error) {
			req := synod.BarrierRequest{ID: gtid + "/1/1/" + number, Phase: phase, Database: w.store.database()}
			return synod.Barrier(w.Context(), w.client, req, func(ctx context.Context) (string, error) {
				return "a receipt", w.write(string(phase) + " " + number)(ctx)
			})
		}
		for range 2 {
			expectEqual(w.T, []string{internal.Must(request("1", synod.Try))}, "a receipt")
			w.expectSuccess(errorOf(request("1", synod.Confirm)))
		}
		w.expectError(errorOf(request("1", synod.Cancel)), synod.ErrAborted, "confirmed")
		w.expectSuccess(errorOf(request("2", synod.Cancel)))
		w.expectError(errorOf(request("2", synod.Try)), synod.ErrAborted, "cancelled")
		w.expectEffects("try 1", "confirm 1")
	},
}

func TestBothModes(t *testing.T) {
	for _, library := range libraries {
		for _, level := range []level{realAgent, testMode, testTransaction} {
			if level == realAgent && library.driver == sqlite {
				continue
			}
			for name, check := range modeCases {
				t.Run(fmt.Sprint(library.name, "/", level, "/", name), func(t *testing.T) { check(newWorld(t, library, level)) })
			}
		}
	}
}

func fail(context.Context) error { return errFailed }

// all returns work that runs each part, until one fails.
func all(parts ...func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		for _, part := range parts {
			if err := part(ctx); err != nil {
				return err
			}
		}
		return nil
	}
}

func (w *world) callStub(status int) func(context.Context) error {
	stub := httptest.NewServer(http.HandlerFunc(func(response http.ResponseWriter, r *http.Request) {
		if status < http.StatusMultipleChoices {
			w.expectSuccess(synodtest.Vote(w.client, response, r))
		}
		response.WriteHeader(status)
	}))
	w.Cleanup(stub.Close)
	return func(ctx context.Context) error {
		caller := http.Client{Transport: synodhttp.Transport(nil)}
		return errorOf(caller.Do(internal.Must(http.NewRequestWithContext(ctx, http.MethodPost, stub.URL, nil))))
	}
}

// callRoute calls a route that runs work, and responds with this status if that succeeds.
func (w *world) callRoute(status int, work func(context.Context) error) int {
	handler := http.HandlerFunc(func(response http.ResponseWriter, r *http.Request) {
		if err := work(r.Context()); err != nil {
			synodhttp.WriteError(response, err)
		} else {
			response.WriteHeader(status)
		}
	})
	server := synodhttp.Middleware(w.client, synod.Routes{"POST /": synod.Required})(handler)
	send := func(r *http.Request) (*http.Response, error) {
		recorder := httptest.NewRecorder()
		server.ServeHTTP(recorder, r)
		return recorder.Result(), nil
	}
	request := httptest.NewRequest(http.MethodPost, "/", nil)
	if w.mode != nil {
		return internal.Must(send(request)).StatusCode
	}
	return internal.Must(synodtest.CallRoute(w.client, request, send)).StatusCode
}

func expectEqual[T comparable](t *testing.T, found []T, expected ...T) {
	t.Helper()
	if !slices.Equal(found, expected) {
		t.Errorf("found %v, expected %v", found, expected)
	}
}
