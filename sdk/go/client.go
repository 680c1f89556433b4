// Package verdict makes an action that touches several databases and services happen completely or not at all.
//
// A [Client] talks to a Verdict cluster. [Client.Run] commits a transaction over several databases, each a [Resource].
// [Client.NewSaga] runs steps that are undone after a failure, and a [Server] carries such steps out.
package verdict

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
	pb "verdict/v1"
)

// A Client is safe for concurrent use. Make one for the whole program.
type Client struct {
	caller  *rpc.Caller
	tls     *tls.Config
	logger  *slog.Logger
	cluster atomic.Pointer[[]byte]
	// Until when the cluster's answer about a database holds.
	checked sync.Map

	allowsNames bool
	isInsecure  bool

	mu sync.Mutex
	// Open transactions and reports.
	unfinished          int
	isClosing, isClosed bool
	servers             map[*Server]bool
	reports             sync.WaitGroup
}

// NewClient checks the configuration. The first call connects.
func NewClient(config Config) (*Client, error) {
	if err := config.complete(); err != nil {
		return nil, fmt.Errorf("verdict: %w", err)
	}
	caller := rpc.New(config.Nodes, config.TLS, config.Token, config.Timeout, config.mayCall)
	return &Client{
		caller: caller, tls: config.TLS, logger: config.Logger, servers: map[*Server]bool{},
		allowsNames: !config.DisableBranchNames, isInsecure: config.Insecure,
	}, nil
}

// Close waits for open transactions, stops the client's servers, and ends all its goroutines.
// It returns an error if it gives up waiting after [Config.Timeout].
func (c *Client) Close() error {
	c.mu.Lock()
	c.isClosing = true
	for by := time.Now().Add(c.caller.Timeout); c.unfinished > 0 && time.Now().Before(by); {
		c.mu.Unlock()
		time.Sleep(time.Millisecond)
		c.mu.Lock()
	}
	// Open transactions may need the votes of these servers, so they stop only now.
	servers := c.servers
	c.servers = nil
	c.mu.Unlock()
	for server := range servers {
		server.Close()
	}
	c.mu.Lock()
	c.isClosed = true
	c.mu.Unlock()
	c.caller.Close()
	c.reports.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.unfinished > 0 {
		return fmt.Errorf("verdict: closed with %d open transactions: call their Rollback", c.unfinished)
	}
	return nil
}

func (c *Client) admit() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isClosing {
		return ErrClosed
	}
	c.unfinished++
	return nil
}

func (c *Client) finish() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unfinished--
}

// report sends a call whose loss is harmless.
func (c *Client) report(call rpc.Call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.isClosed {
		c.unfinished++
		c.reports.Go(func() {
			defer c.finish()
			c.caller.Call(context.Background(), call)
		})
	}
}

func (c *Client) log() *slog.Logger {
	return cmp.Or(c.logger, slog.Default())
}

// Lookup returns the state of a transaction or saga, for example after an [UnknownError].
func (c *Client) Lookup(ctx context.Context, xid XID) (Status, error) {
	reply, err := c.get(ctx, xid)
	return readStatus(reply), err
}

func (c *Client) get(ctx context.Context, xid XID) (*pb.TransactionStatus, error) {
	reply := &pb.TransactionStatus{}
	call := rpc.Call{Method: pb.Transactions_Get_FullMethodName, Request: &pb.GetRequest{Xid: xid[:]}, Reply: reply}
	if err := c.caller.Call(ctx, call); err != nil {
		return nil, publicError(xid, err)
	}
	return reply, nil
}

// Abort aborts a transaction or saga unless it has committed, and returns the recorded outcome.
func (c *Client) Abort(ctx context.Context, xid XID, reason string) (Status, error) {
	reply, err := c.decide(ctx, xid, rollbackCall(xid, reason, nil))
	return readStatus(reply), err
}

func rollbackCall(xid XID, reason string, own *rpc.OwnXID) rpc.Call {
	request := &pb.RollbackRequest{Xid: xid[:], Reason: db.Diagnostic(reason)}
	return rpc.Call{Method: pb.Transactions_Rollback_FullMethodName, Request: request, Reply: &pb.TransactionStatus{}, Own: own}
}

// decide repeats a call until its reply has an outcome.
func (c *Client) decide(ctx context.Context, xid XID, call rpc.Call) (*pb.TransactionStatus, error) {
	reply := &pb.TransactionStatus{}
	call.Reply, call.IsAnswer = reply, func() bool { return reply.Outcome != 0 || reply.State == pb.State_EXPIRED }
	switch err := c.caller.Call(ctx, call); {
	case errors.Is(err, rpc.ErrFrozen):
		return frozenStatus(xid), nil
	case err != nil:
		return nil, publicError(xid, err)
	case reply.Outcome == 0:
		return nil, &UnknownError{xid, errExpired}
	}
	return reply, nil
}

func (c *Client) clusterID(ctx context.Context) ([]byte, error) {
	if known := c.cluster.Load(); known != nil {
		return *known, nil
	}
	reply := &pb.ClusterStatusResponse{}
	call := rpc.Call{Method: pb.Operator_ClusterStatus_FullMethodName, Request: &pb.ClusterStatusRequest{}, Reply: reply}
	call.IsAnswer = func() bool { return len(reply.Cluster) > 0 }
	if err := c.caller.Call(ctx, call); err != nil {
		return nil, publicError(XID{}, err)
	}
	c.cluster.Store(&reply.Cluster)
	return reply.Cluster, nil
}
