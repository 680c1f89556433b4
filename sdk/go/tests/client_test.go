package tests

import (
	"context"
	"database/sql"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"verdict"
	pb "verdict/v1"
	"verdict/verdicttest"
)

func TestTLSTokensAndMembers(t *testing.T) {
	b, folder, listener := newBook(t, "postgres"), t.TempDir()+"/shop/", listen()
	nodes, kills := []string{freeAddress(), freeAddress(), freeAddress()}, []func(){}
	run(t, "", binary, "init", "--cluster=shop", "--nodes", strings.Join(nodes, ","), "--out", folder)
	for name, role := range map[string]string{"checkout": "client", "wallet": "participant", "boss": "admin"} {
		run(t, "", binary, "certs", "create", role, name, "--folder", folder)
	}
	for i := range nodes {
		file := fmt.Sprintf("node-%d/node.toml", i+1)
		write(folder, file, fmt.Sprintf("%s[resources]\nwallet = 'https://%s'\n", must(os.ReadFile(folder+file)), listener.Addr()))
		kills = append(kills, startVerdict(t, folder, "serve", "--exit-with-parent", "--config", file))
	}
	fromWindows := func(file string) string {
		return "\ufeff" + strings.ReplaceAll(string(must(os.ReadFile(folder+file))), "\n", "\r\n")
	}
	write(folder, "windows.pem", fromWindows("boss.pem")+fromWindows("ca.pem"))
	write(folder, "latin1.pem", "caf\xe9\n"+fromWindows("ca.pem"))
	fails[error](t, second(verdict.LoadTLS(folder+"latin1.pem", "", "", "nodes.shop")), "latin1.pem is not UTF-8")
	connect := func(cert, key, token string) *verdict.Client {
		for name, value := range map[string]string{
			"NODES": nodes[0], "CA": folder + "windows.pem", "SERVER_NAME": "nodes.shop", "CERT": cert, "KEY": key, "TOKEN": token,
		} {
			t.Setenv("VERDICT_"+name, value)
		}
		client := must(verdict.NewClient(verdict.Config{Timeout: patience}))
		t.Cleanup(func() { check(client.Close()) })
		return client
	}
	work := func(_ context.Context, tx *verdict.Tx) error { return tx.Add("wallet", 1) }
	go must(connect(folder+"wallet.pem", folder+"wallet.key", "").NewServer(ctx, wallet(b))).Serve(listener)
	checkout := connect(folder+"checkout.pem", folder+"checkout.key", "")
	check(checkout.Run(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer for another service"), work))

	created := run(t, "", "env", "-u", "VERDICT_TOKEN", "VERDICT_CERT="+folder+"boss.pem", "VERDICT_KEY="+folder+"boss.key",
		binary, "token", "create", "till", "--role=client", "--node", nodes[0])
	check(connect("", "", regexp.MustCompile(`vdt_\S+`).FindString(created)+"\n").Run(ctx, work))
	fails[*verdict.RefusedError](t, connect("", "", "vdt_till_wrong").Run(ctx, work), "FORBIDDEN")

	noNode := must(verdict.LoadTLS(folder+"ca.pem", folder+"checkout.pem", folder+"checkout.key", "any"))
	noNode.InsecureSkipVerify = true
	direct := pb.NewParticipantClient(dial(t, listener.Addr().String(), grpc.WithTransportCredentials(credentials.NewTLS(noNode))))
	fails[error](t, second(direct.Recover(ctx, &pb.RecoverRequest{Resource: "wallet"})), "Unavailable")

	kills[0]()
	check(checkout.Run(ctx, work))
	equal(t, b.balance(), 97)
}

func TestNoGoroutineOutlivesClose(t *testing.T) {
	b := newBook(t, "mariadb")
	b.SetMaxIdleConns(0)
	node := verdicttest.Start(t, map[string]string{"wallet": "stream", "shop": b.url})
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	client := must(verdict.NewClient(verdict.Config{Nodes: []string{node.Address, freeAddress()}}))
	table, isRunning := wallet(b), make(chan bool, 10)
	table.Do = func(ctx context.Context, _ *sql.Tx, _ verdict.Call[int]) (int, error) {
		isRunning <- true
		<-ctx.Done()
		return 0, ctx.Err()
	}
	attach(client, table)
	saga, result := client.NewSaga(verdict.SagaOptions{}), make(chan error)
	charge.Add(saga, 1)
	go func() { result <- second(saga.Run(ctx)) }()
	<-isRunning
	for range 40 {
		check(client.Run(ctx, func(context.Context, *verdict.Tx) error { return nil }))
	}
	closed := make(chan error)
	check(client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		go func() { closed <- client.Close() }()
		waitFor(t, func() bool {
			return client.Run(ctx, func(context.Context, *verdict.Tx) error { return nil }, verdict.Independent()) == verdict.ErrClosed
		})
		return second(must(b.resource("shop").Enlist(ctx, tx, nil)).Exec(move(1)))
	}))
	check(<-closed)
	fails[*verdict.UnknownError](t, <-result, "closed")
	equal(t, b.balance(), 101)
}

