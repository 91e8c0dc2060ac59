package tests

import (
	"context"
	"database/sql"
	"errors"
	"testing"

	"synod-tests/internal"
	"synod.example/synod"
)

func insertWork(ctx context.Context, db *sql.DB) error { return insert(ctx, db, "work") }

func TestSurplusReplyDoesNotFailTheNextTransaction(t *testing.T) {
	f := newFixture(t, "pgx")
	f.client = f.proxiedClient(onReplyTo("end", func(reply message) []message { return []message{reply, reply} }))
	f.expectError(f.run(func(context.Context) error { return errFailed }), errFailed, "")
	f.expectSuccess(f.transact(insertWork))
	f.expectRows("work")
}

func TestMismatchedReplyToEndIsResolved(t *testing.T) {
	f := newFixture(t, "pgx")
	for _, seq := range []any{nil, 1, 99} {
		f.client = f.proxiedClient(onReplyTo("end", func(message) []message { return errorReply(message{"seq": seq}, "failed") }))
		f.expectSuccess(f.transact(insertWork))
		f.expectRows("work")
	}
}

func TestUnconfirmedBarrierIsInDoubt(t *testing.T) {
	f := newFixture(t, "pgx")
	client := f.proxiedClient(onReplyTo("end", func(reply message) []message { return errorReply(reply, "in_doubt") }))
	// After a failure, the unconfirmed commit is that of a duplicate.
	for _, failure := range []error{errFailed, nil} {
		gtid := internal.Must(f.client.Transact(t.Context(), func(context.Context) error { return nil })).GTID
		request := synod.BarrierRequest{ID: gtid + "/1/1/1", Phase: synod.Try, Database: "postgres"}
		_, err := synod.Barrier(t.Context(), client, request, func(ctx context.Context) (any, error) {
			f.insertEnlisted(ctx, "work")
			return nil, failure
		})
		if !errors.Is(err, synod.ErrInDoubt) || errors.Is(err, synod.ErrAborted) {
			t.Error(err)
		}
	}
	f.expectRows("work")
}
