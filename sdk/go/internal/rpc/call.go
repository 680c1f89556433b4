package rpc

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

const firstAttempt = 500 * time.Millisecond

// A Call is a request that can be repeated.
type Call struct {
	Method         string
	Request, Reply proto.Message
	// Within is how long the answer itself may take.
	Within time.Duration
	// IsAnswer, if set, reports whether Reply is the answer, and not only the present state.
	IsAnswer func() bool
	// Own is set if this client has made the request's xid.
	Own *OwnXID
}

// Call repeats a call until it is answered. It may have taken effect after any error but a *Refusal and ErrFrozen.
func (c *Caller) Call(ctx context.Context, call Call) error {
	data, err := proto.Marshal(call.Request)
	if err != nil {
		return &Refusal{"INVALID", err.Error()}
	}
	by, limit := time.Now().Add(c.Timeout), firstAttempt+call.Within
	var last, lastReply string
	var wasRedirected, acceptsNoService bool
	onlyOverloaded, silences := true, 0
	for failures := 0; ; failures++ {
		if err := errors.Join(ctx.Err(), call.Own.BeginAttempt()); err != nil {
			return c.giveUp(call, err, last)
		}
		n, err := c.connect(c.pick())
		if err != nil {
			return err
		}
		left := time.Until(by.Add(call.Within))
		watched, stop := c.watch(ctx, n, min(limit, left), silences, acceptsNoService)
		f := c.attempt(watched, n, call, data)
		stop()
		if f == nil {
			if call.IsAnswer == nil || call.IsAnswer() {
				return nil
			}
			f = &failure{text: "there is no answer yet", detail: &pb.ErrorDetail{}}
		}
		frozen := call.Own.recordFailure(f)
		if ctx.Err() != nil {
			return c.giveUp(call, ctx.Err(), last)
		}
		// Not twice in a row: two nodes may name each other.
		wasRedirected = c.recordFailure(n.address, f) && !wasRedirected
		if frozen != nil {
			return frozen
		}
		if f.isFinal() {
			return call.Own.qualify(f)
		}
		// An attempt that the deadline has cut short tells less than the error before it.
		if f.status != codes.DeadlineExceeded || last == "" || left >= limit {
			last = n.address + ": " + f.text
		}
		if f.detail != nil {
			lastReply = last
		}
		if f.health == errSilent {
			silences++
			limit = max(limit, 2*probeAfter(silences))
		} else if f.detail != nil || f.health != nil {
			silences = 0
		}
		if f.status == codes.DeadlineExceeded {
			limit *= 2
		}
		onlyOverloaded = onlyOverloaded && f.code() == pb.ErrorDetail_OVERLOADED
		// Some calls are answered without a majority.
		acceptsNoService = f.health == errNotServing
		pause := pauseAfter(failures, f.retryAfter())
		if f.health != nil {
			failures = 0
		}
		if wasRedirected || f.health != nil {
			pause = 0
		}
		within := call.Within
		if call.opensWork() && !c.hasConnected.Load() {
			// No node is working on the answer.
			within = 0
		}
		left = time.Until(by.Add(within))
		// An attempt that the deadline cuts short would turn the refusals into an unknown outcome.
		if onlyOverloaded && pause+c.Timeout/20 >= left {
			return call.Own.qualify(f)
		}
		if pause >= left {
			if lastReply != "" && lastReply != last {
				last += "; before that: " + lastReply
			}
			return c.giveUp(call, fmt.Errorf("no answer within %v", c.Timeout+within), last)
		}
		Sleep(ctx, pause)
	}
}

func withLast(err error, last string) error {
	if last == "" {
		return err
	}
	return fmt.Errorf("%w; last error: %s", err, last)
}

// pauseAfter varies, so that clients do not come back at the same time.
func pauseAfter(failures int, least time.Duration) time.Duration {
	longest := min(10*time.Millisecond<<min(failures, 7), time.Second)
	return max(longest-rand.N(longest/2), least+rand.N(least/2+1))
}

func (c *Caller) attempt(ctx context.Context, n *node, call Call, data []byte) *failure {
	f, isSent := n.multiplex(ctx, call, data)
	if !isSent {
		f = c.sendSingle(ctx, n, call)
	}
	if cause := context.Cause(ctx); f != nil && f.detail == nil && (cause == errSilent || cause == errNotServing) {
		f.health, f.text = cause, cause.Error()
	}
	return f
}

func (c *Caller) invoke(ctx context.Context, conn *grpc.ClientConn, call Call) (metadata.MD, *failure) {
	var headers, trailers metadata.MD
	var reached peer.Peer
	err := conn.Invoke(c.outgoing(ctx), call.Method, call.Request, call.Reply,
		grpc.Header(&headers), grpc.Trailer(&trailers), grpc.Peer(&reached))
	if reached.Addr != nil {
		c.hasConnected.Store(true)
	}
	if err != nil {
		f := newFailure(err, metadata.Join(headers, trailers))
		f.isUnsent = reached.Addr == nil
		return f.headers, f
	}
	return headers, nil
}

func (c *Caller) sendSingle(ctx context.Context, n *node, call Call) *failure {
	headers, f := c.invoke(ctx, n.calls.Load(), call)
	if f != nil {
		return f
	}
	c.learn(headers)
	c.routes.recordAnswer(n.address)
	c.routes.prefer(header(headers, "verdict-leader-address"))
	if headers["verdict-multiplexer"] != nil {
		c.countSingle(n, call.Method)
	}
	return nil
}
