// Package db gives the pools of pgx and database/sql one interface, and drives branches in their sessions.
package db

import (
	"context"
	"encoding/hex"
	"errors"
	"reflect"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"weak"

	"github.com/jackc/pgx/v5"
)

// After a restart of the server, all idle connections of a pool are dead. Few pools have more.
const maxDeadConnections = 128

// Rows has the values as texts. NULL is empty.
type Rows [][]string

// Text returns a value, or nothing if there is no such row.
func (r Rows) Text(row, column int) string {
	if row >= len(r) || column >= len(r[row]) {
		return ""
	}
	return r[row][column]
}

// Int reads a column of integers.
func (r Rows) Int(row, column int) int64 {
	number, _ := strconv.ParseInt(r.Text(row, column), 10, 64)
	return number
}

// Bytes reads a column that Pool.Hex has selected.
func (r Rows) Bytes(row, column int) []byte {
	data, _ := hex.DecodeString(r.Text(row, column))
	return data
}

// Bound is a statement for PostgreSQL with the values of its parameters, which have the type bytea.
type Bound struct {
	SQL    string
	Values [][]byte
}

// A Session is a connection that is taken from its pool.
type Session interface {
	// Run runs statements without parameters up to the first error, and returns the rows of all.
	Run(ctx context.Context, statements ...string) (Rows, error)
	// RunBound is like Run, for statements with parameters.
	RunBound(ctx context.Context, statements ...Bound) error
	// Begin runs the statements that begin a transaction, and returns the application's pgx.Tx or *sql.Tx.
	Begin(ctx context.Context, statements ...string) (any, error)
	// Seal ends the application's access, and returns why the transaction must not commit, if there is a reason.
	Seal() error
	// Release returns a clean connection to its pool, and closes any other.
	Release(isClean bool)
	// connection returns an object that lasts as long as the connection.
	connection() any
	guarding() *guard
}

// A Pool is the application's pool, with what is known about its database.
type Pool struct {
	IsPostgres bool
	// Size returns the largest number of connections, or 0 without a limit.
	Size    func() int
	acquire func(context.Context) (Session, error)
	native  any

	locations cache[any, Location]
	// By the microsecond of their start.
	servers    cache[string, knownServer]
	lastServer atomic.Pointer[knownServer]
	// Whether a branch has ended its work with another role. Later ones are expected to.
	changesRoles atomic.Bool
	// The databases in which verdict_branches exists.
	tables cache[string, bool]
	// The servers of MariaDB that were seen to release a prepared branch from its session.
	releasingServers cache[string, bool]
	// Whether a connection to MySQL has xa_detach_on_prepare.
	detaching cache[any, bool]
	// The connections beneath a wrapper of the driver.
	wrapped cache[any, weak.Pointer[pgx.Conn]]
}

// IsSame reports whether both were made from the same pool of the application.
func (p *Pool) IsSame(other *Pool) bool {
	return p.native == other.native && p.IsPostgres == other.IsPostgres
}

// Take returns a session in which first has run. That must be safe to repeat, because a dead connection is replaced.
func (p *Pool) Take(ctx context.Context, first func(Session) error) (Session, error) {
	return p.take(ctx, p.acquire, first)
}

func (p *Pool) take(ctx context.Context, acquire func(context.Context) (Session, error), first func(Session) error) (Session, error) {
	for dead := 0; ; dead++ {
		s, err := acquire(ctx)
		if err != nil {
			return nil, err
		}
		// Without autocommit, a statement on the pool leaves a transaction open. The driver's own Begin commits that too.
		if err = first(s); HasNumber(err, xaOutside, inTransaction) {
			if _, err = s.Run(ctx, p.End("COMMIT")); err == nil {
				err = first(s)
			}
		}
		if err == nil {
			return s, nil
		}
		s.Release(false)
		if !errors.As(err, new(lostError)) || dead == maxDeadConnections || ctx.Err() != nil {
			return nil, err
		}
	}
}

// With is like Take, and releases the session.
func (p *Pool) With(ctx context.Context, work func(Session) error) error {
	s, err := p.Take(ctx, work)
	if err == nil {
		s.Release(true)
	}
	return err
}

// Either returns the text for this pool's database.
func (p *Pool) Either(postgres, mysql string) string {
	if p.IsPostgres {
		return postgres
	}
	return mysql
}

// Literal returns an expression for bytes. It does not depend on settings of the session.
func (p *Pool) Literal(data []byte) string {
	return p.Either("decode('", "X'") + hex.EncodeToString(data) + p.Either("', 'hex')", "'")
}

// TextLiteral is like Literal, for valid UTF-8.
func (p *Pool) TextLiteral(text string) string {
	return p.Either("convert_from(", "_utf8mb4 ") + p.Literal([]byte(text)) + p.Either(", 'UTF8')", "")
}

// Hex selects a column of bytes.
func (p *Pool) Hex(column string) string {
	return p.Either("encode(", "HEX(") + column + p.Either(", 'hex')", ")")
}

// End completes COMMIT or ROLLBACK. With MySQL's completion_type, they would begin the next transaction.
func (p *Pool) End(verb string) string {
	return verb + p.Either("", " AND NO CHAIN NO RELEASE")
}

// splitSchema returns the statements of one of this module's SQL files.
func splitSchema(schema string) []string {
	var code strings.Builder
	for line := range strings.Lines(schema) {
		if !strings.HasPrefix(line, "--") {
			code.WriteString(line)
		}
	}
	return strings.Split(strings.TrimRight(code.String(), ";\r\n"), ";")
}

// A cache forgets everything when it is full.
type cache[K comparable, V any] struct {
	mu      sync.Mutex
	entries map[K]V
}

func (c *cache[K, V]) get(key K, find func() (V, error)) (value V, err error) {
	c.mu.Lock()
	value, ok := c.entries[key]
	c.mu.Unlock()
	if ok {
		return value, nil
	}
	if value, err = find(); err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.entries == nil || len(c.entries) >= 4096 {
			c.entries = map[K]V{}
		}
		c.entries[key] = value
	}
	return value, err
}

// perConnection caches a value for the session's connection, if that has an identity.
func perConnection[V any](c *cache[any, V], s Session, find func() (V, error)) (V, error) {
	conn := reflect.ValueOf(s.connection())
	if conn.Kind() != reflect.Pointer {
		return find()
	}
	// The key keeps no closed connection in memory.
	return c.get(weak.Make((*byte)(conn.UnsafePointer())), find)
}
