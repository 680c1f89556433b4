package verdict

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"verdict/internal/rpc"
	"verdict/internal/xids"
	pb "verdict/v1"
)

// SagaOptions configure a saga.
type SagaOptions struct {
	// With a Key the saga runs once: a repeat gets the first one's outcome. After an abort the key is free again.
	Key string
	// KeepAborted keeps the key taken after an abort too.
	KeepAborted bool
	// The saga is aborted if its steps are not done within TimeLimit, by default a minute.
	TimeLimit time.Duration
	// UndoAtOnce undoes all steps side by side, not the last one first.
	UndoAtOnce bool
}

// A Saga is a plan of steps that take effect at once. If one refuses, those before it are undone.
// It is not safe for concurrent use.
type Saga struct {
	client     *Client
	options    SagaOptions
	own        *rpc.OwnXID
	steps      []*pb.SagaStep
	references []*pb.StepReferences
	// Set by Start. If that saga aborts, its key is free, and sending the plan again would start a new one.
	handle *SagaHandle
	err    error
}

// NewSaga returns an empty plan. Run and Start report mistakes in it.
func (c *Client) NewSaga(options SagaOptions) *Saga {
	options.TimeLimit = cmp.Or(options.TimeLimit, time.Minute)
	s := &Saga{client: c, options: options, err: checkDurations(options.TimeLimit)}
	if options.KeepAborted && options.Key == "" {
		s.err = invalid("KeepAborted needs a key")
	}
	return s
}

// A Step is the name of a resource, with the types of its input and its result:
//
//	const charge = verdict.Step[Payment, Receipt]("wallet")
//
// A []byte is sent as it is, a struct{} as nothing, and anything else as JSON.
type Step[In, Out any] string

// A StepRef is a step in a saga.
type StepRef[Out any] struct {
	// Number counts from 1.
	Number int
}

// Result returns what the step has returned. The cluster records no result of a retriable step.
func (r StepRef[Out]) Result(status Status) (result Out, err error) {
	if status.ResultsDropped && status.Results[r.Number] == nil {
		return result, fmt.Errorf("verdict: the results of saga %v were too long to keep after its end", status.XID)
	}
	err = status.Results.Decode(r.Number, &result)
	return result, err
}

// Add appends a step that can be undone.
func (s Step[In, Out]) Add(saga *Saga, input In, options ...StepOption) StepRef[Out] {
	return StepRef[Out]{saga.add(pb.StepKind_STEP, string(s), input, options)}
}

// AddPivot appends the step that cannot be undone. It runs after all earlier ones, and decides the saga.
func (s Step[In, Out]) AddPivot(saga *Saga, input In, options ...StepOption) StepRef[Out] {
	return StepRef[Out]{saga.add(pb.StepKind_PIVOT, string(s), input, options)}
}

// AddRetriable appends a step that runs after the saga has committed, and is repeated until it is done.
func (s Step[In, Out]) AddRetriable(saga *Saga, input In, options ...StepOption) StepRef[Out] {
	return StepRef[Out]{saga.add(pb.StepKind_RETRIABLE, string(s), input, options)}
}

// A StepOption configures a step.
type StepOption func(*stepOptions)

type stepOptions struct {
	after                            []int
	giveUp, firstPause, longestPause time.Duration
	references                       []*pb.StepReferences_Reference
}

// After names the steps that must be done first, in place of the previous one. Without any, the step runs at once.
func After(steps ...int) StepOption {
	return func(o *stepOptions) { o.after = steps }
}

// GiveUpAfter aborts the saga if the step is not done this long after the steps before it.
func GiveUpAfter(limit time.Duration) StepOption {
	return func(o *stepOptions) { o.giveUp = limit }
}

// Backoff sets the pause after the step's first error, which doubles up to longest.
func Backoff(first, longest time.Duration) StepOption {
	return func(o *stepOptions) { o.firstPause, o.longestPause = first, longest }
}

// Reference puts a value of an earlier result into the input of a web step. Reference("charge", "1/id") sets the field
// charge to the id of step 1.
func Reference(field, source string) StepOption {
	return func(o *stepOptions) {
		o.references = append(o.references, &pb.StepReferences_Reference{To: field, Source: source})
	}
}

