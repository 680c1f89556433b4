package db

import (
	"cmp"
	"database/sql"
	"database/sql/driver"
	"io"
	"reflect"
)

// columns describes a result to database/sql as its driver did.
type columns []*sql.ColumnType

func (c columns) Columns() []string {
	names := make([]string, len(c))
	for i, each := range c {
		names[i] = each.Name()
	}
	return names
}

func (c columns) ColumnTypeScanType(i int) reflect.Type               { return c[i].ScanType() }
func (c columns) ColumnTypeDatabaseTypeName(i int) string             { return c[i].DatabaseTypeName() }
func (c columns) ColumnTypeLength(i int) (int64, bool)                { return c[i].Length() }
func (c columns) ColumnTypeNullable(i int) (bool, bool)               { return c[i].Nullable() }
func (c columns) ColumnTypePrecisionScale(i int) (int64, int64, bool) { return c[i].DecimalSize() }

// passedRows reads from the connection as the application goes on.
type passedRows struct {
	columns
	rows *sql.Rows
}

func passRows(rows *sql.Rows) (*passedRows, error) {
	types, err := rows.ColumnTypes()
	if err != nil {
		rows.Close()
	}
	return &passedRows{types, rows}, err
}

func (r *passedRows) Close() error { return r.rows.Close() }

func (r *passedRows) Next(into []driver.Value) error {
	if !r.rows.Next() {
		return cmp.Or(r.rows.Err(), io.EOF)
	}
	values, targets := make([]any, len(into)), make([]any, len(into))
	for i := range values {
		targets[i] = &values[i]
	}
	err := r.rows.Scan(targets...)
	for i, value := range values {
		into[i] = value
	}
	return err
}

// HasNextResultSet follows the last row, after which rows without a further result have closed themselves.
func (r *passedRows) HasNextResultSet() bool {
	_, err := r.rows.Columns()
	return err == nil
}

func (r *passedRows) NextResultSet() (err error) {
	if !r.rows.NextResultSet() {
		return cmp.Or(r.rows.Err(), io.EOF)
	}
	r.columns, err = r.rows.ColumnTypes()
	return err
}

type heldResult struct {
	columns
	rows [][]driver.Value
}

// heldRows has all results in memory, so that the branch's connection is free for a statement in the loop over them.
type heldRows struct {
	heldResult
	further []heldResult
}

func holdRows(rows *sql.Rows) (*heldRows, error) {
	defer rows.Close()
	source, err := passRows(rows)
	var all []heldResult
	for ; err == nil; err = source.NextResultSet() {
		result, err := source.readResult()
		if err != nil {
			return nil, err
		}
		all = append(all, result)
	}
	if err != io.EOF {
		return nil, err
	}
	return &heldRows{all[0], all[1:]}, rows.Close()
}

func (r *passedRows) readResult() (heldResult, error) {
	result := heldResult{columns: r.columns}
	for {
		row := make([]driver.Value, len(r.columns))
		if err := r.Next(row); err == io.EOF {
			return result, nil
		} else if err != nil {
			return result, err
		}
		result.rows = append(result.rows, row)
	}
}

func (r *heldRows) Close() error { return nil }

func (r *heldRows) Next(into []driver.Value) error {
	if len(r.rows) == 0 {
		return io.EOF
	}
	copy(into, r.rows[0])
	r.rows = r.rows[1:]
	return nil
}

func (r *heldRows) HasNextResultSet() bool { return len(r.further) > 0 }

func (r *heldRows) NextResultSet() error {
	if len(r.further) == 0 {
		return io.EOF
	}
	r.heldResult, r.further = r.further[0], r.further[1:]
	return nil
}
