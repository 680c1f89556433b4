package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
	pb "verdict/v1"
)

const (
	defaultVoteTimeout = 10 * time.Second
	// The default of timeouts.max_vote.
	defaultPrepareTimeout = time.Minute
	// After this time a branch is left to the cluster.
	settleTimeout = 10 * time.Second
	// How long the cluster may take to find out how such a branch has ended.
	evidenceTimeout = 5 * time.Second
	// How long a rollback waits for the cluster only to reuse its connections.
	handshakeTimeout = 2 * time.Second
)

// Commit commits in all branches or in none. It returns nil, an [AbortedError], an [UnknownError] or a [HeuristicError].
// It can be repeated, and then returns the outcome of the first call.
//
// If ctx ends before a database is prepared, the transaction is aborted. After that, Commit goes on without ctx.
func (t *Tx) Commit(ctx context.Context) error {
	if err := t.checkOwner(); err != nil {
		return err
	}
	t.end.Lock()
	defer t.end.Unlock()
	isFirst, fault := t.close()
	if isFirst {
		defer t.client.finish()
		if fault = cmp.Or(fault, ctx.Err()); fault == nil {
			fault = t.client.commitReceipts(ctx, t.scope.called.receipts)
		}
		if fault != nil {
			t.abandon(ctx, fault)
		}
	}
	if t.isFinal {
		return t.result
	}
	defer t.releaseHold()
	release, hasDatabases := func() {}, len(t.local)+len(t.scope.called.branches) > 0
	if hasDatabases {
		release = t.client.caller.Hold(t.own.ID)
		defer release()
	}
	if isFirst {
		t.prepare(ctx)
		t.request = t.listBranches()
	}
	if isFirst && hasDatabases {
		ctx = context.WithoutCancel(ctx)
	}
	reply, err := t.decide(ctx, isFirst)
	release()
	t.endKeeping(err == nil)
	if err != nil {
		t.eachBranch(func(b *localBranch) { b.Abandon() })
		return err
	}
	t.settle(ctx, reply)
	t.result = t.checkEnds(ctx, reply)
	t.isFinal = !errors.As(t.result, new(*UnknownError))
	if aborted := readStatus(reply).Aborted; aborted != nil && t.result == nil {
		aborted.cause, t.result = t.cause, aborted
	}
	return t.result
}

// Rollback aborts the transaction, also if ctx has ended. After Commit or Rollback it only returns [ErrTxDone].
// It returns a [HeuristicError] if the application has ended a branch through pgx's Conn, or if a table has ignored the rollback.
func (t *Tx) Rollback(ctx context.Context) error {
	if err := t.checkOwner(); err != nil {
		return err
	}
	return t.rollback(ctx, errors.New("the application rolled back"))
}

func (t *transaction) rollback(ctx context.Context, cause error) error {
	t.end.Lock()
	defer t.end.Unlock()
	if isFirst, _ := t.close(); !isFirst {
		return ErrTxDone
	}
	defer t.client.finish()
	t.abandon(ctx, cause)
	if heuristic, ok := t.result.(*HeuristicError); ok {
		return heuristic
	}
	return nil
}

// abandon ends a transaction whose own branches are not prepared, and so need no decision.
func (t *transaction) abandon(ctx context.Context, cause error) {
	defer t.releaseHold()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), settleTimeout)
	defer cancel()
	damage := t.rollBackBranches(ctx)
	aborted := &AbortedError{XID: t.scope.xid, Code: "ROLLBACK", Reason: fmt.Sprint(cause), cause: cause}
	if transient := t.findTransient(cause); transient != nil && !mayHaveCommitted(cause) {
		aborted.SourceCode, aborted.Retryable = db.Reason(transient).SourceCode, true
	}
	t.isFinal, t.result = true, aborted
	if t.own.WasSent() || t.mayBeInterrupted() {
		damage = append(damage, t.recordAbort(ctx, aborted)...)
	}
	if damage != nil {
		t.result, t.wasAbortedBefore = &HeuristicError{t.scope.xid, false, damage}, false
	}
}

// rollBackBranches describes the work that may be committed all the same, also in called services.
func (t *transaction) rollBackBranches(ctx context.Context) (damage []string) {
	t.eachBranch(func(b *localBranch) {
		if b.Vote == nil && b.WasEndedByApplication(ctx) || errors.Is(b.Cause, db.ErrEnded) {
			b.settlement = pb.Settlement_HEURISTIC_HAZARD
		}
		b.isLost = b.Settle(ctx, false) == db.Unreached
	})
	for _, b := range t.local {
		if b.settlement != 0 {
			damage = append(damage, b.resource+": "+db.ErrEnded.Error())
		} else if kept := b.Damage(); kept != "" {
			damage = append(damage, kept)
		}
	}
	return append(damage, t.scope.called.damage...)
}

