// Package participant answers the cluster's calls with branch tables and external steps.
package participant

import (
	"context"
	"errors"
	"fmt"
	"time"

	"verdict/internal/db"
	"verdict/internal/xids"
	pb "verdict/v1"
)

// MaxResult is the most that a BLOB of MariaDB and MySQL holds.
const MaxResult = 65_535

// The errors with a meaning that a service's functions return.
var (
	ErrReadOnly   = errors.New("verdict: the branch changes nothing")
	ErrDoNotRetry = errors.New("a repeat cannot help")
)

// A Participant gets one call about a branch at a time.
type Participant interface {
	answer(context.Context, request) (*pb.Reply, error)
	inDoubt(context.Context) ([]branch, error)
	purge(context.Context) error
}

type branch struct {
	xid    xids.ID
	number uint32
}

func (b branch) String() string { return fmt.Sprintf("%s/%d", xids.Format(b.xid), b.number) }

type request struct {
	branch
	kind     kind
	resource string
	stamp    *pb.Stamp
	payload  []byte
	// Nil unless the branch is a step of a saga.
	step *pb.StepContext
	// A later vote is useless. It may be zero.
	voteBy time.Time
}

func readRequest(ask *pb.Ask) (r request, err error) {
	var call interface {
		GetStamp() *pb.Stamp
		GetBranch() *pb.BranchId
		GetResource() string
		GetPayload() []byte
	}
	switch body := ask.Body.(type) {
	case *pb.Ask_Prepare:
		call, r.kind, r.step = body.Prepare, prepare, body.Prepare.GetStep()
		if ms := body.Prepare.GetVoteTimeoutMs(); ms > 0 && ms < 1<<40 {
			r.voteBy = time.Now().Add(time.Duration(ms) * time.Millisecond)
		}
	case *pb.Ask_Commit:
		call, r.kind = body.Commit, commit
	case *pb.Ask_Rollback:
		call, r.kind = body.Rollback, rollback
	case *pb.Ask_CommitOnePhase:
		call, r.kind, r.step = body.CommitOnePhase, onePhase, body.CommitOnePhase.GetStep()
		if r.step.GetByHand() {
			r.kind = byHand
		} else if body.CommitOnePhase.GetFence() {
			r.kind = fence
		}
	default:
		return r, errors.New("this participant does not know the request: update it")
	}
	xid, ok := xids.FromBytes(call.GetBranch().GetXid())
	if !ok || len(call.GetStamp().GetCluster()) != 16 {
		return r, errors.New("the request lacks a valid xid or stamp")
	}
	r.branch, r.resource, r.stamp, r.payload = branch{xid, call.GetBranch().Number}, call.GetResource(), call.GetStamp(), call.GetPayload()
	return r, nil
}

func (r request) isLate() bool { return !r.voteBy.IsZero() && time.Now().After(r.voteBy) }

func (r request) work() Work {
	return Work{XID: r.xid, Number: r.number, Key: r.branch.String(), Payload: r.payload, Earlier: r.step.GetResults()}
}

// Work is the argument of a service's function.
type Work struct {
	Tx              any
	XID             xids.ID
	Number          uint32
	Key             string
	Payload, Result []byte
	Earlier         []*pb.StepResult
	// Unkept is a result that has no bytes.
	Unkept any
}

type (
	// A DoFunc returns the result, or *Refused.
	DoFunc func(context.Context, Work) ([]byte, error)
	// A FinishFunc confirms or undoes.
	FinishFunc func(context.Context, Work) error
)

// Refused is the error with which a DoFunc refuses.
type Refused struct {
	Reason *pb.Reason
	// Unkept is set if the work has succeeded with this result, which cannot be recorded.
	Unkept any
}

func (r *Refused) Error() string { return r.Reason.Text }

// Refuse returns a refusal that is not retryable.
func Refuse(code, text string) *Refused {
	return &Refused{Reason: &pb.Reason{Code: "REFUSED", Text: db.Diagnostic(text), SourceCode: code}}
}

var errNoUndo = Refuse("NO_UNDO", "the participant has no Undo, so it serves only pivots and retriable steps")

func cannotRefuse(err error) error {
	return fmt.Errorf("a retriable step cannot refuse, and is repeated: %v", err)
}
