package tests

import (
	"context"
	"database/sql"
	"encoding/hex"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"verdict"
	"verdict-tests/support"
)

func TestEachWayOutOfRunRollsBackAndFreesTheKey(t *testing.T) {
	s := newSite(t)
	leave := func(how func(cancel func()) error) (result any) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		var running sync.WaitGroup
		running.Go(func() {
			defer func() {
				if cause := recover(); cause != nil {
					result = cause
				}
			}()
			result = s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				s.transfer(ctx, tx)
				return how(cancel)
			}, verdict.WithKey("order"))
		})
		running.Wait()
		s.hasMoved(0)
		return result
	}
	equal[any](t, leave(func(func()) error { return errWanted }), errWanted)
	equal[any](t, leave(func(func()) error { panic("boom") }), "boom")
	equal(t, leave(func(func()) error { runtime.Goexit(); return nil }), nil)
	cancelled := leave(func(cancel func()) error { cancel(); return nil }).(error)
	equal(t, fails[*verdict.AbortedError](t, cancelled, "canceled").Unwrap(), context.Canceled)
	check(s.Client.Run(ctx, s.transfer, verdict.WithKey("order")))
	equal(t, fails[*verdict.ExistingError](t, s.Client.Run(ctx, s.transfer, verdict.WithKey("order")), "has committed").Status.Committed, true)
	s.hasMoved(1)
}

// commitInOutage returns when the node is dead, and the debit is prepared under the name gid.
func (s site) commitInOutage(ctx context.Context, client *verdict.Client) (tx *verdict.Tx, gid string, result chan error) {
	tx, result = must(client.Begin(ctx, verdict.WithVoteTimeout(5*time.Second))), make(chan error, 1)
	s.transfer(ctx, tx)
	s.Kill()
	go func() { result <- tx.Commit(ctx) }()
	waitFor(s.t, func() bool {
		return s.bankBook.QueryRow("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()").Scan(&gid) == nil
	})
	return tx, gid, result
}

func (s site) connect(timeout time.Duration) *verdict.Client {
	client := must(verdict.NewClient(verdict.Config{Nodes: []string{s.Address}, Timeout: timeout}))
	s.t.Cleanup(func() { check(client.Close()) })
	return client
}

func (s site) isShopPrepared(tx *verdict.Tx) bool {
	rows := must(s.shopBook.Query("XA RECOVER"))
	defer rows.Close()
	for rows.Next() {
		var skipped, name string
		check(rows.Scan(&skipped, &skipped, &skipped, &name))
		if strings.Contains(hex.EncodeToString([]byte(name)), strings.ReplaceAll(tx.XID().String(), "-", "")) {
			return true
		}
	}
	return false
}

func TestAPreparedBranchOutlastsItsContext(t *testing.T) {
	s := newSite(t)
	ctx, cancel := context.WithCancel(ctx)
	tx, _, result := s.commitInOutage(ctx, s.connect(patience))
	// A branch that is not prepared yet ends with its context.
	waitFor(t, func() bool { return s.isShopPrepared(tx) })
	cancel()
	s.Restart()
	check(<-result)
	equal(t, s.bankBook.value("SELECT min(balance) FROM account")+s.shopBook.value("SELECT 2 * max(balance) FROM account"), 99+2*101)
}

func TestAnUnknownOutcomeHasItsXID(t *testing.T) {
	s := newSite(t)
	tx, _, result := s.commitInOutage(ctx, s.connect(4*time.Second))
	unknown := fails[*verdict.UnknownError](t, <-result, tx.XID().String())
	equal(t, tx.Rollback(ctx), verdict.ErrTxDone)
	s.Restart()
	s.hasMoved(0)
	equal(t, must(s.Client.Lookup(ctx, unknown.XID)).Aborted.Code, "PRESUMED")
	fails[*verdict.AbortedError](t, tx.Commit(ctx), "PRESUMED")
}

func TestABranchThatWasEndedByHandIsReported(t *testing.T) {
	s := newSite(t)
	tx, gid, result := s.commitInOutage(ctx, s.connect(patience))
	must(s.bankBook.Exec("ROLLBACK PREPARED '" + gid + "'"))
	s.Restart()
	err := <-result
	if errors.As(err, new(*verdict.UnknownError)) {
		err = tx.Commit(ctx)
	}
	fails[*verdict.HeuristicError](t, err, "bank: HEURISTIC_ROLLBACK")
	equal(t, must(s.Client.Lookup(ctx, tx.XID())).Heuristic, []string{"bank: HEURISTIC_ROLLBACK"})
}

