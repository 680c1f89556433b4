package tests

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"testing"

	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"

	"verdict"
	pb "verdict/v1"
	"verdict/verdicttest"
)

// Each call of it takes 1 from the wallet.
type joiningService struct {
	health.UnimplementedHealthServer
	client *verdict.Client
}

func (s joiningService) Check(ctx context.Context, _ *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	return &health.HealthCheckResponse{}, s.client.Join(ctx, "wallet", 1)
}

func (s joiningService) Watch(_ *health.HealthCheckRequest, stream health.Health_WatchServer) error {
	return s.client.Join(stream.Context(), "wallet", 1)
}

func TestTheContextTravelsThroughHTTPAndGRPC(t *testing.T) {
	t.Parallel()
	b := newBook(t, "postgres")
	client, listener := verdicttest.Start(t, sagaResources).Client, listen()
	attach(client, wallet(b))
	server := grpc.NewServer(grpc.UnaryInterceptor(verdict.UnaryServerInterceptor), grpc.StreamInterceptor(verdict.StreamServerInterceptor))
	health.RegisterHealthServer(server, joiningService{client: client})
	go server.Serve(listener)
	defer server.Stop()
	inner := health.NewHealthClient(dial(t, listener.Addr().String(),
		grpc.WithUnaryInterceptor(verdict.UnaryClientInterceptor), grpc.WithStreamInterceptor(verdict.StreamClientInterceptor)))
	outer := httptest.NewServer(verdict.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/away" {
			http.Redirect(w, r, "http://"+listener.Addr().String(), http.StatusFound)
			return
		}
		check(client.Join(r.Context(), "wallet", 3))
		must(inner.Check(r.Context(), nil))
		equal(t, second(must(inner.Watch(r.Context(), nil)).Recv()), io.EOF)
		if r.URL.Path == "/fail" {
			w.WriteHeader(http.StatusBadGateway)
		}
	})))
	defer outer.Close()
	call := func(ctx context.Context, path string) error {
		caller := http.Client{Transport: verdict.Transport(outer.Client().Transport)}
		response, err := caller.Do(must(http.NewRequestWithContext(ctx, "POST", outer.URL+path, nil)))
		if err != nil {
			return err
		}
		return response.Body.Close()
	}
	var late context.Context
	check(client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		late = ctx
		retried := must(verdict.NewCall(ctx))
		check(call(retried, "/fail"))
		check(call(retried, "/"))
		equal(t, second(must(inner.Watch(ctx, nil)).Recv()), io.EOF)
		return call(ctx, "/")
	}))
	equal(t, b.balance(), 89)
	fails[error](t, call(late, "/"), verdict.ErrTxDone.Error())
	fails[*verdict.AbortedError](t, client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		check(call(ctx, "/fail"))
		fails[error](t, call(ctx, "/"), "was not sent")
		return nil
	}), "502")
	fails[*verdict.AbortedError](t, client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		fails[error](t, call(ctx, "/away"), "another host")
		return nil
	}), "redirect")
	fails[error](t, call(ctx, "/"), "optional")
	fails[error](t, second(inner.Check(ctx, nil)), "optional")
	fails[error](t, second(inner.Watch(ctx, nil)), "optional")
	optional := health.NewHealthClient(dial(t, listener.Addr().String(),
		grpc.WithUnaryInterceptor(verdict.OptionalUnaryClientInterceptor), grpc.WithStreamInterceptor(verdict.OptionalStreamClientInterceptor)))
	for _, err := range []error{second(optional.Check(ctx, nil)), second(must(optional.Watch(ctx, nil)).Recv())} {
		fails[error](t, err, "code = Unknown desc = "+verdict.ErrNoTransaction.Error())
	}
	equal(t, b.balance(), 89)
}

type carelessService struct {
	health.UnimplementedHealthServer
	work func(context.Context)
}

func (s carelessService) Check(ctx context.Context, _ *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	s.work(ctx)
	return &health.HealthCheckResponse{}, nil
}

func (s carelessService) Watch(_ *health.HealthCheckRequest, stream health.Health_WatchServer) error {
	s.work(stream.Context())
	return nil
}

func TestAServiceThatIgnoresItsFailureStopsTheCommit(t *testing.T) {
	t.Parallel()
	client := verdicttest.Start(t, sagaResources).Client
	broken := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) }))
	defer broken.Close()
	post := func(ctx context.Context, to *httptest.Server) (*http.Response, string) {
		response := must(verdict.Transport(to.Client().Transport).RoundTrip(must(http.NewRequestWithContext(ctx, "POST", to.URL, nil))))
		defer response.Body.Close()
		return response, string(must(io.ReadAll(response.Body)))
	}
	tooMany := func(ctx context.Context) {
		for range 256 {
			verdict.NewCall(ctx)
		}
	}
	for reason, work := range map[string]func(context.Context){
		"at most 4096":        func(ctx context.Context) { client.Join(ctx, "wallet", make([]byte, 4097)) },
		"join only once":      func(ctx context.Context) { check(client.Join(ctx, "wallet", 1)); client.Join(ctx, "wallet", 1) },
		"at most 255":         tooMany,
		"":                    func(context.Context) {},
		"status 502":          func(ctx context.Context) { post(ctx, broken) },
		"lacks verdict-votes": func(ctx context.Context) { post(must(verdict.NewCall(ctx)), broken) },
		"a Join has failed":   func(ctx context.Context) { client.Join(cancelled(ctx), "wallet", 1) },
		"would commit by itself": func(context.Context) {
			verdict.OptionalTransport(nil).RoundTrip(httptest.NewRequest("POST", broken.URL, nil))
		},
	} {
		web := httptest.NewServer(verdict.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Location", "/1")
			w.WriteHeader(http.StatusCreated)
			io.WriteString(w, "done")
			w.(http.Flusher).Flush()
			work(r.Context())
		})))
		defer web.Close()
		server := grpc.NewServer(grpc.UnaryInterceptor(verdict.UnaryServerInterceptor), grpc.StreamInterceptor(verdict.StreamServerInterceptor))
		health.RegisterHealthServer(server, carelessService{work: work})
		listener := listen()
		go server.Serve(listener)
		defer server.Stop()
		service := health.NewHealthClient(dial(t, listener.Addr().String(),
			grpc.WithUnaryInterceptor(verdict.UnaryClientInterceptor), grpc.WithStreamInterceptor(verdict.StreamClientInterceptor)))

		expect := func(text string, call func(context.Context)) {
			err := client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error { call(ctx); return nil })
			if reason == "" {
				check(err)
			} else {
				fails[*verdict.AbortedError](t, err, text)
			}
		}
		expect(reason, func(ctx context.Context) { service.Check(ctx, nil) })
		expect(reason, func(ctx context.Context) { must(service.Watch(ctx, nil)).Recv() })
		expect(reason, func(ctx context.Context) {
			response, body := post(ctx, web)
			equal(t, response.Status+response.Header.Get("Location")+body == "201 Created/1done", reason == "")
		})
	}
}

