package tests

import (
	"context"
	"database/sql"
	"testing"

	"verdict"
	"verdict-tests/support"
	"verdict/verdicttest"
)

// In a branch, START TRANSACTION fails, so that the procedure reaches its ROLLBACK.
const createPay = `CREATE PROCEDURE pay(begins int) BEGIN
	DECLARE bad int DEFAULT 0;
	DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET bad = 1;
	IF begins THEN START TRANSACTION; END IF;
	UPDATE account SET balance = balance - 1 WHERE id = 1;
	SAVEPOINT own; ROLLBACK TO SAVEPOINT own;
	IF bad THEN ROLLBACK; SELECT 'rolled back'; END IF;
END`

func TestAProcedureThatRollsBackRefusesItsBranch(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"mariadb", "mysql"} {
		t.Run(kind, func(t *testing.T) { testProcedures(t, kind, newBook(t, kind)) })
	}
}

func testProcedures(t *testing.T, kind string, b book) {
	node, own := verdicttest.Start(t, map[string]string{"shop": b.url}), b
	own.DB = support.OpenSQL(b.url)
	defer own.Close()
	own.SetMaxOpenConns(1)
	must(b.Exec(createPay))
	shop := own.resource("shop")
	run := func(work func(*sql.Tx)) error {
		return node.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			work(must(shop.Enlist(ctx, tx, nil)))
			return nil
		})
	}
	equal(t, run(func(tx *sql.Tx) { must(tx.Exec(move(0))); must(tx.Exec("CALL pay(ROW_COUNT())")) }), nil)
	for _, work := range []func(*sql.Tx){
		func(tx *sql.Tx) { must(tx.Exec("CALL pay(1)")); must(tx.Exec("CALL pay(0)")) },
		func(tx *sql.Tx) { must(tx.Query("/* left open */ call pay(1)")) },
		func(tx *sql.Tx) { must(must(tx.Prepare("CALL pay(?)")).Exec(1)) },
		func(tx *sql.Tx) { must(tx.Exec("PREPARE s FROM 'CALL pay(1)'")); must(tx.Exec("EXECUTE s")) },
	} {
		fails[error](t, run(work), "a procedure has run ROLLBACK")
		equal(t, b.balance(), 99)
	}
	count := func(name string) (n int) {
		equal(t, own.QueryRow("SHOW SESSION STATUS LIKE '"+name+"'").Scan(new(any), &n), nil)
		return n
	}
	equal(t, count("Com_rollback"), 4)
	equal(t, run(func(tx *sql.Tx) { must(tx.Exec("CALL pay(?)", 0)) }), nil)
	uncounted := func(tx *sql.Tx) {
		must(tx.Exec(move(1)))
		must(tx.Exec("CALL pay(ROW_COUNT())"))
		must(tx.Exec("CALL pay(0)"))
	}
	fails[error](t, run(uncounted), "in a statement of its own")
	if kind == "mariadb" {
		const block = "BEGIN NOT ATOMIC DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; IF 1 THEN ROLLBACK; END IF; END"
		fails[error](t, run(func(tx *sql.Tx) { must(tx.Exec(block)) }), "a procedure has run ROLLBACK")
	}
	equal(t, b.balance(), 98)

	before := count("Com_show_status")
	equal(t, run(func(tx *sql.Tx) { must(tx.Exec("SELECT '; call p' AS `call`, @call AS execute -- call")) }), nil)
	equal(t, count("Com_show_status"), before+1)
}

func TestAProcedureThatRollsBackFailsInABranchTable(t *testing.T) {
	t.Parallel()
	b := newBook(t, "mariadb")
	must(b.Exec(createPay))
	leader, _ := serveWork(t, b, func(tx *sql.Tx) error { return second(tx.Exec("CALL pay(1)")) })
	fails[error](t, second(prepare(leader, 1)), "a procedure has run ROLLBACK")
	equal(t, b.balance(), 100)
	fixed, _ := serveWork(t, b, func(tx *sql.Tx) error { return second(tx.Exec("CALL pay(0)")) })
	equal(t, second(prepare(fixed, 1)), nil)
	equal(t, b.balance(), 99)
}
