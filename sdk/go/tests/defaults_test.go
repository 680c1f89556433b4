package tests

import (
	"context"
	"errors"
	"net"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"verdict"
	pb "verdict/v1"
)

func TestAHungTransferIsAbortedByTheClustersTimeout(t *testing.T) {
	s := newSite(t, "[timeouts]\ntransaction = \"2s\"")
	err := s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
		s.transfer(ctx, tx)
		// This waits until the cluster has freed the rows.
		s.hasMoved(0)
		return nil
	})
	fails[*verdict.AbortedError](t, err, "timeouts.transaction")
}

func TestADroppedTransactionFreesItsKey(t *testing.T) {
	s := newSite(t)
	dropping := must(verdict.NewClient(verdict.Config{Nodes: []string{s.Address}, Timeout: time.Second}))
	defer dropping.Close()
	waitFor(t, func() bool { return second(dropping.Begin(ctx, verdict.WithKey("dropped"))) == nil })
	began := time.Now()
	waitFor(t, func() bool {
		runtime.GC()
		return !errors.As(s.Client.Run(ctx, s.transfer, verdict.WithKey("dropped")), new(*verdict.ExistingError))
	})
	equal(t, time.Since(began) < 10*time.Second, true)
	s.hasMoved(1)
}

func TestNoTokenOrPortBeyondLoopbackWithoutTLS(t *testing.T) {
	t.Parallel()
	remote := verdict.Config{Nodes: []string{"localhost:7401", "192.0.2.1:7401"}, Token: "secret"}
	fails[error](t, second(verdict.NewClient(remote)), "192.0.2.1:7401 without TLS")
	remote.Insecure = true
	check(must(verdict.NewClient(remote)).Close())

	b := newBook(t, "postgres")
	for _, isInsecure := range []bool{false, true} {
		client := must(verdict.NewClient(verdict.Config{Nodes: []string{freeAddress()}, Insecure: isInsecure}))
		listener := &everywhere{Listener: listen()}
		err := must(client.NewServer(ctx, wallet(b))).Serve(listener)
		equal(t, errors.Is(err, errWanted), isInsecure)
		if !isInsecure {
			fails[error](t, err, "Config.Insecure")
		}
		check(client.Close())
	}
}

// everywhere claims to listen at all addresses, and fails as soon as it is served.
type everywhere struct{ net.Listener }

func (*everywhere) Addr() net.Addr            { return &net.TCPAddr{IP: net.IPv4zero, Port: 7501} }
func (*everywhere) Accept() (net.Conn, error) { return nil, errWanted }

// A pointer is a node that names another one as the leader.
type pointer struct {
	pb.UnimplementedTransactionsServer
	leader string
	calls  atomic.Int64
}

func (p *pointer) Get(ctx context.Context, _ *pb.GetRequest) (*pb.TransactionStatus, error) {
	p.calls.Add(1)
	return &pb.TransactionStatus{}, grpc.SetHeader(ctx, metadata.Pairs("verdict-leader-address", p.leader, "verdict-members", p.leader))
}

func TestNoTokenForALearnedNodeWithoutTLS(t *testing.T) {
	t.Parallel()
	for _, isInsecure := range []bool{false, true} {
		start := func(node *pointer) *net.TCPAddr {
			server, listener := grpc.NewServer(), listen()
			pb.RegisterTransactionsServer(server, node)
			go server.Serve(listener)
			t.Cleanup(server.Stop)
			return listener.Addr().(*net.TCPAddr)
		}
		// 0.0.0.0 is no loopback address, but a connection to it stays on this machine.
		leader := &pointer{}
		follower := start(&pointer{leader: (&net.TCPAddr{IP: net.IPv4zero, Port: start(leader).Port}).String()})
		client := must(verdict.NewClient(verdict.Config{Nodes: []string{follower.String()}, Token: "secret", Insecure: isInsecure}))
		for range 2 {
			must(client.Lookup(ctx, verdict.XID{}))
		}
		equal(t, leader.calls.Load() > 0, isInsecure)
		check(client.Close())
	}
}