// Each attempt of a call from NewCall has to number its own calls in the same way.
func TestOnlyARequestThatMayBeRepeatedRefusesConcurrentCalls(t *testing.T) {
	t.Parallel()
	client := verdicttest.Start(t, sagaResources).Client
	var last *httptest.Server
	first := make(chan context.Context, 1)
	last = startService(t, client, func(_ context.Context, path string) error {
		if path == "/first" {
			return post(<-first, last, "/second")
		}
		return nil
	})
	middle := startService(t, client, func(ctx context.Context, _ string) error {
		first <- ctx
		return post(ctx, last, "/first")
	})
	check(client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error { return post(ctx, middle, "/") }))
	fails[*verdict.AbortedError](t, client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		return post(must(verdict.NewCall(ctx)), middle, "/")
	}), "concurrent calls")
}

func TestAServiceThatEnlistsByHandCounts(t *testing.T) {
	s := newSite(t)
	attach(s.Client, wallet(s.shopBook))
	cluster := pb.NewTransactionsClient(dial(t, s.Address))
	byHand := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		xid, number := must(verdict.ParseXID(r.Header.Get("verdict-xid"))), must(strconv.Atoi(r.Header.Get("verdict-branch")))
		branch := &pb.Branch{Number: uint32(number), Resource: "wallet", Payload: []byte("1")}
		must(cluster.Enlist(ctx, &pb.EnlistRequest{Xid: xid[:], Branches: []*pb.Branch{branch}}))
	}))
	defer byHand.Close()
	middle := startService(t, s.Client, func(ctx context.Context, _ string) error { return post(ctx, byHand, "/") })
	check(s.Client.Run(ctx, func(ctx context.Context, _ *verdict.Tx) error {
		return errors.Join(post(ctx, byHand, "/"), post(ctx, middle, "/"))
	}))
	equal(t, s.shopBook.balance(), 98)
}

func TestTheFirstCallerCommitsReceipts(t *testing.T) {
	s := newSite(t)
	receipts := make(chan verdict.XID, 1)
	// It replies as a Java service does that keeps its connection.
	keeping := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		xid := must(verdict.ParseXID(r.Header.Get("verdict-xid")))
		list := base64.StdEncoding.EncodeToString(must(proto.Marshal(&pb.CommitRequest{Xid: xid[:]})))
		w.Header().Set("verdict-votes", fmt.Sprint("prepared ", r.Header.Get("verdict-branch"), " ", list, " ", <-receipts))
	}))
	defer keeping.Close()
	middle := startService(t, s.Client, func(ctx context.Context, _ string) error { return post(ctx, keeping, "/") })
	order := func(ctx context.Context, tx *verdict.Tx) error {
		return errors.Join(s.transfer(ctx, tx), post(ctx, middle, "/"))
	}
	newXID := func() verdict.XID {
		unused := must(s.Client.Begin(ctx))
		defer unused.Rollback(ctx)
		return unused.XID()
	}
	receipt := newXID()
	receipts <- receipt
	check(s.Client.Run(ctx, order))
	equal(t, must(s.Client.Lookup(ctx, receipt)).Committed, true)
	receipt = newXID()
	receipts <- receipt
	must(s.Client.Abort(ctx, receipt, "the service has given up"))
	fails[*verdict.AbortedError](t, s.Client.Run(ctx, order), "given up")
	s.hasMoved(1)
}

// startService starts one that replies to an error with 500.
func startService(t *testing.T, client *verdict.Client, handle func(ctx context.Context, path string) error) *httptest.Server {
	service := httptest.NewServer(client.Middleware(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := handle(r.Context(), r.URL.Path); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	})))
	t.Cleanup(service.Close)
	return service
}

func post(ctx context.Context, to *httptest.Server, path string) error {
	caller := http.Client{Transport: verdict.Transport(to.Client().Transport)}
	response, err := caller.Do(must(http.NewRequestWithContext(ctx, "POST", to.URL+path, nil)))
	if err == nil && response.StatusCode != http.StatusOK {
		return errors.New(string(must(io.ReadAll(response.Body))))
	}
	return err
}

func cancelled(parent context.Context) context.Context {
	ctx, cancel := context.WithCancel(parent)
	cancel()
	return ctx
}
