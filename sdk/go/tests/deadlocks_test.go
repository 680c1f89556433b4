package tests

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/XSAM/otelsql"

	"verdict"
	"verdict-tests/support"
	"verdict/verdicttest"
)

// It leaves no room for the name of a branch.
const pod = "checkout-service-7d9f8b6c5d-x2k4q-eu1"

// A sender runs a statement in a transaction's branch.
type sender func(ctx context.Context, tx *verdict.Tx, statement string) error

func sendThroughSQL(t *testing.T, name, address string, pool *sql.DB) sender {
	t.Cleanup(func() { equal(t, pool.Stats().InUse, 0); pool.Close() })
	resource := support.Resource(name, address, pool)
	return func(ctx context.Context, tx *verdict.Tx, statement string) error {
		branch, err := resource.Enlist(ctx, tx, nil)
		if err != nil {
			return err
		}
		return second(branch.ExecContext(ctx, statement))
	}
}

func sendThroughPgx(t *testing.T, name, address string, parameters ...string) sender {
	pool := support.OpenPgx(address, parameters...)
	t.Cleanup(pool.Close)
	resource := verdict.Pgx(name, pool)
	return func(ctx context.Context, tx *verdict.Tx, statement string) error {
		branch, err := resource.Enlist(ctx, tx, nil)
		if err != nil {
			return err
		}
		return second(branch.Exec(ctx, statement))
	}
}

func startPgBouncer(t *testing.T, server string) string {
	address, free, folder := must(url.Parse(server)), listen(), t.TempDir()
	free.Close()
	write(folder, "pgbouncer.ini", fmt.Sprintf("[databases]\n* = host=127.0.0.1 port=%s user=postgres\n[pgbouncer]\n"+
		"listen_addr = 127.0.0.1\nlisten_port = %d\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n"+
		"application_name_add_host = 1\n",
		address.Port(), free.Addr().(*net.TCPAddr).Port))
	command := exec.Command("/usr/sbin/pgbouncer", "-q", filepath.Join(folder, "pgbouncer.ini"))
	if os.Geteuid() == 0 {
		command.Args = append(command.Args, "-u", "nobody")
	}
	check(command.Start())
	t.Cleanup(func() { command.Process.Kill(); command.Wait() })
	address.Host = free.Addr().String()
	waitFor(t, func() bool {
		conn, err := net.Dial("tcp", address.Host)
		return err == nil && conn.Close() == nil
	})
	return address.String()
}

type runner func(context.Context, func(context.Context, *verdict.Tx) error, ...verdict.TxOption) error

// cross moves 1 from here to there, and 2 back, in a deadlock. The second transaction is younger, and waits here.
func cross(ctx context.Context, run runner, here, there sender) (results [2]error, xids [2]verdict.XID) {
	var running sync.WaitGroup
	bothLocked := make(chan struct{})
	for i, way := range [][2]sender{{here, there}, {there, here}} {
		locked := make(chan struct{})
		announce := sync.OnceFunc(func() { close(locked) })
		running.Go(func() {
			defer announce()
			results[i] = run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				xids[i] = tx.XID()
				err := way[0](ctx, tx, move(-i-1))
				announce()
				<-bothLocked
				return errors.Join(err, way[1](ctx, tx, move(i+1)))
			})
		})
		<-locked
		time.Sleep(2 * time.Millisecond)
	}
	close(bothLocked)
	running.Wait()
	return results, xids
}

func isVictim(t *testing.T, err error, part string) *verdict.AbortedError {
	t.Helper()
	aborted := fails[*verdict.AbortedError](t, err, part)
	equal(t, []any{aborted.SourceCode, aborted.Retryable}, []any{"DEADLOCK", part != "its own other branch"})
	return aborted
}

// Not parallel: InnoDB does not refresh its list of lock waits while the nodes of other tests keep reading it.
func TestSharedRows(t *testing.T) {
	books, resources := map[string][2]book{}, map[string]string{}
	kinds := map[string]string{"pgbouncer": "postgres", "wrapped": "postgres", "mariadb": "mariadb", "mysql": "mysql"}
	for name, kind := range kinds {
		peer := "postgres"
		if kind == peer {
			peer = "mariadb"
		}
		books[name] = [2]book{newBook(t, kind), newBook(t, peer)}
		resources[name], resources[name+"-peer"] = books[name][0].url, books[name][1].url
	}
	node := verdicttest.Start(t, resources)
	for name, pair := range books {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b, peer := pair[0], pair[1]
			var here sender
			switch name {
			case "pgbouncer":
				here = sendThroughPgx(t, name, startPgBouncer(t, b.url), "application_name="+pod[:21])
			case "wrapped":
				here = sendThroughSQL(t, name, b.url, must(otelsql.Open("pgx", support.DSN(b.url, "application_name="+pod))))
			default:
				here = sendThroughSQL(t, name, b.url, support.OpenSQL(b.url))
			}
			testCycles(t, node, name, pair, here, sendThroughSQL(t, name+"-peer", peer.url, peer.DB))
			testWaits(t, node.Client, b, here, sendThroughSQL(t, name, b.url, b.DB))
			if b.kind != "postgres" {
				t.Run("row", func(t *testing.T) { testRowAtStart(t, node.Client, name, b) })
			}
		})
	}
	t.Run("application_name", func(t *testing.T) { testSessionNames(t, node.Client, "wrapped", books["wrapped"][0]) })
	t.Run("no retry", func(t *testing.T) { testNoRetry(t, node.Client, sendThroughPgx(t, "wrapped", resources["wrapped"])) })
}