func (s *Saga) add(kind pb.StepKind, resource string, input any, options []StepOption) int {
	if s == nil {
		return 0
	}
	number, o := len(s.steps)+1, stepOptions{}
	if number > 1 {
		o.after = []int{number - 1}
	}
	for _, option := range options {
		if option != nil {
			option(&o)
		}
	}
	payload, err := encode(input)
	retry := &pb.Retry{FirstPauseMs: millis(o.firstPause), LongestPauseMs: millis(o.longestPause), GiveUpAfterMs: millis(o.giveUp)}
	step := &pb.SagaStep{Number: uint32(number), Resource: resource, Payload: payload, Kind: kind, Retry: retry}
	for _, earlier := range o.after {
		if step.After = append(step.After, uint32(earlier)); earlier < 1 || earlier >= number {
			err = fmt.Errorf("%d is no earlier step", earlier)
		}
	}
	if s.own != nil {
		err = errors.New("it was added after Run or Start")
	} else if kind == pb.StepKind_PIVOT && o.giveUp|o.firstPause|o.longestPause != 0 {
		err = errors.New("a pivot takes neither GiveUpAfter nor Backoff")
	}
	if err != nil {
		err = invalid("step %d (%s): %v", number, resource, err)
	}
	s.steps, s.err = append(s.steps, step), cmp.Or(s.err, err, checkDurations(o.giveUp, o.firstPause, o.longestPause))
	if o.references != nil {
		s.references = append(s.references, &pb.StepReferences{Step: step.Number, Values: o.references})
	}
	return number
}

// Run returns when all is done, or with an [AbortedError] when all is undone. If an undo or a retriable step outlasts the
// time limit, it returns in the state DECIDED.
//
// The cluster runs the saga, also after ctx or this process has ended. Run can be repeated after an [UnknownError].
func (s *Saga) Run(ctx context.Context) (Status, error) {
	if s != nil && s.handle != nil && s.err == nil {
		return s.handle.Wait(ctx)
	}
	status, err := s.submit(ctx, pb.ReplyWhen_END)
	if errors.As(err, new(*UnknownError)) && ctx.Err() == nil && !rpc.NothingHasBegun(err) {
		status, err = s.submit(ctx, pb.ReplyWhen_DECISION)
	}
	return status, cmp.Or(err, status.abortError())
}

// Start returns when the cluster has accepted the saga. It can be repeated after an [UnknownError].
func (s *Saga) Start(ctx context.Context) (*SagaHandle, error) {
	if s == nil || s.handle == nil || s.err != nil {
		status, err := s.submit(ctx, pb.ReplyWhen_SUBMITTED)
		if err != nil {
			return nil, err
		}
		s.handle = &SagaHandle{s.client, status}
	}
	return s.handle, nil
}

func (s *Saga) submit(ctx context.Context, when pb.ReplyWhen) (Status, error) {
	if s == nil || s.client == nil {
		return Status{}, invalid("the saga was not made by NewSaga")
	} else if s.err != nil {
		return Status{}, s.err
	} else if s.own == nil && ctx.Err() != nil {
		return Status{}, ctx.Err()
	}
	status, err := s.send(ctx, when)
	if isFrozen(cmp.Or(err, status.abortError())) {
		s.own = nil
		return s.send(ctx, when)
	}
	return status, err
}

func (s *Saga) send(ctx context.Context, when pb.ReplyWhen) (Status, error) {
	o, reply := s.options, &pb.TransactionStatus{}
	if s.own == nil {
		s.own = rpc.NewOwnXID(xids.ForSaga(s.client.caller.Clock.NowMs(), o.TimeLimit, xids.Random()))
	}
	plan := &pb.RunSagaRequest{
		Xid: s.own.ID[:], Steps: s.steps, Key: o.Key, TimeLimitMs: millis(o.TimeLimit), UndoAtOnce: o.UndoAtOnce, ReplyWhen: when,
	}
	call := rpc.Call{Method: pb.Transactions_RunSaga_FullMethodName, Request: plan, Reply: reply, Own: s.own}
	if s.references != nil {
		call.Method = pb.WebSteps_RunSaga_FullMethodName
		call.Request = &pb.WebSagaRequest{Saga: plan, KeepAborted: o.KeepAborted, References: s.references}
	} else if o.KeepAborted {
		call.Method, call.Request = pb.Sagas_Run_FullMethodName, &pb.SagaRequest{Saga: plan, KeepAborted: true}
	}
	if when == pb.ReplyWhen_SUBMITTED {
		err := s.client.caller.Call(ctx, call)
		return readStatus(reply), publicError(s.own.ID, err)
	}
	if when == pb.ReplyWhen_END {
		call.Within = o.TimeLimit
	}
	reply, err := s.client.decide(ctx, s.own.ID, call)
	return readStatus(reply), err
}
