package tests

import (
	"context"
	"database/sql"
	"errors"
	"reflect"
	"testing"
	"time"

	"gorm.io/gorm"
	"gorm.io/plugin/dbresolver"

	"synod-tests/internal"
	"synod.example/synod"
	"synod.example/synod/synodgorm"
)

type row struct{ ID string }

func (row) TableName() string { return "log" }

func withGORM(t *testing.T, check func(f fixture, root *gorm.DB)) {
	withEachDriver(t, func(f fixture) {
		for _, prepares := range []bool{false, true} {
			check(f, internal.RegisterGORM(f.pool, f.engine, gorm.Config{PrepareStmt: prepares}))
		}
	})
}

func TestGORMRepositoryOnThePoolFails(t *testing.T) {
	withGORM(t, func(f fixture, root *gorm.DB) {
		f.expectMisuse(f.run(func(ctx context.Context) error {
			f.expectSuccess(root.WithContext(synod.Outside(ctx)).Create(&row{"audit"}).Error)
			f.expectSuccess(root.WithContext(synod.Outside(ctx)).Exec("INSERT INTO log VALUES (?)", "raw").Error)
			return root.WithContext(ctx).Create(&row{"unenlisted"}).Error
		}), notEnlisted)
		f.expectRows("audit", "raw")
	})
}

func TestGORMSessionSharesTheOutcome(t *testing.T) {
	withGORM(t, func(f fixture, root *gorm.DB) {
		expire := func(ctx context.Context, db *gorm.DB) {
			inner, cancel := context.WithCancel(ctx)
			defer cancel()
			db.WithContext(inner).Transaction(func(tx *gorm.DB) error {
				f.expectSuccess(tx.Create(&row{"expired"}).Error)
				cancel()
				return inner.Err()
			})
		}
		work := func(ctx context.Context) error {
			db := internal.Must(synodgorm.Enlist(ctx, root))
			expire(ctx, db)
			// After its default transaction, GORM takes the connection from its configuration again.
			f.expectSuccess(db.Create(&row{"kept; end"}).Exec(insertSQL("chained")).Error)
			return db.Transaction(func(tx *gorm.DB) error {
				expire(ctx, tx)
				return tx.Create(&row{"nested"}).Error
			})
		}
		f.expectError(f.run(func(ctx context.Context) error { return errors.Join(work(ctx), errFailed) }), errFailed, "")
		f.expectRows()
		f.expectSuccess(f.run(work))
		f.expectRows("kept; end", "chained", "nested")
	})
}

func TestGORMMisuseFailsTheScope(t *testing.T) {
	withGORM(t, func(f fixture, root *gorm.DB) {
		expectMisuse := func(text string, misuse func(db *gorm.DB)) {
			f.Helper()
			f.expectMisuse(f.run(func(ctx context.Context) error {
				db := internal.Must(synodgorm.Enlist(ctx, root))
				f.expectSuccess(db.Create(&row{"enlisted"}).Error)
				misuse(db)
				return nil
			}), text)
		}
		expectMisuse("only Synod ends", func(db *gorm.DB) { db.Rollback() })
		expectMisuse("left a local transaction open", func(db *gorm.DB) { db.Begin() })
		expectMisuse("would also undo", func(db *gorm.DB) {
			db.Transaction(func(tx *gorm.DB) error {
				tx.Transaction(func(*gorm.DB) error { return errors.Join(db.Create(&row{"other"}).Error, errFailed) })
				return nil
			})
		})
		// The second time, the statement is in GORM's cache.
		prepared := &gorm.Session{PrepareStmt: true}
		for range 2 {
			expectMisuse("PrepareStmt", func(db *gorm.DB) { db.Session(prepared).Create(&row{"prepared"}) })
			f.expectSuccess(root.Session(prepared).Create(&row{"pool"}).Error)
			f.expectRows("pool")
		}
	})
}

func TestGORMRouterIsNamed(t *testing.T) {
	type router struct{ *sql.DB }
	f := newFixture(t, "pgx")
	resolved := internal.OpenGORM(f.pool, f.engine, gorm.Config{})
	f.expectSuccess(resolved.Use(dbresolver.Register(dbresolver.Config{})))
	for name, root := range map[string]*gorm.DB{
		"tests.router":           internal.OpenGORM(router{f.pool}, f.engine, gorm.Config{}),
		"*dbresolver.DBResolver": resolved,
		"not a registered pool":  internal.OpenGORM(f.unregistered, f.engine, gorm.Config{}),
	} {
		f.expectMisuse(synodgorm.Register(root), name)
		f.expectMisuse(f.run(func(ctx context.Context) error { return errorOf(synodgorm.Enlist(ctx, root)) }), name)
	}
}

func TestGORMMustBeRegistered(t *testing.T) {
	f := newFixture(t, "pgx")
	root := internal.OpenGORM(f.pool, f.engine, gorm.Config{})
	enlist := func(ctx context.Context) error { return errorOf(synodgorm.Enlist(ctx, root)) }
	f.expectMisuse(f.run(enlist), "synodgorm.Register")
}

type invoice struct {
	ID        uint
	CreatedAt int64
	UpdatedAt *time.Time
	PayerID   *uint
	Payer     *payer
	Lines     []line
}

type payer struct {
	ID   uint
	Name string
}

type line struct {
	ID        uint
	InvoiceID uint
}

func TestGORMModelsLookUnsavedAfterAnAbort(t *testing.T) {
	// The application has chosen the second id.
	newInvoices := func() []*invoice {
		return []*invoice{{Payer: &payer{Name: "a"}, Lines: []line{{}, {}}}, {ID: 1000}}
	}
	withGORM(t, func(f fixture, root *gorm.DB) {
		internal.Must(f.pool.Exec("DROP TABLE IF EXISTS " + root.Statement.Quote("lines") + ", invoices, payers"))
		f.expectSuccess(root.Migrator().CreateTable(&payer{}, &invoice{}, &line{}))
		invoices := newInvoices()
		save := func(ctx context.Context) error {
			// The session is enlisted whichever context its statements have.
			db := internal.Must(synodgorm.Enlist(ctx, root)).WithContext(context.Background())
			return errors.Join(db.Save(invoices[0]).Error, db.Create(invoices[1:]).Error)
		}
		var independent payer
		f.expectError(f.run(func(ctx context.Context) error {
			f.expectSuccess(save(ctx))
			f.expectSuccess(root.WithContext(synod.Outside(ctx)).Create(&independent).Error)
			return errFailed
		}), errFailed, "")
		if !reflect.DeepEqual(invoices, newInvoices()) || independent.ID == 0 {
			f.Errorf("after the abort: %+v, %+v and %+v", invoices[0], invoices[1], independent)
		}

		// This work succeeds, and the agent aborts because of its call.
		f.expectError(f.run(func(ctx context.Context) error {
			synod.Call(ctx, "POST", "stock", func(context.Context, map[string]string) (synod.Response, error) {
				return synod.Response{Status: 409}, nil
			})
			return save(ctx)
		}), synod.ErrAborted, "")
		if !reflect.DeepEqual(invoices, newInvoices()) {
			f.Errorf("after the failed commit: %+v and %+v", invoices[0], invoices[1])
		}

		f.expectSuccess(f.run(save))
		if saved := invoices[0]; saved.ID == 0 || saved.Lines[1].InvoiceID != saved.ID {
			f.Errorf("after the commit: %+v", saved)
		}
	})
}
