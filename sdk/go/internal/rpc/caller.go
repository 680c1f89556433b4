// Package rpc finds the leader of a cluster, and repeats calls until it answers.
package rpc

import (
	"context"
	"crypto/tls"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
)

// ErrClosed is the error of calls after Close.
var ErrClosed = errors.New("verdict: the client is closed")

// A Caller owns the connections and the goroutines of a client.
type Caller struct {
	Timeout time.Duration
	Clock   Clock

	routes  *routes
	holds   holds
	headers metadata.MD
	options []grpc.DialOption
	ctx     context.Context
	cancel  context.CancelFunc
	tasks   sync.WaitGroup
	// Whether a call has had a connection, and so may have arrived.
	hasConnected atomic.Bool

	mu    sync.Mutex
	nodes map[string]*node
}

type node struct {
	address string
	// Holds have their own connection, so that they wait behind no other call.
	calls, holds link
	// Whether there was no reply since the last hold.
	isHoldUnanswered atomic.Bool

	mu          sync.Mutex
	probe       *probe
	stream      *callStream
	singles     int
	holdsPaused time.Time
}

// New connects to no node yet. It leaves out the members that mayCall rejects: the other nodes forward calls.
func New(addresses []string, security *tls.Config, token string, timeout time.Duration, mayCall func(string) bool) *Caller {
	c := &Caller{Timeout: timeout, routes: newRoutes(addresses, mayCall), nodes: map[string]*node{}}
	if token != "" {
		c.headers = metadata.Pairs("authorization", "Bearer "+token)
	}
	transport := insecure.NewCredentials()
	if security != nil {
		transport = credentials.NewTLS(security)
	}
	pauses := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second}
	c.options = []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pauses, MinConnectTimeout: 5 * time.Second}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64 << 20)),
		// With a dynamic window, gRPC sends a ping for nearly each reply.
		grpc.WithStaticStreamWindowSize(1 << 20),
		grpc.WithStaticConnWindowSize(4 << 20),
	}
	c.ctx, c.cancel = context.WithCancel(c.outgoing(context.Background()))
	c.spawn(c.sendHolds)
	return c
}

// outgoing drops the application's metadata, which is meant for its own services.
func (c *Caller) outgoing(ctx context.Context) context.Context {
	return metadata.NewOutgoingContext(ctx, c.headers)
}

// spawn runs a task that Close waits for. After Close it returns false.
func (c *Caller) spawn(task func()) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	c.tasks.Go(task)
	return true
}

func (c *Caller) connect(address string) (*node, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, ErrClosed
	}
	if known := c.nodes[address]; known != nil {
		return known, nil
	}
	// gRPC's own resolver would keep the former address of a name for 30 seconds.
	target := "passthrough:///" + address
	n := &node{address: address}
	if err := n.calls.open(target, c.options); err != nil {
		return nil, err
	}
	// An idle connection could break unnoticed, and swallow the next holds.
	if err := n.holds.open(target, append(c.options, grpc.WithIdleTimeout(3*time.Second))); err != nil {
		return nil, errors.Join(err, n.calls.Load().Close())
	}
	c.nodes[address] = n
	return n, nil
}

func (c *Caller) learn(headers metadata.MD) {
	c.Clock.learn(headers)
	c.routes.setMembers(header(headers, "verdict-members"))
}

func header(headers metadata.MD, name string) string {
	if values := headers[name]; len(values) > 0 {
		return values[0]
	}
	return ""
}

// Close ends all calls.
func (c *Caller) Close() {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	for _, n := range c.nodes {
		n.calls.Load().Close()
		n.holds.Load().Close()
	}
	c.tasks.Wait()
}

// Sleep returns false if the context has ended.
func Sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}
