package tests

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"

	"verdict"
	"verdict-tests/support"
	pb "verdict/v1"
	"verdict/verdicttest"
)

// prepareOnce calls the wallet with the input 5.
func prepareOnce(t *testing.T, participant verdict.Participant) (*pb.PrepareResponse, error) {
	xid := must(verdict.ParseXID("00000000-0000-7000-8000-000000000000"))
	return serve(t, nil, participant).Prepare(ctx, &pb.PrepareRequest{
		Stamp: &pb.Stamp{Cluster: xid[:]}, Branch: &pb.BranchId{Xid: xid[:], Number: 1}, Resource: "wallet", Payload: []byte("5"),
	})
}

// ignoreDeadlock makes tx the victim of a deadlock while it reads rows, and then writes.
func (b book) ignoreDeadlock(t *testing.T, tx *sql.Tx) {
	// InnoDB aborts the transaction that has changed less.
	other := must(b.Begin())
	for range 30 {
		must(other.Exec("UPDATE account SET balance = balance + 1 WHERE id = 2"))
	}
	must(tx.Exec(move(1)))
	var waiting sync.WaitGroup
	waiting.Go(func() { must(other.Exec(move(1))); check(other.Rollback()) })
	rows := must(tx.Query("SELECT * FROM account FOR UPDATE"))
	for rows.Next() {
	}
	equal(t, rows.Err() != nil, true)
	waiting.Wait()
	tx.Exec(move(-5))
}

func TestMySQLCommitsNoWorkByItself(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"mariadb", "mysql"} {
		b := newBook(t, kind)
		must(b.Exec("CREATE PROCEDURE tidy() DROP TABLE IF EXISTS scratch"))
		for part, work := range map[string]func(*sql.Tx){
			"XA":          func(tx *sql.Tx) { b.ignoreDeadlock(t, tx) },
			"XAER_RMFAIL": func(tx *sql.Tx) { tx.Exec(move(-7)); must(tx.Exec("CALL tidy()")) },
		} {
			t.Run(kind+" "+part, func(t *testing.T) {
				table := wallet(b)
				table.Do = func(_ context.Context, tx *sql.Tx, _ verdict.Call[int]) (int, error) { work(tx); return 0, nil }
				_, err := prepareOnce(t, table)
				equal(t, b.balance(), 100)
				fails[error](t, err, part)
			})
		}
		tx := must(verdicttest.Start(t, map[string]string{"shop": b.url}).Client.Begin(ctx))
		b.ignoreDeadlock(t, must(b.resource("shop").Enlist(ctx, tx, nil)))
		equal(t, fails[*verdict.AbortedError](t, tx.Commit(ctx), "").Retryable, true)
		equal(t, b.balance(), 100)
	}
}

func TestAResultThatUndoCannotReadIsRefused(t *testing.T) {
	t.Parallel()
	b := newBook(t, "mariadb")
	reply := must(prepareOnce(t, verdict.BranchTable[*sql.Tx, int, fmt.Stringer]{
		Resource: b.resource("wallet"),
		Do: func(_ context.Context, tx *sql.Tx, call verdict.Call[int]) (fmt.Stringer, error) {
			return call.XID, second(tx.Exec(move(-5)))
		},
		Undo: func(context.Context, *sql.Tx, verdict.Call[int], fmt.Stringer) error { return nil },
	}))
	equal(t, reply.Reason.GetSourceCode(), "RESULT_NOT_JSON")
	equal(t, b.balance(), 100)
}

type panickingValue struct{}

func (panickingValue) Value() (driver.Value, error) { panic("boom") }

