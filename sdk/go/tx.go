package verdict

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
	"verdict/internal/xids"
	pb "verdict/v1"
)

const (
	maxPayload = 4096
	// The range of the numbers that a called service gives its branches in databases.
	firstRandomNumber, endOfRandomNumbers = 1 << 16, 1 << 31
)

var errAttempts = invalid("WithAttempts is only for Retrying")

// A TxOption configures a transaction.
type TxOption func(*txOptions)

type txOptions struct {
	key                  string
	hasKey               bool
	isIndependent        bool
	timeout, voteTimeout time.Duration
	attempts             *int
}

func readOptions(options []TxOption) (all txOptions) {
	for _, option := range options {
		if option != nil {
			option(&all)
		}
	}
	return all
}

// WithKey lets at most one transaction commit for a key, such as an order number. Others get an [ExistingError].
// After an abort the key is free again.
func WithKey(key string) TxOption {
	return func(o *txOptions) { o.key, o.hasKey = key, true }
}

// WithTimeout makes the cluster abort the transaction unless its commit is requested in time.
// The cluster then frees its locks. To interrupt other work, give the context a deadline.
func WithTimeout(timeout time.Duration) TxOption {
	return func(o *txOptions) { o.timeout = timeout }
}

// WithVoteTimeout limits how long branches take to prepare. By default databases have a minute, and participants ten seconds.
func WithVoteTimeout(timeout time.Duration) TxOption {
	return func(o *txOptions) { o.voteTimeout = timeout }
}

// A Tx is a transaction over databases and participants. It is safe for concurrent use.
type Tx struct {
	*transaction
	// Whether it is that of a Run which has joined the transaction.
	isInner bool
}

// A transaction has the branches of this process. In a called service, it has neither own nor options.
type transaction struct {
	client  *Client
	own     *rpc.OwnXID
	options txOptions
	scope   *scope

	mu       sync.Mutex
	remote   []*pb.Branch
	local    []*localBranch
	isEnding bool
	hasCalls bool
	// It ends the holds that began with the key or the first call. Nil without them.
	endHolds func()

	// end is held during Commit and Rollback, and guards the fields below.
	end sync.Mutex
	// Set once the branches have voted.
	request *pb.CommitRequest
	// What has aborted the transaction, if that happened in this process.
	cause   error
	isFinal bool
	result  error
	// The reply to the rollback has shown an earlier abort, which is the result.
	wasAbortedBefore bool
}

// A localBranch is one that this process prepares and settles.
type localBranch struct {
	*db.Branch
	resource    string
	pool        *db.Pool
	cancelBegin context.CancelFunc
	options     sql.TxOptions
	// Closed when Branch or err is set.
	begun      chan struct{}
	err        error
	ending     db.Ending
	settlement pb.Settlement
	// The rollback after an error has found its connection closed.
	isLost bool
}

// Run calls work in a new transaction, and returns nil only if that commits. After an error or a panic of work it rolls
// back, and passes that on. Otherwise it returns what [Tx.Commit] does.
//
// If the cluster or a failed call to a service has caused the error of work, as in a deadlock, an [AbortedError] wraps that.
//
// If ctx has a transaction, from another Run or from a caller, Run joins it, unless you pass [Independent]. The timeouts are then
// those of that transaction, nil means only that it can still commit, and an error aborts it.
func (c *Client) Run(ctx context.Context, work func(context.Context, *Tx) error, options ...TxOption) error {
	all := readOptions(options)
	if work == nil {
		return invalid("the function is nil")
	} else if all.attempts != nil {
		return errAttempts
	}
	if s := scopeToJoin(ctx, all); s != nil {
		return c.runWithin(ctx, s, work, all)
	}
	tx, err := c.beginWith(ctx, all)
	if err != nil {
		return err
	}
	return tx.run(ctx, work)
}

func (t *Tx) run(ctx context.Context, work func(context.Context, *Tx) error) error {
	defer t.rollback(ctx, errNoReturn)
	defer t.scope.occupyGoroutine()()
	if cause := work(t.Context(ctx), t); cause != nil {
		cause = t.scope.withFailedCall(cause)
		if err := t.rollback(ctx, cause); errors.As(err, new(*HeuristicError)) {
			return errors.Join(cause, err)
		}
		return t.explain(cause)
	}
	return t.Commit(ctx)
}

