package verdict

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"verdict/internal/db"
	"verdict/internal/rpc"
	pb "verdict/v1"
)

// A Duration ends at 292 years.
const maxMillisLeft = 1 << 42

var (
	callerForm = regexp.MustCompile(`^([0-9a-f]{32}) ([1-9][0-9]{0,12})$`)

	errNoCaller = invalid("the request lacks %s, so nobody would commit its work: "+
		"send it with an interceptor of Verdict, and not with a context from NewCall", callerHeader)
	errRedirect = errors.New("a request with work cannot end with a redirect, whose target would repeat the work: reply with the result")
	errNoReturn = errors.New("the application's function did not return")
)

// A request is a call that this service answers within its caller's transaction.
type request struct {
	scope *scope
	path  uint32
	// Nil if the caller reads no votes.
	cluster []byte
	client  atomic.Pointer[Client]

	mu sync.Mutex
	// It has the request's own branches, from the first one on.
	tx *transaction
	// What Join has sent, and whether that was answered.
	joined    *pb.Branch
	hasJoined bool
}

// readRequest returns nil without the headers. client may be nil.
func readRequest(client *Client, values func(name string) []string) (*request, error) {
	xids, paths, callers := values(xidHeader), values(branchHeader), values(callerHeader)
	if len(xids)+len(paths)+len(callers) == 0 {
		return nil, nil
	}
	if len(xids) != 1 || len(paths) != 1 || len(callers) > 1 {
		return nil, errors.New("verdict-xid and verdict-branch must each come once, and verdict-caller at most once")
	}
	xid, err := ParseXID(xids[0])
	if err != nil {
		return nil, errors.New("verdict-xid is not the id of a transaction")
	}
	path, ok := parsePath(paths[0])
	if !ok {
		return nil, errors.New("verdict-branch is not the number of a call")
	}
	r := &request{path: path}
	r.scope = &scope{xid: xid, request: r}
	r.client.Store(client)
	if len(callers) == 0 {
		return r, nil
	}
	parts := callerForm.FindStringSubmatch(callers[0])
	if parts == nil {
		return nil, errors.New("verdict-caller is not the id of a cluster and a timeout")
	}
	r.cluster, _ = hex.DecodeString(parts[1])
	left, _ := strconv.ParseInt(parts[2], 10, 64)
	r.scope.deadline = time.Now().Add(time.Duration(min(left, maxMillisLeft)) * time.Millisecond)
	return r, nil
}

func parsePath(text string) (uint32, bool) {
	path, err := strconv.ParseUint(text, 10, 32)
	rest := path
	for rest&0xff != 0 {
		rest >>= 8
	}
	return uint32(path), err == nil && path != 0 && rest == 0
}

// serve runs the handler, and prepares its work or rolls it back. After a panic it rolls back, and passes that on.
func (r *request) serve(ctx context.Context, handle func(context.Context) reply) (found votes) {
	if r.cluster != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, r.scope.deadline)
		defer cancel()
	}
	status := reply{kind: statusFailure, err: errNoReturn}
	defer func() { found = r.finish(ctx, status) }()
	if client := r.client.Load(); client != nil && r.scope.fail(r.admit(ctx, client)) != nil {
		return
	}
	defer r.scope.occupyGoroutine()()
	status = handle(position{scope: r.scope}.into(ctx))
	return
}

// admit refuses a client of another cluster, whose work the caller's would not find.
func (r *request) admit(ctx context.Context, c *Client) error {
	if r.cluster != nil {
		if err := c.checkCluster(ctx, r.cluster); err != nil {
			return err
		}
	}
	r.client.CompareAndSwap(nil, c)
	return nil
}

func (c *Client) checkCluster(ctx context.Context, wanted []byte) error {
	own, err := c.clusterID(ctx)
	if err == nil && !bytes.Equal(own, wanted) {
		return invalid("the transaction is in the cluster %x, and this client uses %x: give both the same nodes", wanted, own)
	}
	return err
}

func (r *request) transactionFor(ctx context.Context, c *Client) (*transaction, error) {
	if err := r.admit(ctx, c); err != nil {
		return nil, err
	}
	if r.cluster == nil {
		return nil, errNoCaller
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.tx != nil {
		return r.tx, nil
	}
	if err := r.scope.checkOpen(); err != nil {
		return nil, err
	}
	if err := c.admit(); err != nil {
		return nil, err
	}
	r.tx = &transaction{client: c, scope: r.scope}
	return r.tx, nil
}

// Join makes a participant a branch of the caller's transaction, once for each request. It gets the payload when the
// caller commits. ctx comes from [Client.Middleware] or [Client.UnaryServerInterceptor]. After an error the transaction cannot
// commit, unless the cluster did not answer and the same Join is repeated.
func (c *Client) Join(ctx context.Context, resource string, payload any) error {
	p := positionOf(ctx)
	if p.scope == nil {
		return ErrNoTransaction
	} else if p.request == nil {
		return p.tx.Add(resource, payload)
	}
	r := p.request
	data, err := encodePayload(resource, payload)
	branch := &pb.Branch{Number: r.path, Resource: resource, Payload: data}
	if err = cmp.Or(err, r.admit(ctx, c), r.beginJoin(branch)); err != nil {
		return p.fail(err)
	}
	status, err := c.enlist(ctx, p.xid, []*pb.Branch{branch})
	if err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hasJoined = true
	return status.abortError()
}

func (r *request) beginJoin(branch *pb.Branch) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.joined != nil && (r.hasJoined || !proto.Equal(r.joined, branch)) {
		return invalid("a request can join only once")
	}
	r.joined = branch
	return r.scope.checkOpen()
}