// mayBeInterrupted reports whether the cluster can cancel statements of the transaction, here or in a service.
func (t *transaction) mayBeInterrupted() bool {
	return t.hasCalls || slices.ContainsFunc(t.local, (*localBranch).IsNamed)
}

// recordAbort frees the key, and the locks of services. If its call gets lost, the end of the holds does. An earlier abort becomes
// the result.
func (t *transaction) recordAbort(ctx context.Context, aborted *AbortedError) (damage []string) {
	if !t.own.WasSent() && db.Find(aborted.cause, db.IsInterruption) == nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, handshakeTimeout)
		defer cancel()
	}
	reply, err := t.client.abortWith(ctx, t.scope.called.branches, aborted, t.own)
	t.endKeeping(err == nil)
	if logged := readStatus(reply).Aborted; t.mayBeInterrupted() && logged != nil && !isOwnRollback(logged, aborted.Reason) {
		logged.cause = aborted.cause
		t.result, t.wasAbortedBefore = logged, true
	}
	return t.awaitCalled(ctx, reply)
}

// isOwnRollback compares the texts, because an operator's cancel has the same code.
func isOwnRollback(logged *AbortedError, reason string) bool {
	// With tenants, the cluster may hide the reason. It keeps only the start of a long one.
	const hidden = "the transaction was aborted before it had a branch"
	own := cmp.Or(db.Diagnostic(reason), "the client rolled back")
	return logged.Code == "ROLLBACK" && (logged.Reason == hidden || strings.HasPrefix(own, logged.Reason))
}

func (t *transaction) endKeeping(hasReply bool) {
	for _, b := range t.local {
		b.EndKeeping(hasReply)
	}
}

func (t *transaction) eachBranch(work func(*localBranch)) {
	var others sync.WaitGroup
	defer others.Wait()
	for i, b := range slices.Backward(t.local) {
		if i > 0 {
			others.Go(func() { work(b) })
		} else {
			work(b)
		}
	}
}

func (t *transaction) prepare(ctx context.Context) {
	// No branch is prepared while the application can still hold up another.
	t.eachBranch(func(b *localBranch) { b.Seal() })
	timeout := cmp.Or(t.options.voteTimeout, defaultPrepareTimeout)
	interruptible, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), timeout)
	defer cancel()
	var others sync.WaitGroup
	var inPostgres []*localBranch
	for _, b := range t.local {
		if b.pool.IsPostgres {
			inPostgres = append(inPostgres, b)
		} else {
			others.Go(func() { b.CheckAndPrepare(ctx, interruptible) })
		}
	}
	// Deferred triggers may lock rows, so they run in the order of the branches. Otherwise two transactions could wait
	// for each other in two databases, and neither database would see a deadlock.
	for i, b := range inPostgres {
		if i == len(inPostgres)-1 {
			b.CheckAndPrepare(ctx, interruptible)
		} else if b.Check(ctx, interruptible); b.KeepsTurn() {
			b.Prepare(ctx, interruptible)
		} else {
			others.Go(func() { b.Prepare(ctx, interruptible) })
		}
	}
	others.Wait()
	for _, b := range t.local {
		t.cause = cmp.Or(t.cause, b.Cause)
	}
}

func (t *transaction) listBranches() *pb.CommitRequest {
	branches := slices.Concat(t.remote, t.scope.called.branches)
	for _, b := range t.local {
		branches = append(branches, b.Vote)
	}
	slices.SortFunc(branches, func(a, b *pb.Branch) int { return cmp.Compare(a.Number, b.Number) })
	return &pb.CommitRequest{Xid: t.own.ID[:], Branches: branches, VoteTimeoutMs: millis(t.options.voteTimeout)}
}

// decide returns an outcome or an UnknownError.
func (t *transaction) decide(ctx context.Context, isFirst bool) (*pb.TransactionStatus, error) {
	within := cmp.Or(t.options.voteTimeout, defaultVoteTimeout)
	call := rpc.Call{Method: pb.Transactions_Commit_FullMethodName, Request: t.request, Within: within, Own: t.own}
	reply, err := t.client.decide(ctx, t.scope.xid, call)
	var refused *RefusedError
	if !errors.As(err, &refused) {
		return reply, err
	}
	t.cause = refused
	why := &pb.Reason{Code: refused.Code, Text: "its commit was refused: " + refused.Reason, Retryable: refused.Code == "OVERLOADED"}
	// The abort has to be recorded before a prepared branch rolls back.
	reply, err = t.client.decide(ctx, t.scope.xid, rollbackCall(t.scope.xid, why.Text, t.own))
	if err != nil && isFirst && len(t.local) == 0 && !t.own.MayHaveRun() {
		reply = &pb.TransactionStatus{Xid: t.own.ID[:], Outcome: pb.Outcome_ABORTED}
	}
	// It may have committed with other branches than these.
	if reply.GetOutcome() != pb.Outcome_ABORTED {
		return nil, &UnknownError{t.scope.xid, errors.New(why.Text)}
	}
	reply.Reason = why
	return reply, nil
}

