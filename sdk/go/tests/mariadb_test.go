package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"sync"
	"testing"

	"verdict"
	"verdict-tests/support"
	pb "verdict/v1"
)

// prepare has the wallet take 1.
func prepare(leader pb.ParticipantClient, number uint32) (pb.Vote, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	xid := must(verdict.ParseXID("00000000-0001-7000-8000-000000000000"))
	response, err := leader.Prepare(ctx, &pb.PrepareRequest{
		Stamp: &pb.Stamp{Cluster: xid[:]}, Branch: &pb.BranchId{Xid: xid[:], Number: number}, Resource: "wallet", Payload: []byte("1"),
	})
	return response.GetVote(), err
}

// serveWork serves a wallet with a pool of one connection, and returns the book with that pool.
func serveWork(t *testing.T, b book, work func(*sql.Tx) error, parameters ...string) (pb.ParticipantClient, book) {
	b.DB = support.OpenSQL(b.url, parameters...)
	b.SetMaxOpenConns(1)
	t.Cleanup(func() { b.Close() })
	table := wallet(b)
	table.Do = func(_ context.Context, tx *sql.Tx, _ verdict.Call[int]) (int, error) { return 0, work(tx) }
	return serve(t, nil, table), b
}

const lockSecondAccount = "UPDATE account SET balance = 0 WHERE id = 2"

// loseDeadlock takes a statement that locks account 2. The server rolls back the transaction with fewer changes.
func loseDeadlock(b book, tx *sql.Tx, statement string) error {
	rival := must(b.Begin())
	defer rival.Rollback()
	must(rival.Exec("INSERT INTO account SELECT seq, 0 FROM seq_3_to_100"))
	must(rival.Exec(lockSecondAccount))
	must(tx.Exec(move(-1)))
	var waiting sync.WaitGroup
	defer waiting.Wait()
	waiting.Go(func() { must(rival.Exec(move(1))) })
	return second(tx.Exec(statement))
}

func TestABranchTableInMariaDB(t *testing.T) {
	t.Parallel()
	logged, crash, stop := startCrashableServer("mariadb", "log-bin", "sync-binlog=1")
	defer stop()
	for name, server := range map[string]string{"log": logged, "no log": servers["mariadb"]} {
		t.Run(name+"/DDL", func(t *testing.T) { testDDL(t, newBookAt(t, "mariadb", server), server == logged) })
		t.Run(name+"/ignored deadlock", func(t *testing.T) { testIgnoredDeadlock(t, newBookAt(t, "mariadb", server)) })
		t.Run(name+"/temporary table", func(t *testing.T) { testTemporaryTable(t, newBookAt(t, "mariadb", server)) })
		t.Run(name+"/settings", func(t *testing.T) { testSettingsAreKept(t, newBookAt(t, "mariadb", server)) })
	}
	t.Run("log/crash", func(t *testing.T) {
		b := newBookAt(t, "mariadb", logged)
		b.SetMaxIdleConns(0)
		leader, _ := serveWork(t, b, func(tx *sql.Tx) error { return second(tx.Exec(move(-1))) })
		// The first call finds out that the log is on. The later ones begin with a dead connection.
		for votes := 1; votes <= 3 && !t.Failed(); votes++ {
			equal(t, must(prepare(leader, uint32(votes))), pb.Vote_PREPARED)
			crash()
			equal(t, b.value("SELECT count(*) FROM verdict_branch WHERE state = 0"), votes)
			equal(t, b.value("SELECT balance FROM account WHERE id = 1"), 100-votes)
			equal(t, b.QueryRow("XA RECOVER").Scan(new(any), new(any), new(any), new(any)), sql.ErrNoRows)
		}
	})
}

func testDDL(t *testing.T, b book, hasLog bool) {
	leader, _ := serveWork(t, b, func(tx *sql.Tx) error {
		must(tx.Exec(move(-1)))
		if _, err := tx.Exec("CREATE TABLE other (n int)"); err != nil {
			return err
		}
		return second(tx.Exec(move(-10)))
	})
	why, whyAgain, balance := "XAER_RMFAIL", "XAER_RMFAIL", 100
	if hasLog {
		why, whyAgain, balance = "has ended the local transaction", "is blocked", 99
	}
	fails[error](t, second(prepare(leader, 1)), why)
	fails[error](t, second(prepare(leader, 1)), whyAgain)
	equal(t, b.balance(), balance)
	equal(t, b.value("SELECT count(*) FROM verdict_branch WHERE state = 0"), 0)

	must(b.Exec("UPDATE verdict_branch SET keep_until_ms = 0 WHERE keep_until_ms = 9000000000000000"))
	fixed, _ := serveWork(t, b, func(*sql.Tx) error { return nil })
	equal(t, must(prepare(fixed, 1)), pb.Vote_PREPARED)
}