func TestBadInputGetsAnError(t *testing.T) {
	s := newSite(t)
	connect := func(config verdict.Config) error { return second(verdict.NewClient(config)) }
	plan := func(options verdict.SagaOptions, input any, option verdict.StepOption) error {
		saga := s.Client.NewSaga(options)
		verdict.Step[any, any]("wallet").AddPivot(saga, input, option)
		return second(saga.Start(ctx))
	}
	twin, impatient := wallet(s.shopBook), must(verdict.NewClient(verdict.Config{Nodes: []string{freeAddress()}, Timeout: time.Millisecond}))
	twin.Resource = s.shopBook.resource("twin")
	short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	fails[error](t, must(impatient.NewServer(ctx, twin)).Attach(short), "deadline")
	must(impatient.Begin(ctx))
	for part, err := range map[string]error{
		"1 open transactions": impatient.Close(),
		`"http://a:1" is not`: connect(verdict.Config{Nodes: []string{"http://a:1"}}),
		`"" is not the addr`:  connect(verdict.Config{Nodes: []string{""}}),
		"token has":           connect(verdict.Config{Nodes: []string{s.Address}, Token: "a\nb"}),
		"no certificate":      second(verdict.LoadTLS("go.mod", "", "", "nodes.shop")),
		"function is nil":     s.Client.Run(ctx, nil),
		"UTF-8":               s.Client.Run(ctx, s.transfer, verdict.WithKey("\xff")),
		"-1ns is negative":    s.Client.Run(ctx, s.transfer, nil, verdict.WithTimeout(-1)),
		"Run or Begin":        second(s.bank.Enlist(ctx, nil, nil)),
		"uses Join":           verdict.TxFromContext(ctx).Add("wallet", 1),
		"needs a transaction": new(verdict.Tx).Commit(ctx),
		"from Run":            verdict.TxFromContext(ctx).Rollback(ctx),
		"INVALID":             second(s.Client.Lookup(ctx, verdict.XID{})),
		"needs a key":         plan(verdict.SagaOptions{KeepAborted: true}, 1, nil),
		"100 years":           plan(verdict.SagaOptions{TimeLimit: 1<<63 - 1}, 1, nil),
		"unsupported type":    plan(verdict.SagaOptions{}, make(chan int), nil),
		"no earlier step":     plan(verdict.SagaOptions{}, 1, verdict.After(-1)),
		"a pivot takes":       plan(verdict.SagaOptions{}, 1, verdict.GiveUpAfter(time.Second)),
		"INVALID: ":           plan(verdict.SagaOptions{}, make([]byte, 5<<20), nil),
		"by NewSaga":          second(new(verdict.Saga).Run(ctx)),
		"it is empty":         second(verdict.StepRef[int]{Number: 1}.Result(verdict.Status{})),
		"too long":            second(verdict.StepRef[[]byte]{Number: 1}.Result(verdict.Status{ResultsDropped: true})),
		"nil)":                verdict.Results{1: []byte("1")}.Decode(1, nil),
		"participant is nil":  second(s.Client.NewServer(ctx, nil)),
		"needs a Do":          second(s.Client.NewServer(ctx, verdict.BranchTable[int, int, int]{})),
		"different names":     second(s.Client.NewServer(ctx, twin, twin)),
		"twin":                must(s.Client.NewServer(ctx, twin)).Attach(ctx),
	} {
		fails[error](t, err, part)
	}
}
