package db

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"sync"
)

type rawConn interface {
	driver.Conn
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
}

// A borrowedConn is the driver's connection, taken from the application's pool until Close or discard.
type borrowedConn struct {
	rawConn
	unpin  chan error
	pinned sync.WaitGroup
}

// borrow stays within Raw until the return, because the driver's connection must not be used outside of it.
func borrow(ctx context.Context, pool *sql.DB) (*borrowedConn, error) {
	conn, err := pool.Conn(ctx)
	if err != nil {
		return nil, err
	}
	c, result := &borrowedConn{unpin: make(chan error, 1)}, make(chan error, 2)
	c.pinned.Go(func() {
		defer conn.Close()
		result <- conn.Raw(func(raw any) error {
			if c.rawConn, _ = raw.(rawConn); c.rawConn == nil {
				return fmt.Errorf("the driver's %T takes no contexts: use pgx or go-sql-driver/mysql", raw)
			}
			result <- nil
			return <-c.unpin
		})
	})
	return c, <-result
}

// Close returns the connection to its pool.
func (c *borrowedConn) Close() error {
	close(c.unpin)
	c.pinned.Wait()
	return nil
}

// discard makes the pool close the connection.
func (c *borrowedConn) discard() {
	c.unpin <- driver.ErrBadConn
	c.Close()
}

func (c *borrowedConn) BeginTx(ctx context.Context, options driver.TxOptions) (driver.Tx, error) {
	if raw, ok := c.rawConn.(driver.ConnBeginTx); ok {
		return raw.BeginTx(ctx, options)
	}
	return nil, fmt.Errorf("the driver's %T has no BeginTx: use pgx or go-sql-driver/mysql", c.rawConn)
}

func (c *borrowedConn) Ping(ctx context.Context) error {
	if raw, ok := c.rawConn.(driver.Pinger); ok {
		return raw.Ping(ctx)
	}
	return nil
}

func (c *borrowedConn) CheckNamedValue(value *driver.NamedValue) error {
	if raw, ok := c.rawConn.(driver.NamedValueChecker); ok {
		return raw.CheckNamedValue(value)
	}
	return driver.ErrSkip
}