// Begin starts a transaction that must end with Commit or Rollback, also if ctx ends first. Prefer [Client.Run].
// It never joins a transaction, so in a called service it needs [Independent].
func (c *Client) Begin(ctx context.Context, options ...TxOption) (*Tx, error) {
	all := readOptions(options)
	if all.attempts != nil {
		return nil, errAttempts
	}
	return c.beginWith(ctx, all)
}

func (c *Client) beginWith(ctx context.Context, options txOptions) (*Tx, error) {
	if !options.isIndependent {
		if err := refuseWithinRequest(ctx); err != nil {
			return nil, err
		}
	}
	t := &transaction{client: c, options: options}
	if t.options.hasKey && t.options.key == "" {
		return nil, invalid("the key is empty, so it would not prevent a second commit")
	}
	if err := cmp.Or(ctx.Err(), checkDurations(t.options.timeout, t.options.voteTimeout)); err != nil {
		return nil, err
	}
	if err := c.admit(); err != nil {
		return nil, err
	}
	err := t.begin(ctx)
	if isFrozen(err) {
		err = t.begin(ctx)
	}
	if err != nil {
		c.finish()
		return nil, err
	}
	return &Tx{transaction: t}, nil
}

func isFrozen(err error) bool {
	var aborted *AbortedError
	return errors.As(err, &aborted) && aborted.Code == "FROZEN"
}

func (t *transaction) begin(ctx context.Context) (err error) {
	registers := t.options.hasKey || t.options.timeout != 0
	if !registers {
		t.client.caller.LearnDate(ctx)
	}
	t.own = rpc.NewOwnXID(xids.Marked(t.client.caller.Clock.NowMs(), xids.Random()))
	t.scope = &scope{xid: t.own.ID, own: t}
	if t.options.timeout != 0 {
		t.scope.deadline = time.Now().Add(t.options.timeout)
	}
	if !registers {
		return nil
	}
	request := &pb.BeginRequest{Xid: t.own.ID[:], Key: t.options.key, TimeoutMs: millis(t.options.timeout)}
	if t.options.hasKey {
		request.SendsHolds = true
		t.hold()
		defer func() {
			if err != nil {
				t.releaseHold()
			}
		}()
	}
	reply := &pb.TransactionStatus{}
	call := rpc.Call{Method: pb.Transactions_Begin_FullMethodName, Request: request, Reply: reply, Own: t.own}
	if err := publicError(t.scope.xid, t.client.caller.Call(ctx, call)); err != nil {
		if errors.As(err, new(*UnknownError)) && t.own.WasSent() {
			// Otherwise the key could stay taken until the timeout.
			t.client.report(rollbackCall(t.scope.xid, "its begin had no reply", t.own))
		}
		return err
	}
	status := readStatus(reply)
	if status.XID != t.scope.xid {
		return &ExistingError{status}
	}
	return status.abortError()
}

// hold lasts until the outcome, or until the application has dropped the transaction.
func (t *transaction) hold() {
	if t.endHolds != nil {
		return
	}
	release := t.client.caller.Hold(t.own.ID)
	cleanup := runtime.AddCleanup(t, func(release func()) { release() }, release)
	t.endHolds = func() {
		cleanup.Stop()
		release()
	}
}

func (t *transaction) releaseHold() {
	if t.endHolds != nil {
		t.endHolds()
		t.endHolds = nil
	}
}

// expectServices precedes a call. Without holds, the cluster would roll back what the service prepares.
func (t *transaction) expectServices() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isEnding {
		return ErrTxDone
	}
	t.hasCalls = true
	t.hold()
	return t.own.BeginAttempt()
}

// XID returns the id with which any process can look the transaction up.
func (t *Tx) XID() XID {
	if t.check() != nil {
		return XID{}
	}
	return t.scope.xid
}

