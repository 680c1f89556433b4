package tests

import (
	"context"
	"database/sql"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"

	"github.com/jackc/pgx/v5"
	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"gorm.io/gorm"

	"verdict"
	"verdict-tests/sqlc/bank"
	"verdict-tests/sqlc/shop"
	"verdict-tests/support"
	"verdict/verdicttest"
)

type account struct{ ID, Balance int }

func (account) TableName() string { return "account" }

// inService runs work in a called service, and then ends the caller's function with end.
func inService(t *testing.T, client *verdict.Client, end error, work func(context.Context) error) error {
	service := startService(t, client, func(ctx context.Context, _ string) error { return work(ctx) })
	return client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		if err := post(ctx, service, "/"); err != nil {
			return err
		}
		return end
	})
}

func TestGormJoins(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		client := verdicttest.Start(t, map[string]string{"shop": b.url}).Client
		b.SetMaxOpenConns(1)
		orm := book{DB: client.SQLPool(b.resource("shop")), kind: b.kind}.gorm()
		defer must(orm.DB()).Close()
		fromOrm := book{DB: must(orm.DB()), url: b.url}.resource("shop")
		work := func(ctx context.Context) error {
			db := orm.WithContext(ctx)
			rows := must(db.Model(&account{}).Order("id").Rows())
			defer rows.Close()
			for rows.Next() {
				var each account
				check(db.ScanRows(rows, &each))
				check(db.Model(&each).Update("balance", each.Balance+1).Error)
			}
			equal(t, db.Transaction(func(db *gorm.DB) error { check(db.Exec(move(100)).Error); return errWanted }), errWanted)
			equal(t, errors.Is(db.Create(&account{ID: 2}).Error, gorm.ErrDuplicatedKey), true)
			return db.Transaction(func(db *gorm.DB) error {
				db.Transaction(func(db *gorm.DB) error { check(db.Exec(move(100)).Error); return errWanted })
				return db.Exec(move(1)).Error
			}, &sql.TxOptions{Isolation: sql.LevelReadCommitted})
		}
		for _, end := range []error{errWanted, nil} {
			equal(t, inService(t, client, end, work), end)
			equal(t, client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				must(must(fromOrm.Enlist(ctx, tx, nil)).Exec(move(10)))
				check(work(ctx))
				return end
			}), end)
		}
		check(orm.Exec(move(1)).Error)
		var all []account
		check(orm.Order("id").Find(&all).Error)
		equal(t, all, []account{{1, 115}, {2, 102}})
	})
}

func TestTheIsolationLevelOfAServiceEndsWithItsBranch(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		client := verdicttest.Start(t, map[string]string{"shop": b.url}).Client
		b.SetMaxOpenConns(1)
		resource, other := b.resource("shop"), support.OpenSQL(b.url)
		defer other.Close()
		check(inService(t, client, nil, func(ctx context.Context) error {
			return client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				return second(must(resource.Enlist(ctx, tx, &sql.TxOptions{Isolation: sql.LevelReadUncommitted})).Exec(move(1)))
			})
		}))
		rival := must(other.Begin())
		defer rival.Rollback()
		must(rival.Exec(move(10)))
		var seen int
		check(b.QueryRow("SELECT balance FROM account WHERE id = 1").Scan(&seen))
		equal(t, seen, 101)
	})
}

