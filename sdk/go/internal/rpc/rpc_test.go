package rpc

import (
	"cmp"
	"errors"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"verdict/internal/vectors"
	"verdict/internal/xids"
	pb "verdict/v1"
)

func TestErrors(t *testing.T) {
	type vector struct {
		Status                codes.Code
		Detail, Next, Refusal string
	}
	retries := map[string]string{"RETRY_AT_LEADER": "NOT_LEADER", "RETRY_LATER": "OVERLOADED", "RETRY_ANYWHERE": "INTERRUPTED"}
	for _, v := range vectors.Read[[]vector](t, "errors") {
		f := &failure{status: v.Status}
		if code, isKnown := pb.ErrorDetail_Code_value[v.Detail]; isKnown {
			f.detail = &pb.ErrorDetail{Code: pb.ErrorDetail_Code(code)}
		} else if v.Detail != "" {
			f.detail = &pb.ErrorDetail{Code: 999}
		}
		if f.code().String() != cmp.Or(v.Refusal, retries[v.Next]) || f.isFinal() != (v.Next == "REFUSED") {
			t.Errorf("%+v: %v", v, f.code())
		}
	}
}

func TestDetails(t *testing.T) {
	type vector struct {
		Name    string
		Trailer vectors.Hex
		Detail  []any
	}
	for _, v := range vectors.Read[[]vector](t, "details") {
		var found []any
		if d := readDetail(v.Trailer); d != nil {
			found = []any{int(d.Code), d.LeaderAddress, d.RetryAfterMs}
		}
		if fmt.Sprint(found) != fmt.Sprint(v.Detail) {
			t.Errorf("%s: %v", v.Name, found)
		}
	}
}

func TestTheTextOfAnErrorDoesNotFreezeAnXID(t *testing.T) {
	own := NewOwnXID(xids.Plain(1000, xids.Random()))
	own.BeginAttempt()
	f := &failure{text: "FROZEN: restored", headers: metadata.Pairs("verdict-xid-date", "2000,2001")}
	f.detail = &pb.ErrorDetail{Code: pb.ErrorDetail_INTERRUPTED}
	if err := own.recordFailure(f); err != nil {
		t.Error(err)
	}
}

func TestAnAttemptWithoutAReplyLeavesTheOutcomeOpen(t *testing.T) {
	frozen := &failure{headers: metadata.Pairs("verdict-xid-date", "2000,2001")}
	frozen.detail = &pb.ErrorDetail{Code: pb.ErrorDetail_INTERRUPTED, Frozen: true}
	for _, isUnsent := range []bool{true, false} {
		own := &OwnXID{ID: xids.Plain(1000, xids.Random()), madeAt: time.Now().Add(-time.Minute)}
		own.BeginAttempt()
		own.recordFailure(&failure{status: codes.Unavailable, isUnsent: isUnsent})
		if err := own.qualify(&failure{status: codes.ResourceExhausted}); errors.As(err, new(*Refusal)) != isUnsent {
			t.Error(isUnsent, err)
		}
		own.BeginAttempt()
		if err := own.recordFailure(frozen); (err == ErrFrozen) != isUnsent || own.BeginAttempt() != err {
			t.Error(isUnsent, err)
		}
	}
}
