package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/XSAM/otelsql"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"

	"verdict"
	"verdict-tests/support"
	"verdict/verdicttest"
)

// A queryCounter counts the texts that pgx sends. Each takes one round trip on a connection that has seen it before.
type queryCounter struct{ atomic.Int64 }

func (c *queryCounter) TraceQueryStart(ctx context.Context, _ *pgx.Conn, _ pgx.TraceQueryStartData) context.Context {
	c.Add(1)
	return ctx
}

func (*queryCounter) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

// The connections of a plainConnector take only the arguments that every driver takes.
type plainConnector struct{ driver.Connector }

func (c plainConnector) Connect(ctx context.Context) (driver.Conn, error) {
	type plainConn interface {
		driver.Conn
		driver.ConnPrepareContext
		driver.ExecerContext
		driver.QueryerContext
	}
	return &struct{ plainConn }{must(c.Connector.Connect(ctx)).(plainConn)}, nil
}

func TestANameCostsAWrappedDriverNoRoundTrip(t *testing.T) {
	t.Parallel()
	b := newBook(t, "postgres")
	node := verdicttest.Start(t, map[string]string{"bank": b.url})
	config, sent := must(pgx.ParseConfig(support.DSN(b.url))), new(queryCounter)
	config.Tracer = sent
	connector := stdlib.GetConnector(*config)
	for pool, expected := range map[*sql.DB]int64{otelsql.OpenDB(connector): 1, sql.OpenDB(plainConnector{connector}): 2} {
		bank := verdict.Postgres("bank", pool)
		for round := range 3 {
			own, during := fmt.Sprint("user ", round), ""
			must(pool.Exec("SELECT set_config('application_name', $1, false)", own))
			sent.Store(0)
			check(node.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				branch := must(bank.Enlist(ctx, tx, nil))
				// The first round inspects the connection.
				if round > 0 {
					equal(t, sent.Load(), expected)
				}
				return branch.QueryRow("SHOW application_name").Scan(&during)
			}))
			equal(t, strings.HasPrefix(during, own+" v:"), true)
		}
		pool.Close()
	}
}
