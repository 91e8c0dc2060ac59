package synodgorm

import (
	"context"
	"errors"
	"reflect"
	"slices"

	"gorm.io/gorm"
	"gorm.io/gorm/schema"

	"synod.example/synod"
)

const (
	pluginName   = "synod"
	snapshotsKey = "synod:snapshots"
)

// restorer is the plugin that restores the keys and timestamps of models after an abort. A model that kept its generated id
// would look saved, and GORM would insert its associations with references to a row that does not exist.
type restorer struct{}

func (restorer) Name() string { return pluginName }

func (restorer) Initialize(db *gorm.DB) error {
	create, update := db.Callback().Create(), db.Callback().Update()
	return errors.Join(
		create.Before("gorm:before_create").Register("synod:take_snapshots", takeSnapshots),
		update.Before("gorm:before_update").Register("synod:take_snapshots", takeSnapshots),
		create.Register("synod:restore_after_abort", restoreAfterAbort),
		update.Register("synod:restore_after_abort", restoreAfterAbort),
	)
}

// snapshot is the value of a model's field before a statement.
type snapshot struct {
	model reflect.Value
	field *schema.Field
	// Nil if the field is in an embedded struct that is nil.
	value any
}

// takeSnapshots records the fields that GORM may set during a statement of an enlisted session.
func takeSnapshots(db *gorm.DB) {
	statement := db.Statement
	if _, isEnlisted := db.ConnPool.(*enlistedPool); !isEnlisted || statement.Schema == nil {
		return
	}
	var snapshots []snapshot
	for _, model := range modelsIn(statement.ReflectValue, statement.Schema) {
		visitGeneratedFields(statement, model, func(owner reflect.Value, field *schema.Field) {
			// For a field with a serializer, ValueOf returns a wrapper instead of the value.
			if field.Serializer == nil {
				value, _ := field.ValueOf(statement.Context, owner)
				snapshots = append(snapshots, snapshot{owner, field, value})
			}
		})
	}
	db.InstanceSet(snapshotsKey, snapshots)
}

// restoreAfterAbort schedules the restoration of the fields that the statement has changed.
func restoreAfterAbort(db *gorm.DB) {
	pool, isEnlisted := db.ConnPool.(*enlistedPool)
	if !isEnlisted {
		return
	}
	stored, _ := db.InstanceGet(snapshotsKey)
	snapshots, _ := stored.([]snapshot)
	ctx := db.Statement.Context
	for _, before := range snapshots {
		if generated, _ := before.field.ValueOf(ctx, before.model); !reflect.DeepEqual(generated, before.value) {
			synod.AfterAbort(pool.scope, func() { before.restore(ctx, generated) })
		}
	}
}

// restore resets the field, unless the application has replaced the generated value.
func (s snapshot) restore(ctx context.Context, generated any) {
	if current, _ := s.field.ValueOf(ctx, s.model); !reflect.DeepEqual(current, generated) {
		return
	}
	if target := s.field.ReflectValueOf(ctx, s.model); s.value == nil {
		target.SetZero()
	} else {
		target.Set(reflect.ValueOf(s.value))
	}
}

// visitGeneratedFields visits a model's keys and timestamps, and its children's references to it. GORM sets those
// references before the children's own statements begin.
func visitGeneratedFields(statement *gorm.Statement, model reflect.Value, visit func(reflect.Value, *schema.Field)) {
	for _, field := range statement.Schema.Fields {
		if field.PrimaryKey || field.AutoCreateTime != 0 || field.AutoUpdateTime != 0 {
			visit(model, field)
		}
	}
	relations := &statement.Schema.Relationships
	for _, relation := range relations.BelongsTo {
		for _, reference := range relation.References {
			visit(model, reference.ForeignKey)
		}
	}
	for _, relation := range slices.Concat(relations.HasOne, relations.HasMany) {
		if _, isZero := relation.Field.ValueOf(statement.Context, model); isZero {
			continue
		}
		children := relation.Field.ReflectValueOf(statement.Context, model)
		for _, child := range modelsIn(children, relation.FieldSchema) {
			for _, reference := range relation.References {
				visit(child, reference.ForeignKey)
			}
		}
	}
}

// modelsIn returns the modifiable structs of a schema that value is, points to, or contains as elements.
func modelsIn(value reflect.Value, modelSchema *schema.Schema) (models []reflect.Value) {
	switch value.Kind() {
	case reflect.Pointer, reflect.Interface:
		return modelsIn(value.Elem(), modelSchema)
	case reflect.Slice, reflect.Array:
		for index := range value.Len() {
			models = append(models, modelsIn(value.Index(index), modelSchema)...)
		}
	case reflect.Struct:
		if value.Type() == modelSchema.ModelType && value.CanSet() {
			models = append(models, value)
		}
	}
	return models
}