func TestSqlcAndPgxJoin(t *testing.T) {
	s := newSite(t)
	debit, credit := s.Client.PgxPool(s.bank), s.Client.SQLPool(s.shop)
	defer credit.Close()
	prepared := must(shop.Prepare(ctx, credit))
	for _, end := range []error{errWanted, nil} {
		equal(t, inService(t, s.Client, end, func(ctx context.Context) error {
			var moves sync.WaitGroup
			for range 5 {
				moves.Go(func() { check(errors.Join(bank.New(debit).Move(ctx, -1), prepared.Move(ctx, 1))) })
			}
			moves.Wait()
			local := must(credit.BeginTx(ctx, nil))
			check(errors.Join(prepared.WithTx(local).Move(ctx, 1), local.Commit()))

			batch := &pgx.Batch{}
			batch.Queue(move(-1))
			batch.Queue("SELECT balance FROM account WHERE id = 1").QueryRow(func(row pgx.Row) error { return row.Scan(new(int)) })
			check(debit.SendBatch(ctx, batch).Close())
			must(debit.CopyFrom(ctx, pgx.Identifier{"account"}, []string{"id", "balance"}, pgx.CopyFromRows([][]any{{3, 7}})))
			rows := must(debit.Query(ctx, "SELECT * FROM account ORDER BY id"))
			equal(t, debit.QueryRow(ctx, "SELECT 1 WHERE false").Scan(new(int)), pgx.ErrNoRows)
			equal(t, must(pgx.CollectRows(rows, pgx.RowToStructByName[account])), []account{{1, 94}, {2, 100}, {3, 7}})
			return nil
		}), end)
	}
	s.hasMoved(6)
}

func TestWorkThatCannotJoinAborts(t *testing.T) {
	s := newSite(t)
	debit, credit := s.Client.PgxPool(s.bank), s.Client.SQLPool(s.shop)
	defer credit.Close()
	earlier, outside := must(credit.Begin()), ctx
	defer earlier.Rollback()
	nothing := func(context.Context, *verdict.Tx) error { return nil }
	inRun := func(ctx context.Context, work func(*verdict.Tx)) {
		s.Client.Run(ctx, func(_ context.Context, tx *verdict.Tx) error { work(tx); return nil })
	}
	for _, each := range []struct {
		reason string
		work   func(context.Context)
	}{
		{"would commit by itself", func(context.Context) { credit.Exec(move(1)) }},
		{"would commit by itself", func(context.Context) { credit.Begin() }},
		{"would commit by itself", func(context.Context) { debit.Exec(outside, move(1)) }},
		{"would commit by itself", func(context.Context) { debit.Begin(outside) }},
		{"another context", func(ctx context.Context) { earlier.ExecContext(ctx, move(1)) }},
		{"still open", func(ctx context.Context) { must(debit.Begin(ctx)) }},
		{"ran beside", func(ctx context.Context) {
			defer must(debit.Begin(ctx)).Rollback(ctx)
			must(debit.Exec(ctx, move(1)))
		}},
		{"below Serializable", func(ctx context.Context) { debit.BeginTx(ctx, pgx.TxOptions{IsoLevel: pgx.Serializable}) }},
		{"NOTIFY", func(ctx context.Context) { must(debit.Exec(ctx, "NOTIFY orders")) }},
		{"pass Independent", func(ctx context.Context) { s.Client.Begin(ctx) }},
		{"pass Independent", func(context.Context) { s.Client.Run(outside, nothing) }},
		{"cannot have a key", func(ctx context.Context) { s.Client.Run(ctx, nothing, verdict.WithKey("order 1")) }},
		{"cannot end it", func(ctx context.Context) { inRun(ctx, func(tx *verdict.Tx) { tx.Commit(ctx) }) }},
	} {
		fails[*verdict.AbortedError](t, inService(t, s.Client, nil, func(ctx context.Context) error {
			must(credit.ExecContext(ctx, move(1)))
			must(debit.Exec(ctx, "SELECT 1"))
			each.work(ctx)
			return nil
		}), each.reason)
	}
	fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(context.Context, *verdict.Tx) error {
		credit.Exec(move(1))
		return nil
	}), "would commit by itself")

	late := make(chan context.Context, 1)
	check(inService(t, s.Client, nil, func(ctx context.Context) error { late <- context.WithoutCancel(ctx); return nil }))
	fails[error](t, second(debit.Exec(<-late, move(1))), verdict.ErrTxDone.Error())

	service := startService(t, s.Client, func(ctx context.Context, _ string) error { return second(debit.Exec(ctx, move(1))) })
	fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		return post(must(verdict.NewCall(ctx)), service, "/")
	}), "verdict-caller")
	s.hasMoved(0)
}

