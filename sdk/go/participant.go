package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"verdict/internal/db"
	"verdict/internal/participant"
	pb "verdict/v1"
)

var (
	// ErrReadOnly, from the Do of a [BranchTable], means that the branch has nothing to confirm or undo. Its changes are dropped.
	ErrReadOnly = participant.ErrReadOnly
	// ErrDoNotRetry, wrapped in an error of an [ExternalStep], parks the step for an operator. It may have taken effect.
	ErrDoNotRetry = participant.ErrDoNotRetry
)

// A Refusal is the error with which Do aborts the transaction or saga for a business reason.
type Refusal struct {
	// Code becomes [AbortedError.SourceCode].
	Code      string
	Reason    string
	Retryable bool
}

func (r *Refusal) Error() string { return cmp.Or(r.Reason, r.Code, "refused") }

// A Call is what a participant is asked to do.
type Call[In any] struct {
	XID XID
	// Number is that of the branch or step.
	Number int
	// Key is the same in each attempt: the idempotency key for other services. An external step's Undo has its own.
	Key   string
	Input In
	// Results are those of the earlier steps. Only Do gets them.
	Results Results
}

// A Participant is a [BranchTable] or an [ExternalStep].
type Participant interface {
	open(context.Context, *Client) (name string, p participant.Participant, err error)
}

// A BranchTable is a participant whose work is in its own database. It records each call in the local transaction T of
// that work, so the work happens once, and never after its undo.
//
// The functions must not end T, and run again if the database aborts it. After an error or a panic the cluster repeats
// the call, unless Do has returned a [Refusal] or violated a constraint.
type BranchTable[T, In, Out any] struct {
	Resource *Resource[T]
	// Do carries a saga's step out, or reserves what a branch of a transaction needs.
	Do func(context.Context, T, Call[In]) (Out, error)
	// Undo compensates Do after an abort. Without it, the resource serves only pivots and retriable steps.
	Undo func(context.Context, T, Call[In], Out) error
	// Confirm, if set, runs after the commit.
	Confirm func(context.Context, T, Call[In], Out) error
}

func (b BranchTable[T, In, Out]) open(ctx context.Context, _ *Client) (string, participant.Participant, error) {
	if err := checkParticipant(b.Resource, b.Do == nil); err != nil {
		return "", nil, err
	}
	table, err := participant.OpenTable(ctx, b.Resource.pool, participant.Handler{
		Do: adaptDo(b.Do, b.Undo != nil || b.Confirm != nil), Undo: adaptFinish(b.Undo), Confirm: adaptFinish(b.Confirm),
	})
	return b.Resource.name, table, err
}

// An ExternalStep is a saga's step at another system that has idempotency keys, such as a payment provider. It records
// its intention before the call, and the answer after it. Give both functions a timeout.
type ExternalStep[T, In, Out any] struct {
	// Resource has the records, as for a [BranchTable].
	Resource *Resource[T]
	// Do sends [Call.Key]. It returns a [Refusal] only if nothing has happened under that key, and nothing will.
	// After any other error it is repeated, also before an undo.
	Do func(context.Context, Call[In]) (Out, error)
	// Undo is repeated until it succeeds. Without it, the resource serves only pivots and retriable steps.
	Undo func(context.Context, Call[In], Out) error
	// The step is parked if Do or Undo was first tried longer ago than KeyLifetime, by default 23 hours.
	KeyLifetime time.Duration
}

func (e ExternalStep[T, In, Out]) open(ctx context.Context, c *Client) (string, participant.Participant, error) {
	if err := cmp.Or(checkParticipant(e.Resource, e.Do == nil), checkDurations(e.KeyLifetime)); err != nil {
		return "", nil, err
	}
	provider := participant.Provider{KeyLifetime: cmp.Or(e.KeyLifetime, 23*time.Hour), Log: c.log()}
	provider.CheckInput = func(w participant.Work) error { _, err := readCall[In](w); return err }
	provider.Do = adaptDo(func(ctx context.Context, _ T, call Call[In]) (Out, error) { return e.Do(ctx, call) }, e.Undo != nil)
	if e.Undo != nil {
		provider.Undo = adaptFinish(func(ctx context.Context, _ T, call Call[In], result Out) error { return e.Undo(ctx, call, result) })
	}
	step, err := participant.OpenExternal(ctx, e.Resource.pool, provider)
	return e.Resource.name, step, err
}

func checkParticipant[T any](resource *Resource[T], lacksDo bool) error {
	if lacksDo {
		return invalid("a participant needs a Do")
	}
	return resource.check()
}

func readCall[In any](w participant.Work) (Call[In], error) {
	call := Call[In]{XID: w.XID, Number: int(w.Number), Key: w.Key, Results: readResults(w.Earlier)}
	if err := decode(w.Payload, &call.Input); err != nil {
		return call, participant.Refuse("INVALID_INPUT", "cannot read its input: "+err.Error())
	}
	return call, nil
}

func adaptDo[T, In, Out any](do func(context.Context, T, Call[In]) (Out, error), isReadBack bool) participant.DoFunc {
	return func(ctx context.Context, w participant.Work) ([]byte, error) {
		call, err := readCall[In](w)
		if err != nil {
			return nil, err
		}
		tx, _ := w.Tx.(T)
		value, err := do(ctx, tx, call)
		if r := (*Refusal)(nil); errors.As(err, &r) {
			reason := &pb.Reason{Code: "REFUSED", Text: db.Diagnostic(r.Error()), SourceCode: db.Diagnostic(r.Code), Retryable: r.Retryable}
			return nil, &participant.Refused{Reason: reason}
		} else if err != nil {
			return nil, err
		}
		result, err := encode(value)
		// Otherwise each attempt to undo or confirm the work would fail.
		if err == nil && isReadBack && len(result) > 0 {
			err = decode(result, new(Out))
		}
		var refused *participant.Refused
		if err != nil {
			refused = participant.Refuse("RESULT_NOT_JSON", "its result cannot be stored as JSON and read back: "+err.Error())
		} else if len(result) > participant.MaxResult {
			text := fmt.Sprintf("its result has %d bytes, at most %d are kept", len(result), participant.MaxResult)
			refused = participant.Refuse("RESULT_TOO_LONG", text)
		} else {
			return result, nil
		}
		refused.Unkept = value
		return nil, refused
	}
}

func adaptFinish[T, In, Out any](finish func(context.Context, T, Call[In], Out) error) participant.FinishFunc {
	if finish == nil {
		return nil
	}
	return func(ctx context.Context, w participant.Work) error {
		call, err := readCall[In](w)
		result, _ := w.Unkept.(Out)
		if err == nil && len(w.Result) > 0 {
			err = decode(w.Result, &result)
		}
		if err != nil {
			return fmt.Errorf("cannot read the record of the step: %v", err)
		}
		tx, _ := w.Tx.(T)
		return finish(ctx, tx, call, result)
	}
}
