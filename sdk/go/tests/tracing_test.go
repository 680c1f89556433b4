package tests

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/XSAM/otelsql"
	"github.com/exaring/otelpgx"
	"github.com/jackc/pgx/v5/pgxpool"
	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"

	"verdict"
	"verdict-tests/support"
)

func TestUnderOpenTelemetry(t *testing.T) {
	s, exporter := newSite(t), tracetest.NewInMemoryExporter()
	provider := trace.NewTracerProvider(trace.WithSyncer(exporter))
	config := must(pgxpool.ParseConfig(support.DSN(s.bankBook.url)))
	config.ConnConfig.Tracer = otelpgx.NewTracer(otelpgx.WithTracerProvider(provider))
	bankPool := must(pgxpool.NewWithConfig(ctx, config))
	defer bankPool.Close()
	shopPool := must(otelsql.Open("mysql", support.DSN(s.shopBook.url), otelsql.WithTracerProvider(provider)))
	defer shopPool.Close()
	s.bank, s.shop = verdict.Pgx("bank", bankPool), verdict.MySQL("shop", shopPool)
	walletBook := newBook(t, "postgres")
	walletBook.DB = must(otelsql.Open("pgx", support.DSN(walletBook.url), otelsql.WithTracerProvider(provider)))
	defer walletBook.Close()
	defer attach(s.Client, wallet(walletBook)).Close()

	listener, options := listen(), []otelgrpc.Option{otelgrpc.WithTracerProvider(provider), otelgrpc.WithPropagators(propagation.TraceContext{})}
	server := grpc.NewServer(grpc.StatsHandler(otelgrpc.NewServerHandler(options...)), grpc.UnaryInterceptor(verdict.UnaryServerInterceptor))
	health.RegisterHealthServer(server, joiningService{client: s.Client})
	go server.Serve(listener)
	defer server.Stop()
	service := health.NewHealthClient(dial(t, listener.Addr().String(),
		grpc.WithStatsHandler(otelgrpc.NewClientHandler(options...)), grpc.WithUnaryInterceptor(verdict.UnaryClientInterceptor)))

	trade := func(end error, callsService bool, wanted ...string) {
		ctx, root := provider.Tracer("shop").Start(ctx, "order")
		defer root.End()
		equal(t, s.Client.Run(ctx, func(ctx context.Context, tx *verdict.Tx) error {
			if s.transfer(ctx, tx); callsService {
				must(service.Check(ctx, nil))
			}
			return end
		}), end)
		for _, part := range append(wanted, move(-1), move(1)) {
			t.Log("waiting for a span with", part)
			waitFor(t, func() bool {
				return slices.ContainsFunc(exporter.GetSpans(), func(span tracetest.SpanStub) bool {
					return span.SpanContext.TraceID() == root.SpanContext().TraceID() && strings.Contains(describe(span), part)
				})
			})
		}
	}
	trade(nil, true, "XA COMMIT", "client grpc.health.v1.Health/Check", "server grpc.health.v1.Health/Check")
	trade(errWanted, true, "XA ROLLBACK")
	// Only holds keep the cluster from aborting this one.
	s.slowDownPrepare()
	trade(nil, false, "XA COMMIT")
	s.hasMoved(2)
	equal(t, walletBook.balance(), 99)
}

func describe(span tracetest.SpanStub) string {
	text := fmt.Sprintln(span.SpanKind, span.Name)
	for _, attribute := range span.Attributes {
		text += attribute.Value.AsString() + "\n"
	}
	return text
}
