package verdict

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"verdict/internal/db"
	"verdict/internal/rpc"
	pb "verdict/v1"
)

const (
	// How long a caller waits for the rows of its services. Afterwards the cluster keeps trying.
	calledTimeout  = 3 * time.Second
	maxCalledPause = 100 * time.Millisecond
)

// commitReceipts tells the services without a prepared branch that their copy of a request has counted.
func (c *Client) commitReceipts(ctx context.Context, receipts []XID) error {
	for _, xid := range receipts {
		reply, err := c.decide(ctx, xid, rpc.Call{Method: pb.Transactions_Commit_FullMethodName, Request: &pb.CommitRequest{Xid: xid[:]}})
		if err == nil {
			err = readStatus(reply).abortError()
		}
		// Wrapped, the error would be taken for the outcome of the caller's transaction.
		if err != nil {
			return fmt.Errorf("the receipt of a called service is not committed: %v", err)
		}
	}
	return nil
}

// abortWith lists the branches of services, which a Rollback would leave to the sweep.
func (c *Client) abortWith(ctx context.Context, called []*pb.Branch, why *AbortedError, own *rpc.OwnXID) (*pb.TransactionStatus, error) {
	if len(called) > 0 {
		first := proto.CloneOf(called[0])
		first.Vote, first.MayBePrepared = pb.Vote_REFUSED, true
		first.Reason = &pb.Reason{Code: why.Code, Text: db.Diagnostic(why.Reason), Retryable: why.Retryable}
		request := &pb.CommitRequest{Xid: why.XID[:], Branches: append([]*pb.Branch{first}, called[1:]...)}
		call := rpc.Call{Method: pb.Transactions_Commit_FullMethodName, Request: request, Within: defaultVoteTimeout, Own: own}
		// The list may be over a limit.
		if reply, err := c.decide(ctx, why.XID, call); !errors.As(err, new(*RefusedError)) {
			return reply, err
		}
	}
	return c.decide(ctx, why.XID, rollbackCall(why.XID, why.Reason, own))
}

// awaitCalled returns when the rows of the services are visible, or at the limit. It describes the branches that ended against the outcome.
func (t *transaction) awaitCalled(ctx context.Context, status *pb.TransactionStatus) (against []string) {
	open := slices.Clone(t.scope.called.branches)
	if len(open) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), calledTimeout)
	defer cancel()
	for pause := 2 * time.Millisecond; ; pause = min(2*pause, maxCalledPause) {
		open = slices.DeleteFunc(open, func(b *pb.Branch) bool {
			settlement := settlementOf(status, b.Number)
			if settlement > pb.Settlement_DONE {
				against = append(against, b.Resource+": "+settlement.String())
			}
			return settlement != 0
		})
		if len(open) == 0 {
			return against
		}
		rpc.Sleep(ctx, pause)
		var err error
		if status, err = t.client.get(ctx, t.scope.xid); err != nil {
			t.client.log().Warn("verdict: stopped waiting for called services, whose branches the cluster settles", "xid", t.scope.xid)
			return against
		}
	}
}

// settlementOf counts a branch that the status lacks as done. Its vote came after the abort, so only the sweep ends it.
func settlementOf(status *pb.TransactionStatus, number uint32) pb.Settlement {
	for _, each := range status.GetBranches() {
		if each.Number == number && (each.Settlement != 0 || status.State != pb.State_ENDED) {
			return each.Settlement
		}
	}
	return pb.Settlement_DONE
}