func testCycles(t *testing.T, node *verdicttest.Node, name string, pair [2]book, here, there sender) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	hasMoved := func(t *testing.T, amount int) {
		equal(t, [2]int{pair[0].balance(), pair[1].balance()}, [2]int{100 - amount, 100 + amount})
	}
	t.Run("one victim", func(t *testing.T) {
		results, xids := cross(ctx, node.Client.Run, here, there)
		equal(t, results[0], nil)
		aborted := isVictim(t, results[1], fmt.Sprintf("in %s for transaction %v", name, xids[0]))
		equal(t, aborted.Unwrap() != nil, true)
		hasMoved(t, 1)
	})
	t.Run("swallowed cancel", func(t *testing.T) {
		careless := func(ctx context.Context, tx *verdict.Tx, statement string) error {
			here(ctx, tx, statement)
			return nil
		}
		results, _ := cross(ctx, node.Client.Run, careless, there)
		isVictim(t, results[1], "deadlock")
		hasMoved(t, 2)
	})
	t.Run("retry", func(t *testing.T) {
		results, _ := cross(ctx, node.Client.Retrying, here, there)
		equal(t, results, [2]error{})
		hasMoved(t, 1)
	})
	t.Run("switch", func(t *testing.T) {
		client := must(verdict.NewClient(verdict.Config{Nodes: []string{node.Address}, DisableBranchNames: true}))
		defer client.Close()
		ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
		defer cancel()
		results, _ := cross(ctx, client.Run, here, there)
		equal(t, errors.Is(results[1], context.DeadlineExceeded), true)
		hasMoved(t, 1)
	})
}

func testWaits(t *testing.T, client *verdict.Client, b book, here, otherPool sender) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	t.Run("own other branch", func(t *testing.T) {
		isVictim(t, client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			return errors.Join(otherPool(ctx, tx, move(1)), here(ctx, tx, move(1)))
		}), "its own other branch")
	})
	for name, goesOn := range map[string]bool{"timeout while idle, then a statement": true, "timeout while idle, then the commit": false} {
		t.Run(name, func(t *testing.T) {
			err := client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				err := here(ctx, tx, move(1))
				if b.balance(); err != nil || !goesOn {
					return err
				}
				return here(ctx, tx, move(1))
			}, verdict.WithTimeout(500*time.Millisecond))
			equal(t, fails[*verdict.AbortedError](t, err, "TIMEOUT").Retryable, true)
		})
	}
	rival := must(b.Begin())
	defer rival.Rollback()
	must(rival.Exec(move(1)))
	t.Run("timeout while waiting", func(t *testing.T) {
		wait := func(ctx context.Context, tx *verdict.Tx) error { return here(ctx, tx, move(1)) }
		fails[*verdict.AbortedError](t, client.Run(ctx, wait, verdict.WithTimeout(500*time.Millisecond)), "TIMEOUT")
	})
	t.Run("cancel", func(t *testing.T) {
		err := client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			return errors.Join(here(ctx, tx, "SELECT 1"), second(client.Abort(ctx, tx.XID(), "by hand")), here(ctx, tx, move(1)))
		})
		equal(t, fails[*verdict.AbortedError](t, err, "by hand").Retryable, false)
	})
	t.Run("conflict", func(t *testing.T) {
		var attempts []*verdict.Tx
		var last error
		err := client.Retrying(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			attempts, last = append(attempts, tx), here(ctx, tx, "SELECT * FROM account FOR UPDATE NOWAIT")
			return last
		}, verdict.WithAttempts(3), verdict.WithKey(t.Name()))
		code := map[string]string{"postgres": "55P03", "mariadb": "1205 (HY000)", "mysql": "3572 (HY000)"}[b.kind]
		aborted := fails[*verdict.AbortedError](t, attempts[0].Commit(ctx), "")
		equal(t, []any{err, len(attempts), aborted.SourceCode, aborted.Retryable}, []any{last, 3, code, true})
	})
}