func TestARollbackReportsACommitBehindTheGuard(t *testing.T) {
	s := newSite(t)
	for statements, isReported := range map[string]bool{"SELECT 1": false, "RESET ALL": false, "COMMIT": true, "COMMIT; BEGIN": true} {
		err := s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			must(must(s.bank.Enlist(ctx, tx, nil)).Conn().Exec(ctx, statements))
			return errWanted
		})
		equal(t, [2]bool{errors.Is(err, errWanted), errors.As(err, new(*verdict.HeuristicError))}, [2]bool{true, isReported})
	}
}

func (s site) slowDownPrepare() {
	must(s.bankBook.Exec(`CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(4); RETURN NULL; END';
		CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON account INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION slow()`))
}

func TestHoldsCoverASlowPrepareWhichTheContextCanEnd(t *testing.T) {
	s := newSite(t)
	s.slowDownPrepare()
	check(s.Client.Run(ctx, s.transfer))
	tx := must(s.Client.Begin(ctx))
	s.transfer(ctx, tx)
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	equal(t, errors.Is(fails[*verdict.AbortedError](t, tx.Commit(short), ""), context.DeadlineExceeded), true)
	s.hasMoved(1)
}

func TestAnIgnoredMistakePreventsTheCommit(t *testing.T) {
	s := newSite(t)
	var tx *verdict.Tx
	var debit pgx.Tx
	var credit *sql.Tx
	for part, mistake := range map[string]func(){
		"bank: Commit is":   func() { debit.Commit(ctx) },
		"shop: Commit is":   func() { credit.Commit() },
		"shop: Rollback is": func() { credit.Rollback() },
		"bank: a statement": func() { debit.Exec(ctx, "SELECT ';'; /**/ END") },
		"such as BEGIN": func() {
			debit.SendBatch(ctx, &pgx.Batch{QueuedQueries: []*pgx.QueuedQuery{{SQL: "COMMIT"}, {}}}).Close()
		},
		"may be committed":   func() { debit.Conn().Exec(ctx, "ROLLBACK; BEGIN") },
		"close all rows":     func() { debit.Query(ctx, "SELECT 1") },
		"25P02":              func() { debit.Exec(ctx, "SELECT 1/0") },
		"other options":      func() { s.shop.Enlist(ctx, tx, &sql.TxOptions{ReadOnly: true}) },
		"isolation level":    func() { s.bankBook.resource("bank").Enlist(ctx, tx, &sql.TxOptions{Isolation: 99}) },
		"for PostgreSQL":     func() { verdict.Postgres("shop", s.shopBook.DB).Enlist(ctx, tx, nil) },
		"MariaDB or MySQL":   func() { verdict.MySQL("bank", s.bankBook.DB).Enlist(ctx, tx, nil) },
		"is nil":             func() { verdict.Pgx("bank", nil).Enlist(ctx, tx, nil) },
		"name of a resource": func() { s.shopBook.resource("x'; --").Enlist(ctx, tx, nil) },
		"not made by":        func() { new(verdict.Resource[int]).Enlist(ctx, tx, nil) },
		"unsupported type":   func() { tx.Add("wallet", func() {}) },
		"4097 bytes":         func() { tx.Add("wallet", make([]byte, 4097)) },
		"nowhere":            func() { tx.Add("nowhere", 1) },
		"UTF-8":              func() { tx.Add("\xff", 1) },
	} {
		tx = must(s.Client.Begin(ctx))
		s.transfer(ctx, tx)
		debit, credit = must(s.bank.Enlist(ctx, tx, nil)), must(s.shop.Enlist(ctx, tx, nil))
		mistake()
		fails[*verdict.AbortedError](t, tx.Commit(ctx), part)
		s.hasMoved(0)
	}
}

