package db

import (
	"context"
	"database/sql/driver"
	"encoding/base64"
	"slices"
	"strings"
	"weak"

	"github.com/jackc/pgx/v5"
)

// PostgreSQL keeps 63 bytes of an application_name, of which the suffix takes 27.
const maxOwnBytes = 36

var escapes = strings.NewReplacer(`'`, `''`, `\`, `\\`)

// forSession returns the application_name of an open branch.
func (n Name) forSession(own string) string {
	name := "v:" + base64.RawURLEncoding.EncodeToString(slices.Concat(n.Cluster[:2], n.XID[:]))
	if own == "" {
		return name
	}
	// The cut may leave a part of a character.
	return strings.ToValidUTF8(own[:min(len(own), maxOwnBytes)], "") + " " + name
}

// toPrintableASCII is for the name that a pooler reports, which is the client's own text. PostgreSQL would replace each other
// byte with an escape of four, and then cut the suffix.
func toPrintableASCII(r rune) rune {
	if r < ' ' || r > '~' {
		return '?'
	}
	return r
}

// A connFinder is an argument of a statement. It passes through wrappers of the driver, and pgx shows it the connection.
type connFinder struct{ conn *pgx.Conn }

func (f *connFinder) RewriteQuery(_ context.Context, conn *pgx.Conn, query string, _ []any) (string, []any, error) {
	f.conn = conn
	return query, nil, nil
}

// findWrapped returns nil if the driver is not pgx, or if its wrapper takes only plain arguments.
func (c *borrowedConn) findWrapped(ctx context.Context) *pgx.Conn {
	var finder connFinder
	if argument := (driver.NamedValue{Ordinal: 1, Value: &finder}); c.CheckNamedValue(&argument) == nil {
		// Another driver refuses the argument. A lost connection fails again at the next statement.
		c.ExecContext(ctx, "SELECT 1", []driver.NamedValue{argument})
	}
	return finder.conn
}

// readOwnName needs no round trip with pgx, to which the server reports each change.
func (p *Pool) readOwnName(ctx context.Context, s Session) (string, error) {
	switch conn := s.connection().(type) {
	case *pgx.Conn:
		return conn.PgConn().ParameterStatus("application_name"), nil
	case interface{ Conn() *pgx.Conn }:
		return conn.Conn().PgConn().ParameterStatus("application_name"), nil
	}
	wrapped, _ := perConnection(&p.wrapped, s, func() (weak.Pointer[pgx.Conn], error) {
		return weak.Make(s.(*sqlSession).raw.findWrapped(ctx)), nil
	})
	if conn := wrapped.Value(); conn != nil && !conn.IsClosed() {
		return conn.PgConn().ParameterStatus("application_name"), nil
	}
	rows, err := s.Run(ctx, "SHOW application_name")
	return rows.Text(0, 0), err
}
