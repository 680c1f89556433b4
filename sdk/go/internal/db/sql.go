package db

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"io"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// FromSQL returns a pool whose transactions are a *sql.Tx.
func FromSQL(pool *sql.DB, isPostgres bool) *Pool {
	pool = withConnections(pool)
	history := new(callHistory)
	acquire := func(ctx context.Context) (Session, error) {
		conn, err := borrow(ctx, pool)
		if err != nil {
			return nil, err
		}
		return &sqlSession{raw: conn, pool: pool, guard: guard{isPostgres: isPostgres, errDone: sql.ErrTxDone}, history: history}, nil
	}
	return &Pool{IsPostgres: isPostgres, Size: func() int { return pool.Stats().MaxOpenConnections }, acquire: acquire, native: pool}
}

// An sqlSession uses the driver's connection directly. A *sql.Tx of the pool would roll back when its context ends, its
// Commit could not be refused, and it cannot begin with XA START.
type sqlSession struct {
	raw   *borrowedConn
	pool  *sql.DB
	guard guard
	// The application's transaction, in a pool whose first connection is this session.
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

func (s *sqlSession) Run(ctx context.Context, statements ...string) (rows Rows, err error) {
	if direct, ok := s.raw.rawConn.(interface{ Conn() *pgx.Conn }); ok {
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

func (s *sqlSession) RunBound(ctx context.Context, statements ...Bound) error {
	if direct, ok := s.raw.rawConn.(interface{ Conn() *pgx.Conn }); ok {
		return runBound(ctx, direct.Conn().PgConn(), statements)
	}
	for _, each := range statements {
		var arguments []driver.NamedValue
		for i, value := range each.Values {
			arguments = append(arguments, driver.NamedValue{Ordinal: i + 1, Value: value})
		}
		if _, err := s.raw.ExecContext(ctx, each.SQL, arguments); err != nil {
			return markLost(err)
		}
	}
	return nil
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

func (s *sqlSession) Begin(ctx context.Context, statements ...string) (any, error) {
	if _, err := s.Run(ctx, statements...); err != nil {
		return nil, err
	}
	return s.handOut(ctx, strings.HasPrefix(statements[len(statements)-1], "XA START"))
}

// handOut returns the application's *sql.Tx for a transaction that has begun.
func (s *sqlSession) handOut(ctx context.Context, isXA bool) (_ any, err error) {
	if isXA {
		err = s.countAtStart(ctx)
	}
	if err == nil {
		s.unused = make(chan struct{})
		s.front = sql.OpenDB(&frontConnector{first: &frontConn{s, s.unused}})
		// An idle connection would be missing from the application's pool.
		s.front.SetMaxIdleConns(0)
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
	if isClean {
		s.raw.Close()
	} else {
		s.raw.discard()
	}
}

func (s *sqlSession) afterWrite() *pgconn.PgConn {
	if direct, ok := s.raw.rawConn.(interface{ Conn() *pgx.Conn }); ok && s.guard.hasWritten.Load() {
		return direct.Conn().PgConn()
	}
	return nil
}

func (s *sqlSession) connection() any { return s.raw.rawConn }

func (s *sqlSession) guarding() *guard { return &s.guard }
