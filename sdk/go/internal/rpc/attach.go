package rpc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

const (
	// The most that a node accepts.
	streamCredit    = 4096
	maxFrameReplies = 256
	maxFrameBytes   = 1_000_000
	maxOpenTimeout  = 4 * time.Second
	// Frequent attempts at the followers make a leader hand over that participants cannot reach.
	maxAttachPause   = 400 * time.Millisecond
	missedHeartbeats = 4
	membersMaxAge    = 5 * time.Second
)

// An Attachment is a participant's end of the stream on which the leader calls it.
type Attachment struct {
	Resources []string
	// Answer must not block. It calls reply once, and reports whether the request has joined a running one.
	Answer func(ask *pb.Ask, reply func(r *pb.Reply, hasJoined bool)) (hasJoined bool)
	// Report gets nil when a stream opens, and the error when one fails. If it returns false, no other is opened.
	Report func(error) bool
	// When Leaving ends, the stream takes no more requests, and ends after its last reply.
	Leaving context.Context
}

// Attach keeps a stream open to the leader.
func (c *Caller) Attach(ctx context.Context, a Attachment) {
	var leader string
	var took time.Duration
	var search balancerSearch
	for failures, timeout := 0, firstAttempt; a.Leaving.Err() == nil; failures++ {
		// Even a suspected leader: no other node can serve the stream.
		address := cmp.Or(leader, c.pick())
		if search.isDialing {
			address, leader = search.address, ""
		}
		n, err := c.connect(address)
		if err != nil {
			a.Report(err)
			return
		}
		began, limit := time.Now(), timeout
		if leader != "" && !c.routes.hasAnswered(leader, 3*time.Second) {
			limit = min(limit, max(time.Second, 2*took))
		}
		wasOpen, f := c.serveStream(ctx, n, a, limit, address == search.address)
		c.learn(f.headers)
		search.record(address, c.routes.mayBeBalancer(address), wasOpen, f)
		if took = time.Since(began); wasOpen {
			timeout = firstAttempt
		} else if took >= limit {
			timeout = min(2*timeout, maxOpenTimeout)
		}
		if wasOpen || took > maxAttachPause {
			failures = 0
		}
		err, pause := fmt.Errorf("%s: %s", n.address, f.text), pauseAfter(min(failures, 5), f.retryAfter())
		if f.isFinal() {
			err, pause = f.refusal(), time.Second
		} else if search.isDialing {
			pause = pauseAfter(1, 0)
		} else if f.code() != pb.ErrorDetail_OVERLOADED {
			pause = min(pause, maxAttachPause)
		}
		if search.sticky != nil && !f.isFinal() {
			err = search.sticky
		}
		if leader = f.detail.GetLeaderAddress(); leader == n.address {
			leader = ""
		} else if leader != "" && !c.routes.mayCall(leader) {
			err, leader = ExposedToken(leader), ""
		}
		if a.Leaving.Err() != nil || !a.Report(err) {
			return
		}
		c.recordFailure(n.address, f)
		Sleep(a.Leaving, pause)
	}
}

func (c *Caller) serveStream(ctx context.Context, n *node, a Attachment, limit time.Duration, redials bool) (wasOpen bool, f *failure) {
	conn := n.calls.Load()
	if redials {
		fresh, err := grpc.NewClient(conn.Target(), c.options...)
		if err != nil {
			return false, newFailure(err, nil)
		}
		defer fresh.Close()
		conn = fresh
	}
	var sender sync.WaitGroup
	defer sender.Wait()
	ctx, cancel := context.WithCancelCause(c.outgoing(ctx))
	defer cancel(nil)
	watchdog := time.AfterFunc(limit, func() { cancel(errSilent) })
	defer watchdog.Stop()
	stream, err := pb.NewBranchesClient(conn).Attach(ctx)
	if err != nil {
		return false, newFailure(err, nil)
	}
	// Recv gets the errors of both.
	stream.Send(&pb.Up{Hello: &pb.Hello{Resources: a.Resources}, Credit: streamCredit})
	headers, _ := stream.Header()
	c.learn(headers)
	out, refreshedAt := &replyQueue{changed: make(chan struct{}, 1)}, time.Now()
	for {
		frame, err := stream.Recv()
		if errors.Is(context.Cause(ctx), errSilent) {
			return wasOpen, newFailure(errSilent, nil)
		} else if err != nil {
			return wasOpen, newFailure(err, stream.Trailer())
		}
		if frame.Welcome != nil && !wasOpen {
			beat := time.Duration(min(cmp.Or(frame.Welcome.HeartbeatMs, 1000), 3_600_000)) * time.Millisecond
			wasOpen, limit = true, missedHeartbeats*beat
			c.routes.recordAnswer(n.address)
			sender.Go(func() { out.send(ctx, stream, beat, a.Leaving.Done()) })
			a.Report(nil)
		}
		watchdog.Reset(limit)
		// A stream lists the members only at its start.
		if time.Since(refreshedAt) > membersMaxAge {
			refreshedAt = time.Now()
			c.probe(n)
		}
		out.update(func() { out.credit += int(frame.Credit); out.unanswered += len(frame.Asks) })
		for _, ask := range frame.Asks {
			// A repeat returns its credit at once, and any other request with its reply.
			if a.Answer(ask, out.add) {
				out.update(func() { out.returned++ })
			}
		}
	}
}

// A replyQueue sends no more replies than the leader has given credit for.
type replyQueue struct {
	changed chan struct{}

	mu                 sync.Mutex
	replies            []queuedReply
	credit, unanswered int
	returned           uint32
}

type queuedReply struct {
	reply     *pb.Reply
	hasJoined bool
}

func (q *replyQueue) update(change func()) {
	q.mu.Lock()
	defer q.mu.Unlock()
	change()
	select {
	case q.changed <- struct{}{}:
	default:
	}
}

func (q *replyQueue) add(reply *pb.Reply, hasJoined bool) {
	q.update(func() { q.replies = append(q.replies, queuedReply{reply, hasJoined}) })
}

func (q *replyQueue) takeFrame() (frame *pb.Up, isLast bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	frame, bytes := &pb.Up{Credit: q.returned}, 0
	for i, next := range q.replies[:min(len(q.replies), q.credit, maxFrameReplies)] {
		if bytes += proto.Size(next.reply); bytes > maxFrameBytes && i > 0 {
			break
		}
		if frame.Replies = append(frame.Replies, next.reply); !next.hasJoined {
			frame.Credit++
		}
	}
	count := len(frame.Replies)
	q.replies, q.credit, q.unanswered, q.returned = q.replies[count:], q.credit-count, q.unanswered-count, 0
	return frame, q.unanswered == 0
}

func (q *replyQueue) send(ctx context.Context, stream pb.Branches_AttachClient, beat time.Duration, leave <-chan struct{}) {
	for beats, isDue := time.Tick(beat), false; ; {
		frame, isLast := q.takeFrame()
		if leave == nil {
			frame.Leaving, frame.Credit = true, 0
		}
		if isDue || frame.Credit > 0 || frame.Replies != nil {
			if stream.Send(frame) != nil || frame.Leaving && isLast {
				stream.CloseSend()
				return
			}
			isDue = false
			continue
		}
		select {
		case <-ctx.Done():
			return
		case <-q.changed:
		case <-beats:
			isDue = true
		case <-leave:
			leave, isDue = nil, true
		}
	}
}
