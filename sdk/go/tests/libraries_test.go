package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"testing"
	"time"

	driver "github.com/go-sql-driver/mysql"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"verdict"
	"verdict/verdicttest"
)

func (b book) gorm() *gorm.DB {
	dialect := mysql.New(mysql.Config{Conn: b.DB})
	if b.kind == "postgres" {
		dialect = postgres.New(postgres.Config{Conn: b.DB})
	}
	return must(gorm.Open(dialect, &gorm.Config{TranslateError: true, Logger: logger.Discard}))
}

func within(orm *gorm.DB, tx *sql.Tx) *gorm.DB {
	db := orm.WithContext(ctx)
	db.Statement.ConnPool = tx
	return db
}

func TestGormReachesThePoolFromABranch(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		const outside = "UPDATE account SET balance = balance + ? WHERE id = 2"
		client, orm := verdicttest.Start(t, map[string]string{"shop": b.url}).Client, b.gorm()
		for _, end := range []error{errWanted, nil} {
			var kept *sql.Conn
			equal(t, client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				db := within(orm, must(b.resource("shop").Enlist(ctx, tx, nil)))
				check(db.Exec(move(1)).Error)
				check(must(db.DB()).Ping())
				check(db.Connection(func(db *gorm.DB) error {
					return db.Transaction(func(db *gorm.DB) error { return db.Exec(outside, 1).Error })
				}))
				equal(t, b.Stats().InUse, 1)
				kept = must(must(db.DB()).Conn(ctx))
				halfRead := must(db.Table("account").Rows())
				equal(t, halfRead.Next(), true)
				return end
			}), end)
			check(errors.Join(kept.PingContext(ctx), kept.Close()))
		}
		equal(t, []int{b.balance(), b.value("SELECT balance FROM account WHERE id = 2")}, []int{101, 102})
	})
}

func TestGormsTranslatedViolationsRefuseAStep(t *testing.T) {
	inEachDatabase(t, func(t *testing.T, b book) {
		client, orm := verdicttest.Start(t, sagaResources).Client, b.gorm()
		must(b.Exec("CREATE TABLE card (owner int, FOREIGN KEY (owner) REFERENCES account (id))"))
		table, statements := wallet(b), []string{"INSERT INTO account VALUES (1, 0)", "INSERT INTO card VALUES (9)", move(-101)}
		table.Do = func(_ context.Context, tx *sql.Tx, call verdict.Call[int]) (int, error) {
			return 0, fmt.Errorf("no card: %w (step %d)", within(orm, tx).Exec(statements[call.Input]).Error, call.Input)
		}
		attach(client, table)
		for i := range statements {
			saga := client.NewSaga(verdict.SagaOptions{TimeLimit: 15 * time.Second})
			charge.Add(saga, i)
			equal(t, fails[*verdict.AbortedError](t, second(saga.Run(ctx)), "no card").Code, "REFUSED")
		}
	})
}

func TestAnImplicitCommitIsExplained(t *testing.T) {
	t.Parallel()
	for _, b := range []book{newBook(t, "mariadb"), newBook(t, "mysql")} {
		check(verdicttest.Start(t, map[string]string{"shop": b.url}).Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			branch := must(b.resource("shop").Enlist(ctx, tx, nil))
			for _, err := range []error{second(branch.Exec("TRUNCATE account")), second(must(branch.Prepare("DROP TABLE account")).Exec())} {
				fails[error](t, err, "run them outside of the transaction")
				equal(t, err.(*driver.MySQLError).Number, 1399)
			}
			return second(branch.Exec(move(1)))
		}))
		equal(t, b.balance(), 101)
	}
}