func TestARunInAServiceJoinsUnlessItIsIndependent(t *testing.T) {
	s := newSite(t)
	purse := newBook(t, "postgres")
	attach(s.Client, wallet(purse))
	credit := s.Client.SQLPool(s.shop)
	defer credit.Close()
	audit := func(ctx context.Context, _ *verdict.Tx) error {
		return second(credit.ExecContext(ctx, "UPDATE account SET balance = balance + 1 WHERE id = 2"))
	}
	for _, end := range []error{errWanted, nil} {
		equal(t, inService(t, s.Client, end, func(ctx context.Context) error {
			check(s.Client.Run(ctx, audit, verdict.Independent()))
			return s.Client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				return errors.Join(s.transfer(ctx, tx), tx.Add("wallet", 1), tx.Add("wallet", 2))
			})
		}), end)
	}
	s.hasMoved(1)
	equal(t, []int{purse.balance(), s.shopBook.value("SELECT balance FROM account WHERE id = 2")}, []int{97, 102})
}

func TestAConflictIsRepeatedByTheOutermostRetrying(t *testing.T) {
	s := newSite(t)
	const conflict = "DO $$ BEGIN RAISE serialization_failure; END $$"
	pool := s.Client.PgxPool(s.bank)
	fail := func(ctx context.Context, _ *verdict.Tx) error { return second(pool.Exec(ctx, conflict)) }
	service := startService(t, s.Client, func(ctx context.Context, path string) error {
		if path == "/conflict" {
			pool.Exec(ctx, conflict)
			return errWanted
		}
		return second(pool.Exec(ctx, "INSERT INTO account VALUES (3, 0)"))
	})
	for _, ignore := range []func(context.Context){
		func(ctx context.Context) { s.Client.Retrying(ctx, fail) },
		func(ctx context.Context) { post(ctx, service, "/conflict") },
	} {
		attempts := 0
		aborted := fails[*verdict.AbortedError](t, s.Client.Retrying(ctx, func(ctx context.Context, _ *verdict.Tx) error {
			attempts++
			check(post(ctx, service, "/"))
			ignore(ctx)
			return nil
		}, verdict.WithAttempts(2)), "40001")
		equal(t, []any{attempts, aborted.Code}, []any{2, "ROLLBACK"})
	}
}

func TestAStreamJoins(t *testing.T) {
	s := newSite(t)
	pool, listener := s.Client.PgxPool(s.bank), listen()
	server := grpc.NewServer(grpc.StreamInterceptor(s.Client.StreamServerInterceptor))
	health.RegisterHealthServer(server, carelessService{work: func(ctx context.Context) { must(pool.Exec(ctx, move(1))) }})
	go server.Serve(listener)
	defer server.Stop()
	service := health.NewHealthClient(dial(t, listener.Addr().String(), grpc.WithStreamInterceptor(verdict.StreamClientInterceptor)))
	for _, end := range []error{errWanted, nil} {
		equal(t, s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
			equal(t, second(must(service.Watch(ctx, nil)).Recv()), io.EOF)
			return end
		}), end)
	}
	equal(t, s.bankBook.balance(), 101)
}

func TestAPanicOrARedirectAfterWorkRollsBack(t *testing.T) {
	s := newSite(t)
	pool := s.Client.SQLPool(s.shop)
	defer pool.Close()
	service := httptest.NewUnstartedServer(s.Client.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		must(pool.ExecContext(r.Context(), move(1)))
		if r.URL.Path == "/panic" {
			panic(errWanted)
		}
		http.Redirect(w, r, "/other", http.StatusSeeOther)
	})))
	service.Config.ErrorLog = log.New(io.Discard, "", 0)
	service.Start()
	defer service.Close()
	for path, reason := range map[string]string{"/panic": "EOF", "/redirect": "cannot end with a redirect"} {
		fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error { return post(ctx, service, path) }), reason)
		equal(t, s.shopBook.Stats().InUse, 0)
	}
	s.hasMoved(0)
}
