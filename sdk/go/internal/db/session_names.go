package db

import (
	"context"
	"encoding/base64"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
)

// PostgreSQL cuts a longer application_name.
const maxNameBytes = 63

var escapes = strings.NewReplacer(`'`, `''`, `\`, `\\`)

// forSession returns the application_name of an open branch, or nothing if the application's own leaves no room.
func (n Name) forSession(own string) string {
	name := "v:" + base64.RawURLEncoding.EncodeToString(slices.Concat(n.Cluster[:2], n.XID[:]))
	if own != "" {
		name = own + " " + name
	}
	if len(name) > maxNameBytes {
		return ""
	}
	return name
}

// readOwnName asks the server only if a wrapper of the driver hides the connection.
func readOwnName(ctx context.Context, s Session) (string, error) {
	switch conn := s.connection().(type) {
	case *pgx.Conn:
		return conn.PgConn().ParameterStatus("application_name"), nil
	case interface{ Conn() *pgx.Conn }:
		return conn.Conn().PgConn().ParameterStatus("application_name"), nil
	}
	rows, err := s.Run(ctx, "SHOW application_name")
	return rows.Text(0, 0), err
}

// HasNoRoomForName reports whether the application's own application_name is too long.
func (b *Branch) HasNoRoomForName() bool {
	postgres, ok := b.protocol.(*postgresBranch)
	return ok && postgres.hasNoRoomForName
}
