package tests

import (
	"context"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"verdict"
	pb "verdict/v1"
	"verdict/verdicttest"
)

func connectTo(t *testing.T, address string, timeout time.Duration) *verdict.Client {
	client := must(verdict.NewClient(verdict.Config{Nodes: []string{address}, Timeout: timeout}))
	t.Cleanup(func() { check(client.Close()) })
	return client
}

func noWork(context.Context, *verdict.Tx) error { return nil }

func TestWithoutANodeNothingHasBegun(t *testing.T) {
	t.Parallel()
	const timeout = 3 * time.Second
	address, bank := freeAddress(), newBook(t, "postgres").resource("bank")
	client := connectTo(t, address, timeout)
	enlist := func(ctx context.Context, tx *verdict.Tx) error { return second(bank.Enlist(ctx, tx, nil)) }
	plan := func(key string) *verdict.Saga {
		saga := client.NewSaga(verdict.SagaOptions{Key: key, TimeLimit: 10 * time.Second})
		charge.Add(saga, 1)
		return saga
	}
	short, cancel := context.WithTimeout(ctx, timeout/2)
	defer cancel()
	var calls sync.WaitGroup
	defer calls.Wait()
	for name, call := range map[string]func() error{
		"enlist":        func() error { return client.Run(ctx, enlist) },
		"key":           func() error { return client.Run(ctx, enlist, verdict.WithKey("a")) },
		"commit":        func() error { return client.Run(ctx, noWork) },
		"saga":          func() error { return second(plan("").Run(ctx)) },
		"saga with key": func() error { return second(plan("a").Start(ctx)) },
		"deadline":      func() error { return second(plan("a").Run(short)) },
	} {
		calls.Go(func() {
			t.Run(name, func(t *testing.T) {
				began := time.Now()
				err := call()
				fails[error](t, err, "verdict: cannot reach the cluster at "+address+", so nothing has begun (")
				fails[error](t, err, "). Start one with `verdict dev`, or set VERDICT_NODES")
				equal(t, time.Since(began) < timeout*3/2, true)
				equal(t, errors.As(err, new(*verdict.UnknownError)), name != "enlist")
				equal(t, errors.Is(err, context.DeadlineExceeded), name == "deadline")
			})
		})
	}
	err := second(client.Lookup(ctx, must(verdict.ParseXID("0190a3c2-7b1e-7000-8a4f-2d9c6e5b7f10"))))
	equal(t, strings.Contains(fails[*verdict.UnknownError](t, err, "verdict dev").Error(), "nothing has begun"), false)
}

func TestWithoutANodeAnArrivedRequestStaysUnknown(t *testing.T) {
	t.Parallel()
	var server *grpc.Server
	server = grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		go server.Stop()
		<-stream.Context().Done()
		return errWanted
	}))
	listener := listen()
	go server.Serve(listener)
	saga := connectTo(t, listener.Addr().String(), 2*time.Second).NewSaga(verdict.SagaOptions{})
	charge.Add(saga, 1)
	for range 2 {
		fails[*verdict.UnknownError](t, second(saga.Start(ctx)), "is unknown: no answer")
	}
}

func TestAMissingServiceEndsTheCallAtOnce(t *testing.T) {
	t.Parallel()
	statuses := make(chan codes.Code, 2)
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != pb.Transactions_RunSaga_FullMethodName {
			return status.Error(codes.Unimplemented, "")
		}
		select {
		case code := <-statuses:
			return status.Error(code, "")
		default:
			t.Error("the call was repeated")
			return errWanted
		}
	}))
	listener := listen()
	go server.Serve(listener)
	t.Cleanup(server.Stop)
	client := connectTo(t, listener.Addr().String(), 10*time.Second)
	start := func() error {
		saga := client.NewSaga(verdict.SagaOptions{})
		charge.Add(saga, 1)
		return second(saga.Start(ctx))
	}
	statuses <- codes.Unimplemented
	fails[*verdict.RefusedError](t, start(), "older than 0.1.5, or a proxy")

	// After an attempt without a reply, the saga may be running.
	statuses <- codes.Unavailable
	statuses <- codes.Unimplemented
	fails[*verdict.UnknownError](t, start(), "older than 0.1.5, or a proxy")
}

func TestWithoutANodeANewClientWaitsForItsRestart(t *testing.T) {
	t.Parallel()
	node, result := verdicttest.Start(t, nil), make(chan error)
	node.Kill()
	go func() { result <- connectTo(t, node.Address, patience).Run(ctx, noWork) }()
	time.Sleep(300 * time.Millisecond)
	node.Restart()
	check(<-result)
}
