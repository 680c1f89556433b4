package tests

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"verdict"
	"verdict-tests/sqlc/bank"
	"verdict-tests/sqlc/shop"
	"verdict-tests/support"
)

func TestSqlc(t *testing.T) {
	s := newSite(t)
	prepared := must(shop.Prepare(ctx, s.shopBook.DB))
	for _, end := range []error{errWanted, nil} {
		equal(t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			debit, credit := must(s.bank.Enlist(ctx, tx, nil)), must(s.shop.Enlist(ctx, tx, nil))
			check(bank.New(nil).WithTx(debit).Move(ctx, -2))
			check(shop.New(s.shopBook.DB).WithTx(credit).Move(ctx, 1))
			check(must(shop.Prepare(ctx, credit)).Move(ctx, 1))
			fails[error](t, prepared.WithTx(credit).Move(ctx, 1), "different database")
			return end
		}), end)
	}
	s.hasMoved(2)
}

// It calls the functions in the manual's further examples.
const examples = `package main

import ("context"; "database/sql"; "errors"; "net/http"; "net/http/httptest"; "os"; "sync"; "testing"; "time"; "verdict"; "verdict/verdicttest"
	"github.com/jackc/pgx/v5"; "github.com/jackc/pgx/v5/pgxpool"; "gorm.io/gorm"; "gorm.io/driver/mysql")

func check(err error) { if err != nil { panic(err) } }
func must[T any](value T, err error) T { check(err); return value }

func TestExamples(t *testing.T) {
	main()
	main()
	ctx, client := t.Context(), must(verdict.NewClient(verdict.Config{}))
	defer client.Close()
	orm := must(gorm.Open(mysql.Open(os.Getenv("SHOP_DSN")), &gorm.Config{PrepareStmt: true}))
	check(serveBilling(ctx, client, must(pgxpool.New(ctx, os.Getenv("BANK_URL")))))
	send := func(_ context.Context, _, text string) error { println("sent", text); return nil }
	check(must(client.NewServer(ctx, mailer(must(orm.DB()), send))).Attach(ctx))
	go func() { for approve(ctx, client, "trip") != nil { time.Sleep(20 * time.Millisecond) } }()
	must(book(ctx, client, "trip"))
	shop := verdict.MySQL("shop", must(orm.DB()))
	pay := func(id string, status int) {
		reply := httptest.NewRecorder()
		if checkout(client, orm, shop)(reply, httptest.NewRequest("POST", "/?id="+id, nil)); reply.Code != status { t.Error(id, reply) }
	}
	var paying sync.WaitGroup
	for _, id := range []string{"1", "2", "3"} { paying.Go(func() { pay(id, 201) }) }
	paying.Wait()
	pay("1", 200)
	bank := client.PgxPool(verdict.Pgx("bank", must(pgxpool.New(ctx, os.Getenv("BANK_URL")))))
	check(transfer(ctx, client, bank, httptest.NewServer(deposits(client, must(orm.DB()))).URL))
	for _, end := range []error{sql.ErrNoRows, nil} {
		client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			must(must(shop.Enlist(ctx, tx, nil)).Exec("UPDATE account SET balance = balance + 25 WHERE id = 1"))
			must(services.Do(must(http.NewRequestWithContext(ctx, "POST", httptest.NewServer(payments(client)).URL, nil))))
			return end
		})
		for _, orm := range []*gorm.DB{orm, must(gorm.Open(mysql.Open(os.Getenv("SHOP_DSN"))))} {
			orm.Transaction(func(db *gorm.DB) error {
				check(announce(ctx, verdict.MySQL("shop", must(orm.DB())), sqlTx(db)))
				return end
			})
		}
	}
}
`

// startDev runs a command of `verdict dev` on free ports, and returns the address of its first node.
func startDev(t *testing.T, line string, environment ...string) string {
	for range 5 {
		port := 10_000 + rand.N(22_000)
		command := exec.Command("sh", "-c", fmt.Sprint("exec ", strings.TrimSpace(line), " --port ", port))
		command.Env, command.Stderr = append(environment, "PATH="+filepath.Dir(binary)), t.Output()
		output, address := bufio.NewScanner(must(command.StdoutPipe())), fmt.Sprint("127.0.0.1:", port)
		check(command.Start())
		t.Cleanup(func() { command.Process.Signal(syscall.SIGTERM); command.Wait() })
		for output.Scan() {
			if strings.Contains(output.Text(), address) {
				return address
			}
		}
	}
	t.Fatal("the cluster did not start")
	return ""
}

func TestTheManualInAModuleOutsideTheCheckout(t *testing.T) {
	t.Parallel()
	s, folder := site{t: t, bankBook: newBook(t, "postgres"), shopBook: newBook(t, "mariadb")}, t.TempDir()
	write(folder, "dsn", s.shopBook.url)
	write(folder, "relay.toml", "database = {kind = 'mariadb', dsn_file = 'dsn'}")
	run(t, folder, binary, "outbox", "init")
	manual, blocks := string(must(os.ReadFile("../README.md")))+string(must(os.ReadFile("../participants.md"))), map[string][]string{}
	for _, block := range regexp.MustCompile("(?s)```(\\w+)\n(.*?)```").FindAllStringSubmatch(manual, -1) {
		blocks[block[1]] = append(blocks[block[1]], block[2])
	}
	write(folder, "main.go", blocks["go"][0])
	write(folder, "main_test.go", examples+strings.Join(blocks["go"][1:], "\n"))
	run(t, folder, "go", "mod", "init", "example.com/shop")
	for _, library := range regexp.MustCompile(`(gorm.io/\S+) (\S+)`).FindAllStringSubmatch(string(must(os.ReadFile("go.mod"))), -1) {
		run(t, folder, "go", "mod", "edit", "-require", library[1]+"@"+library[2])
	}
	run(t, folder, "sh", "-ec", strings.ReplaceAll(blocks["sh"][0], "/path/to/verdict", "'"+must(filepath.Abs("../../.."))+"'"))
	address := startDev(t, blocks["sh"][1], "BANK_URL="+s.bankBook.url, "SHOP_URL="+s.shopBook.url)
	output := run(t, folder, "env", "VERDICT_NODES="+address, "BANK_URL="+s.bankBook.url, "SHOP_DSN="+support.DSN(s.shopBook.url),
		"go", "test", "-vet=off")
	equal(t, []int{strings.Count(output, "paid before"), strings.Count(output, "sent your ticket")}, []int{1, 1})
	s.hasMoved(18)
	equal(t, s.shopBook.value("SELECT count(*) FROM verdict_outbox"), 2)
}
