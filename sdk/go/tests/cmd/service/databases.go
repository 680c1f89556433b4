package main

import (
	"context"
	"database/sql"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"verdict"
	"verdict-tests/support"
)

// A database is a pool, or a transaction of its library.
type database struct {
	exec        func(ctx context.Context, statement string) error
	transaction func(ctx context.Context, work func(database) error) error
}

func openDatabase(client *verdict.Client, given settings) database {
	if given.Resource == "postgresql" {
		pool := support.OpenPgx(given.URL, fmt.Sprint("pool_max_conns=", given.Pool))
		return withPgx(client.PgxPool(verdict.Pgx(given.Resource, pool)))
	}
	pool := support.OpenSQL(given.URL)
	pool.SetMaxOpenConns(given.Pool)
	pool.SetMaxIdleConns(given.Pool)
	return withSQL(client.SQLPool(support.Resource(given.Resource, given.URL, pool)))
}

type pgxDatabase interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
	Begin(ctx context.Context) (pgx.Tx, error)
}

func withPgx(on pgxDatabase) database {
	return database{
		exec: func(ctx context.Context, statement string) error {
			_, err := on.Exec(ctx, statement)
			return err
		},
		transaction: func(ctx context.Context, work func(database) error) error {
			return pgx.BeginFunc(ctx, on, func(tx pgx.Tx) error { return work(withPgx(tx)) })
		},
	}
}

func withSQL(pool *sql.DB) database {
	transaction := func(ctx context.Context, work func(database) error) error {
		tx, err := pool.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer tx.Rollback()
		// database/sql has no transaction within another.
		if err := work(database{exec: execWith(tx.ExecContext)}); err != nil {
			return err
		}
		return tx.Commit()
	}
	return database{execWith(pool.ExecContext), transaction}
}

func execWith(exec func(context.Context, string, ...any) (sql.Result, error)) func(context.Context, string) error {
	return func(ctx context.Context, statement string) error {
		_, err := exec(ctx, statement)
		return err
	}
}
