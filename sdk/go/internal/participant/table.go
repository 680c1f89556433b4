package participant

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
	"verdict/internal/xids"
	pb "verdict/v1"
)

const (
	maxConflicts = 10
	// For a pool without a limit.
	defaultPoolSize = 17
)

var (
	errRestored = errors.New("the cluster was restored since this request was sent")
	errNewStamp = errors.New("the stamp is not durable yet")
)

// A Handler is the code of a service. Undo and Confirm may be nil.
type Handler struct {
	Do            DoFunc
	Undo, Confirm FinishFunc
}

// A Table records the state of each branch in the local transaction in which the service works.
type Table struct {
	*store
	handler Handler
	// One connection stays free for Recover, which shows the cluster that this participant is alive.
	slots     chan struct{}
	horizonMs atomic.Int64
	purgedMs  int64
}

// OpenTable creates or migrates the tables.
func OpenTable(ctx context.Context, pool *db.Pool, handler Handler) (*Table, error) {
	s, err := openStore(ctx, pool)
	return &Table{store: s, handler: handler, slots: make(chan struct{}, max(cmp.Or(pool.Size(), defaultPoolSize)-1, 1))}, err
}

func (t *Table) answer(ctx context.Context, r request) (*pb.Reply, error) {
	if r.isListing() {
		return t.listRecords(ctx, r, t.listAfter)
	}
	return t.apply(ctx, r)
}

func (t *Table) apply(ctx context.Context, r request) (reply *pb.Reply, err error) {
	hasWorked := false
	err = t.transact(ctx, r, func(l *locked, isExpired bool) (*record, error) {
		known, p := l.record, decide(r.kind, l.record, isExpired)
		var err error
		if hasWorked = p.run == reserve; hasWorked {
			if known, err = t.work(ctx, l.tx, r); err != nil {
				return nil, err
			}
			p = afterWork(r.kind, known)
		}
		reply = p.reply
		return p.save, t.finish(ctx, l.tx, r, p.run, known)
	})
	if err == nil || !hasWorked {
		return reply, err
	}
	// What the service has changed is rolled back. Another process may record the branch meanwhile.
	work, err := withoutEffect(r, err)
	if err != nil {
		return nil, err
	}
	err = t.transact(ctx, r, func(l *locked, isExpired bool) (*record, error) {
		p := decide(r.kind, l.record, isExpired)
		if p.run == reserve {
			p = afterWork(r.kind, work)
		}
		reply = p.reply
		return p.save, t.finish(ctx, l.tx, r, p.run, l.record)
	})
	return reply, err
}

// withoutEffect returns what to record for failed work, or the error if the call is to be repeated.
func withoutEffect(r request, err error) (record, error) {
	var refusal *Refused
	switch {
	case errors.Is(err, ErrReadOnly):
		return record{state: readOnly}, nil
	case errors.As(err, &refusal):
	case db.IsRejected(err) || db.IsTemporary(err) && r.step == nil:
		refusal = &Refused{Reason: db.Reason(err)}
	default:
		return record{}, err
	}
	if r.step.GetRetriable() {
		return record{}, cannotRefuse(err)
	}
	return record{state: refused, reason: refusal.Reason}, nil
}

func (t *Table) work(ctx context.Context, tx any, r request) (work record, err error) {
	if r.isLate() {
		return work, errors.New("the vote would come too late")
	} else if r.kind == prepare && t.handler.Undo == nil {
		return work, errNoUndo
	}
	w := r.work()
	w.Tx, work.payload, work.owner = tx, r.payload, r.resource
	if work.result, err = t.handler.Do(ctx, w); r.step != nil && t.handler.Confirm == nil {
		work.state = done
	}
	return work, err
}

func (t *Table) finish(ctx context.Context, tx any, r request, what action, known record) error {
	w := r.work()
	w.Tx, w.Payload, w.Result, w.Earlier = tx, known.payload, known.result, nil
	switch {
	case what == cancel && t.handler.Undo == nil:
		return errNoUndo
	case what == cancel:
		return t.handler.Undo(ctx, w)
	case what == confirm && t.handler.Confirm != nil:
		return t.handler.Confirm(ctx, w)
	}
	return nil
}

// A change returns the record to commit, or nil to roll back.
type change func(l *locked, isExpired bool) (*record, error)

// transact runs a change with the branch locked, and again after deadlocks.
func (t *Table) transact(ctx context.Context, r request, apply change) error {
	t.slots <- struct{}{}
	defer func() { <-t.slots }()
	for attempt := 1; ; attempt++ {
		switch err := t.attempt(ctx, r, apply); {
		case attempt > maxConflicts:
			return err
		case err == errNewStamp:
			if err := t.saveStamp(ctx, r.stamp); err != nil {
				return err
			}
		case db.IsConflict(err) && !r.isLate():
			rpc.Sleep(ctx, time.Millisecond+rand.N(time.Millisecond<<min(attempt, 7)))
		default:
			return err
		}
	}
}

func (t *Table) attempt(ctx context.Context, r request, apply change) error {
	l, err := t.lock(ctx, r.branch)
	if err != nil {
		return err
	}
	defer t.unlock(ctx, l)
	switch {
	case len(l.cluster) > 0 && !bytes.Equal(l.cluster, r.stamp.Cluster):
		return fmt.Errorf("this participant belongs to cluster %x, not to the caller's: give each cluster its own branch table", l.cluster)
	case r.stamp.Incarnation < l.incarnation:
		return errRestored
	case len(l.cluster) == 0 || r.stamp.Incarnation > l.incarnation:
		return errNewStamp
	case l.isBlocked:
		return errBlocked
	case l.record.owner != "" && l.record.owner != r.resource:
		// Resources that share a table list each other's branches, and would end them with the wrong functions.
		return fmt.Errorf("the branch belongs to %[1]s, which shares this table: only a process that serves %[1]s can end it", l.record.owner)
	}
	horizonMs, keepUntilMs := t.raiseHorizon(max(l.horizonMs, int64(r.stamp.HorizonMs))), xids.TimeMs(r.xid)
	isExpired := keepUntilMs < horizonMs
	if isExpired {
		keepUntilMs = horizonMs + time.Hour.Milliseconds()
	}
	save, err := apply(l, isExpired)
	if save == nil || err != nil {
		return err
	}
	return t.commit(ctx, l, *save, keepUntilMs)
}

func (t *Table) raiseHorizon(ms int64) int64 {
	for {
		if seen := t.horizonMs.Load(); seen >= ms || t.horizonMs.CompareAndSwap(seen, ms) {
			return max(seen, ms)
		}
	}
}

func (t *Table) purge(ctx context.Context) (err error) {
	if ms := t.horizonMs.Load(); ms > t.purgedMs {
		if err = t.deleteBefore(ctx, ms); err == nil {
			t.purgedMs = ms
		}
	}
	return err
}