// settle applies the outcome, and reports that, so that the cluster need not call the databases.
func (t *transaction) settle(ctx context.Context, reply *pb.TransactionStatus) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), settleTimeout)
	defer cancel()
	commits := reply.Outcome == pb.Outcome_COMMITTED
	t.eachBranch(func(b *localBranch) {
		if b.pool.IsPostgres && isSettled(reply, b.Vote.Number) {
			b.NoticeSettlement()
		}
		if reply.GetReason().GetSourceCode() == "FORMER_SERVER" {
			b.DropConnection()
		}
		b.ending = cmp.Or(b.ending, b.Settle(ctx, commits))
		if commits && b.Vote.Vote == pb.Vote_READ_ONLY && b.ending != db.AsDecided {
			t.client.log().Warn("verdict: a branch that wrote no rows could not commit, so its notifications may be lost",
				"xid", t.scope.xid, "resource", b.Vote.Resource)
		}
	})
	report := &pb.ReportSettledRequest{Xid: t.own.ID[:]}
	for _, b := range t.local {
		for _, each := range reply.Credentials {
			if each.Number == b.Vote.Number && b.Vote.Vote == pb.Vote_PREPARED && b.ending == db.AsDecided {
				settled := &pb.SettledBranch{Number: each.Number, Settlement: pb.Settlement_DONE, Credential: each.Credential}
				report.Branches = append(report.Branches, settled)
			}
		}
	}
	if report.Branches != nil {
		t.client.report(rpc.Call{Method: pb.Branches_ReportSettled_FullMethodName, Request: report, Reply: &pb.ReportSettledResponse{}})
	}
}

// isSettled reports whether the cluster has ended the prepared branch as decided. It does so behind a full pooler.
func isSettled(reply *pb.TransactionStatus, number uint32) bool {
	return slices.ContainsFunc(reply.Branches, func(each *pb.BranchStatus) bool {
		return each.Number == number && each.Vote == pb.Vote_PREPARED && each.Settlement == pb.Settlement_DONE
	})
}

// checkEnds finds out how the prepared branches have ended that this process could not end. The cluster reads their evidence.
func (t *transaction) checkEnds(ctx context.Context, reply *pb.TransactionStatus) error {
	commits := reply.Outcome == pb.Outcome_COMMITTED
	if !t.recordSettlements(commits, reply) {
		ctx, cancel := context.WithTimeout(ctx, evidenceTimeout)
		defer cancel()
		latest := &pb.TransactionStatus{}
		call := rpc.Call{Method: pb.Transactions_Get_FullMethodName, Request: &pb.GetRequest{Xid: t.own.ID[:]}, Reply: latest}
		for t.client.caller.Call(ctx, call) == nil && !t.recordSettlements(commits, latest) {
			rpc.Sleep(ctx, 100*time.Millisecond)
		}
	}
	against := t.awaitCalled(ctx, reply)
	var unknown error
	for _, b := range t.local {
		if damage := b.Damage(); damage != "" {
			against = append(against, damage)
		} else if b.settlement > pb.Settlement_DONE {
			against = append(against, b.Vote.Resource+": "+b.settlement.String())
		} else if b.settlement == 0 && b.ending == db.Missing {
			text := "it is decided as %v, but its branch at %s is no longer prepared, and nothing shows yet how it ended"
			unknown = &UnknownError{t.scope.xid, fmt.Errorf(text, reply.Outcome, b.Vote.Resource)}
		}
	}
	if against != nil {
		return &HeuristicError{t.scope.xid, commits, against}
	}
	return unknown
}

// recordSettlements keeps the first of each branch, because an operator may have the cluster forget a heuristic outcome.
func (t *transaction) recordSettlements(commits bool, status *pb.TransactionStatus) (hasAll bool) {
	for _, b := range t.local {
		// The cluster has no record of a branch whose vote came after the abort.
		if b.ending == db.FoundCommitted && !commits {
			b.settlement = pb.Settlement_HEURISTIC_COMMIT
		} else if b.ending == db.FoundCommitted || b.ending == db.AsDecided || b.Vote.Vote != pb.Vote_PREPARED {
			b.settlement = pb.Settlement_DONE
		}
		for _, each := range status.Branches {
			if each.Number == b.Vote.Number {
				b.settlement = cmp.Or(b.settlement, each.Settlement)
			}
		}
		if status.State == pb.State_ENDED {
			b.settlement = cmp.Or(b.settlement, pb.Settlement_DONE)
		}
	}
	return !slices.ContainsFunc(t.local, func(b *localBranch) bool { return b.settlement == 0 })
}
