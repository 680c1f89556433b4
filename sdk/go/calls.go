package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "verdict/v1"
)

// What a service is told if the transaction has no timeout: the default of timeouts.grace.
const defaultTimeLeft = 90 * time.Second

var errNoVotes = errors.New("its reply lacks " + votesHeader + ". If the service has no middleware of Verdict, its work may be committed")

// A callError says why a call to a service does not count.
type callError struct {
	target     string
	cause      error
	isConflict bool
}

func (e *callError) Error() string {
	return "verdict: the call to " + e.target + " has failed: " + e.cause.Error()
}

func (e *callError) Unwrap() error { return e.cause }

func isFailedCall(err error) bool { return errors.As(err, new(*callError)) }

func isConflictInService(err error) bool {
	failed, ok := err.(*callError)
	return ok && failed.isConflict
}

// A statusKind is what the status of a reply means for the transaction.
type statusKind int

const (
	statusSuccess statusKind = iota
	// The caller decides, as after 404.
	statusError
	// A client or a proxy may repeat the request, so the call does not count.
	statusFailure
)

// A reply is the status of a call, in either protocol.
type reply struct {
	kind statusKind
	// It describes any status but a success.
	err        error
	isRedirect bool
}

// An outgoingCall bars the commit until it has ended, with finish, fail or failToConnect.
type outgoingCall struct {
	scope *scope
	// It names the service in errors.
	target string
	number uint32
	// Whether the number is from NewCall.
	isRepeatable bool
	// identify returns a digest of the method, URL and body. That is empty if the body cannot be read again.
	identify func() string
	headers  map[string]string
	// The calls in doubt that this one stands in for if it counts.
	repeated []*outgoingCall
	// Set while the call is in doubt.
	failure  error
	identity string
}

// beginCall returns nil for a call that may be sent outside of a transaction.
func beginCall(ctx context.Context, target string, isOptional bool, identify func() string) (*outgoingCall, error) {
	p := positionOf(ctx)
	if p.scope == nil {
		if err := refuseStray("the call to " + target); err != nil || isOptional {
			return nil, err
		}
		return nil, fmt.Errorf("%w: pass one to the call to %s, or use the optional transport or interceptor", ErrNoTransaction, target)
	}
	if err := p.beginWork(); err != nil {
		return nil, fmt.Errorf("verdict: the call to %s was not sent: %w", target, err)
	}
	c := &outgoingCall{scope: p.scope, target: target, number: p.call, isRepeatable: p.call != 0, identify: identify}
	if err := c.makeHeaders(ctx); err != nil {
		failure := &callError{target: target, cause: err}
		p.endWork(failure)
		return nil, failure
	}
	p.mu.Lock()
	earlier := slices.Clone(p.doubts)
	p.mu.Unlock()
	c.repeated = slices.DeleteFunc(earlier, func(other *outgoingCall) bool { return !c.repeats(other) })
	return c, nil
}

func (c *outgoingCall) makeHeaders(ctx context.Context) (err error) {
	s := c.scope
	if !c.isRepeatable {
		if c.number, err = s.numberCall(); err != nil {
			return err
		}
	}
	cluster, err := s.announceCall(ctx)
	if err != nil {
		return err
	}
	c.headers = map[string]string{xidHeader: s.xid.String(), branchHeader: formatPath(c.number)}
	// Without this header a service refuses SQL, which each attempt would prepare again.
	if cluster != nil && !c.isRepeatable {
		left := defaultTimeLeft
		if !s.deadline.IsZero() {
			left = time.Until(s.deadline)
		}
		c.headers[callerHeader] = fmt.Sprintf("%x %d", cluster, max(1, left.Milliseconds()))
	}
	return nil
}

// numberCall refuses concurrent calls in a request that may be repeated. Their numbers would depend on timing, so a service that one
// of them reaches could join once more.
func (s *scope) numberCall() (uint32, error) {
	s.mu.Lock()
	hasOthers := s.running > 1
	s.mu.Unlock()
	if hasOthers && s.request != nil && s.request.cluster == nil {
		return 0, invalid("this request may be repeated, so its concurrent calls need contexts from NewCall, taken in a fixed order")
	}
	return s.nextNumber()
}

