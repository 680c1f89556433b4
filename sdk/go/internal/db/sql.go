package db

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"io"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5"
)

// FromSQL returns a pool whose transactions are a *sql.Tx.
func FromSQL(pool *sql.DB, isPostgres bool) *Pool {
	history := new(callHistory)
	acquire := func(ctx context.Context) (Session, error) {
		conn, err := pool.Conn(ctx)
		if err != nil {
			return nil, err
		}
		s := &sqlSession{guard: guard{isPostgres: isPostgres, errDone: sql.ErrTxDone}, driver: pool.Driver(), history: history}
		return s, s.pin(conn)
	}
	return &Pool{IsPostgres: isPostgres, Size: func() int { return pool.Stats().MaxOpenConnections }, acquire: acquire, native: pool}
}

type rawConn interface {
	driver.Conn
	driver.ConnPrepareContext
	driver.ExecerContext
	driver.QueryerContext
}

// An sqlSession uses the driver's connection directly. A *sql.Tx of the pool would roll back when its context ends, its
// Commit could not be refused, and it cannot begin with XA START.
type sqlSession struct {
	raw    rawConn
	driver driver.Driver
	guard  guard
	unpin  chan error
	pinned sync.WaitGroup
	// The application's transaction, in a pool that has only this session.
	tx      *sql.Tx
	front   *sql.DB
	unused  chan struct{}
	history *callHistory
	// The result of showRollbacks at the start, or nil.
	rollbacksBefore Rows
	hasCall         bool
	// The text of a call can roll back without a procedure.
	hasSuspectText bool
}

// pin stays within Raw until the release, because the driver's connection must not be used outside of it.
func (s *sqlSession) pin(conn *sql.Conn) error {
	result := make(chan error, 2)
	s.unpin = make(chan error, 1)
	s.pinned.Go(func() {
		defer conn.Close()
		result <- conn.Raw(func(raw any) error {
			if s.raw, _ = raw.(rawConn); s.raw == nil {
				return fmt.Errorf("the driver's %T takes no contexts: use pgx or go-sql-driver/mysql", raw)
			}
			result <- nil
			return <-s.unpin
		})
	})
	return <-result
}

func (s *sqlSession) Run(ctx context.Context, statements ...string) (rows Rows, err error) {
	if direct, ok := s.raw.(interface{ Conn() *pgx.Conn }); ok {
		return runBatch(ctx, direct.Conn().PgConn(), statements)
	}
	for _, each := range statements {
		if strings.HasPrefix(each, "SELECT") || strings.HasPrefix(each, "SHOW") || strings.Contains(each, "RETURNING") {
			rows, err = s.appendRows(ctx, rows, each)
		} else {
			_, err = s.raw.ExecContext(ctx, each, nil)
		}
		if err != nil {
			return nil, markLost(err)
		}
	}
	return rows, nil
}

func (s *sqlSession) appendRows(ctx context.Context, rows Rows, query string) (Rows, error) {
	result, err := s.raw.QueryContext(ctx, query, nil)
	if err != nil {
		return nil, err
	}
	defer result.Close()
	for values := make([]driver.Value, len(result.Columns())); ; {
		if err := result.Next(values); err == io.EOF {
			return rows, nil
		} else if err != nil {
			return nil, err
		}
		row := make([]string, len(values))
		for i, value := range values {
			var text sql.NullString
			if err := text.Scan(value); err != nil {
				return nil, err
			}
			row[i] = text.String
		}
		rows = append(rows, row)
	}
}

func (s *sqlSession) Begin(ctx context.Context, statements ...string) (_ any, err error) {
	if _, err = s.Run(ctx, statements...); err == nil && strings.HasPrefix(statements[len(statements)-1], "XA START") {
		err = s.countAtStart(ctx)
	}
	if err == nil {
		s.unused = make(chan struct{})
		s.front = sql.OpenDB(frontConnector{&frontConn{s, s.unused}})
		s.tx, err = s.front.Begin()
	}
	return s.tx, err
}

func (s *sqlSession) Seal() error {
	fault := s.guard.seal()
	if s.tx != nil {
		// This sends no ROLLBACK. It waits for running statements, and closes rows and prepared statements.
		s.tx.Rollback()
		s.front.Close()
		<-s.unused
		s.tx = nil
	}
	return fault
}

func (s *sqlSession) Release(isClean bool) {
	s.Seal()
	if !isClean {
		s.unpin <- driver.ErrBadConn
	}
	close(s.unpin)
	s.pinned.Wait()
}

func (s *sqlSession) connection() any { return s.raw }
