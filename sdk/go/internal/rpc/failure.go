package rpc

import (
	"time"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "verdict/v1"
)

const missingService = "the node is older than 0.1.5, or a proxy does not pass the service: " +
	"upgrade the node, or pass all paths that begin with /verdict.v1."

// A Refusal is the cluster's final answer to a call.
type Refusal struct {
	Code, Text string
}

func (r *Refusal) Error() string { return r.Code + ": " + r.Text }

// A failure is the error of one attempt.
type failure struct {
	status codes.Code
	text   string
	// Nil if the error comes from the connection or a proxy.
	detail  *pb.ErrorDetail
	headers metadata.MD
	// Set if a probe has ended the attempt.
	health   error
	isUnsent bool
}

func newFailure(err error, headers metadata.MD) *failure {
	f := &failure{status: status.Code(err), text: status.Convert(err).Message(), headers: headers}
	f.detail = readDetail([]byte(header(headers, "grpc-status-details-bin")))
	return f
}

func readDetail(trailer []byte) *pb.ErrorDetail {
	detail, wrapped := &pb.ErrorDetail{}, &spb.Status{}
	if proto.Unmarshal(trailer, wrapped) != nil {
		return nil
	}
	for _, packed := range wrapped.Details {
		if packed.UnmarshalTo(detail) == nil {
			return detail
		}
	}
	return nil
}

// code is INTERRUPTED for all errors after which the call may have taken effect.
func (f *failure) code() pb.ErrorDetail_Code {
	switch code := f.detail.GetCode(); {
	case code == pb.ErrorDetail_STORAGE:
	case code != 0 && pb.ErrorDetail_Code_name[int32(code)] != "":
		return code
	case f.status == codes.OutOfRange:
		// The request is larger than a node accepts.
		return pb.ErrorDetail_INVALID
	case f.status == codes.Unimplemented:
		return pb.ErrorDetail_INVALID
	case f.status == codes.ResourceExhausted:
		return pb.ErrorDetail_OVERLOADED
	}
	return pb.ErrorDetail_INTERRUPTED
}

func (f *failure) isFinal() bool {
	code := f.code()
	return code != pb.ErrorDetail_INTERRUPTED && code != pb.ErrorDetail_NOT_LEADER && code != pb.ErrorDetail_OVERLOADED
}

func (f *failure) refusal() *Refusal {
	if f.status == codes.Unimplemented {
		return &Refusal{f.code().String(), missingService}
	}
	return &Refusal{f.code().String(), f.text}
}

func (f *failure) retryAfter() time.Duration {
	return time.Duration(min(f.detail.GetRetryAfterMs(), 60_000)) * time.Millisecond
}

// recordFailure selects the node for the next attempt.
func (c *Caller) recordFailure(address string, f *failure) (isRedirected bool) {
	c.learn(f.headers)
	if f.detail != nil {
		c.routes.recordAnswer(address)
	}
	if f.isFinal() || f.code() == pb.ErrorDetail_OVERLOADED {
		return false
	}
	// If the node answers other calls, it is this one that takes long.
	if f.detail == nil && (f.status != codes.DeadlineExceeded || !c.routes.hasAnswered(address, firstAttempt)) {
		c.routes.suspect(address)
	}
	if c.routes.prefer(f.detail.GetLeaderAddress()) {
		return f.code() == pb.ErrorDetail_NOT_LEADER
	}
	c.routes.moveOn(address)
	return false
}
