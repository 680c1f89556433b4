package rpc

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"

	pb "verdict/v1"
)

const (
	probeEvery   = 600 * time.Millisecond
	probeTimeout = time.Second
)

var (
	errSilent     = errors.New("the node is silent")
	errNotServing = errors.New("the node is not serving")
)

// A probe finds out whether a node serves. A frozen node, or one behind a broken link, keeps its connections open.
type probe struct {
	sentAt time.Time
	done   chan struct{}
	health error
}

// probeAfter grows from the second silent node on, because the whole cluster may be slow.
func probeAfter(silences int) time.Duration {
	return probeEvery << min(max(silences-1, 0), 5)
}

func (c *Caller) pick() string {
	address, due := c.routes.pick()
	for _, suspect := range due {
		if n, err := c.connect(suspect); err == nil {
			c.probe(n)
		}
	}
	for _, suspect := range c.routes.suspected() {
		if n, err := c.connect(suspect); err == nil && c.routes.mayRedial(suspect) && n.calls.isDue() {
			c.probe(n)
		}
	}
	return address
}

// watch returns the context of an attempt, which a failed probe ends.
func (c *Caller) watch(
	ctx context.Context, n *node, limit time.Duration, silences int, acceptsNoService bool,
) (watched context.Context, stop func()) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	ctx, fail := context.WithCancelCause(ctx)
	conn := n.calls.Load()
	timer := time.AfterFunc(probeAfter(silences), func() {
		c.spawn(func() {
			for ok := true; ok; ok = Sleep(ctx, probeEvery) {
				if n.calls.Load() != conn {
					// A probe would take the new connection.
					fail(errSilent)
					return
				}
				p := c.probe(n)
				if <-p.done; p.health == errSilent || p.health != nil && !acceptsNoService {
					fail(p.health)
				}
			}
		})
	})
	return ctx, func() { timer.Stop(); cancel() }
}

// probe starts one, unless all calls can share the latest.
func (c *Caller) probe(n *node) *probe {
	n.mu.Lock()
	defer n.mu.Unlock()
	if p := n.probe; p != nil {
		select {
		case <-p.done:
			if time.Since(p.sentAt) < probeEvery/2 {
				return p
			}
		default:
			return p
		}
	}
	p := &probe{sentAt: time.Now(), done: make(chan struct{})}
	n.probe = p
	if !c.spawn(func() { p.health = c.askHealth(n); close(p.done) }) {
		close(p.done)
	}
	return p
}

func (c *Caller) askHealth(n *node) error {
	ctx, cancel := context.WithTimeout(c.ctx, probeTimeout)
	defer cancel()
	sentAt, reply := time.Now(), &pb.ClusterStatusResponse{}
	call := Call{Method: pb.Operator_ClusterStatus_FullMethodName, Request: &pb.ClusterStatusRequest{}, Reply: reply}
	headers, f := c.invoke(ctx, n.calls.Load(), call)
	c.learn(headers)
	switch {
	case f == nil && reply.NotServing != "":
		return errNotServing
	case f == nil || f.detail != nil || f.status == codes.Unimplemented:
		c.routes.recordAnswer(n.address)
	case !c.routes.hasAnswered(n.address, time.Since(sentAt)):
		c.spawn(func() {
			if c.redial(n.address, &n.calls, call, func() bool { return !c.routes.hasAnswered(n.address, time.Since(sentAt)) }) {
				n.mu.Lock()
				n.stream = nil
				n.mu.Unlock()
				c.routes.recordAnswer(n.address)
			}
		})
		return errSilent
	}
	return nil
}