func (c *Client) enlist(ctx context.Context, xid XID, branches []*pb.Branch) (Status, error) {
	request, reply := &pb.EnlistRequest{Xid: xid[:], Branches: branches}, &pb.TransactionStatus{}
	if err := c.caller.Call(ctx, rpc.Call{Method: pb.Transactions_Enlist_FullMethodName, Request: request, Reply: reply}); err != nil {
		return Status{}, publicError(xid, err)
	}
	return readStatus(reply), nil
}

func (r *request) finish(ctx context.Context, status reply) votes {
	t, fault := r.close(status)
	if t.client != nil {
		defer t.client.finish()
	}
	if fault = cmp.Or(fault, ctx.Err()); fault == nil {
		fault = t.prepareForCaller(ctx)
	}
	if fault != nil {
		return r.refuse(ctx, t, fault)
	}
	called := r.scope.called
	return votes{form: formPrepared, branches: slices.Concat(t.forget(ctx), called.branches), receipts: called.receipts}
}

// close returns the request's branches, and why they must not be prepared.
func (r *request) close(status reply) (*transaction, error) {
	r.scope.close()
	r.mu.Lock()
	t, hasSentJoin, hasJoined := cmp.Or(r.tx, &transaction{scope: r.scope}), r.joined != nil, r.hasJoined
	r.mu.Unlock()
	_, fault := t.close()
	hasWork := hasSentJoin || len(t.local)+len(t.remote) > 0 || r.scope.lastStep > 0
	switch {
	case fault != nil:
		return t, fault
	case status.kind == statusFailure:
		return t, fmt.Errorf("the handler has failed: %w", status.err)
	case hasSentJoin && !hasJoined:
		return t, errors.New("a Join has failed, or was still running")
	case status.isRedirect && hasWork:
		return t, errRedirect
	}
	return t, nil
}

// prepareForCaller leaves the sessions taken, so that they can roll back after an error.
func (t *transaction) prepareForCaller(ctx context.Context) error {
	if len(t.remote) > 0 {
		status, err := t.client.enlist(ctx, t.scope.xid, t.remote)
		if err = cmp.Or(err, status.abortError()); err != nil {
			return err
		}
	}
	if len(t.local) == 0 {
		return nil
	}
	// A late or frozen branch would keep its locks.
	status, err := t.client.get(ctx, t.scope.xid)
	if err != nil {
		return fmt.Errorf("the service could not look the transaction up: %w", err)
	}
	if status.Frozen || status.State != pb.State_UNKNOWN && status.State != pb.State_ACTIVE {
		return fmt.Errorf("the transaction is %v: the request is late, or a restore has frozen its xid", status.State)
	}
	t.prepare(ctx)
	for _, b := range t.local {
		if t.cause == nil && b.Vote.Vote == pb.Vote_PREPARED {
			t.cause = b.CheckRelease(ctx)
		}
	}
	return t.cause
}

// forget frees the connections, and returns the votes of the prepared branches.
func (t *transaction) forget(ctx context.Context) (prepared []*pb.Branch) {
	for _, b := range t.local {
		if b.Vote.Vote == pb.Vote_PREPARED {
			b.Forget()
			prepared = append(prepared, b.Vote)
		} else {
			b.Settle(ctx, true)
		}
	}
	t.endKeeping(true)
	return prepared
}

func (r *request) refuse(ctx context.Context, t *transaction, fault error) votes {
	hasCallerLeft := ctx.Err() != nil
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), settleTimeout)
	defer cancel()
	// The handler's status does not show the errors of its statements.
	seen := fault
	for _, b := range t.local {
		seen = errors.Join(seen, b.Transient())
	}
	damage := t.rollBackBranches(ctx)
	// The cluster may be cancelling the statements of an aborted transaction. That must not hit a connection's next user.
	t.endKeeping(!hasCallerLeft && db.Find(seen, db.IsInterruption) == nil)
	why := &AbortedError{XID: r.scope.xid, Code: "ROLLBACK", Reason: fault.Error()}
	if transient := t.findTransient(seen); transient != nil {
		if why.Retryable = true; !errors.Is(fault, transient) {
			why.Reason += ", after: " + transient.Error()
		}
	}
	// A caller that reads no votes might commit without the work. If this call gets lost, the sweep ends the branches.
	called := r.scope.called.branches
	if client := r.client.Load(); client != nil && (len(called) > 0 || errors.Is(fault, errNoCaller)) {
		client.abortWith(ctx, called, why, nil)
	}
	switch {
	case damage != nil:
		return votes{form: formMixed, text: strings.Join(damage, "; ")}
	case why.Retryable:
		return votes{form: formConflict, text: why.Reason}
	}
	return votes{form: formRefused, text: why.Reason}
}
