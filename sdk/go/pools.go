package verdict

import (
	"cmp"
	"context"
	"database/sql"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"verdict/internal/db"
)

// SQLPool returns a pool whose statements run in the transaction of their context, and otherwise in the resource's pool. That one
// keeps the connections and their limits.
//
// In a transaction, BeginTx makes a savepoint, and a query reads its rows into memory. It panics if the resource is invalid.
func (c *Client) SQLPool(resource *Resource[*sql.Tx]) *sql.DB {
	opener := newOpener(c, resource)
	return resource.pool.JoiningDB(opener)
}

// A PgxPool has the methods of a *pgxpool.Pool that can join a transaction.
type PgxPool interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error)
	Begin(ctx context.Context) (pgx.Tx, error)
	BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error)
}

// PgxPool is [Client.SQLPool] for pgx.
func (c *Client) PgxPool(resource *Resource[pgx.Tx]) PgxPool {
	opener := newOpener(c, resource)
	return resource.pool.JoiningPgx(opener)
}

// An opener is a [db.Opener].
type opener struct {
	client   *Client
	resource string
	pool     *db.Pool
}

func newOpener[T any](c *Client, r *Resource[T]) opener {
	if err := r.check(); err != nil {
		panic(err)
	}
	return opener{c, r.name, r.pool}
}

func (opener) Owner(ctx context.Context) any {
	if s := positionOf(ctx).scope; s != nil {
		return s
	}
	return nil
}

func (o opener) AdmitOutside() error { return refuseStray("a statement in " + o.resource) }

func (opener) Refuse(ctx context.Context, reason error) error { return positionOf(ctx).fail(reason) }

func (o opener) Open(ctx context.Context, level sql.IsolationLevel) (*db.Shared, error) {
	s := positionOf(ctx).scope
	t, err := s.transactionFor(ctx, o.client)
	if err != nil {
		return nil, s.fail(err)
	}
	b, err := t.branchIn(ctx, o.resource, o.pool, sql.TxOptions{Isolation: level})
	if err != nil {
		return nil, s.fail(err)
	}
	if level > cmp.Or(b.options.Isolation, sql.LevelReadCommitted) {
		return nil, s.fail(invalid("the branch in %s has begun below %v: ask for that level before its first statement", o.resource, level))
	}
	return b.Shared, nil
}
