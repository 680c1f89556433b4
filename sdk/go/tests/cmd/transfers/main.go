// Closed load of transfers from PostgreSQL to MariaDB, for benches/peers.
// Without nodes, the drivers commit in two phases by themselves.
package main

import (
	"context"
	"database/sql"
	"flag"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"verdict"
	"verdict-tests/support"
)

const (
	debit  = "UPDATE account SET balance = balance - 1 WHERE id = $1"
	credit = "UPDATE account SET balance = balance + 1 WHERE id = ?"
)

var ctx = context.Background()

func withDrivers(bankPool *pgxpool.Pool, shopPool *sql.DB, account int) {
	name, bank, shop := fmt.Sprintf(" 'transfer-%d'", account), support.Must(bankPool.Acquire(ctx)), support.Must(shopPool.Conn(ctx))
	defer bank.Release()
	defer shop.Close()
	xa := func(verb string) { support.Must(shop.ExecContext(ctx, "XA "+verb+name)) }
	support.Must(bank.Exec(ctx, "BEGIN"))
	support.Must(bank.Exec(ctx, debit, account))
	xa("START")
	support.Must(shop.ExecContext(ctx, credit, account))
	var other sync.WaitGroup
	other.Go(func() { xa("END"); xa("PREPARE") })
	support.Must(bank.Exec(ctx, "PREPARE TRANSACTION"+name))
	other.Wait()
	other.Go(func() { xa("COMMIT") })
	support.Must(bank.Exec(ctx, "COMMIT PREPARED"+name))
	other.Wait()
}

func withVerdict(bankPool *pgxpool.Pool, shopPool *sql.DB, config verdict.Config) func(account int) {
	client := support.Must(verdict.NewClient(config))
	bank, shop := verdict.Pgx("bank", bankPool), verdict.MySQL("shop", shopPool)
	return func(account int) {
		support.Check(client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			support.Must(support.Must(bank.Enlist(ctx, tx, nil)).Exec(ctx, debit, account))
			support.Must(support.Must(shop.Enlist(ctx, tx, nil)).ExecContext(ctx, credit, account))
			return nil
		}))
	}
}

func main() {
	nodes, postgres, mariadb := flag.String("nodes", "", "addresses"), flag.String("postgres", "", "URL"), flag.String("mariadb", "", "URL")
	clients := flag.Int("clients", 64, "transfers at a time")
	warmUp, duration := flag.Duration("warm-up", 2*time.Second, "not measured"), flag.Duration("duration", 5*time.Second, "measured")
	withoutNames := flag.Bool("without-names", false, "branches do not name themselves")
	flag.Parse()
	bank, shop := support.OpenPgx(*postgres, fmt.Sprint("pool_max_conns=", *clients)), support.OpenSQL(*mariadb)
	shop.SetMaxIdleConns(*clients)
	transfer := func(account int) { withDrivers(bank, shop, account) }
	if *nodes != "" {
		transfer = withVerdict(bank, shop, verdict.Config{Nodes: strings.Split(*nodes, ","), DisableBranchNames: *withoutNames})
	}
	var running sync.WaitGroup
	var mu sync.Mutex
	var millis []float64
	from, total := time.Now().Add(*warmUp), 0
	for account := range *clients {
		running.Go(func() {
			for time.Since(from) < *duration {
				began := time.Now()
				transfer(account)
				mu.Lock()
				if total++; time.Since(from) > 0 && time.Since(from) < *duration {
					millis = append(millis, time.Since(began).Seconds()*1000)
				}
				mu.Unlock()
			}
		})
	}
	running.Wait()
	slices.Sort(millis)
	latency := map[string]float64{"p99": millis[len(millis)*99/100]}
	// A failed transfer ends the process.
	support.Send(map[string]any{"rate": float64(len(millis)) / duration.Seconds(), "failed": 0, "total": total, "latency_ms": latency})
}
