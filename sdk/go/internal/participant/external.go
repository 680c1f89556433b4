package participant

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	"verdict/internal/db"
	pb "verdict/v1"
)

// The intention is a record under the step's number with bit 31 set. A call writes it, and an undo or a fence writes a
// tombstone in its place, so the first of them decides whether the provider is ever called.
//
// An undo comes without the earlier results, but may have to repeat the call. So the intention's result has them, as a
// PrepareRequest whose vote_timeout_ms is the time of writing. What does not fit follows in parts, counted in bits 24 to
// 30. Then a part of its own has the time, because all writers must cut the same bytes. All SDKs share this layout.
const (
	intention = 1 << 31
	nextPart  = 1 << 24
	callTime  = 126
	undoTime  = 127
)

func (b branch) part(index int) branch {
	return branch{b.xid, intention + uint32(index)*nextPart + b.number}
}

// A parked error asks the cluster to call the step no more until an operator retries it.
type parked struct{ error }

// A Provider is the code that calls another system. Undo may be nil.
type Provider struct {
	CheckInput  func(Work) error
	Do          DoFunc
	Undo        FinishFunc
	KeyLifetime time.Duration
	Log         *slog.Logger
}

// An External step brings its record up to date with the provider. Then the rules of a table give the reply.
// No transaction is open during a call.
type External struct {
	*Table
	provider Provider
}

// OpenExternal is like OpenTable.
func OpenExternal(ctx context.Context, pool *db.Pool, provider Provider) (*External, error) {
	// The table works only on a branch without a record that must not be called.
	handler := Handler{Do: func(_ context.Context, w Work) ([]byte, error) {
		return nil, cmp.Or[error](provider.CheckInput(w), Refuse("", "it was already undone or fenced, or is no step of a saga"))
	}}
	if provider.Undo != nil {
		handler.Undo = func(context.Context, Work) error { return nil }
	}
	table, err := OpenTable(ctx, pool, handler)
	return &External{table, provider}, err
}

func (e *External) inDoubt(context.Context) ([]branch, error) { return nil, nil }

func (e *External) answer(ctx context.Context, r request) (*pb.Reply, error) {
	if r.isListing() {
		return e.listRecords(ctx, r, e.listSteps)
	}
	known, err := e.recordOnce(ctx, r, r.branch, nil, false)
	if err == nil && known.state == unknown && r.number < nextPart && r.kind != commit {
		var intended record
		if intended, err = e.intend(ctx, r); err == nil && intended.state == done && r.kind != byHand {
			known, err = e.callProvider(ctx, r, intended)
		}
	}
	if err == nil && known.state == prepared {
		err = fmt.Errorf("branch %v was prepared by a branch table, which has to finish it", r.branch)
	}
	if err == nil && decide(r.kind, known, false).run == cancel {
		err = e.undo(ctx, r, known, nil)
	}
	if err != nil {
		return nil, err
	}
	reply, err := e.apply(ctx, r)
	if err == nil && r.kind == rollback && known.state != done && known.state != undone && known.state != committed {
		// With this reason, the cluster repeats the undo if it knows that the step is done.
		return settled(pb.Settlement_DONE, because("VERDICT_NO_RECORD", false)), nil
	}
	return reply, err
}

// recordOnce writes first, unless that is nil or b has a record. It returns the record that b has afterwards.
// With unlessExpired, a branch behind the horizon has none: its records may be partly deleted.
func (e *External) recordOnce(ctx context.Context, r request, b branch, first *record, unlessExpired bool) (known record, err error) {
	r.branch = b
	err = e.transact(ctx, r, func(l *locked, isExpired bool) (*record, error) {
		if known = l.record; isExpired && unlessExpired {
			known = record{state: unknown}
		} else if known.state == unknown && first != nil {
			known = *first
			return first, nil
		}
		return nil, nil
	})
	return known, err
}

// intend returns the intention, or the tombstone in its place.
func (e *External) intend(ctx context.Context, r request) (known record, err error) {
	badInput := e.provider.CheckInput(r.work())
	if badInput != nil && r.kind == onePhase && r.step.GetRetriable() {
		return known, cannotRefuse(badInput)
	}
	if mayStart := r.kind == onePhase || r.kind == prepare && e.provider.Undo != nil; !mayStart || r.step == nil || badInput != nil {
		return e.recordOnce(ctx, r, r.part(0), &record{state: rolledBack}, true)
	}
	stored := &pb.PrepareRequest{VoteTimeoutMs: uint64(time.Now().UnixMilli()), Step: &pb.StepContext{}}
	for _, each := range r.step.Results {
		stored.Step.Results = append(stored.Step.Results, &pb.StepResult{Number: each.Number, Value: each.Value})
	}
	slices.SortFunc(stored.Step.Results, func(a, b *pb.StepResult) int { return cmp.Compare(a.Number, b.Number) })
	if proto.Size(stored) >= MaxResult {
		stored.VoteTimeoutMs = 0
	}
	data, err := proto.Marshal(stored)
	// The last part is shorter than the others. The first one is the intention, and is written last.
	for index := len(data) / MaxResult; index >= 0 && err == nil; index-- {
		part := &record{state: done, result: data[index*MaxResult : min(len(data), (index+1)*MaxResult)]}
		if index == 0 {
			part.payload = r.payload
		}
		known, err = e.recordOnce(ctx, r, r.part(index), part, true)
	}
	return known, err
}

