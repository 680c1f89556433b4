package db

import (
	"context"
	"database/sql"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

// A Querier has the methods that pgx's pools and transactions share.
type Querier interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
	CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error)
}

// A router passes each statement to the Querier for its context.
type router func(context.Context) (Querier, error)

func (r router) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	on, err := r(ctx)
	if err != nil {
		return pgconn.CommandTag{}, err
	}
	return on.Exec(ctx, sql, args...)
}

func (r router) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	on, err := r(ctx)
	if err != nil {
		return &heldPgxRows{err: err}, err
	}
	return on.Query(ctx, sql, args...)
}

func (r router) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	on, err := r(ctx)
	if err != nil {
		return firstRow{&heldPgxRows{err: err}}
	}
	return on.QueryRow(ctx, sql, args...)
}

func (r router) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	on, err := r(ctx)
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return on.SendBatch(ctx, batch)
}

func (r router) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	on, err := r(ctx)
	if err != nil {
		return 0, err
	}
	return on.CopyFrom(ctx, table, columns, rows)
}

// A JoiningPgx passes each statement to a branch, or to the application's pool.
type JoiningPgx struct {
	Querier
	pool   *pgxpool.Pool
	opener Opener
}

// JoiningPgx is for a pool from FromPgx.
func (p *Pool) JoiningPgx(opener Opener) *JoiningPgx {
	pool := p.native.(*pgxpool.Pool)
	route := func(ctx context.Context) (Querier, error) {
		if opener.Owner(ctx) == nil {
			return pool, opener.AdmitOutside()
		}
		s, err := opener.Open(ctx, sql.LevelDefault)
		return inBranch{shared: s}, err
	}
	return &JoiningPgx{router(route), pool, opener}
}

var isolationLevels = map[pgx.TxIsoLevel]sql.IsolationLevel{
	"":                  sql.LevelDefault,
	pgx.ReadUncommitted: sql.LevelReadUncommitted,
	pgx.ReadCommitted:   sql.LevelReadCommitted,
	pgx.RepeatableRead:  sql.LevelRepeatableRead,
	pgx.Serializable:    sql.LevelSerializable,
}

// Begin is BeginTx without options.
func (p *JoiningPgx) Begin(ctx context.Context) (pgx.Tx, error) {
	return p.BeginTx(ctx, pgx.TxOptions{})
}

// BeginTx returns a savepoint in the branch, if the context has a transaction.
func (p *JoiningPgx) BeginTx(ctx context.Context, options pgx.TxOptions) (pgx.Tx, error) {
	owner := p.opener.Owner(ctx)
	if owner == nil {
		if err := p.opener.AdmitOutside(); err != nil {
			return nil, err
		}
		tx, err := p.pool.BeginTx(ctx, options)
		return bind(p.opener, nil, tx, err)
	}
	level, isKnown := isolationLevels[options.IsoLevel]
	if !isKnown || options != (pgx.TxOptions{IsoLevel: options.IsoLevel, AccessMode: options.AccessMode}) {
		return nil, p.opener.Refuse(ctx, errors.New("verdict: a branch takes only the options IsoLevel and AccessMode"))
	}
	local, err := beginLocal(ctx, p.opener, level)
	if err != nil {
		return nil, err
	}
	return bind(p.opener, owner, inBranch{local.shared, local}, nil)
}

// A boundTx refuses statements of another transaction than the one in which it has begun. They would not commit with that.
type boundTx struct {
	router
	tx     pgx.Tx
	opener Opener
	owner  any
}

func bind(opener Opener, owner any, tx pgx.Tx, err error) (pgx.Tx, error) {
	if err != nil {
		return nil, err
	}
	route := func(ctx context.Context) (Querier, error) {
		if now := opener.Owner(ctx); now != nil && now != owner {
			return nil, opener.Refuse(ctx, errBegunOutside)
		}
		return tx, nil
	}
	return &boundTx{route, tx, opener, owner}, nil
}

func (t *boundTx) Begin(ctx context.Context) (pgx.Tx, error) {
	nested, err := t.tx.Begin(ctx)
	return bind(t.opener, t.owner, nested, err)
}