func (t *Tx) check() error {
	if t == nil || t.transaction == nil {
		return invalid("this needs a transaction from Run or Begin. A called service uses Join, or calls Run")
	}
	return nil
}

// Add makes a participant a branch. It gets the payload at the commit: a []byte as it is, anything else as JSON.
// After an error the transaction cannot commit.
func (t *Tx) Add(resource string, payload any) error {
	if err := t.check(); err != nil {
		return err
	}
	data, err := encodePayload(resource, payload)
	t.mu.Lock()
	defer t.mu.Unlock()
	number, numberErr := t.scope.nextNumber()
	if err = cmp.Or(numberErr, err); err != nil {
		return t.scope.fail(err)
	}
	t.remote = append(t.remote, &pb.Branch{Number: number, Resource: resource, Payload: data})
	return nil
}

func encodePayload(resource string, payload any) ([]byte, error) {
	data, err := encode(payload)
	if err != nil {
		return nil, invalid("the payload for %s: %v", resource, err)
	} else if len(data) > maxPayload {
		return nil, invalid("the payload for %s has %d bytes, at most %d are possible", resource, len(data), maxPayload)
	}
	return data, nil
}

// branchIn returns the transaction's branch in a pool. The first caller begins it, with its options.
func (t *transaction) branchIn(ctx context.Context, resource string, pool *db.Pool, options sql.TxOptions) (_ *localBranch, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("cannot enlist %s: %w", resource, err)
		}
	}()
	t.mu.Lock()
	for _, b := range t.local {
		if b.resource == resource && b.pool.IsSame(pool) && !t.isEnding {
			t.mu.Unlock()
			<-b.begun
			return b, b.err
		}
	}
	number, err := t.numberBranch()
	if err != nil {
		t.mu.Unlock()
		return nil, err
	}
	b := &localBranch{resource: resource, pool: pool, options: options, begun: make(chan struct{})}
	ctx, b.cancelBegin = context.WithCancel(ctx)
	defer b.cancelBegin()
	t.local = append(t.local, b)
	t.mu.Unlock()
	defer close(b.begun)
	b.err = errors.New("verdict: the driver has panicked")
	b.Branch, b.err = t.beginBranch(ctx, b, number)
	return b, b.err
}

// numberBranch is random in a service. A proxy may repeat a request, and the copies must not share the name of a branch.
func (t *transaction) numberBranch() (uint32, error) {
	if t.scope.request == nil {
		return t.scope.nextNumber()
	}
	return firstRandomNumber + rand.Uint32N(endOfRandomNumbers-firstRandomNumber), t.scope.checkOpen()
}

func (t *transaction) beginBranch(ctx context.Context, b *localBranch, number uint32) (*db.Branch, error) {
	cluster, err := t.client.clusterID(ctx)
	if err != nil {
		return nil, err
	}
	name := db.Name{
		Cluster: cluster, XID: t.scope.xid, Number: number, Resource: b.resource,
		IsShown: t.client.allowsNames, IsOfService: t.scope.request != nil,
	}
	return b.pool.Begin(ctx, name, b.options, func(at db.Location) error { return t.client.checkDatabase(ctx, b.resource, at) })
}

// close accepts no more branches, and no statements of pools that join. fault is why the transaction must not commit.
func (t *transaction) close() (isFirst bool, fault error) {
	if isFirst, fault = t.closeList(); isFirst {
		// This waits for a running statement. Its callbacks may ask for a branch, so no lock is held.
		for _, b := range t.local {
			fault = cmp.Or(fault, b.Shared.Close())
		}
	}
	return isFirst, fault
}

func (t *transaction) closeList() (isFirst bool, fault error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isEnding {
		return false, nil
	}
	t.isEnding, fault = true, t.scope.close()
	t.local = slices.DeleteFunc(t.local, func(b *localBranch) bool {
		select {
		case <-b.begun:
		default:
			// It may wait for the connection of a transaction that waits for this one's locks.
			fault = cmp.Or(fault, errors.New("an Enlist was still running"))
			b.cancelBegin()
			<-b.begun
		}
		fault = cmp.Or(fault, b.err)
		return b.err != nil
	})
	return true, fault
}