// announceCall returns the id of the cluster, or nil if nobody would list the branches of a service.
func (s *scope) announceCall(ctx context.Context) ([]byte, error) {
	if s.request != nil {
		return s.request.cluster, nil
	}
	cluster, err := s.own.client.clusterID(ctx)
	if err != nil {
		return nil, err
	}
	return cluster, s.own.expectServices()
}

func (c *outgoingCall) repeats(earlier *outgoingCall) bool {
	if earlier.isRepeatable {
		return earlier.number == c.number
	}
	return earlier.identity != "" && earlier.identity == c.identify()
}

// failToConnect ends a call that no service has got.
func (c *outgoingCall) failToConnect(cause error) {
	c.identity = c.identify()
	c.end(votes{}, &callError{target: c.target, cause: fmt.Errorf("it could not connect: %w", cause)}, true)
}

// fail ends a call whose reply has not arrived, or only in part. With the votes of that part, the abort frees their locks at once.
func (c *outgoingCall) fail(cause error, headers []string) {
	found, _ := parseVotes(headers, c.scope.xid, c.number)
	// The cause of a cancelled context can be another call's error, which must not read as this one's reply.
	cause = fmt.Errorf("it ended without a whole reply: %w", cause)
	c.end(found, &callError{target: c.target, cause: cause}, c.isRepeatable)
}

// finish ends a call with its whole reply. It returns an error if the application must not take the reply as it is.
func (c *outgoingCall) finish(ctx context.Context, r reply, headers []string) error {
	found, cause := c.readVotes(ctx, r, headers)
	if cause == nil && found.form != formPrepared {
		cause = errors.New(found.text)
	}
	if cause == nil && r.kind != statusFailure {
		c.end(found, nil, false)
		return nil
	}
	if cause != nil && r.err != nil {
		cause = fmt.Errorf("%w: %w", r.err, cause)
	}
	failure := &callError{target: c.target, cause: cmp.Or(cause, r.err), isConflict: found.form == formConflict}
	c.end(found, failure, c.isRepeatable)
	if r.kind == statusSuccess || failure.isConflict {
		return failure
	}
	return nil
}

func (c *outgoingCall) readVotes(ctx context.Context, r reply, headers []string) (votes, error) {
	if len(headers) > 0 {
		return parseVotes(headers, c.scope.xid, c.number)
	}
	if r.kind != statusSuccess {
		return votes{}, errNoVotes
	}
	// A service that enlists a branch with a payload need not send votes.
	client := c.scope.client()
	if client == nil {
		return votes{}, fmt.Errorf("%w. If it enlists itself, the calling service needs the middleware of a Client", errNoVotes)
	}
	status, err := client.get(ctx, c.scope.xid)
	if err != nil {
		return votes{}, fmt.Errorf("its reply lacks %s, and the look-up of its branch has failed: %v", votesHeader, err)
	}
	if !slices.ContainsFunc(status.Branches, func(b *pb.BranchStatus) bool { return b.Number == c.number }) {
		return votes{}, errNoVotes
	}
	return votes{form: formPrepared}, nil
}

func (c *outgoingCall) end(found votes, failure error, mayBeRepeated bool) {
	s := c.scope
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running--
	if s.isClosed {
		return
	}
	s.called.branches = append(s.called.branches, found.branches...)
	s.called.receipts = append(s.called.receipts, found.receipts...)
	if found.form == formMixed {
		s.called.damage = append(s.called.damage, c.target+": "+printable(found.text))
		mayBeRepeated = false
	}
	switch {
	case failure == nil:
		s.doubts = slices.DeleteFunc(s.doubts, func(each *outgoingCall) bool { return slices.Contains(c.repeated, each) })
	case mayBeRepeated:
		c.failure = failure
		s.doubts = append(s.doubts, c)
	default:
		s.fault = cmp.Or(s.fault, failure)
	}
}
