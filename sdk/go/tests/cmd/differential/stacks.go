package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"verdict"
	"verdict-tests/support"
)

// A handle is a library's transaction or pool.
type handle struct {
	sql              func(context.Context, string) ([]string, error)
	put              func(run, n int) error
	nested           func(func(handle) error) error
	commit, rollback func() error
	stream           func(text string, limit int) ([]string, error)
	// Set if the library's transaction gives access to its pool.
	pool func() handle
}

// A stack is a library with its pool.
type stack struct {
	pool     handle
	transact func(*sql.TxOptions, func(handle) error) error
	enlist   func(*verdict.Tx, *sql.TxOptions) (handle, error)
	close    func()
}

var stacks = map[string]func(resource, url string, size int, parameters []string) stack{"pgx": openPgx, "database/sql": openSQL, "gorm": openGorm}

func enlisting[T any](resource *verdict.Resource[T], wrap func(T) handle) func(*verdict.Tx, *sql.TxOptions) (handle, error) {
	return func(tx *verdict.Tx, options *sql.TxOptions) (handle, error) {
		branch, err := resource.Enlist(ctx, tx, options)
		if err != nil {
			return handle{}, err
		}
		return wrap(branch), nil
	}
}

func openPgx(resource, url string, size int, parameters []string) stack {
	pool := support.OpenPgx(url, append(parameters, fmt.Sprint("pool_max_conns=", size))...)
	transact := func(options *sql.TxOptions, work func(handle) error) error {
		native := pgx.TxOptions{IsoLevel: pgx.TxIsoLevel(strings.TrimPrefix(options.Isolation.String(), "Default"))}
		if options.ReadOnly {
			native.AccessMode = pgx.ReadOnly
		}
		return pgx.BeginTxFunc(ctx, pool, native, func(tx pgx.Tx) error { return work(wrapPgx(tx)) })
	}
	return stack{queryPgx(pool.Query), transact, enlisting(verdict.Pgx(resource, pool), wrapPgx), pool.Close}
}

func queryPgx(query func(context.Context, string, ...any) (pgx.Rows, error)) handle {
	return handle{sql: func(ctx context.Context, text string) ([]string, error) {
		rows, _ := query(ctx, text)
		return pgx.CollectRows(rows, func(row pgx.CollectableRow) (string, error) {
			value, err := pgx.RowTo[any](row)
			return fmt.Sprint(value), err
		})
	}}
}

func wrapPgx(tx pgx.Tx) handle {
	h := queryPgx(tx.Query)
	h.stream = func(text string, limit int) (values []string, err error) {
		rows, _ := tx.Query(ctx, text)
		for len(values) < limit && rows.Next() {
			values = append(values, fmt.Sprint(support.Must(rows.Values())[0]))
		}
		rows.Close()
		return values, rows.Err()
	}
	h.commit, h.rollback = func() error { return tx.Commit(ctx) }, func() error { return tx.Rollback(ctx) }
	h.nested = func(work func(handle) error) error {
		return pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return work(wrapPgx(tx)) })
	}
	h.put = func(run, n int) error {
		if n%2 == 0 {
			_, err := tx.CopyFrom(ctx, pgx.Identifier{"item"}, []string{"run", "n"}, pgx.CopyFromRows([][]any{{run, n}}))
			return err
		}
		batch := &pgx.Batch{}
		batch.Queue("INSERT INTO item (run, n) VALUES ($1, $2)", run, n)
		return tx.SendBatch(ctx, batch).Close()
	}
	return h
}

func openSQL(resource, url string, size int, parameters []string) stack {
	pool := support.OpenSQL(url, parameters...)
	pool.SetMaxOpenConns(size)
	wrap := func(tx *sql.Tx) handle {
		h := querySQL(tx)
		h.stream = streamSQL(func(text string) (*sql.Rows, error) { return tx.Query(text) })
		h.commit, h.rollback = tx.Commit, tx.Rollback
		h.put = func(run, n int) error {
			stmt, err := tx.Prepare("INSERT INTO item (run, n) VALUES " + map[bool]string{true: "($1, $2)", false: "(?, ?)"}[support.IsPostgres(url)])
			if err == nil {
				_, err = stmt.Exec(run, n)
			}
			return err
		}
		return h
	}
	transact := func(options *sql.TxOptions, work func(handle) error) error {
		tx := support.Must(pool.BeginTx(ctx, options))
		defer tx.Rollback()
		if err := work(wrap(tx)); err != nil {
			return err
		}
		return tx.Commit()
	}
	return stack{querySQL(pool), transact, enlisting(support.Resource(resource, url, pool), wrap), func() { pool.Close() }}
}

func querySQL(db gorm.ConnPool) handle {
	return handle{sql: func(ctx context.Context, text string) (values []string, err error) {
		if !isQuery(text) {
			_, err = db.ExecContext(ctx, text)
			return nil, err
		}
		rows, err := db.QueryContext(ctx, text)
		if err != nil {
			return nil, err
		}
		for value := ""; rows.Next() && rows.Scan(&value) == nil; {
			values = append(values, value)
		}
		return values, rows.Err()
	}}
}

func streamSQL(query func(string) (*sql.Rows, error)) func(string, int) ([]string, error) {
	return func(text string, limit int) (values []string, err error) {
		rows, err := query(text)
		if err != nil {
			return nil, err
		}
		for len(values) < limit && rows.Next() {
			var first string
			others := slices.Repeat([]any{new(any)}, len(support.Must(rows.Columns()))-1)
			support.Check(rows.Scan(append([]any{&first}, others...)...))
			values = append(values, first)
		}
		return values, errors.Join(rows.Close(), rows.Err())
	}
}

func openGorm(resource, url string, size int, parameters []string) stack {
	pool := support.OpenSQL(url, parameters...)
	pool.SetMaxOpenConns(size)
	dialect := mysql.New(mysql.Config{Conn: pool})
	if support.IsPostgres(url) {
		dialect = postgres.New(postgres.Config{Conn: pool})
	}
	orm := support.Must(gorm.Open(dialect, &gorm.Config{Logger: logger.Discard}))
	transact := func(options *sql.TxOptions, work func(handle) error) error {
		return orm.Transaction(func(db *gorm.DB) error { return work(wrapGorm(db)) }, options)
	}
	join := func(branch *sql.Tx) handle {
		db := orm.WithContext(ctx)
		db.Statement.ConnPool = branch
		return wrapGorm(db)
	}
	return stack{wrapGorm(orm), transact, enlisting(support.Resource(resource, url, pool), join), func() { pool.Close() }}
}

func wrapGorm(db *gorm.DB) handle {
	type item struct{ Run, N int }
	return handle{
		sql: func(ctx context.Context, text string) (values []string, err error) {
			if !isQuery(text) {
				return nil, db.WithContext(ctx).Exec(text).Error
			}
			err = db.WithContext(ctx).Raw(text).Scan(&values).Error
			return values, err
		},
		put: func(run, n int) error { return db.Table("item").Create(&item{run, n}).Error },
		nested: func(work func(handle) error) error {
			return db.Transaction(func(db *gorm.DB) error { return work(wrapGorm(db)) })
		},
		commit:   func() error { return db.Commit().Error },
		rollback: func() error { return db.Rollback().Error },
		stream:   streamSQL(func(text string) (*sql.Rows, error) { return db.Raw(text).Rows() }),
		pool:     func() handle { return querySQL(support.Must(db.DB())) },
	}
}
