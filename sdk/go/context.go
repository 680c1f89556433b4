package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/bits"
	"sync"
	"time"

	pb "verdict/v1"
)

// ErrNoTransaction means that a context belongs to no transaction.
var ErrNoTransaction = errors.New("verdict: the context has no transaction")

type scopeKey struct{}

// A scope is a transaction of this process, or a request in a caller's transaction. It numbers its branches and calls. A number
// is a path of up to four steps, with the first in the lowest byte. So no two services use the same one.
type scope struct {
	xid XID
	// Zero if the transaction has no timeout.
	deadline time.Time
	// One of these two is set.
	own     *transaction
	request *request

	mu       sync.Mutex
	lastStep uint32
	// The first reason why the transaction must not commit.
	fault    error
	isClosed bool
	// How many calls and inner Runs have not ended.
	running int
	// The calls that could not connect, and the failed ones from NewCall, until a repeat counts.
	doubts []*outgoingCall
	called calledWork
}

// calledWork is what the replies of services have reported.
type calledWork struct {
	branches []*pb.Branch
	receipts []XID
	// What may have committed although it had to roll back.
	damage []string
}

// A position is what a context has of its transaction.
type position struct {
	*scope
	// Nil in a request, outside of Run.
	tx *Tx
	// The number from NewCall, or 0.
	call uint32
}

func positionOf(ctx context.Context) position {
	p, _ := ctx.Value(scopeKey{}).(position)
	return p
}

func (p position) into(ctx context.Context) context.Context {
	return context.WithValue(ctx, scopeKey{}, p)
}

// Context returns a context that takes the transaction along to services, and to pools that join. [Client.Run] passes such a one.
func (t *Tx) Context(parent context.Context) context.Context {
	if t.check() != nil {
		return parent
	}
	return position{scope: t.scope, tx: t}.into(parent)
}

// TxFromContext returns the transaction of [Client.Run] or [Tx.Context], or nil.
func TxFromContext(ctx context.Context) *Tx { return positionOf(ctx).tx }

// NewCall returns the context for one call and all its retries, to a service that uses [Client.Join]. The service then joins only
// once, and the last attempt counts. Such a service cannot use its own SQL in the transaction.
func NewCall(ctx context.Context) (_ context.Context, err error) {
	p := positionOf(ctx)
	if p.scope == nil {
		return nil, ErrNoTransaction
	}
	if p.call, err = p.nextNumber(); err != nil {
		return nil, err
	}
	return p.into(ctx), nil
}

// client returns nil in a request whose middleware has none, until its first work.
func (s *scope) client() *Client {
	if s.own != nil {
		return s.own.client
	}
	return s.request.client.Load()
}

// transactionFor returns the transaction that takes the branches of a client.
func (s *scope) transactionFor(ctx context.Context, c *Client) (*transaction, error) {
	if s.request != nil {
		return s.request.transactionFor(ctx, c)
	}
	if c == s.own.client {
		return s.own, nil
	}
	cluster, err := s.own.client.clusterID(ctx)
	if err != nil {
		return nil, err
	}
	return s.own, c.checkCluster(ctx, cluster)
}

func (s *scope) nextNumber() (uint32, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.obstacle(); err != nil {
		return 0, err
	}
	var path uint32
	if s.request != nil {
		path = s.request.path
	}
	s.lastStep++
	number, err := nestedNumber(path, s.lastStep)
	s.fault = err
	return number, err
}

func nestedNumber(path, step uint32) (uint32, error) {
	depth := (bits.Len32(path) + 7) / 8
	if depth == 4 || step < 1 || step > 255 {
		return 0, invalid("a transaction or service has at most 255 branches and calls, and calls nest four deep")
	}
	return path | step<<(8*depth), nil
}

// obstacle returns why no work may begin, if there is a reason. It needs the lock.
func (s *scope) obstacle() error {
	if s.isClosed {
		return ErrTxDone
	}
	return s.fault
}

func (s *scope) checkOpen() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.obstacle()
}

func (s *scope) hasEnded() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isClosed
}

// fail bars further branches and calls, and the commit. It ignores nil, and returns its argument.
func (s *scope) fail(fault error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.fault = cmp.Or(s.fault, fault)
	return fault
}

// beginWork bars the commit until endWork.
func (s *scope) beginWork() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	err := s.obstacle()
	if err == nil {
		s.running++
	}
	return err
}

func (s *scope) endWork(fault error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.running--
	s.fault = cmp.Or(s.fault, fault)
}

// close returns why the transaction must not commit. Afterwards called does not change.
func (s *scope) close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.isClosed = true
	if len(s.doubts) > 0 {
		s.fault = cmp.Or(s.fault, s.doubts[0].failure)
	}
	if s.running > 0 {
		s.fault = cmp.Or(s.fault, errors.New("a call to a service, a Join or an inner Run was still running"))
	}
	return s.fault
}

// withFailedCall adds the failure of a call to the application's error, which is likely to follow from it.
func (s *scope) withFailedCall(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !isFailedCall(s.fault) || errors.Is(err, s.fault) {
		return err
	}
	return fmt.Errorf("%w, and then: %w", s.fault, err)
}
