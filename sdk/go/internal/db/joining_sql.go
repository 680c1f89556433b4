package db

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
)

// JoiningDB returns a pool without connections of its own. It passes each statement to a branch, or to the application's pool.
func (p *Pool) JoiningDB(opener Opener) *sql.DB {
	return sql.OpenDB(joiningConnector{p.native.(*sql.DB), opener})
}

type joiningConnector struct {
	pool   *sql.DB
	opener Opener
}

func (c joiningConnector) Connect(context.Context) (driver.Conn, error) {
	return &joiningConn{joiningConnector: c}, nil
}

func (c joiningConnector) Driver() driver.Driver { return joiningDriver{c.pool.Driver(), c.pool} }

// A joiningDriver leads from a joining pool to the application's.
type joiningDriver struct {
	driver.Driver
	pool *sql.DB
}

// withConnections returns the pool beneath a joining one, which GORM's DB method may have returned.
func withConnections(pool *sql.DB) *sql.DB {
	if pool == nil {
		return nil
	}
	if joining, ok := pool.Driver().(joiningDriver); ok {
		return joining.pool
	}
	return pool
}

// A runner is a *sql.Conn or a *sql.Tx.
type runner interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

type joiningConn struct {
	joiningConnector
	// Taken by the first statement outside of a branch.
	plain *sql.Conn
	// The library's transaction is one of these two.
	plainTx *sql.Tx
	local   *savepoint
	// The Owner and the context with which it has begun.
	owner   any
	beganIn context.Context
}

// IsValid keeps database/sql from storing the connection, which would then be missing from the application's pool.
func (c *joiningConn) IsValid() bool { return false }

// CheckNamedValue leaves the arguments to the real driver.
func (c *joiningConn) CheckNamedValue(*driver.NamedValue) error { return nil }

func (c *joiningConn) Close() error {
	if c.plain != nil {
		// After its connection was lost, it is closed already.
		c.plain.Close()
	}
	return nil
}

func (c *joiningConn) takePlain(ctx context.Context) (_ *sql.Conn, err error) {
	if c.plain == nil {
		c.plain, err = c.pool.Conn(ctx)
	}
	return c.plain, err
}

func (c *joiningConn) takeOutside(ctx context.Context) (*sql.Conn, error) {
	if err := c.opener.AdmitOutside(); err != nil {
		return nil, err
	}
	return c.takePlain(ctx)
}

// route calls work with what has to run a statement.
func (c *joiningConn) route(ctx context.Context, query string, work func(on runner, isBranch bool) error) error {
	owner := c.opener.Owner(ctx)
	inBranch := func(s *Shared) error {
		return s.run(c.local, query, func() error { return work(s.tx.(*sql.Tx), true) })
	}
	switch {
	case c.beganIn != nil && owner != nil && owner != c.owner:
		return c.opener.Refuse(ctx, errBegunOutside)
	case c.local != nil:
		return inBranch(c.local.shared)
	case c.plainTx != nil:
		return work(c.plainTx, false)
	case owner != nil:
		s, err := c.opener.Open(ctx, sql.LevelDefault)
		if err != nil {
			return err
		}
		return inBranch(s)
	}
	plain, err := c.takeOutside(ctx)
	if err != nil {
		return err
	}
	return work(plain, false)
}

func arguments(values []driver.NamedValue) []any {
	all := make([]any, len(values))
	for i, each := range values {
		if all[i] = each.Value; each.Name != "" {
			all[i] = sql.Named(each.Name, each.Value)
		}
	}
	return all
}

func (c *joiningConn) ExecContext(ctx context.Context, query string, values []driver.NamedValue) (result driver.Result, err error) {
	err = c.route(ctx, query, func(on runner, _ bool) (err error) {
		result, err = on.ExecContext(ctx, query, arguments(values)...)
		return err
	})
	return result, err
}

func (c *joiningConn) QueryContext(ctx context.Context, query string, values []driver.NamedValue) (result driver.Rows, err error) {
	err = c.route(ctx, query, func(on runner, isBranch bool) error {
		rows, err := on.QueryContext(ctx, query, arguments(values)...)
		if err != nil {
			return err
		}
		if isBranch {
			result, err = holdRows(rows)
		} else {
			result, err = passRows(rows)
		}
		return err
	})
	return result, err
}

func (c *joiningConn) Ping(ctx context.Context) error {
	if c.opener.Owner(ctx) != nil {
		// A second connection may never come, if branches fill the pool.
		_, err := c.ExecContext(ctx, "SELECT 1", nil)
		return err
	}
	plain, err := c.takePlain(ctx)
	if err != nil {
		return err
	}
	return plain.PingContext(ctx)
}

func (c *joiningConn) Begin() (driver.Tx, error) {
	return c.BeginTx(context.Background(), driver.TxOptions{})
}

func (c *joiningConn) BeginTx(ctx context.Context, given driver.TxOptions) (driver.Tx, error) {
	options := sql.TxOptions{Isolation: sql.IsolationLevel(given.Isolation), ReadOnly: given.ReadOnly}
	owner := c.opener.Owner(ctx)
	if owner != nil {
		local, err := beginLocal(ctx, c.opener, options.Isolation)
		if err != nil {
			return nil, err
		}
		c.local = local
	} else {
		plain, err := c.takeOutside(ctx)
		if err != nil {
			return nil, err
		}
		if c.plainTx, err = plain.BeginTx(ctx, &options); err != nil {
			return nil, err
		}
	}
	c.owner, c.beganIn = owner, ctx
	return c, nil
}

func (c *joiningConn) leaveTx() { c.plainTx, c.local, c.owner, c.beganIn = nil, nil, nil, nil }

func (c *joiningConn) Commit() error {
	defer c.leaveTx()
	if c.local != nil {
		return c.local.commit(c.beganIn)
	}
	return c.plainTx.Commit()
}

func (c *joiningConn) Rollback() error {
	defer c.leaveTx()
	if c.local != nil {
		// The end of the context is a usual cause of this call.
		return c.local.rollback(context.WithoutCancel(c.beganIn))
	}
	return c.plainTx.Rollback()
}

// Prepare sends nothing, because only the context of each execution shows which connection runs it.
func (c *joiningConn) Prepare(query string) (driver.Stmt, error) { return joiningStmt{c, query}, nil }

type joiningStmt struct {
	conn  *joiningConn
	query string
}

var errNoContext = errors.New("verdict: a statement needs a context")

func (joiningStmt) Close() error                               { return nil }
func (joiningStmt) NumInput() int                              { return -1 }
func (joiningStmt) Exec([]driver.Value) (driver.Result, error) { return nil, errNoContext }
func (joiningStmt) Query([]driver.Value) (driver.Rows, error)  { return nil, errNoContext }

func (s joiningStmt) ExecContext(ctx context.Context, values []driver.NamedValue) (driver.Result, error) {
	return s.conn.ExecContext(ctx, s.query, values)
}

func (s joiningStmt) QueryContext(ctx context.Context, values []driver.NamedValue) (driver.Rows, error) {
	return s.conn.QueryContext(ctx, s.query, values)
}