func TestMishaps(t *testing.T) {
	s := newSite(t)
	t.Run("a pool without autocommit", func(t *testing.T) {
		b := book{DB: support.OpenSQL(s.shopBook.url, "autocommit=0"), url: s.shopBook.url}
		defer b.Close()
		shop := b.resource("shop")
		for _, options := range []*sql.TxOptions{nil, nil, {ReadOnly: true}} {
			must(b.Exec("UPDATE account SET balance = balance + 1 WHERE id = 2"))
			equal(t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error { return second(shop.Enlist(ctx, tx, options)) }), nil)
		}
		equal(t, s.shopBook.value("SELECT balance FROM account WHERE id = 2"), 103)
	})
	t.Run("a resource is made twice", func(t *testing.T) {
		tx := must(s.Client.Begin(ctx))
		defer tx.Rollback(ctx)
		equal(t, must(s.shop.Enlist(ctx, tx, nil)) == must(s.shopBook.resource("shop").Enlist(ctx, tx, nil)), true)
	})
	t.Run("Enlist waits for a connection", func(t *testing.T) {
		pool := support.OpenSQL(s.shopBook.url)
		defer pool.Close()
		pool.SetMaxOpenConns(1)
		defer must(pool.Conn(ctx)).Close()
		tx, result := must(s.Client.Begin(ctx)), make(chan error)
		go func() { result <- second(verdict.MySQL("shop", pool).Enlist(ctx, tx, nil)) }()
		waitFor(t, func() bool { return pool.Stats().WaitCount > 0 })
		fails[*verdict.AbortedError](t, tx.Commit(ctx), "still running")
		fails[error](t, <-result, "cannot enlist")
	})
	t.Run("an argument panics", func(t *testing.T) {
		for query, resource := range map[string]*verdict.Resource[*sql.Tx]{"SELECT ?": s.shop, "SELECT $1::text": s.bankBook.resource("bank")} {
			fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
				fails[error](t, second(must(resource.Enlist(ctx, tx, nil)).Query(query, panickingValue{})), "boom")
				return nil
			}), "boom")
		}
	})
	t.Run("open rows hold up the commit", func(t *testing.T) {
		tx, result := must(s.Client.Begin(ctx)), make(chan error)
		s.transfer(ctx, tx)
		rows := must(must(s.shop.Enlist(ctx, tx, nil)).Query("SELECT 'text'"))
		rows.Next()
		check(rows.Scan(new(sql.RawBytes)))
		go func() { result <- tx.Commit(ctx) }()
		time.Sleep(time.Second)
		equal(t, s.bankBook.value("SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"), 0)
		rows.Close()
		check(<-result)
	})
	t.Run("a body breaks off", func(t *testing.T) {
		service := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.Header().Set("Content-Length", "9") }))
		defer service.Close()
		fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
			caller := http.Client{Transport: verdict.Transport(service.Client().Transport)}
			fails[error](t, second(caller.Do(must(http.NewRequestWithContext(ctx, "POST", service.URL, nil)))), "unexpected EOF")
			return nil
		}), "unexpected EOF")
	})
	t.Run("a stream fails or is not read", func(t *testing.T) {
		server, listener := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return errWanted })), listen()
		go server.Serve(listener)
		defer server.Stop()
		service := health.NewHealthClient(dial(t, listener.Addr().String(), grpc.WithStreamInterceptor(verdict.StreamClientInterceptor)))
		for part, reads := range map[string]bool{errWanted.Error(): true, "still running": false} {
			fails[*verdict.AbortedError](t, s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
				if stream := must(service.Watch(ctx, nil)); reads {
					stream.Recv()
				}
				return nil
			}), part)
		}
	})
	t.Run("Close comes before a commit", func(t *testing.T) {
		client, closed := s.connect(patience), make(chan error, 1)
		attach(client, wallet(s.shopBook))
		tx := must(client.Begin(ctx))
		check(tx.Add("wallet", 1))
		go func() { closed <- client.Close() }()
		waitFor(t, func() bool {
			return client.Run(ctx, func(context.Context, *verdict.Tx) error { return errWanted }) == verdict.ErrClosed
		})
		equal(t, tx.Commit(ctx), nil)
		check(<-closed)
	})
}
