package synodsql

import (
	"bytes"
	"cmp"
	"context"
	"database/sql/driver"
	"io"
	"reflect"
	"slices"
)

// buffered makes a query read all its result sets into memory. The connection is then free for the next statement, and an
// error that follows the first rows is reported even if the application reads no further.
func buffered(send queryFunc) queryFunc {
	return func(ctx context.Context) (driver.Rows, error) {
		sets, err := readAll(ctx, send)
		if err != nil {
			return nil, err
		}
		return &bufferedRows{resultSet: sets[0], following: sets[1:]}, nil
	}
}

type bufferedRows struct {
	resultSet
	following []resultSet
}

type resultSet struct {
	names []string
	types []columnType
	rows  [][]driver.Value
}

// columnType holds the results of the optional methods of [driver.Rows].
type columnType struct {
	databaseName            string
	scanType                reflect.Type
	length                  int64
	hasLength               bool
	isNullable, hasNullable bool
	precision, scale        int64
	hasPrecision            bool
}

func (r *bufferedRows) Columns() []string      { return r.names }
func (r *bufferedRows) Close() error           { return nil }
func (r *bufferedRows) HasNextResultSet() bool { return len(r.following) > 0 }

func (r *bufferedRows) Next(row []driver.Value) error {
	if len(r.rows) == 0 {
		return io.EOF
	}
	copy(row, r.rows[0])
	r.rows = r.rows[1:]
	return nil
}

func (r *bufferedRows) NextResultSet() error {
	if len(r.following) == 0 {
		return io.EOF
	}
	r.resultSet, r.following = r.following[0], r.following[1:]
	return nil
}

func (r *bufferedRows) ColumnTypeDatabaseTypeName(index int) string {
	return r.types[index].databaseName
}
func (r *bufferedRows) ColumnTypeScanType(index int) reflect.Type { return r.types[index].scanType }

func (r *bufferedRows) ColumnTypeLength(index int) (length int64, ok bool) {
	return r.types[index].length, r.types[index].hasLength
}

func (r *bufferedRows) ColumnTypeNullable(index int) (nullable, ok bool) {
	return r.types[index].isNullable, r.types[index].hasNullable
}

func (r *bufferedRows) ColumnTypePrecisionScale(index int) (precision, scale int64, ok bool) {
	return r.types[index].precision, r.types[index].scale, r.types[index].hasPrecision
}

func readAll(ctx context.Context, send queryFunc) ([]resultSet, error) {
	source, err := send(ctx)
	if err != nil {
		return nil, err
	}
	sets, err := readResultSets(source)
	return sets, cmp.Or(err, source.Close())
}

func readResultSets(source driver.Rows) ([]resultSet, error) {
	var sets []resultSet
	for {
		set, err := readResultSet(source)
		if err != nil {
			return nil, err
		}
		sets = append(sets, set)
		multiple, ok := source.(driver.RowsNextResultSet)
		if !ok || !multiple.HasNextResultSet() {
			return sets, nil
		}
		if err := multiple.NextResultSet(); err == io.EOF {
			return sets, nil
		} else if err != nil {
			return nil, err
		}
	}
}

func readResultSet(source driver.Rows) (resultSet, error) {
	set := resultSet{names: slices.Clone(source.Columns())}
	for index := range set.names {
		set.types = append(set.types, readColumnType(source, index))
	}
	for {
		row := make([]driver.Value, len(set.names))
		if err := source.Next(row); err == io.EOF {
			return set, nil
		} else if err != nil {
			return set, err
		}
		for index, value := range row {
			// The driver reuses its buffer for the next row.
			if data, ok := value.([]byte); ok {
				row[index] = bytes.Clone(data)
			}
		}
		set.rows = append(set.rows, row)
	}
}

func readColumnType(source driver.Rows, index int) columnType {
	column := columnType{scanType: reflect.TypeFor[any]()}
	if source, ok := source.(driver.RowsColumnTypeDatabaseTypeName); ok {
		column.databaseName = source.ColumnTypeDatabaseTypeName(index)
	}
	if source, ok := source.(driver.RowsColumnTypeScanType); ok {
		column.scanType = source.ColumnTypeScanType(index)
	}
	if source, ok := source.(driver.RowsColumnTypeLength); ok {
		column.length, column.hasLength = source.ColumnTypeLength(index)
	}
	if source, ok := source.(driver.RowsColumnTypeNullable); ok {
		column.isNullable, column.hasNullable = source.ColumnTypeNullable(index)
	}
	if source, ok := source.(driver.RowsColumnTypePrecisionScale); ok {
		column.precision, column.scale, column.hasPrecision = source.ColumnTypePrecisionScale(index)
	}
	return column
}
