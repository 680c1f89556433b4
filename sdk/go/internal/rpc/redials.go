package rpc

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

const (
	// After this many dials, a link gets one in each interval.
	redialBurst    = 5
	redialInterval = 10 * time.Second
	// How long calls can still end on a replaced connection.
	replacedLinger = time.Minute
)

// A link is a connection that can be replaced. Behind a TCP load balancer, that is how a frozen node is left.
type link struct {
	atomic.Pointer[grpc.ClientConn]
	options []grpc.DialOption

	// Locked while new connections are tried.
	dialing sync.Mutex
	dueAt   time.Time
}

func (l *link) open(target string, options []grpc.DialOption) error {
	conn, err := grpc.NewClient(target, options...)
	l.options = options
	l.Store(conn)
	return err
}

func (l *link) isDue() bool {
	if !l.dialing.TryLock() {
		return false
	}
	defer l.dialing.Unlock()
	return time.Until(l.dueAt) <= 0
}

// redial replaces a silent connection only by one that has answered in the same time limit, so a slow node is still reached.
func (c *Caller) redial(address string, l *link, call Call, isSilent func() bool) (isReplaced bool) {
	if !c.routes.mayRedial(address) || !l.dialing.TryLock() {
		return false
	}
	defer l.dialing.Unlock()
	for time.Until(l.dueAt) <= 0 && c.ctx.Err() == nil && isSilent() {
		l.dueAt = time.Now().Add(max(time.Until(l.dueAt), -(redialBurst-1)*redialInterval) + redialInterval)
		fresh, err := grpc.NewClient(l.Load().Target(), l.options...)
		if err != nil {
			return false
		}
		ctx, cancel := context.WithTimeout(c.ctx, probeTimeout)
		_, f := c.invoke(ctx, fresh, call)
		cancel()
		if (f == nil || f.detail != nil) && isSilent() && c.replace(l, fresh) {
			return true
		}
		fresh.Close()
	}
	return false
}

// replace returns false after Close.
func (c *Caller) replace(l *link, fresh *grpc.ClientConn) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return false
	}
	old := l.Swap(fresh)
	c.tasks.Go(func() { Sleep(c.ctx, replacedLinger); old.Close() })
	return true
}
