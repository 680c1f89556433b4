package rpc

import (
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

const (
	openAfterCalls = 32
	streamIdle     = 500 * time.Millisecond
	// How long a report waits for another call to share its frame.
	reportDelay     = 10 * time.Millisecond
	maxRequestBytes = 8 << 10
	maxFrameCalls   = 32
	maxOpenCalls    = 1024
)

var multiplexed = map[string]pb.MultiplexedCall_Method{
	pb.Transactions_Begin_FullMethodName:     pb.MultiplexedCall_BEGIN,
	pb.Transactions_Enlist_FullMethodName:    pb.MultiplexedCall_ENLIST,
	pb.Transactions_Commit_FullMethodName:    pb.MultiplexedCall_COMMIT,
	pb.Transactions_RunSaga_FullMethodName:   pb.MultiplexedCall_RUN_SAGA,
	pb.Branches_ReportSettled_FullMethodName: pb.MultiplexedCall_REPORT_SETTLED,
}

// A callStream carries the calls of a busy client. That costs much less than a gRPC call each.
type callStream struct {
	ctx   context.Context
	flush *time.Timer

	mu sync.Mutex
	// A proxy may hold a stream back, so calls wait for none that has not answered.
	hasAnswered, isRetired bool
	lastID                 uint64
	open                   map[uint64]chan *pb.MultiplexedReply
	unsent                 []*pb.MultiplexedCall
	cancelled              []uint64
}

func (c *Caller) countSingle(n *node, method string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if multiplexed[method] == 0 || n.stream != nil && n.stream.ctx.Err() == nil {
		return
	}
	if n.singles++; n.singles < openAfterCalls {
		return
	}
	ctx, cancel := context.WithCancel(c.ctx)
	s := &callStream{ctx: ctx, flush: time.NewTimer(0), open: map[uint64]chan *pb.MultiplexedReply{}}
	n.singles, n.stream = 0, s
	c.spawn(func() { defer cancel(); s.waitUntilIdle() })
	c.spawn(func() { defer cancel(); c.receiveReplies(n, s) })
}

func (s *callStream) waitUntilIdle() {
	for lastID, isIdle := uint64(0), false; !isIdle && Sleep(s.ctx, streamIdle); {
		s.mu.Lock()
		lastID, isIdle = s.lastID, lastID == s.lastID && len(s.open) == 0
		s.isRetired = s.isRetired || isIdle
		s.mu.Unlock()
	}
}

func (c *Caller) receiveReplies(n *node, s *callStream) {
	stream, err := pb.NewMultiplexerClient(n.calls.Load()).Exchange(s.ctx)
	if err != nil {
		return
	}
	c.spawn(func() { s.sendCalls(stream) })
	for {
		frame, err := stream.Recv()
		if err != nil {
			return
		}
		c.routes.recordAnswer(n.address)
		c.routes.setMembers(frame.Members)
		c.routes.prefer(frame.LeaderAddress)
		s.mu.Lock()
		s.hasAnswered = true
		for _, reply := range frame.Replies {
			if waiting := s.open[reply.Id]; waiting != nil {
				waiting <- reply
				delete(s.open, reply.Id)
			}
		}
		s.mu.Unlock()
	}
}

// sendCalls leaves errors to Recv, which also gets them.
func (s *callStream) sendCalls(stream pb.Multiplexer_ExchangeClient) {
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.flush.C:
		}
		s.mu.Lock()
		calls, cancelled := s.unsent, s.cancelled
		s.unsent, s.cancelled = nil, nil
		s.mu.Unlock()
		for chunk := range slices.Chunk(calls, maxFrameCalls) {
			stream.Send(&pb.CallFrame{Calls: chunk})
		}
		if cancelled != nil {
			stream.Send(&pb.CallFrame{Cancelled: cancelled})
		}
	}
}

// add returns nil if the stream takes no call now.
func (s *callStream) add(call *pb.MultiplexedCall) <-chan *pb.MultiplexedReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.hasAnswered || s.isRetired || s.ctx.Err() != nil || max(len(s.open), len(s.unsent)) >= maxOpenCalls {
		return nil
	}
	s.lastID++
	call.Id = s.lastID
	s.open[call.Id], s.unsent = make(chan *pb.MultiplexedReply, 1), append(s.unsent, call)
	if call.Method != pb.MultiplexedCall_REPORT_SETTLED {
		s.flush.Reset(0)
	} else if len(s.unsent) == 1 {
		s.flush.Reset(reportDelay)
	}
	return s.open[call.Id]
}

func (s *callStream) giveUp(id uint64, mayBeStuck bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.open, id)
	s.cancelled, s.isRetired = append(s.cancelled, id), s.isRetired || mayBeStuck
	s.flush.Reset(0)
}

func (n *node) multiplex(ctx context.Context, call Call, data []byte) (f *failure, isSent bool) {
	n.mu.Lock()
	s := n.stream
	n.mu.Unlock()
	request := &pb.MultiplexedCall{Method: multiplexed[call.Method], Request: data}
	if s == nil || request.Method == 0 || len(data) > maxRequestBytes {
		return nil, false
	}
	replies := s.add(request)
	if replies == nil {
		return nil, false
	}
	select {
	case reply := <-replies:
		if code := codes.Code(reply.Code); code != codes.OK {
			return &failure{status: code, text: reply.Message, detail: readDetail(reply.Body)}, true
		}
		if err := proto.Unmarshal(reply.Body, call.Reply); err != nil {
			return newFailure(err, nil), true
		}
		return nil, true
	case <-s.ctx.Done():
		// Whatever the stream's own status is, its calls may have taken effect.
		return &failure{status: codes.Unavailable, text: "the stream of calls has ended"}, true
	case <-ctx.Done():
		s.giveUp(request.Id, context.Cause(ctx) != context.Canceled)
		return newFailure(status.FromContextError(ctx.Err()).Err(), nil), true
	}
}
