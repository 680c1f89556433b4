package db

import (
	"context"
	"database/sql/driver"
	"fmt"
	"sync/atomic"
)

// A frontConn is the connection and the transaction beneath the application's *sql.Tx.
type frontConn struct {
	session *sqlSession
	// Closed when database/sql has finished with the connection.
	closed chan struct{}
}

// frontConnector has no Close, which sql.DB would call too.
type frontConnector struct {
	first   *frontConn
	isTaken atomic.Bool
}

// Connect is called again if a library takes the pool out of the *sql.Tx, as GORM does. It then expects the real one.
func (c *frontConnector) Connect(ctx context.Context) (driver.Conn, error) {
	if c.isTaken.Swap(true) {
		return borrow(ctx, c.first.session.pool)
	}
	return c.first, nil
}

func (c *frontConnector) Driver() driver.Driver { return c.first.session.pool.Driver() }

func (c *frontConn) Begin() (driver.Tx, error) { return c, nil }
func (c *frontConn) Commit() error             { return c.session.guard.refuse("Commit") }
func (c *frontConn) Rollback() error           { return c.session.guard.refuse("Rollback") }
func (c *frontConn) Close() error              { close(c.closed); return nil }

func (c *frontConn) Prepare(query string) (driver.Stmt, error) {
	return c.PrepareContext(context.Background(), query)
}

func (c *frontConn) PrepareContext(ctx context.Context, query string) (driver.Stmt, error) {
	s := c.session
	stmt, err := watched(s, query, func() (driver.Stmt, error) { return s.raw.PrepareContext(ctx, query) })
	if raw, ok := stmt.(rawStmt); ok && err == nil {
		return frontStmt{raw, &s.guard, query}, nil
	}
	return stmt, err
}

func (c *frontConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	s := c.session
	result, err := watched(s, query, func() (driver.Result, error) { return s.raw.ExecContext(ctx, query, args) })
	s.guard.noticeResult(query, result, err)
	return result, err
}

func (c *frontConn) QueryContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Rows, error) {
	s := c.session
	s.guard.noticeQuery(query)
	return watched(s, query, func() (driver.Rows, error) { return s.raw.QueryContext(ctx, query, args) })
}

func (c *frontConn) CheckNamedValue(value *driver.NamedValue) (err error) {
	defer c.session.guard.catchPanic(&err)
	return c.session.raw.CheckNamedValue(value)
}

type rawStmt interface {
	driver.Stmt
	driver.StmtExecContext
	driver.StmtQueryContext
}

type frontStmt struct {
	rawStmt
	guard *guard
	query string
}

func (s frontStmt) ExecContext(ctx context.Context, args []driver.NamedValue) (driver.Result, error) {
	result, err := guarded(s.guard, "", func() (driver.Result, error) { return s.rawStmt.ExecContext(ctx, args) })
	s.guard.noticeResult(s.query, result, err)
	return result, err
}

func (s frontStmt) QueryContext(ctx context.Context, args []driver.NamedValue) (driver.Rows, error) {
	s.guard.noticeQuery(s.query)
	return guarded(s.guard, "", func() (driver.Rows, error) { return s.rawStmt.QueryContext(ctx, args) })
}

func (g *guard) noticeResult(query string, result driver.Result, err error) {
	if err == nil {
		rows, _ := result.RowsAffected()
		g.noticeChange(query, rows)
	}
}

// catchPanic turns a panic into a fault. If one passed through a query, database/sql would keep a lock that the rollback needs.
func (g *guard) catchPanic(err *error) {
	if cause := recover(); cause != nil {
		*err = g.fail(fmt.Errorf("the driver or an argument has panicked: %v", cause))
	}
}

func guarded[T any](g *guard, query string, send func() (T, error)) (result T, err error) {
	defer g.catchPanic(&err)
	if err = g.admit(query); err == nil {
		result, err = send()
	}
	return result, explainImplicitCommit(g.observe(err))
}
