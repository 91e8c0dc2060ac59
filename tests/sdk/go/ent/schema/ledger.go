// Package schema is the input from which ent generates the parent directory.
package schema

//go:generate go tool ent generate --feature sql/execquery .

import (
	"entgo.io/ent"
	"entgo.io/ent/dialect/entsql"
	"entgo.io/ent/schema"
	"entgo.io/ent/schema/field"
)

type Ledger struct{ ent.Schema }

func (Ledger) Fields() []ent.Field { return []ent.Field{field.String("id")} }

func (Ledger) Annotations() []schema.Annotation { return []schema.Annotation{entsql.Table("ledger")} }