func TestNothingWorksAfterTheEnd(t *testing.T) {
	s := newSite(t)
	tx := must(s.Client.Begin(ctx))
	s.transfer(ctx, tx)
	debit, credit := must(s.bank.Enlist(ctx, tx, nil)), must(s.shop.Enlist(ctx, tx, nil))
	nested, objects, stmt, rows := must(debit.Begin(ctx)), debit.LargeObjects(), must(credit.Prepare(move(1))), must(credit.Query("SELECT 1"))
	must(objects.Create(ctx, 0))
	check(tx.Commit(ctx))
	for _, err := range []error{second(debit.Exec(ctx, move(1))), nested.Rollback(ctx), nested.QueryRow(ctx, move(1)).Scan(), second(objects.Create(ctx, 0))} {
		equal(t, err, pgx.ErrTxClosed)
	}
	equal(t, second(credit.Exec(move(1))), sql.ErrTxDone)
	fails[error](t, second(stmt.Exec()), "closed")
	equal(t, rows.Next(), false)
	equal(t, tx.Add("wallet", 1), verdict.ErrTxDone)
	equal(t, errors.Is(second(s.bank.Enlist(ctx, tx, nil)), verdict.ErrTxDone), true)
	equal(t, s.bankBook.value("SELECT count(*) FROM pg_largeobject_metadata"), 1)
	check(s.Client.Close())
	equal(t, s.Client.Run(ctx, s.transfer), verdict.ErrClosed)
	equal(t, second(s.Client.NewServer(ctx, wallet(s.shopBook))), verdict.ErrClosed)
	s.hasMoved(1)
}

func TestAnAbortWrapsTheDriversErrorAndDeadConnectionsAreReplaced(t *testing.T) {
	s := newSite(t)
	must(s.bankBook.Exec("CREATE TABLE receipt (n int UNIQUE INITIALLY DEFERRED)"))
	var process int
	fails[*pgconn.PgError](t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		s.transfer(ctx, tx)
		return must(s.bank.Enlist(ctx, tx, nil)).QueryRow(ctx, "INSERT INTO receipt VALUES (1), (1) RETURNING pg_backend_pid()").Scan(&process)
	}), "aborted (23505)")
	must(s.bankBook.Exec("SELECT pg_terminate_backend($1, 10000)", process))
	check(s.Client.Run(ctx, s.transfer))
	s.hasMoved(1)
}

func TestEachReplyIsTrueWhenContextsEndAndTheNodeDies(t *testing.T) {
	s := newSite(t)
	client, books := s.connect(patience), []book{s.bankBook, s.shopBook}
	resources := []*verdict.Resource[*sql.Tx]{s.bankBook.resource("bank"), s.shop}
	var next, committed, sum atomic.Int64
	var clients sync.WaitGroup
	for range 6 {
		clients.Go(func() {
			for committed.Load() < 200 && !t.Failed() {
				n := next.Add(1) + 2
				ctx, cancel := context.WithTimeout(ctx, time.Millisecond<<(n%14))
				err := client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
					failures := make(chan error)
					for _, each := range resources {
						go func() {
							branch, err := each.Enlist(ctx, tx, nil)
							if err == nil {
								_, err = branch.ExecContext(ctx, fmt.Sprintf("INSERT INTO account VALUES (%d, %[1]d)", n))
							}
							failures <- err
						}()
					}
					return errors.Join(<-failures, <-failures)
				})
				if cancel(); err == nil {
					committed.Add(1)
					sum.Add(n)
				} else if errors.As(err, new(*verdict.UnknownError)) || errors.As(err, new(*verdict.HeuristicError)) {
					t.Error(err)
				}
			}
		})
	}
	waitFor(t, func() bool { return committed.Load() > 100 })
	s.Restart()
	clients.Wait()
	for _, b := range books {
		equal(t, b.value("SELECT sum(balance) - 200 FROM account"), int(sum.Load()))
	}
}

func TestServersThatCanLoseVotesAreRefused(t *testing.T) {
	s := newSite(t)
	url, stop := startServer("mariadb", "innodb-flush-log-at-trx-commit=2", "--database=shop")
	defer stop()
	careless, hasty := support.OpenSQL(url), support.OpenSQL(s.bankBook.url, "synchronous_commit=off")
	defer careless.Close()
	defer hasty.Close()
	fails[error](t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		return second(verdict.MySQL("shop", careless).Enlist(ctx, tx, nil))
	}), "innodb_flush_log_at_trx_commit is 2")
	fails[error](t, second(s.Client.NewServer(ctx, wallet(book{DB: careless, url: url}))), "lose votes")
	fails[error](t, second(s.Client.NewServer(ctx, wallet(book{DB: hasty, url: s.bankBook.url}))), "synchronous_commit")
}
