package tests

import (
	"context"
	"database/sql"
	"net/url"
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

const hideRollback = "BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; IF 1 THEN ROLLBACK; END IF; END"

// Only MariaDB has these.
var compounds = []string{
	"BEGIN NOT ATOMIC " + hideRollback + "; END",
	"IF 1 THEN " + hideRollback + "; END IF",
	"CASE WHEN 1 THEN " + hideRollback + "; END CASE",
	"REPEAT " + hideRollback + "; UNTIL 1 END REPEAT",
	"FOR i IN 1..1 DO " + hideRollback + "; END FOR",
	"WHILE @done IS NULL DO SET @done = 1; " + hideRollback + "; END WHILE",
	"SET STATEMENT max_statement_time = 60 FOR EXECUTE IMMEDIATE 'CALL pay(1)'",
}

func TestAProcedureThatRollsBackRefusesItsBranch(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"mariadb", "mysql"} {
		t.Run(kind, func(t *testing.T) { testProcedures(t, kind, newBook(t, kind)) })
	}
}

func testProcedures(t *testing.T, kind string, b book) {
	node, own := verdicttest.Start(t, map[string]string{"shop": b.url}), b
	// This user does not see the procedures of other tests.
	address := must(url.Parse(b.url))
	name := address.Path[1:]
	must(b.Exec("CREATE USER " + name + "@'127.0.0.1'"))
	must(b.Exec("GRANT ALL ON " + name + ".* TO " + name + "@'127.0.0.1'"))
	address.User = url.User(name)
	own.DB = support.OpenSQL(address.String())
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
	// A statement from before the branch would pass the watch.
	earlier := must(own.Prepare("CALL pay(1)"))
	defer earlier.Close()
	equal(t, run(func(tx *sql.Tx) { fails[error](t, second(tx.Stmt(earlier).Exec()), "different database") }), nil)
	equal(t, run(func(tx *sql.Tx) { must(tx.Exec("CALL pay(?)", 0)) }), nil)
	counted := func(tx *sql.Tx) {
		must(tx.Exec(move(1)))
		must(tx.Exec("CALL pay(ROW_COUNT())"))
		must(tx.Exec("CALL pay(0)"))
	}
	fails[error](t, run(counted), "a procedure has run ROLLBACK")
	send := func(text string) error { return run(func(tx *sql.Tx) { must(tx.Exec(text)) }) }
	check := func(text, fault string) {
		t.Run(text, func(t *testing.T) { fails[error](t, send(text), fault) })
	}
	if kind == "mariadb" {
		for _, text := range compounds {
			check(text, "a procedure has run ROLLBACK")
		}
		for _, each := range [][2]string{
			{"ORACLE", "BEGIN pay(1); END"},
			{"ORACLE", "DECLARE n int := 1; BEGIN pay(n); END"},
			{"NO_BACKSLASH_ESCAPES", `IF '\' <> '' THEN ` + hideRollback + "; END IF"},
		} {
			must(own.Exec("SET sql_mode = " + each[0]))
			check(each[1], "a procedure has run ROLLBACK")
		}
		must(own.Exec("SET sql_mode = DEFAULT"))
	}
	equal(t, b.balance(), 98)

	// The session has run ROLLBACK, and from here on no procedure has that word.
	must(b.Exec("DROP PROCEDURE pay"))
	must(own.Exec("CREATE PROCEDURE idle() SET @changed = ROW_COUNT()"))
	reopen := func() {
		shop = own.resource("shop")
		equal(t, send("DO 0"), nil)
	}
	reopen()
	before := count("Com_show_status")
	equal(t, send("SELECT '; call p' AS `call`, @call AS execute -- call"), nil)
	equal(t, send(`SELECT CASE WHEN 1 THEN 'it\'s; the end' END AS execute;`), nil)
	equal(t, count("Com_show_status"), before+1)
	for range 2 {
		equal(t, run(func(tx *sql.Tx) { must(tx.Exec(move(1))); must(tx.Exec("CALL idle()")) }), nil)
		var changed int
		equal(t, own.QueryRow("SELECT @changed").Scan(&changed), nil)
		equal(t, changed, 1)
	}

	suspects := [][2]string{{"DEFAULT", "CALL unlisted()"}, {"DEFAULT", "EXECUTE s"}}
	if kind == "mariadb" {
		reopen()
		equal(t, send("IF 1 THEN SAVEPOINT a; ROLLBACK TO a; ROLLBACK WORK TO a; END IF"), nil)
		reopen()
		check("IF 1 THEN "+hideRollback+"; END IF", "run the transaction again")
		suspects = append(suspects, [2]string{"ORACLE", "AS BEGIN unlisted; END"})
	}
	for _, each := range suspects {
		reopen()
		must(own.Exec("SET sql_mode = " + each[0]))
		must(own.Exec("CREATE PROCEDURE suspect() " + each[1]))
		check("CALL idle()", "run the transaction again")
		equal(t, send("CALL idle()"), nil)
		must(own.Exec("DROP PROCEDURE suspect"))
	}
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