func (e *External) readIntention(ctx context.Context, r request, part record) (w Work, sinceMs int64, err error) {
	w, data, stored := r.work(), slices.Clone(part.result), &pb.PrepareRequest{}
	w.Payload = part.payload
	for index := 1; len(part.result) == MaxResult; index++ {
		if part, err = e.recordOnce(ctx, r, r.part(index), nil, false); err != nil || part.state == unknown {
			return w, 0, cmp.Or(err, errDamaged)
		}
		data = append(data, part.result...)
	}
	if proto.Unmarshal(data, stored) != nil {
		return w, 0, errDamaged
	}
	if w.Earlier, sinceMs = stored.Step.GetResults(), int64(stored.VoteTimeoutMs); sinceMs == 0 {
		sinceMs, err = e.firstTime(ctx, r, callTime)
	}
	return w, sinceMs, err
}

func (e *External) firstTime(ctx context.Context, r request, index int) (int64, error) {
	now := &record{state: done, result: strconv.AppendInt(nil, time.Now().UnixMilli(), 10)}
	first, err := e.recordOnce(ctx, r, r.part(index), now, false)
	if err != nil {
		return 0, err
	}
	return strconv.ParseInt(string(first.result), 10, 64)
}

// callProvider returns the step's record. Another process may have written it meanwhile.
func (e *External) callProvider(ctx context.Context, r request, intended record) (record, error) {
	w, sinceMs, err := e.readIntention(ctx, r, intended)
	// This is no refusal: the program that wrote the intention may have called.
	if err = cmp.Or(err, e.provider.CheckInput(w)); err != nil {
		return record{}, err
	}
	answer := record{state: done, payload: w.Payload}
	if r.kind == onePhase || r.kind == fence {
		answer = record{state: committed}
	}
	err = e.send(w.Key, sinceMs, func() (err error) { answer.result, err = e.provider.Do(ctx, w); return err })
	if refusal := (*Refused)(nil); errors.As(err, &refusal) {
		answer, err = e.afterRefusal(ctx, r, answer, refusal)
	}
	if err != nil {
		return record{}, err
	}
	known, err := e.recordOnce(ctx, r, r.branch, &answer, false)
	if err == nil && known.state == rolledBack && answer.state != refused {
		err = fmt.Errorf("step %s took effect while it was finished by hand: check it at the provider", w.Key)
	}
	return known, err
}

func (e *External) afterRefusal(ctx context.Context, r request, answer record, refusal *Refused) (_ record, err error) {
	switch {
	case refusal.Unkept != nil && answer.state == committed:
		e.provider.Log.Warn("verdict: dropped the result of a step that cannot be undone", "step", r.branch.String(), "reason", refusal)
		return answer, nil
	case refusal.Unkept != nil:
		// The call has taken effect, so it can refuse only after its undo.
		err = e.undo(ctx, r, answer, refusal.Unkept)
	case r.step.GetRetriable():
		err = cannotRefuse(refusal)
	}
	return record{state: refused, reason: refusal.Reason}, err
}

func (e *External) undo(ctx context.Context, r request, known record, unkept any) error {
	if e.provider.Undo == nil {
		return errNoUndo
	}
	sinceMs, err := e.firstTime(ctx, r, undoTime)
	if err != nil {
		return err
	}
	w := r.work()
	w.Key, w.Payload, w.Result, w.Earlier, w.Unkept = w.Key+"/undo", known.payload, known.result, nil, unkept
	return e.send(w.Key, sinceMs, func() error { return e.provider.Undo(ctx, w) })
}

func (e *External) send(key string, sinceMs int64, call func() error) error {
	if time.Since(time.UnixMilli(sinceMs)) > e.provider.KeyLifetime {
		return parked{fmt.Errorf("the key %s has expired: resolve the step by hand, or raise the key lifetime and retry", key)}
	}
	err := call()
	if errors.Is(err, ErrDoNotRetry) {
		return parked{err}
	}
	return err
}
