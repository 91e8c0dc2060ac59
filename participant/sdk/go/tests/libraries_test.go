package tests

import (
	"context"
	"database/sql"
	"errors"
	"slices"
	"strings"
	"testing"

	entsql "entgo.io/ent/dialect/sql"
	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jmoiron/sqlx"
	"gorm.io/plugin/dbresolver"

	"synod-tests/ent"
	"synod-tests/internal"
)

func TestEnlistedSqlxKeepsItsMapperAndPlaceholders(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		type entry struct{ LogID string }
		root := sqlx.NewDb(f.pool, f.driver)
		root.MapperFunc(func(field string) string { return strings.TrimPrefix(strings.ToLower(field), "log") })
		for _, result := range []error{errFailed, nil} {
			err := f.run(func(ctx context.Context) error {
				db := internal.Must(internal.EnlistSqlx(ctx, root))
				internal.Must(db.NamedExec("INSERT INTO log (id) VALUES (:id)", []entry{{"a"}, {"b"}}))
				internal.Must(db.PrepareNamed("DELETE FROM log WHERE id = :id")).MustExec(entry{"b"})
				var found []entry
				if err := db.Select(&found, "SELECT id FROM log"); !slices.Equal(found, []entry{{"a"}}) {
					f.Error(found, err)
				}
				return result
			})
			if !errors.Is(err, result) {
				f.Error(err)
			}
		}
		f.expectRows("a")
	})
}

func TestEntTransactionsAreSavepointsAndEntitiesEndWithTheScope(t *testing.T) {
	withEachDriver(t, func(f fixture) {
		newClient := func(db *sql.DB) *ent.Client { return ent.NewClient(ent.Driver(entsql.OpenDB(string(f.engine), db))) }
		root := newClient(f.pool)
		internal.Must(f.pool.Exec("CREATE TABLE IF NOT EXISTS ledger (id VARCHAR(50) PRIMARY KEY)"))
		root.Ledger.Delete().ExecX(f.Context())

		var saved *ent.Ledger
		f.expectSuccess(f.transact(func(ctx context.Context, db *sql.DB) error {
			client := newClient(db)
			saved = client.Ledger.Create().SetID("kept").SaveX(ctx)
			// ent begins a transaction of its own for this.
			saved.Update().ExecX(ctx)
			tx := internal.Must(client.Tx(ctx))
			tx.Ledger.Create().SetID("undone").ExecX(ctx)
			if err := tx.Ledger.Create().SetID("kept").Exec(ctx); !ent.IsConstraintError(err) {
				f.Error(err)
			}
			return tx.Rollback()
		}))
		f.expectMisuse(saved.Update().Exec(f.Context()), "had ended")
		f.expectMisuse(f.run(root.Ledger.UpdateOne(saved).Exec), notEnlisted)

		// This waits for the commit, if that is not visible yet.
		if err := root.Ledger.Create().SetID("kept").Exec(f.Context()); !ent.IsConstraintError(err) {
			f.Error(err)
		}
		f.expectSuccess(root.Ledger.Create().SetID("undone").Exec(f.Context()))
	})
}

// The SDK repeats these public values, to avoid depending on their modules.
func TestCopiedValuesAreCurrent(t *testing.T) {
	for copied, current := range map[string]string{
		"_gin-gonic/gin/contextkey": gin.ContextKey,
		"conn closed":               pgconn.ErrConnClosed.Error(),
		"gorm:db_resolver":          new(dbresolver.DBResolver).Name(),
	} {
		if copied != current {
			t.Errorf("%q has become %q", copied, current)
		}
	}
}
