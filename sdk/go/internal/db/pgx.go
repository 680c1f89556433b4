package db

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// FromPgx returns a pool whose transactions are a pgx.Tx.
func FromPgx(pool *pgxpool.Pool) *Pool {
	acquire := func(ctx context.Context) (Session, error) {
		conn, err := pool.Acquire(ctx)
		if err != nil {
			return nil, err
		}
		return &pgxSession{conn: conn, guard: guard{isPostgres: true, errDone: pgx.ErrTxClosed}}, nil
	}
	return &Pool{IsPostgres: true, Size: func() int { return int(pool.Stat().MaxConns()) }, acquire: acquire, native: pool}
}

type pgxSession struct {
	conn            *pgxpool.Conn
	tx              pgx.Tx
	guard           guard
	hasLargeObjects bool
	// The application has taken the connection, which has no guard.
	isExposed atomic.Bool
}

// runBatch sends the statements in one message.
func runBatch(ctx context.Context, conn *pgconn.PgConn, statements []string) (rows Rows, err error) {
	results := conn.Exec(ctx, strings.Join(statements, "; "))
	for results.NextResult() {
		for result := results.ResultReader(); result.NextRow(); {
			row := make([]string, len(result.Values()))
			for i, value := range result.Values() {
				row[i] = string(value)
			}
			rows = append(rows, row)
		}
		results.ResultReader().Close()
	}
	return rows, markLost(results.Close())
}

func (s *pgxSession) Run(ctx context.Context, statements ...string) (Rows, error) {
	return runBatch(ctx, s.conn.Conn().PgConn(), statements)
}

// runBound takes one round trip. After an error, the server skips the rest.
func runBound(ctx context.Context, conn *pgconn.PgConn, statements []Bound) error {
	batch := &pgconn.Batch{}
	for _, each := range statements {
		batch.ExecParams(each.SQL, each.Values, nil, []int16{pgx.BinaryFormatCode}, nil)
	}
	return markLost(conn.ExecBatch(ctx, batch).Close())
}

func (s *pgxSession) RunBound(ctx context.Context, statements ...Bound) error {
	return runBound(ctx, s.conn.Conn().PgConn(), statements)
}

func (s *pgxSession) Begin(ctx context.Context, statements ...string) (_ any, err error) {
	// With the empty statement, the commit of this object only closes it.
	s.tx, err = s.conn.Conn().BeginTx(ctx, pgx.TxOptions{BeginQuery: strings.Join(statements, "; "), CommitQuery: ";"})
	return &guardedTx{Tx: s.tx, session: s}, markLost(err)
}

func (s *pgxSession) Seal() error {
	if s.conn.Conn().PgConn().IsBusy() {
		s.guard.fail(errors.New("the connection is busy: close all rows and batches before the commit"))
	}
	return s.guard.seal()
}

func (s *pgxSession) Release(isClean bool) {
	s.guard.seal()
	if s.hasLargeObjects || !isClean {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		// Large objects bypass the guard.
		if !isClean || s.tx.Commit(ctx) != nil {
			s.conn.Conn().Close(ctx)
		}
	}
	s.conn.Release()
}

// WasEndedByApplication is for a branch that rolls back without a Check.
func (b *Branch) WasEndedByApplication(ctx context.Context) bool {
	s, ok := b.session.(*pgxSession)
	if !ok || s.conn.Conn().PgConn().IsBusy() {
		return false
	}
	s.guard.seal()
	if isIdle := s.conn.Conn().PgConn().TxStatus() == 'I'; isIdle || !s.isExposed.Load() {
		return isIdle
	}
	locks, err := s.Run(ctx, findLock)
	return err == nil && locks == nil
}

func (s *pgxSession) afterWrite() *pgconn.PgConn {
	if !s.guard.hasWritten.Load() {
		return nil
	}
	return s.conn.Conn().PgConn()
}

func (s *pgxSession) connection() any { return s.conn.Conn() }

func (s *pgxSession) guarding() *guard { return &s.guard }

type guardedTx struct {
	pgx.Tx
	session     *pgxSession
	isSavepoint bool
}

func (t *guardedTx) Begin(ctx context.Context) (pgx.Tx, error) {
	if err := t.session.guard.admit(""); err != nil {
		return nil, err
	}
	nested, err := t.Tx.Begin(ctx)
	if err != nil {
		return nil, err
	}
	return &guardedTx{nested, t.session, true}, nil
}

func (t *guardedTx) Commit(ctx context.Context) error { return t.end(ctx, "Commit", t.Tx.Commit) }

func (t *guardedTx) Rollback(ctx context.Context) error { return t.end(ctx, "Rollback", t.Tx.Rollback) }

func (t *guardedTx) end(ctx context.Context, name string, endSavepoint func(context.Context) error) error {
	if !t.isSavepoint {
		return t.session.guard.refuse(name)
	}
	if err := t.session.guard.admit(""); err != nil {
		return err
	}
	return endSavepoint(ctx)
}

func (t *guardedTx) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	if err := t.session.guard.admit(sql); err != nil {
		return pgconn.CommandTag{}, err
	}
	tag, err := t.Tx.Exec(ctx, sql, args...)
	t.session.guard.noticeChange(tag.String(), tag.RowsAffected())
	return tag, t.session.guard.observe(err)
}

func (t *guardedTx) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	if err := t.session.guard.admit(sql); err != nil {
		return pgx.FailedBatchResults(&pgx.Batch{}, err).Query()
	}
	t.session.guard.noticeQuery(sql)
	return t.Tx.Query(ctx, sql, args...)
}

func (t *guardedTx) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	if err := t.session.guard.admit(sql); err != nil {
		return pgx.FailedBatchResults(&pgx.Batch{}, err).QueryRow()
	}
	t.session.guard.noticeQuery(sql)
	return t.Tx.QueryRow(ctx, sql, args...)
}

func (t *guardedTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	if err := t.session.guard.admit(sql); err != nil {
		return nil, err
	}
	return t.Tx.Prepare(ctx, name, sql)
}

func (t *guardedTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	err := t.session.guard.admit("")
	for _, query := range batch.QueuedQueries {
		err = t.session.guard.admit(query.SQL)
		t.session.guard.noticeQuery(query.SQL)
	}
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return t.Tx.SendBatch(ctx, batch)
}

func (t *guardedTx) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	if err := t.session.guard.admit(""); err != nil {
		return 0, err
	}
	count, err := t.Tx.CopyFrom(ctx, table, columns, rows)
	t.session.guard.noticeChange("INSERT", count)
	return count, err
}

func (t *guardedTx) Conn() *pgx.Conn {
	t.session.isExposed.Store(true)
	return t.Tx.Conn()
}

func (t *guardedTx) LargeObjects() pgx.LargeObjects {
	t.session.hasLargeObjects = true
	return t.Tx.LargeObjects()
}
