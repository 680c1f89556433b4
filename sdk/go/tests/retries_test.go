package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"testing"
	"time"

	"gorm.io/gorm"

	"verdict"
	"verdict-tests/support"
	"verdict/verdicttest"
)

func sendThroughGorm(b book) sender {
	orm, resource := b.gorm(), b.resource("shop")
	return func(ctx context.Context, tx *verdict.Tx, statement string) (err error) {
		db := orm.WithContext(ctx)
		if db.Statement.ConnPool, err = resource.Enlist(ctx, tx, nil); err != nil {
			return err
		}
		return db.Transaction(func(db *gorm.DB) error { return db.Exec(statement).Error })
	}
}

// A retrier counts the attempts of Retrying in one database.
type retrier struct {
	book
	client *verdict.Client
	send   sender
}

// run calls first in the first attempt, after a write. Each later attempt only writes.
func (r retrier) run(ctx context.Context, first func(context.Context, *verdict.Tx) error, options ...verdict.TxOption) (attempts int, err error) {
	err = r.client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		attempts++
		if err := r.send(ctx, tx, move(1)); err != nil || attempts > 1 {
			return err
		}
		return first(ctx, tx)
	}, options...)
	return attempts, err
}

func (r retrier) commitsSecondAttempt(t *testing.T, first func(context.Context, *verdict.Tx) error) {
	before := r.balance()
	attempts, err := r.run(ctx, first, verdict.WithKey(t.Name()))
	equal(t, []any{attempts, err, r.balance()}, []any{2, nil, before + 1})
}

func TestRetries(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		client := verdicttest.Start(t, map[string]string{"shop": b.url}).Client
		senders := map[string]sender{"sql": sendThroughSQL(t, "shop", b.url, support.OpenSQL(b.url)), "gorm": sendThroughGorm(b)}
		if b.kind == "postgres" {
			senders["pgx"] = sendThroughPgx(t, "shop", b.url)
		}
		for name, send := range senders {
			t.Run(name, func(t *testing.T) {
				testLostConnections(t, retrier{b, client, send})
				testOtherErrors(t, retrier{b, client, send})
				testDeadlines(t, retrier{b, client, send})
			})
		}
	})
}

func testLostConnections(t *testing.T, r retrier) {
	t.Run("lost connection", func(t *testing.T) {
		kill := "KILL CONNECTION_ID()"
		if r.kind == "postgres" {
			kill = "SELECT pg_terminate_backend(pg_backend_pid())"
		}
		r.commitsSecondAttempt(t, func(ctx context.Context, tx *verdict.Tx) error { return r.send(ctx, tx, kill) })
	})
	if r.kind != "postgres" {
		return
	}
	for name, goesOn := range map[string]bool{"idle timeout, then a statement": true, "idle timeout, then the commit": false} {
		t.Run(name, func(t *testing.T) {
			r.commitsSecondAttempt(t, func(ctx context.Context, tx *verdict.Tx) error {
				err := r.send(ctx, tx, "SET LOCAL idle_in_transaction_session_timeout = 50")
				if r.balance(); err != nil || !goesOn {
					return err
				}
				return r.send(ctx, tx, move(1))
			})
		})
	}
}

func testOtherErrors(t *testing.T, r retrier) {
	t.Run("other errors", func(t *testing.T) {
		before := r.balance()
		for _, fail := range []func(context.Context, *verdict.Tx) error{
			func(context.Context, *verdict.Tx) error { return fmt.Errorf("the body: %w", io.ErrUnexpectedEOF) },
			func(ctx context.Context, tx *verdict.Tx) error { return r.send(ctx, tx, move(-1000)) },
			func(ctx context.Context, tx *verdict.Tx) error {
				// The driver closes the connection.
				short, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
				defer cancel()
				sleep := map[bool]string{true: "SELECT pg_sleep(0.3)", false: "DO SLEEP(0.3)"}[r.kind == "postgres"]
				return errors.Join(r.send(short, tx, sleep), r.send(ctx, tx, move(1)))
			},
		} {
			var returned error
			attempts, err := r.run(ctx, func(ctx context.Context, tx *verdict.Tx) error { returned = fail(ctx, tx); return returned })
			equal(t, []any{attempts, err != nil, err == returned}, []any{1, true, true})
		}
		cancelled, cancel := context.WithCancel(ctx)
		defer cancel()
		attempts, err := r.run(cancelled, func(context.Context, *verdict.Tx) error { cancel(); return nil })
		equal(t, []any{attempts, errors.Is(err, context.Canceled), r.balance()}, []any{1, true, before})
	})
}

