package db

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

// heldPgxRows is heldRows for pgx.
type heldPgxRows struct {
	shared  *Shared
	types   *pgtype.Map
	fields  []pgconn.FieldDescription
	current [][]byte
	further [][][]byte
	tag     pgconn.CommandTag
	err     error
}

func (r *heldPgxRows) read(rows pgx.Rows, err error) error {
	defer rows.Close()
	if err != nil {
		return err
	}
	for rows.Next() {
		row := slices.Clone(rows.RawValues())
		for i, value := range row {
			row[i] = bytes.Clone(value)
		}
		r.further = append(r.further, row)
	}
	r.types, r.fields, r.tag = rows.TypeMap(), slices.Clone(rows.FieldDescriptions()), rows.CommandTag()
	return rows.Err()
}

func (r *heldPgxRows) Close()                                       { r.further = nil }
func (r *heldPgxRows) Err() error                                   { return r.err }
func (r *heldPgxRows) CommandTag() pgconn.CommandTag                { return r.tag }
func (r *heldPgxRows) FieldDescriptions() []pgconn.FieldDescription { return r.fields }
func (r *heldPgxRows) RawValues() [][]byte                          { return r.current }
func (r *heldPgxRows) TypeMap() *pgtype.Map                         { return r.types }
func (r *heldPgxRows) Conn() *pgx.Conn                              { return nil }

func (r *heldPgxRows) Next() bool {
	if r.err != nil || len(r.further) == 0 {
		return false
	}
	r.current, r.further = r.further[0], r.further[1:]
	return true
}

func (r *heldPgxRows) Scan(targets ...any) error {
	if r.err != nil {
		return r.err
	}
	if len(targets) == 1 {
		if scanner, ok := targets[0].(pgx.RowScanner); ok {
			r.err = scanner.ScanRow(r)
			return r.err
		}
	}
	r.err = r.shared.withTypes(func() error { return pgx.ScanRow(r.types, r.fields, r.current, targets...) })
	return r.err
}

func (r *heldPgxRows) Values() ([]any, error) {
	if r.err != nil {
		return nil, r.err
	}
	values := make([]any, len(r.current))
	r.err = r.shared.withTypes(func() (err error) {
		for i := 0; i < len(values) && err == nil; i++ {
			values[i], err = r.decode(r.fields[i], r.current[i])
		}
		return err
	})
	return values, r.err
}

func (r *heldPgxRows) decode(field pgconn.FieldDescription, data []byte) (any, error) {
	switch known, isKnown := r.types.TypeForOID(field.DataTypeOID); {
	case data == nil:
		return nil, nil
	case isKnown:
		return known.Codec.DecodeValue(r.types, field.DataTypeOID, field.Format, data)
	case field.Format == pgx.TextFormatCode:
		return string(data), nil
	}
	return data, nil
}

type firstRow struct{ rows pgx.Rows }

func (r firstRow) Scan(targets ...any) error {
	defer r.rows.Close()
	if !r.rows.Next() {
		return cmp.Or(r.rows.Err(), pgx.ErrNoRows)
	}
	return r.rows.Scan(targets...)
}
