package verdict

import (
	"cmp"
	"context"
	"database/sql"
	"regexp"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"verdict/internal/db"
	"verdict/internal/rpc"
	pb "verdict/v1"
)

var resourceName = regexp.MustCompile(`^[a-z0-9._-]{1,64}$`)

// A Resource is a pool of the application, under a name in the cluster's configuration. T is the driver's transaction.
// Make one for the whole program. It does not close its pool.
type Resource[T any] struct {
	name string
	pool *db.Pool
	err  error
}

// Pgx returns a resource in PostgreSQL.
func Pgx(name string, pool *pgxpool.Pool) *Resource[pgx.Tx] {
	return newResource[pgx.Tx](name, db.FromPgx(pool), pool == nil)
}

// Postgres returns a resource in PostgreSQL, for a pool with the driver github.com/jackc/pgx/v5/stdlib.
func Postgres(name string, pool *sql.DB) *Resource[*sql.Tx] {
	return newResource[*sql.Tx](name, db.FromSQL(pool, true), pool == nil)
}

// MySQL returns a resource in MariaDB or MySQL, for a pool with the driver github.com/go-sql-driver/mysql.
func MySQL(name string, pool *sql.DB) *Resource[*sql.Tx] {
	return newResource[*sql.Tx](name, db.FromSQL(pool, false), pool == nil)
}

func newResource[T any](name string, pool *db.Pool, isNil bool) *Resource[T] {
	r := &Resource[T]{name: name, pool: pool}
	if !resourceName.MatchString(name) {
		r.err = invalid("%q is not the name of a resource: use 1 to 64 of a-z 0-9 - _ .", name)
	} else if isNil {
		r.err = invalid("the pool of %s is nil", name)
	}
	return r
}

func (r *Resource[T]) check() error {
	if r == nil || r.pool == nil {
		return invalid("the resource was not made by Pgx, Postgres or MySQL")
	}
	return r.err
}

// Enlist returns the transaction's branch in this database. The first call begins it, on a connection that stays taken
// until tx ends. options may be nil.
//
// Only tx ends the branch. Its own Commit and Rollback fail, and then tx cannot commit; nor after an error of Enlist.
func (r *Resource[T]) Enlist(ctx context.Context, tx *Tx, options *sql.TxOptions) (branch T, err error) {
	if err := tx.check(); err != nil {
		return branch, err
	}
	defer func() { tx.scope.fail(err) }()
	if err := r.check(); err != nil {
		return branch, err
	}
	b, err := tx.branchIn(ctx, r.name, r.pool, *cmp.Or(options, &sql.TxOptions{}))
	if err != nil {
		return branch, err
	}
	if options != nil && *options != b.options {
		return branch, invalid("the branch in %s has begun with other options", r.name)
	}
	return b.Tx.(T), nil
}

// checkDatabase refuses a connection to another database than the resource's. The cluster could not settle a branch there.
func (c *Client) checkDatabase(ctx context.Context, resource string, at db.Location) error {
	key := [4]string{resource, at.Database, at.Server, at.Login}
	if until, ok := c.checked.Load(key); ok && (until == nil || time.Now().Before(until.(time.Time))) {
		return nil
	}
	request := &pb.CheckDatabaseRequest{Resource: resource, Database: at.Database, Server: at.Server, Login: at.Login}
	reply := &pb.CheckDatabaseResponse{}
	call := rpc.Call{Method: pb.Databases_CheckDatabase_FullMethodName, Request: request, Reply: reply}
	switch err := publicError(XID{}, c.caller.Call(ctx, call)); {
	case err != nil:
		return err
	case reply.Mismatch != "":
		return invalid("%s", reply.Mismatch)
	case reply.Unchecked == "":
		c.checked.Store(key, nil)
	default:
		if _, hasWarned := c.checked.Swap(key, time.Now().Add(10*time.Second)); !hasWarned {
			c.log().Warn("verdict: could not check that the pool is for the resource's database", "resource", resource, "reason", reply.Unchecked)
		}
	}
	return nil
}
