package rpc

import (
	"errors"
	"fmt"
	"strings"

	pb "verdict/v1"
)

// An UnreachedError means that no call of this client has had a connection to a node.
type UnreachedError struct {
	addresses []string
	opensWork bool
	cause     error
}

func (e *UnreachedError) Error() string {
	at := strings.Join(e.addresses, ", ")
	if e.opensWork {
		at += ", so nothing has begun"
	}
	return fmt.Sprintf("cannot reach the cluster at %s (%v). Start one with `verdict dev`, or set VERDICT_NODES", at, e.cause)
}

func (e *UnreachedError) Unwrap() error { return e.cause }

// NothingHasBegun reports whether err is of a call that would have begun work, and that cannot have arrived.
func NothingHasBegun(err error) bool {
	var unreached *UnreachedError
	return errors.As(err, &unreached) && unreached.opensWork
}

// opensWork is false for a call about a transaction that another client may have begun.
func (call Call) opensWork() bool {
	return call.Own != nil || call.Method == pb.Operator_ClusterStatus_FullMethodName
}

// giveUp returns the error of a call without an answer. last describes its last failed attempt, if there was one.
func (c *Caller) giveUp(call Call, err error, last string) error {
	if last == "" || c.hasConnected.Load() {
		return withLast(err, last)
	}
	return &UnreachedError{c.routes.all(), call.opensWork(), withLast(err, last)}
}