func testDeadlines(t *testing.T, r retrier) {
	const lock = "SELECT * FROM account WHERE id = 2 FOR UPDATE"
	before, rival := r.balance(), must(r.Begin())
	defer rival.Rollback()
	must(rival.Exec(lock))
	t.Run("deadline in a wait", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		attempts, err := r.run(ctx, func(ctx context.Context, tx *verdict.Tx) error { return r.send(ctx, tx, lock) })
		// The first row is free again, although the rival still has the second.
		equal(t, []any{attempts, errors.Is(err, context.DeadlineExceeded), r.balance()}, []any{1, true, before})
	})
	t.Run("deadline in the pauses", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
		defer cancel()
		var last error
		err := r.client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			last = r.send(ctx, tx, lock+" NOWAIT")
			return last
		}, verdict.WithAttempts(1_000_000))
		equal(t, []any{err, ctx.Err()}, []any{last, context.DeadlineExceeded})
	})
	t.Run("abort among joined errors", func(t *testing.T) {
		other := second(r.Exec("SELECT missing FROM account"))
		attempts, err := r.run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			must(r.client.Abort(ctx, tx.XID(), "by hand"))
			return errors.Join(context.Canceled, other, r.send(ctx, tx, lock))
		})
		equal(t, []any{attempts, fails[*verdict.AbortedError](t, err, "by hand").Retryable}, []any{1, false})
	})
	t.Run("conflict among joined errors", func(t *testing.T) {
		other := second(r.Exec("SELECT missing FROM account"))
		r.commitsSecondAttempt(t, func(ctx context.Context, tx *verdict.Tx) error {
			return fmt.Errorf("a batch: %w", errors.Join(other, r.send(ctx, tx, lock+" NOWAIT")))
		})
	})
}

func TestAKeyAndAnIsolationLevelWithRetries(t *testing.T) {
	s, attempts := newSite(t), 0
	pay := func(ctx context.Context, tx *verdict.Tx) error {
		debit := must(s.bank.Enlist(ctx, tx, &sql.TxOptions{Isolation: sql.LevelSerializable}))
		must(debit.Exec(ctx, "SELECT * FROM account"))
		if attempts++; attempts == 1 {
			must(s.bankBook.Exec(move(0)))
		}
		return errors.Join(second(must(s.shop.Enlist(ctx, tx, nil)).Exec(move(1))), second(debit.Exec(ctx, move(-1))))
	}
	check(s.Client.Retrying(ctx, pay, verdict.WithKey("payment 1")))
	fails[*verdict.ExistingError](t, s.Client.Retrying(ctx, pay, verdict.WithKey("payment 1")), "has committed")
	equal(t, attempts, 2)
	s.hasMoved(1)
}

func TestRetryingSaysWhyItDoesNotRepeat(t *testing.T) {
	s := newSite(t)
	conflict := second(s.bankBook.Exec("DO $$ BEGIN RAISE serialization_failure; END $$"))
	err := s.Client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		return errors.Join(s.transfer(ctx, tx), tx.Commit(ctx), conflict)
	})
	fails[error](t, err, "not retried: the function has called Commit")
	equal(t, errors.Is(err, conflict), true)
	s.hasMoved(1)

	err = s.Client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		must(s.shop.Enlist(ctx, tx, nil)).Exec("KILL CONNECTION_ID()")
		branch := must(s.bank.Enlist(ctx, tx, nil))
		return second(branch.Conn().Exec(ctx, "COMMIT"))
	})
	fails[*verdict.AbortedError](t, err, "its work may be committed")
}
