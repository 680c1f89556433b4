package verdict

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"verdict/internal/db"
	"verdict/internal/rpc"
)

const defaultAttempts = 10

// WithAttempts sets how often [Client.Retrying] calls its function at most. The default is ten.
func WithAttempts(attempts int) TxOption {
	return func(o *txOptions) { o.attempts = &attempts }
}

// Retrying is like [Client.Run], but after a deadlock, a conflict in a database or another retryable abort, it calls work again
// in a new transaction. It never repeats a transaction that may have committed. Other effects of work must be safe to repeat.
//
// It returns the error of the last attempt, also if ctx ends during a pause.
func (c *Client) Retrying(ctx context.Context, work func(context.Context, *Tx) error, options ...TxOption) error {
	all, attempts := readOptions(options), defaultAttempts
	if all.attempts != nil {
		attempts = *all.attempts
	}
	if work == nil {
		return invalid("the function is nil")
	} else if attempts < 1 {
		return invalid("the number of attempts must be at least 1, not %d", attempts)
	}
	for attempt := 1; ; attempt++ {
		tx, err := c.beginWith(ctx, all)
		mayRepeat := isRetryableAbort(err)
		if err == nil {
			err = tx.run(ctx, work)
			mayRepeat = tx.mayRepeatAfter(err)
		}
		longestPause := min(10*time.Millisecond<<min(attempt, 7), time.Second)
		if !mayRepeat || attempt == attempts || !rpc.Sleep(ctx, rand.N(longestPause)) {
			return err
		}
	}
}

func isRetryableAbort(err error) bool {
	aborted, ok := err.(*AbortedError)
	return ok && aborted.Retryable
}

// mayHaveCommitted is for the error of work, which can come from a transaction within it.
func mayHaveCommitted(err error) bool {
	return errors.As(err, new(*UnknownError)) || errors.As(err, new(*HeuristicError)) || errors.Is(err, db.ErrEnded)
}

// explain follows the rollback after an error of work. It completes the result, and returns the error for the caller.
func (t *Tx) explain(cause error) error {
	t.end.Lock()
	defer t.end.Unlock()
	before, ok := t.result.(*AbortedError)
	if !ok || t.request != nil || mayHaveCommitted(cause) {
		return cause
	}
	aborted := *before
	aborted.cause = cause
	if t.wasAbortedBefore && db.IsInterruption(cause) {
		t.result = &aborted
		return t.result
	}
	if !t.wasAbortedBefore && db.IsContention(cause) {
		aborted.SourceCode, aborted.Retryable = db.Reason(cause).SourceCode, true
		t.result = &aborted
	}
	return cause
}

func (t *Tx) mayRepeatAfter(err error) bool {
	t.end.Lock()
	defer t.end.Unlock()
	wasEnded := func(b *localBranch) bool { return errors.Is(b.Cause, db.ErrEnded) }
	if !isRetryableAbort(t.result) || mayHaveCommitted(err) || slices.ContainsFunc(t.local, wasEnded) {
		return false
	}
	return errors.Is(err, t.result) || db.IsContention(err)
}