// The procedure hides the deadlock from the driver.
func testIgnoredDeadlock(t *testing.T, b book) {
	must(b.Exec("CREATE PROCEDURE careless() BEGIN DECLARE CONTINUE HANDLER FOR 1213 DO 0; " + lockSecondAccount + "; END"))
	leader, own := serveWork(t, b, func(tx *sql.Tx) error {
		must(tx.Exec("CREATE TEMPORARY TABLE scratch (n int)"))
		defer tx.Exec("DROP TEMPORARY TABLE scratch")
		equal(t, loseDeadlock(b, tx, "CALL careless()"), nil)
		tx.Exec(move(-10))
		return nil
	})
	fails[error](t, second(prepare(leader, 1)), "")
	equal(t, [3]int{b.balance(), b.value("SELECT count(*) FROM verdict_branch"), own.value("SELECT @@autocommit")}, [3]int{100, 0, 1})
	fails[error](t, second(own.Exec("DELETE FROM scratch")), "doesn't exist")
}

func testTemporaryTable(t *testing.T, b book) {
	var first sync.Once
	leader, _ := serveWork(t, b, func(tx *sql.Tx) (err error) {
		if _, err = tx.Exec("CREATE TEMPORARY TABLE scratch (n int)"); err == nil {
			defer tx.Exec("DROP TEMPORARY TABLE scratch")
			first.Do(func() { err = loseDeadlock(b, tx, lockSecondAccount) })
		}
		return err
	})
	vote, err := prepare(leader, 1)
	equal(t, err, nil)
	equal(t, vote, pb.Vote_PREPARED)
	equal(t, b.balance(), 100)
}

func TestABranchTableCommitsNothingAfterAHandlersRollback(t *testing.T) {
	for _, kind := range []string{"postgres", "mariadb"} {
		b := newBookAt(t, kind, servers[kind])
		leader, _ := serveWork(t, b, func(tx *sql.Tx) error {
			tx.Exec("ROLLBACK")
			tx.Exec(move(-1))
			return nil
		})
		fails[error](t, second(prepare(leader, 1)), "must not end the transaction")
		equal(t, b.balance(), 100)
	}
}

func TestADeadlockInABranchLeavesNoTemporaryTableInThePool(t *testing.T) {
	s := newSite(t)
	b, own := s.shopBook, s.shopBook
	own.DB = support.OpenSQL(b.url)
	defer own.Close()
	own.SetMaxOpenConns(1)
	must(b.Exec("CREATE PROCEDURE careless() BEGIN DECLARE CONTINUE HANDLER FOR 1213 DO 0; " + lockSecondAccount + "; END"))
	for _, statement := range []string{lockSecondAccount, "CALL careless()"} {
		fails[error](t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			branch := must(own.resource("shop").Enlist(ctx, tx, nil))
			must(branch.Exec("CREATE TEMPORARY TABLE IF NOT EXISTS scratch (n int)"))
			defer branch.Exec("DROP TEMPORARY TABLE scratch")
			loseDeadlock(b, branch, statement)
			return errors.New("gave up")
		}), "gave up")
		fails[error](t, second(own.Exec("DELETE FROM scratch")), "doesn't exist")
	}
}

func testSettingsAreKept(t *testing.T, b book) {
	for i := range 6 {
		autocommit, completionType := i%2, i/2
		leader, own := serveWork(t, b, func(tx *sql.Tx) error { return second(tx.Exec(move(-1))) },
			fmt.Sprint("autocommit=", autocommit), fmt.Sprint("completion_type=", completionType))
		connection := own.value("SELECT CONNECTION_ID()")
		// The first call commits, and its repetition rolls back.
		for range 2 {
			equal(t, must(prepare(leader, uint32(i+1))), pb.Vote_PREPARED)
			equal(t, [3]int{own.value("SELECT @@in_transaction"), own.value("SELECT @@autocommit"), own.value("SELECT CONNECTION_ID()")},
				[3]int{0, autocommit, connection})
		}
	}
	equal(t, b.balance(), 94)
}