func testRowAtStart(t *testing.T, client *verdict.Client, name string, b book) {
	resource := b.resource(name)
	for level, seen := range map[sql.IsolationLevel]int{sql.LevelRepeatableRead: 1, sql.LevelReadCommitted: 2} {
		check(client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			before, branch, number := b.balance(), must(resource.Enlist(ctx, tx, &sql.TxOptions{Isolation: level})), 0
			for range 2 {
				must(b.Exec(move(1)))
				check(branch.QueryRow("SELECT balance FROM account WHERE id = 1").Scan(&number))
			}
			equal(t, number, before+seen)
			xid := tx.XID()
			const find = "SELECT 1 FROM verdict_branches WHERE RIGHT(gtrid, 16) = ? AND connection_id = CONNECTION_ID() + (1 << 62)"
			return branch.QueryRow(find, xid[:]).Scan(&number)
		}))
	}
	must(b.Exec("CREATE TRIGGER refuse BEFORE INSERT ON verdict_branches FOR EACH ROW " +
		"IF NEW.connection_id >> 62 THEN SIGNAL SQLSTATE '45000'; END IF"))
	before := b.balance()
	for _, end := range []error{errWanted, nil} {
		equal(t, client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			must(must(resource.Enlist(ctx, tx, nil)).Exec(move(1)))
			return end
		}), end)
	}
	equal(t, [2]int{b.balance(), b.value("SELECT count(*) FROM verdict_branches WHERE connection_id >> 62 = 0")}, [2]int{before + 1, 1})

	pool := support.OpenSQL(b.url)
	must(pool.Exec("SET SESSION TRANSACTION READ ONLY"))
	check(client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		fails[error](t, sendThroughSQL(t, name, b.url, pool)(ctx, tx, move(1)), "READ ONLY")
		return nil
	}))
}

func testSessionNames(t *testing.T, client *verdict.Client, name string, b book) {
	for _, pool := range []*sql.DB{support.OpenSQL(b.url), must(otelsql.Open("pgx", support.DSN(b.url)))} {
		for own, start := range map[string]string{"": "v:", `o'brien \x`: `o'brien \x v:`, pod: pod[:36] + " v:"} {
			must(pool.Exec("SELECT set_config('application_name', $1, false)", own))
			var during, after string
			check(client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				branch := must(verdict.Postgres(name, pool).Enlist(ctx, tx, nil))
				must(branch.Exec("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
				must(branch.Exec(move(0)))
				return branch.QueryRow("SHOW application_name").Scan(&during)
			}))
			check(pool.QueryRow("SHOW application_name").Scan(&after))
			equal(t, []any{strings.HasPrefix(during, start), len(during), after}, []any{true, len(start) + 24, own})
		}
		pool.Close()
	}
}

// PgBouncer reports the name as the client has sent it. From version 16, PostgreSQL stores four bytes for each that is not ASCII.
func TestASessionNameThatIsNotASCII(t *testing.T) {
	t.Parallel()
	server, stop := startServer("newest-postgres")
	t.Cleanup(stop)
	b := newBookAt(t, "postgres", server)
	send := sendThroughPgx(t, "bank", startPgBouncer(t, b.url), "application_name="+url.QueryEscape("платежи-7d9f8b6c5d"))
	check(verdicttest.Start(t, map[string]string{"bank": b.url}).Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		err := send(ctx, tx, move(1))
		equal(t, b.value(`SELECT count(*) FROM pg_stat_activity WHERE application_name ~ ' v:[\w-]{24}$'`), 1)
		return err
	}))
}

func testNoRetry(t *testing.T, client *verdict.Client, here sender) {
	raise := func(tx *verdict.Tx, code string) error {
		return here(ctx, tx, "DO $$ BEGIN RAISE '"+strings.Repeat("long ", 300)+"' USING ERRCODE = '"+code+"'; END $$")
	}
	var conflict error
	for _, work := range []func(*verdict.Tx) error{
		func(*verdict.Tx) error { return errWanted },
		func(*verdict.Tx) error { return &verdict.AbortedError{Retryable: true} },
		func(tx *verdict.Tx) error { return raise(tx, "57014") },
		func(tx *verdict.Tx) error { conflict = raise(tx, "40001"); return &verdict.UnknownError{Err: conflict} },
		func(*verdict.Tx) error { return errors.Join(conflict, &verdict.HeuristicError{}) },
	} {
		var returned []error
		err := client.Retrying(ctx, func(_ context.Context, tx *verdict.Tx) error {
			returned = append(returned, work(tx))
			return returned[0]
		})
		equal(t, returned, []error{err})
	}
	var calls atomic.Int64
	count := func(context.Context, *verdict.Tx) error { calls.Add(1); return nil }
	fails[*verdict.RefusedError](t, client.Retrying(ctx, count, verdict.WithAttempts(0)), "at least 1")
	fails[*verdict.RefusedError](t, client.Run(ctx, count, verdict.WithAttempts(2)), "only for Retrying")
	equal(t, calls.Load(), 0)
}