func (t *boundTx) Commit(ctx context.Context) error   { return t.tx.Commit(ctx) }
func (t *boundTx) Rollback(ctx context.Context) error { return t.tx.Rollback(ctx) }
func (t *boundTx) LargeObjects() pgx.LargeObjects     { return t.tx.LargeObjects() }
func (t *boundTx) Conn() *pgx.Conn                    { return t.tx.Conn() }

func (t *boundTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	return t.tx.Prepare(ctx, name, sql)
}

// inBranch runs statements in their turn. With a savepoint, it is a pgx.Tx.
type inBranch struct {
	shared *Shared
	local  *savepoint
}

func (b inBranch) tx() pgx.Tx { return b.shared.tx.(pgx.Tx) }

func (b inBranch) Begin(ctx context.Context) (pgx.Tx, error) {
	nested, err := b.shared.begin(ctx, b.local)
	return inBranch{b.shared, nested}, err
}

func (b inBranch) Commit(ctx context.Context) error { return b.local.commit(ctx) }

// Rollback is often deferred, and then has a context that has ended.
func (b inBranch) Rollback(ctx context.Context) error {
	return b.local.rollback(context.WithoutCancel(ctx))
}

func (b inBranch) LargeObjects() pgx.LargeObjects { return b.tx().LargeObjects() }
func (b inBranch) Conn() *pgx.Conn                { return b.tx().Conn() }

func (b inBranch) Prepare(ctx context.Context, name, sql string) (found *pgconn.StatementDescription, err error) {
	err = b.shared.run(b.local, "", func() (err error) {
		found, err = b.tx().Prepare(ctx, name, sql)
		return err
	})
	return found, err
}

func (b inBranch) Exec(ctx context.Context, sql string, args ...any) (tag pgconn.CommandTag, err error) {
	err = b.shared.run(b.local, sql, func() (err error) {
		tag, err = b.tx().Exec(ctx, sql, args...)
		return err
	})
	return tag, err
}

func (b inBranch) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	held := &heldPgxRows{shared: b.shared}
	held.err = b.shared.run(b.local, sql, func() error { return held.read(b.tx().Query(ctx, sql, args...)) })
	return held, held.err
}

func (b inBranch) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	rows, _ := b.Query(ctx, sql, args...)
	return firstRow{rows}
}

func (b inBranch) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (count int64, err error) {
	err = b.shared.run(b.local, "", func() (err error) {
		b.shared.isBusy.Store(true)
		defer b.shared.isBusy.Store(false)
		count, err = b.tx().CopyFrom(ctx, table, columns, unlockedSource{rows, b.shared})
		return err
	})
	return count, err
}

// An unlockedSource may read rows that the same branch has returned.
type unlockedSource struct {
	pgx.CopyFromSource
	shared *Shared
}

func (s unlockedSource) Next() bool {
	s.shared.types.Unlock()
	defer s.shared.types.Lock()
	return s.CopyFromSource.Next()
}

func (s unlockedSource) Values() ([]any, error) {
	s.shared.types.Unlock()
	defer s.shared.types.Lock()
	return s.CopyFromSource.Values()
}

func (b inBranch) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	results := &sharedBatch{shared: b.shared}
	err := b.shared.run(b.local, "", func() error {
		b.shared.isBusy.Store(true)
		results.BatchResults = b.tx().SendBatch(ctx, batch)
		return nil
	})
	if err != nil {
		return pgx.FailedBatchResults(batch, err)
	}
	return results
}

// A sharedBatch keeps the connection busy until Close.
type sharedBatch struct {
	pgx.BatchResults
	shared   *Shared
	isClosed bool
}

func (b *sharedBatch) Exec() (tag pgconn.CommandTag, err error) {
	err = b.shared.locked(func() (err error) {
		tag, err = b.BatchResults.Exec()
		return err
	})
	return tag, err
}

func (b *sharedBatch) Query() (pgx.Rows, error) {
	held := &heldPgxRows{shared: b.shared}
	held.err = b.shared.locked(func() error { return held.read(b.BatchResults.Query()) })
	return held, held.err
}

func (b *sharedBatch) QueryRow() pgx.Row {
	rows, _ := b.Query()
	return firstRow{rows}
}

func (b *sharedBatch) Close() error {
	return b.shared.locked(func() error {
		if !b.isClosed {
			b.isClosed = true
			defer b.shared.isBusy.Store(false)
		}
		return b.BatchResults.Close()
	})
}
